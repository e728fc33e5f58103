//! Rewrites a page of a listing into the one form that the client library reads correctly, and rejects pages that
//! would silently shorten a listing or never end it.

use object_store::client::HttpRequest;

use super::operation::parameter;
use super::xml::Element;

/// The page in its normal form, or what is wrong with it.
pub(super) fn normalize(request: &HttpRequest, page: &Element<'_>) -> Result<String, &'static str> {
    let (token_name, token_parameter) = match page.name.as_str() {
        "ListBucketResult" => ("NextContinuationToken", "continuation-token"),
        "EnumerationResults" => ("NextMarker", "marker"),
        _ => return Err("the reply is not a listing"),
    };
    let token = page.text_of(token_name);
    let truncated = page.text_of("IsTruncated").trim().to_ascii_lowercase();
    // Some services send a token, or an empty one, with the last page.
    let has_more = !token.trim().is_empty() && truncated != "false";
    if truncated == "true" && !has_more {
        return Err("a listing is incomplete but has no continuation token; the service must support ListObjectsV2");
    }
    if has_more && parameter(request, token_parameter).is_some_and(|sent| url_decode(sent) == token) {
        return Err("a listing repeats its continuation token");
    }
    let is_encoded = page.text_of("EncodingType").trim() == "url";
    let mut normal = format!("<{}>", page.name);
    for child in &page.children {
        match child.name.as_str() {
            name if name == token_name && !has_more => {}
            "EncodingType" => {}
            "Contents" | "CommonPrefixes" if is_encoded => normal.push_str(&decode_entry(child)),
            _ => normal.push_str(child.outer),
        }
    }
    normal.push_str(&format!("</{}>", page.name));
    Ok(normal)
}

fn decode_entry(entry: &Element<'_>) -> String {
    let field = |field: &Element<'_>| match field.name.as_str() {
        name @ ("Key" | "Prefix") => {
            format!("<{name}>{}</{name}>", quick_xml::escape::escape(url_decode(&entry.text_of(name))))
        }
        _ => field.outer.to_owned(),
    };
    format!("<{0}>{1}</{0}>", entry.name, entry.children.iter().map(field).collect::<String>())
}

/// Decodes `%XX`, and `+` as a space.
fn url_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}
