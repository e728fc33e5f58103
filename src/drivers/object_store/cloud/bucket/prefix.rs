//! Prefixes of existing buckets. Somebody else chose them, so they are not limited to the characters of a store's.

use nexus_kernel::util::text::printable;
use object_store::path::Path as Key;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::super::url::StoreUrl;

/// The longest key that S3 and Google allow.
const MAX_KEY_BYTES: usize = 1024;

/// Stands in for a prefix that the client library cannot represent, such as `a//b`, until a request is sent.
pub(super) const ALIAS: &str = "NexusAliasOfTheAttachedPrefix";

impl StoreUrl {
    /// Parses the URL of existing objects. As in the providers' own tools, the prefix is literal text: `%20` is three
    /// characters. A prefix that ends in a space needs a final slash.
    pub fn parse_existing(text: &str) -> Result<StoreUrl, String> {
        let trimmed = text.trim();
        let prefix = trimmed.split_once("://").and_then(|(scheme, rest)| {
            let is_bucket = ["s3", "gs", "az"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
            Some(rest.split_once('/').filter(|_| is_bucket)?.1)
        });
        let Some(prefix) = prefix else { return text.parse() };
        let bucket: StoreUrl = trimmed.strip_suffix(prefix).unwrap_or(trimmed).parse()?;
        let prefix = prefix.trim_matches('/');
        let invalid = |why: &str| Err(format!("invalid prefix \"{}\": {why}", printable(prefix)));
        if prefix.len() + "/x".len() > MAX_KEY_BYTES {
            return invalid("a whole key can have at most 1024 bytes");
        }
        if prefix.contains('\0') {
            return invalid("a key cannot contain a NUL character");
        }
        if prefix.split('/').any(|part| matches!(part, "." | "..")) {
            return invalid("\".\" and \"..\" cannot be sent in an HTTP path; write the prefix without them");
        }
        Ok(StoreUrl { prefix: prefix.to_owned(), ..bucket })
    }

    /// The text that [`StoreUrl::parse_existing`] turns back into this URL.
    pub fn to_existing(&self) -> String {
        format!("{self}{}", if self.prefix.ends_with(char::is_whitespace) { "/" } else { "" })
    }
}

/// Whether keys below `prefix` have to go through [`ALIAS`].
pub(super) fn needs_alias(prefix: &str) -> bool {
    Key::parse(prefix).is_err()
}

/// Encodes a key for a URL's path, the way that signatures expect it.
pub(super) fn percent_encode(key: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
    utf8_percent_encode(key, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_prefix_is_taken_literally_and_survives_being_saved() {
        let long = "x".repeat(1000);
        for prefix in ["My Photos", "März/日本", "a(1)[2]{3}", "10:00", "a%20b#c?d=e&f", "a//b", "a\nb", " a ", &long]
        {
            let url = StoreUrl::parse_existing(&format!("s3://bucket/{prefix}/")).unwrap();
            assert_eq!((url.bucket.as_str(), url.prefix.as_str()), ("bucket", prefix));
            assert_eq!(StoreUrl::parse_existing(&url.to_existing()), Ok(url));
        }
        assert_eq!(StoreUrl::parse_existing(" s3://bucket/a b\n").unwrap().prefix, "a b");
    }

    #[test]
    fn prefixes_that_cannot_work_are_refused() {
        for (prefix, reason) in [("a/../b\n", "HTTP path"), ("a\0", "NUL"), (&"x".repeat(1023), "1024 bytes")] {
            let error = StoreUrl::parse_existing(&format!("s3://bucket/{prefix}/")).unwrap_err();
            assert!(error.contains(reason) && !error.contains(char::is_control), "{error}");
        }
        assert!(StoreUrl::parse_existing("s3://key:secret@bucket/a b").is_err());
    }

    #[test]
    fn a_key_is_encoded_as_signatures_expect() {
        assert_eq!(percent_encode("a-._~/ä +%*"), "a-._~/%C3%A4%20%2B%25%2A");
    }
}
