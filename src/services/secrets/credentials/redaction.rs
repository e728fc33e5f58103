//! Puts stand-ins into a JSON file. `run` knows the values and finds them, and the daemon, which does not, replaces them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::api::{Redaction, SecretRules};

/// `values` are by the name of the secret. Returns `None` if the text has none of them.
pub fn find(text: &str, values: &BTreeMap<String, String>) -> Option<Redaction> {
    let mut redaction = Redaction::default();
    // One value may contain another.
    let mut longest_first = Vec::from_iter(values);
    longest_first.sort_by_key(|(_, value)| Reverse(value.len()));
    for (name, value) in longest_first {
        let escaped = value.replace('\\', r"\\").replace('"', "\\\"");
        for form in [escaped.replace('/', r"\/"), escaped] {
            for (start, _) in text.match_indices(&form) {
                let end = start + form.len();
                if !redaction.byte_ranges.values().flatten().any(|taken| taken.start < end && start < taken.end) {
                    redaction.byte_ranges.entry(name.clone()).or_default().push(start..end);
                }
            }
        }
    }
    redaction.checksum = crc32c::crc32c(replace(text, &redaction.byte_ranges)?.as_bytes());
    (!redaction.byte_ranges.is_empty()).then_some(redaction)
}

/// Returns `None` if the text has been edited since [`find`], because a value may have moved.
pub fn apply(text: &str, redaction: &Redaction) -> Option<String> {
    replace(text, &redaction.byte_ranges).filter(|text| crc32c::crc32c(text.as_bytes()) == redaction.checksum)
}

fn replace(text: &str, byte_ranges: &BTreeMap<String, Vec<Range<usize>>>) -> Option<String> {
    let mut in_order = BTreeMap::new();
    for (name, ranges) in byte_ranges {
        in_order.extend(ranges.iter().map(|range| ([range.start, range.end], name)));
    }
    let mut result = String::new();
    let mut copied_bytes = 0;
    for ([start, end], name) in in_order {
        result += text.get(copied_bytes..start)?;
        result += &SecretRules::stand_in(name);
        copied_bytes = end;
    }
    Some(result + text.get(copied_bytes..)?)
}
