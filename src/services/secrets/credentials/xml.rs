//! Filters the XML settings of Maven and NuGet, element by element.

use super::Unwanted;

pub(super) fn filter(unwanted: Unwanted, text: &str) -> String {
    let mut kept = String::new();
    let mut rest = text;
    while let Some(start) = rest.find('<') {
        kept.extend(unwanted.clean(&rest[..start]));
        rest = &rest[start..];
        let length = if rest.starts_with("<!--") {
            let comment = through(rest, "-->");
            let inside = comment.replace("<!--", "");
            if filter(unwanted, &inside) == inside {
                kept += comment;
            }
            comment.len()
        } else {
            filter_tag(unwanted, rest, &mut kept)
        };
        rest = &rest[length..];
    }
    kept.extend(unwanted.clean(rest));
    kept
}

/// Keeps the tag that a text starts with, or skips its whole element. Returns the length of that.
fn filter_tag(unwanted: Unwanted, text: &str, kept: &mut String) -> usize {
    let tag = through(text, ">");
    let name = tag[1..].split(|c: char| c.is_whitespace() || "/>".contains(c)).next().unwrap_or_default();
    // NuGet writes `<add key="KEY" value="VALUE" />`.
    let key = tag.split_once(" key=").and_then(|(_, rest)| rest.split(['"', '\'']).nth(1)).unwrap_or(name);
    let value = text[tag.len()..].split('<').next().unwrap_or_default();
    if !unwanted.matches(key, value) {
        for part in tag.split_inclusive(['"', '\'']) {
            // If the value of an attribute goes, its closing quote stays.
            *kept += &unwanted.clean(part.trim_end_matches(['"', '\''])).unwrap_or_default();
            kept.extend(part.chars().last().filter(|last| ['"', '\''].contains(last)));
        }
        return tag.len();
    }
    if tag.ends_with("/>") {
        return tag.len();
    }
    let end = through(text, &format!("</{name}")).len();
    end + through(&text[end..], ">").len()
}

/// A text up to and including `end`, or all of it.
fn through<'a>(text: &'a str, end: &str) -> &'a str {
    text.split_inclusive(end).next().unwrap_or(text)
}
