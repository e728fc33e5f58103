//! [`Sieve`]: takes keys out of a listing that the client library can't name, like `a//b` or `Icon\r`. It refuses a
//! whole page for one of them, and where the listing goes on with it.

use std::sync::Arc;

use object_store::client::{HttpError, HttpResponse};
use object_store::path::Path as Key;
use parking_lot::Mutex;

/// Elements that are entries of a listing, and the one in each that has the key: of S3 and Google, then of Azure.
const ENTRIES: [(&str, &str); 4] =
    [("Contents", "Key"), ("CommonPrefixes", "Prefix"), ("Blob", "Name"), ("BlobPrefix", "Name")];

/// Goes with a request as its extension, and has what was taken out of the answer afterwards.
#[derive(Clone, Default)]
pub struct Sieve {
    caught: Arc<Mutex<Vec<String>>>,
    /// A prefix that the client library cannot represent, and the alias that replaces it in keys.
    alias: Option<(String, &'static str)>,
}

impl Sieve {
    /// A sieve that first replaces `prefix` with `alias` at the start of each key.
    pub fn replacing(prefix: &str, alias: &'static str) -> Sieve {
        Sieve { alias: Some((prefix.to_owned(), alias)), ..Sieve::default() }
    }

    /// The answer without such keys.
    pub async fn pass(&self, answer: HttpResponse) -> Result<HttpResponse, HttpError> {
        let (head, body) = answer.into_parts();
        let mut listing = String::from_utf8_lossy(&body.bytes().await?).into_owned();
        if let Some((prefix, alias)) = &self.alias {
            listing = replace_prefix(&listing, prefix, alias);
        }
        let (listing, caught) = sift(&listing);
        *self.caught.lock() = caught;
        Ok(HttpResponse::from_parts(head, listing.into()))
    }

    /// The keys, as the service wrote them.
    pub fn caught(&self) -> Vec<String> {
        self.caught.lock().clone()
    }
}

/// Text in XML has no `<` of its own, so tags are found without parsing what may not even be well-formed.
fn sift(listing: &str) -> (String, Vec<String>) {
    let (mut listing, mut caught) = (listing.to_owned(), Vec::new());
    for (entry, name) in ENTRIES {
        let (begin, end) = (format!("<{entry}>"), format!("</{entry}>"));
        let (name_begin, name_end) = (format!("<{name}"), format!("</{name}>"));
        let mut kept = String::with_capacity(listing.len());
        for piece in listing.split_inclusive(&end) {
            let odd = piece.split_once(&begin).and_then(|(before, entry)| {
                let (attributes, key) = entry.split_once(&name_begin)?.1.split_once(&name_end)?.0.split_once('>')?;
                // Azure encodes names that XML has no characters for.
                (attributes.contains("Encoded=\"true\"") || !is_named(key)).then_some((before, key))
            });
            kept.push_str(odd.map_or(piece, |(before, _)| before));
            caught.extend(odd.map(|(_, key)| key.to_owned()));
        }
        listing = kept;
    }
    (listing, caught)
}

fn replace_prefix(listing: &str, prefix: &str, alias: &str) -> String {
    let replace = |piece: &str| {
        let (tag, key) = piece.split_once('>').filter(|(tag, _)| ENTRIES.iter().any(|(_, name)| name == tag))?;
        let key = quick_xml::escape::unescape(key).ok()?;
        Some(format!("{tag}>{alias}{}", quick_xml::escape::escape(key.strip_prefix(prefix)?)))
    };
    listing.split('<').map(|piece| replace(piece).unwrap_or_else(|| piece.to_owned())).collect::<Vec<_>>().join("<")
}

fn is_named(key: &str) -> bool {
    quick_xml::escape::unescape(key).is_ok_and(|key| !key.starts_with('/') && Key::parse(key).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_keys_go_and_all_else_stays() {
        let (usual, odd) = (["a", "a &amp; b/", "&lt;Blob&gt;"], ["a//", "/a", "a/../b", "Icon&#13;", "&#0;", "a\nb"]);
        for (entry, name) in ENTRIES {
            let listing = |keys: &[&str]| {
                let entries = keys.iter().map(|key| format!("<{entry}><{name}>{key}</{name}><Size>1</Size></{entry}>"));
                format!("<R><Prefix>a//</Prefix>{}<Next>a//</Next></R>", entries.collect::<String>())
            };
            let mixed = [&odd[..2], &usual[..1], &odd[2..4], &usual[1..], &odd[4..]].concat();
            assert_eq!(sift(&listing(&mixed)), (listing(&usual), odd.map(String::from).into()));
        }
    }
}
