//! Parsers for what people type: one for each kind of value, shared by flags, mount options, environment
//! variables and the configuration file. docs/reference/input.md lists the accepted forms.
//!
//! Every parser ignores the whitespace and quotes that come with copy and paste, and refuses an ambiguous
//! form with the reason.

mod address;
mod duration;
mod number;
mod path;
mod size;
#[cfg(test)]
mod tests;
mod url;

pub use address::{DEFAULT_PORT, HostPort, listen_address, peer_address};
pub use duration::{duration, duration_with_unit, seconds, whole_seconds};
pub use nexus_kernel::util::text::decode;
pub use number::count;
pub(crate) use path::data_path;
pub use path::{DataPath, group_id, path, path_from, user_id};
pub use size::{rate, size};
pub use url::{endpoint, region, store_url, url_text};

/// Opening and closing quotes, including those that word processors substitute.
const QUOTES: [(char, char); 7] =
    [('"', '"'), ('\'', '\''), ('`', '`'), ('“', '”'), ('‘', '’'), ('„', '“'), ('«', '»')];

/// Removes surrounding whitespace, invisible characters and matching quotes.
pub fn clean(text: &str) -> &str {
    let mut text = text.trim_matches(is_blank);
    while let Some(inner) = QUOTES.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close)) {
        text = inner.trim_matches(is_blank);
    }
    text
}

/// Whitespace, a byte order mark, or a zero-width character.
pub(super) fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'..='\u{200f}' | '\u{2060}')
}

/// The canonical spelling of a keyword: cleaned, in lower case, with `_` for `-` and spaces.
pub fn keyword(text: &str) -> String {
    clean(text).to_ascii_lowercase().replace(['-', ' '], "_")
}

/// Whether the text is one of the words that switch a limit or a feature off.
pub(super) fn is_none(text: &str) -> bool {
    matches!(keyword(text).as_str(), "none" | "off" | "no" | "false" | "disabled")
}

/// Whether the text asks for no limit.
pub fn is_unlimited(text: &str) -> bool {
    is_none(text) || matches!(keyword(text).as_str(), "unlimited" | "no_limit" | "no_limits" | "inf" | "infinity")
}

/// Removes an ASCII suffix, whatever its case.
fn strip_suffix_ignore_case<'a>(text: &'a str, suffix: &str) -> Option<&'a str> {
    let (head, tail) = text.split_at_checked(text.len().checked_sub(suffix.len())?)?;
    tail.eq_ignore_ascii_case(suffix).then_some(head)
}
