//! [`Properties`]: what an object has besides its content, and how each provider spells that in headers.

use std::collections::BTreeMap;

use nexus_kernel::util::date;
use object_store::{Attribute, Attributes, TagSet};

use super::super::url::Provider;
use super::amend::{ENCRYPTION, Reply};

const CONTENT_TYPE: &str = "content-type";
/// Headers that every provider stores with an object.
const STANDARD: [&str; 5] =
    [CONTENT_TYPE, "cache-control", "content-disposition", "content-encoding", "content-language"];
/// Headers that S3 stores but does not copy.
const NOT_COPIED: [&str; 4] = [
    "x-amz-website-redirect-location",
    ENCRYPTION,
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-bucket-key-enabled",
];
/// The types that providers give an object that was stored without one.
const UNTYPED: [&str; 2] = ["binary/octet-stream", "application/octet-stream"];
/// The metadata key of the modification time, as rclone and s3fs name it.
const MTIME: &str = "mtime";
/// Metadata in which rclone, s3cmd and gsutil describe the content. It would mislead them after an edit.
const DESCRIBES_CONTENT: [&str; 3] = ["md5chksum", "s3cmd-attrs", "goog-reserved-file-mtime"];
/// The storage classes of S3 and Azure whose objects must be restored before they can be read. Google has none.
const UNREADABLE_CLASSES: [&str; 3] = ["GLACIER", "DEEP_ARCHIVE", "Archive"];
const NANOS: i128 = 1_000_000_000;

/// An object's headers, user metadata, tags and storage class.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Properties {
    headers: BTreeMap<String, String>,
    metadata: BTreeMap<String, String>,
    pub(super) tags: Vec<(String, String)>,
    storage_class: Option<String>,
    /// The modification time in the metadata: seconds since 1970, and nanoseconds.
    pub mtime: Option<(i64, u32)>,
}

impl Properties {
    /// Those of a new object: the content type that its name suggests.
    pub fn for_key(key: &str) -> Properties {
        let headers = guess(key).map(|kind| (CONTENT_TYPE.to_owned(), kind.to_owned())).into_iter().collect();
        Properties { headers, ..Properties::default() }
    }

    /// Removes what only held for the previous content.
    pub fn forget_content(&mut self) {
        self.metadata.retain(|name, _| !DESCRIBES_CONTENT.contains(&name.as_str()));
        self.storage_class.take_if(|class| UNREADABLE_CLASSES.contains(&class.as_str()));
    }

    /// Removes `Content-Encoding: gzip`, for new content that is not compressed so.
    pub fn forget_gzip(&mut self) {
        self.headers.retain(|name, value| name != "content-encoding" || !value.eq_ignore_ascii_case("gzip"));
    }

    /// The properties for a file that was written as `temporary` and is now renamed over an object with those of
    /// `target`. Only what was set on purpose takes precedence over the target's.
    pub fn saved_over(mut self, temporary: &str, mut target: Properties) -> Properties {
        let is_automatic = |kind: &String| UNTYPED.contains(&kind.as_str()) || guess(temporary) == Some(kind);
        if target.headers.contains_key(CONTENT_TYPE) && self.headers.get(CONTENT_TYPE).is_some_and(is_automatic) {
            self.headers.remove(CONTENT_TYPE);
        }
        target.forget_content();
        target.headers.extend(self.headers);
        target.metadata.extend(self.metadata);
        Properties {
            tags: if self.tags.is_empty() { target.tags } else { self.tags },
            storage_class: target.storage_class.or(self.storage_class),
            mtime: self.mtime,
            ..target
        }
    }

    /// The properties in a reply to HEAD. Tags take a request of their own.
    pub(super) fn from_reply(provider: Provider, reply: &Reply) -> Properties {
        let mut names = STANDARD.to_vec();
        if provider == Provider::S3 {
            // Other encryption is the bucket's default, which some services report but do not accept.
            let uses_kms = reply.header(ENCRYPTION).is_some_and(|kind| kind.starts_with("aws:kms"));
            names.push("expires");
            names.extend(NOT_COPIED.iter().filter(|name| uses_kms || !name.starts_with(ENCRYPTION)));
        }
        let mut headers: BTreeMap<_, _> =
            names.into_iter().filter_map(|name| Some((name.to_owned(), reply.header(name)?))).collect();
        // Google omits Content-Encoding when it would decompress the object for this client.
        headers
            .extend(reply.header("x-goog-stored-content-encoding").map(|coding| ("content-encoding".into(), coding)));
        headers.retain(|name, value| name != "content-encoding" || !matches!(&**value, "identity" | "aws-chunked"));
        let (prefix, class) = names_at(provider);
        let entry = |name: &str| Some((name.strip_prefix(prefix)?.to_owned(), reply.header(name)?));
        let mut metadata: BTreeMap<_, _> = reply.headers.keys().filter_map(|name| entry(name.as_str())).collect();
        let mtime = metadata.get(MTIME).and_then(|text| parse_time(text));
        metadata.retain(|name, _| name != MTIME || mtime.is_none());
        let is_default = |class: &String| {
            provider == Provider::S3 && class == "STANDARD"
                || reply.header("x-ms-access-tier-inferred").is_some_and(|inferred| inferred == "true")
        };
        let storage_class = reply.header(class).filter(|class| !is_default(class));
        Properties { headers, metadata, tags: Vec::new(), storage_class, mtime }
    }

