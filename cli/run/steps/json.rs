//! Parses JSON as JavaScript writes it.

use serde_json::Value;

/// JavaScript leaves half a surrogate pair where it cuts a string, which serde refuses. Such a half becomes U+FFFD.
pub(super) fn parse(bytes: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(bytes).or_else(|_| serde_json::from_str(&repair(&String::from_utf8_lossy(bytes))))
}

fn repair(text: &str) -> String {
    const ESCAPE_BYTES: usize = r"\u0000".len();
    let unit_at =
        |start: usize| u16::from_str_radix(text.get(start..start + ESCAPE_BYTES)?.strip_prefix(r"\u")?, 16).ok();
    let mut repaired = text.to_owned();
    let mut end_of_escape = 0;
    for (start, _) in text.match_indices('\\') {
        if start < end_of_escape {
            continue;
        }
        end_of_escape = start + 2;
        match (unit_at(start), unit_at(start + ESCAPE_BYTES)) {
            (Some(0xD800..=0xDBFF), Some(0xDC00..=0xDFFF)) => end_of_escape = start + 2 * ESCAPE_BYTES,
            (Some(0xD800..=0xDFFF), _) => repaired.replace_range(start..start + ESCAPE_BYTES, r"\ufffd"),
            _ => {}
        }
    }
    repaired
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_half_pairs_are_replaced() {
        let parsed = parse(br#""\ud83d\ude00 \\ud83d \ude00 \ud83d""#).unwrap();
        assert_eq!(parsed, "\u{1f600} \\ud83d \u{fffd} \u{fffd}");
        assert!(parse("\"\\ud83\u{e9}\\".as_bytes()).is_err());
    }
}
