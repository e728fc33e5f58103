//! [`ListingFilter`]: removes keys that the client library cannot parse, such as `a//b` or `Icon\r`, from a listing.
//!
//! Otherwise one such key would make the library reject the whole page, including its continuation token.

use std::sync::Arc;

use object_store::client::{HttpError, HttpResponse};
use object_store::path::Path as Key;
use parking_lot::Mutex;

/// The XML element of a listing entry and its child that holds the key: for S3 and Google, then for Azure.
const ENTRIES: [(&str, &str); 4] =
    [("Contents", "Key"), ("CommonPrefixes", "Prefix"), ("Blob", "Name"), ("BlobPrefix", "Name")];

/// A request extension that filters the response and collects the removed keys.
#[derive(Clone, Default)]
pub(crate) struct ListingFilter {
    removed: Arc<Mutex<Vec<String>>>,
    /// A prefix that the client library cannot represent, and the alias that replaces it in keys.
    alias: Option<(String, &'static str)>,
}

impl ListingFilter {
    /// A filter that first replaces `prefix` with `alias` at the start of each key.
    pub(crate) fn replacing(prefix: &str, alias: &'static str) -> ListingFilter {
        ListingFilter { alias: Some((prefix.to_owned(), alias)), ..ListingFilter::default() }
    }

    /// Returns the response without the unparsable keys.
    pub(super) async fn apply(&self, response: HttpResponse) -> Result<HttpResponse, HttpError> {
        let (head, body) = response.into_parts();
        let mut listing = String::from_utf8_lossy(&body.bytes().await?).into_owned();
        if let Some((prefix, alias)) = &self.alias {
            listing = replace_prefix(&listing, prefix, alias);
        }
        let (listing, removed) = filter_keys(&listing);
        *self.removed.lock() = removed;
        Ok(HttpResponse::from_parts(head, listing.into()))
    }

    /// The removed keys, as the service sent them.
    pub(crate) fn removed(&self) -> Vec<String> {
        self.removed.lock().clone()
    }
}

/// XML text cannot contain `<`, so tags can be found without parsing a document that may be malformed.
fn filter_keys(listing: &str) -> (String, Vec<String>) {
    let (mut listing, mut removed) = (listing.to_owned(), Vec::new());
    for (entry, name) in ENTRIES {
        let (begin, end) = (format!("<{entry}>"), format!("</{entry}>"));
        let (name_begin, name_end) = (format!("<{name}"), format!("</{name}>"));
        let mut kept = String::with_capacity(listing.len());
        for piece in listing.split_inclusive(&end) {
            let odd = piece.split_once(&begin).and_then(|(before, entry)| {
                let (attributes, key) = entry.split_once(&name_begin)?.1.split_once(&name_end)?.0.split_once('>')?;
                // Azure encodes names that XML cannot represent.
                (attributes.contains("Encoded=\"true\"") || !is_parsable(key)).then_some((before, key))
            });
            kept.push_str(odd.map_or(piece, |(before, _)| before));
            removed.extend(odd.map(|(_, key)| key.to_owned()));
        }
        listing = kept;
    }
    (listing, removed)
}

fn replace_prefix(listing: &str, prefix: &str, alias: &str) -> String {
    let replace = |piece: &str| {
        let (tag, key) = piece.split_once('>').filter(|(tag, _)| ENTRIES.iter().any(|(_, name)| name == tag))?;
        let key = quick_xml::escape::unescape(key).ok()?;
        Some(format!("{tag}>{alias}{}", quick_xml::escape::escape(key.strip_prefix(prefix)?)))
    };
    listing.split('<').map(|piece| replace(piece).unwrap_or_else(|| piece.to_owned())).collect::<Vec<_>>().join("<")
}

fn is_parsable(key: &str) -> bool {
    quick_xml::escape::unescape(key).is_ok_and(|key| !key.starts_with('/') && Key::parse(key).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unparsable_keys_are_removed() {
        let (usual, odd) = (["a", "a &amp; b/", "&lt;Blob&gt;"], ["a//", "/a", "a/../b", "Icon&#13;", "&#0;", "a\nb"]);
        for (entry, name) in ENTRIES {
            let listing = |keys: &[&str]| {
                let entries = keys.iter().map(|key| format!("<{entry}><{name}>{key}</{name}><Size>1</Size></{entry}>"));
                format!("<R><Prefix>a//</Prefix>{}<Next>a//</Next></R>", entries.collect::<String>())
            };
            let mixed = [&odd[..2], &usual[..1], &odd[2..4], &usual[1..], &odd[4..]].concat();
            assert_eq!(filter_keys(&listing(&mixed)), (listing(&usual), odd.map(String::from).into()));
        }
    }
}