    /// The content type for the client library, and all else as headers: most uploads then need no amendment.
    pub(super) fn for_upload(&self, provider: Provider) -> (Attributes, Vec<(String, String)>) {
        let mut headers = self.to_headers(provider);
        // The client library takes only ASCII.
        let Some(kind) = self.headers.get(CONTENT_TYPE).filter(|kind| kind.is_ascii()) else {
            return (Attributes::new(), headers);
        };
        headers.retain(|(name, _)| name != CONTENT_TYPE && name != "x-ms-blob-content-type");
        (Attributes::from_iter([(Attribute::ContentType, kind.clone())]), headers)
    }

    /// The request headers that set all of these properties.
    pub(super) fn to_headers(&self, provider: Provider) -> Vec<(String, String)> {
        let blob = if provider == Provider::Azure { "x-ms-blob-" } else { "" };
        let (prefix, class) = names_at(provider);
        let mut headers: Vec<_> = self.headers.iter().map(|(name, is)| (format!("{blob}{name}"), is.clone())).collect();
        headers.extend(self.metadata.iter().map(|(name, value)| (format!("{prefix}{name}"), value.clone())));
        headers
            .extend(self.mtime.and_then(|time| format_time(provider, time)).map(|is| (format!("{prefix}{MTIME}"), is)));
        headers.extend(self.storage_class.clone().map(|value| (class.to_owned(), value)));
        let mut tags = TagSet::default();
        self.tags.iter().for_each(|(name, value)| tags.push(name, value));
        if !tags.is_empty() {
            let name = if provider == Provider::Azure { "x-ms-tags" } else { "x-amz-tagging" };
            headers.push((name.to_owned(), tags.encoded().replace('+', "%20")));
        }
        headers
    }

    /// The request headers for those properties that a copy would otherwise lose.
    pub(super) fn for_copy(&self, provider: Provider) -> Vec<(String, String)> {
        let mut headers = self.to_headers(provider);
        headers.retain(|(name, _)| {
            NOT_COPIED.contains(&&**name) || [names_at(provider).1, "x-ms-tags"].contains(&&**name)
        });
        headers
    }
}

/// The prefix of user metadata, and the header with the storage class.
fn names_at(provider: Provider) -> (&'static str, &'static str) {
    match provider {
        Provider::Azure => ("x-ms-meta-", "x-ms-access-tier"),
        Provider::Gcs => ("x-goog-meta-", "x-goog-storage-class"),
        Provider::S3 | Provider::Folder | Provider::Memory => ("x-amz-meta-", "x-amz-storage-class"),
    }
}

fn guess(key: &str) -> Option<&'static str> {
    mime_guess::from_path(key).first_raw()
}

/// Parses decimal seconds since 1970, or RFC 3339.
fn parse_time(text: &str) -> Option<(i64, u32)> {
    if let Some(time) = date::parse(text) {
        return Some((time.sec, time.nsec));
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    seconds.parse::<i64>().ok()?;
    let nanos: i128 = format!("{seconds}{fraction:0<9.9}").parse().ok()?;
    Some((nanos.div_euclid(NANOS).try_into().ok()?, nanos.rem_euclid(NANOS) as u32))
}

/// Formats a time as rclone does: decimal seconds at S3, RFC 3339 elsewhere.
fn format_time(provider: Provider, (seconds, nanos): (i64, u32)) -> Option<String> {
    if provider == Provider::S3 {
        let total = i128::from(seconds) * NANOS + i128::from(nanos);
        let (sign, total) = (if total < 0 { "-" } else { "" }, total.abs());
        let fraction = format!(".{:09}", total % NANOS);
        return Some(format!("{sign}{}{}", total / NANOS, fraction.trim_end_matches('0').trim_end_matches('.')));
    }
    (date::year(seconds).abs() <= 9999).then(|| format!("{}.{nanos:09}Z", date::format(seconds, "%Y-%m-%dT%T")))
}

/// The unescaped text of each element called `name`.
pub(super) fn elements<'a>(xml: &'a str, name: &str) -> impl Iterator<Item = String> + 'a {
    raw_elements(xml, name).map(|raw| quick_xml::escape::unescape(raw).map_or_else(|_| raw.to_owned(), Into::into))
}

fn raw_elements<'a>(xml: &'a str, name: &str) -> std::vec::IntoIter<&'a str> {
    let (start, end) = (format!("<{name}>"), format!("</{name}>"));
    xml.split(&start).skip(1).filter_map(|rest| Some(rest.split_once(&end)?.0)).collect::<Vec<_>>().into_iter()
}

/// The tags in a reply to GetObjectTagging or Get Blob Tags.
pub(super) fn parse_tags(xml: &str) -> Vec<(String, String)> {
    let tag = |tag| Some((elements(tag, "Key").next()?, elements(tag, "Value").next().unwrap_or_default()));
    raw_elements(xml, "TagSet").take(1).flat_map(|set| raw_elements(set, "Tag")).filter_map(tag).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::amend::Amendment;
    use super::*;

    fn owned(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    }

    fn properties(provider: Provider, headers: &[(&str, &str)]) -> Properties {
        let headers = Amendment::with_headers(owned(headers)).unwrap().headers;
        Properties::from_reply(provider, &Reply { headers, body: String::new() })
    }

    #[test]
    fn stored_headers_are_sent_back_and_others_are_not() {
        let stored = [
            ("content-disposition", "attachment; filename=März"),
            ("expires", "Thu, 01 Jan 2099 00:00:00 GMT"),
            (ENCRYPTION, "aws:kms"),
            ("x-amz-meta-team", "web"),
            ("x-amz-meta-mtime", "1700000000.5"),
            ("x-amz-storage-class", "STANDARD_IA"),
        ];
        let object = properties(Provider::S3, &[&stored[..], &[("etag", "\"e\""), ("content-length", "1")]].concat());
        assert_eq!(object.to_headers(Provider::S3), owned(&stored));
        assert_eq!(object.for_copy(Provider::S3), owned(&[stored[2], stored[5]]));
        let named = [(CONTENT_TYPE, "text/plain; name=März")];
        assert_eq!(properties(Provider::S3, &named).for_upload(Provider::S3), (Attributes::new(), owned(&named)));
        let defaults = [(ENCRYPTION, "AES256"), ("x-amz-storage-class", "STANDARD")];
        assert_eq!(properties(Provider::S3, &defaults), Properties::default());
        let blob = [("cache-control", "no-store"), ("x-ms-access-tier", "Hot"), ("x-ms-access-tier-inferred", "true")];
        let sent = properties(Provider::Azure, &blob).to_headers(Provider::Azure);
        assert_eq!(sent, owned(&[("x-ms-blob-cache-control", "no-store")]));
    }

    #[test]
    fn times_use_the_formats_of_rclone() {
        for (provider, text, time) in [
            (Provider::S3, "1700000000", (1_700_000_000, 0)),
            (Provider::S3, "1700000000.000000012", (1_700_000_000, 12)),
            (Provider::S3, "-0.25", (-1, 750_000_000)),
            (Provider::Azure, "2023-11-14T22:13:20.000000012Z", (1_700_000_000, 12)),
        ] {
            assert_eq!((parse_time(text), format_time(provider, time).as_deref()), (Some(time), Some(text)));
        }
        assert_eq!(["", "soon", "1.x", "1.-5"].map(parse_time), [None; 4]);
    }

    #[test]
    fn tags_are_unescaped() {
        let xml = "<Tagging><TagSet><Tag><Key>a &amp; b</Key><Value>c</Value></Tag><Tag><Key>d</Key><Value/></Tag>\
                   </TagSet></Tagging>";
        assert_eq!(parse_tags(xml), owned(&[("a & b", "c"), ("d", "")]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn times_round_trip(seconds in -10_000_000_000..100_000_000_000_i64, nanos in 0..1_000_000_000_u32) {
            for provider in [Provider::S3, Provider::Azure] {
                let text = format_time(provider, (seconds, nanos)).unwrap();
                prop_assert_eq!(parse_time(&text), Some((seconds, nanos)));
            }
        }
    }
}
