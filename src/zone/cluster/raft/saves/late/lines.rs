//! [`LateLines`]: what has arrived in a file, and whether a later text still has it.
//!
//! Only the number of times that each line occurs matters, not where it is. For example, a late change turns the lines
//! `a b` into `a c`. From then on `c` must occur at least once, and `b` not at all. A save that replaces `a c` by `d c`
//! retains the change. One that writes `a d` or `a b c` does not.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The most lines that are remembered for one file. Beyond that, all of its lines count as late.
const MAX_LINES: usize = 128;

/// How often a line must occur for a text to have a late change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Occurrences {
    /// Above 0 if a change has added it.
    at_least: u32,
    /// Below the maximum if a change has removed it.
    at_most: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum LateLines {
    /// By the hash of each line.
    Known(BTreeMap<u64, Occurrences>),
    /// The file is new, or its versions could not be compared.
    All,
}

/// Counts each line of a text, by its hash. The kind of line end does not matter.
fn count(text: &[u8]) -> HashMap<u64, u32> {
    let mut counts = HashMap::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        *counts.entry(xxh3_64(line.strip_suffix(b"\r").unwrap_or(line))).or_default() += 1;
    }
    counts
}

impl LateLines {
    pub const NONE: LateLines = LateLines::Known(BTreeMap::new());

    /// The change from one version to the next.
    pub fn between(before: &[u8], after: &[u8]) -> LateLines {
        let before = count(before);
        let after = count(after);
        let mut lines = BTreeMap::new();
        for hash in before.keys().chain(after.keys()) {
            let old = before.get(hash).copied().unwrap_or(0);
            let new = after.get(hash).copied().unwrap_or(0);
            if new > old {
                lines.insert(*hash, Occurrences { at_least: new, at_most: u32::MAX });
            } else if new < old {
                lines.insert(*hash, Occurrences { at_least: 0, at_most: new });
            }
        }
        LateLines::Known(lines)
    }

    /// Adds a later change. It cancels no earlier one: it may be the truncation of a save whose text then arrives in time.
    pub fn add(&mut self, later: LateLines) {
        if let (LateLines::Known(lines), LateLines::Known(later)) = (&mut *self, later) {
            for (hash, later) in later {
                let both = lines.entry(hash).or_insert(later);
                both.at_least = both.at_least.max(later.at_least);
                both.at_most = both.at_most.min(later.at_most);
            }
            if lines.len() <= MAX_LINES {
                return;
            }
        }
        *self = LateLines::All;
    }

    /// Whether `new` has all of the late change that was still in `old`.
    pub fn are_retained(&self, old: &[u8], new: &[u8]) -> bool {
        let old = count(old);
        let new = count(new);
        let in_new = |hash| new.get(hash).copied().unwrap_or(0);
        let LateLines::Known(lines) = self else {
            return old.iter().all(|(hash, in_old)| in_new(hash) >= *in_old);
        };
        lines.iter().all(|(hash, occurrences)| {
            let in_old = old.get(hash).copied().unwrap_or(0);
            // The bounds widen to what `old` has, because a save cannot lose what was undone before it.
            (occurrences.at_least.min(in_old)..=occurrences.at_most.max(in_old)).contains(&in_new(hash))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(words: &str) -> Vec<u8> {
        words.replace(' ', "\n").into_bytes()
    }

    #[test]
    fn a_save_retains_a_change_only_with_its_additions_and_removals() {
        // The versions before and after the arrival, the one that a save displaces, and the one that it writes.
        let table = [
            ("a", "a b", "a b", "A b", true),
            ("a", "a b", "a b", "a c", false),
            ("a", "a b", "a b own", "a b", true),
            ("a", "a b", "a", "c", true),
            ("a", "a a", "a a", "a c", false),
            ("a b", "a", "a", "a b c", false),
            ("a b", "a", "a", "c", true),
            ("a", "a b", "a b", "a\r b\r ", true),
        ];
        for (before, after, old, new, is_retained) in table {
            let late = LateLines::between(&text(before), &text(after));
            assert_eq!(late.are_retained(&text(old), &text(new)), is_retained, "{before}, {after}, {old}, {new}");
        }
    }

    #[test]
    fn a_late_truncation_does_not_cancel_a_late_line() {
        let mut late = LateLines::between(&text("a"), &text("a b"));
        late.add(LateLines::between(&text("a b"), b""));
        assert!(!late.are_retained(&text("a b c"), &text("a d")));
        assert!(late.are_retained(&text("a c"), &text("a d")));
    }

    #[test]
    fn too_many_lines_make_all_of_them_late() {
        let many: String = (0..=MAX_LINES).map(|number| format!("{number}\n")).collect();
        let mut late = LateLines::NONE;
        late.add(LateLines::between(b"", many.as_bytes()));
        assert_eq!(late, LateLines::All);
        assert!(late.are_retained(b"a\nb\n", b"b\nc\na\n") && !late.are_retained(b"a\nb\n", b"a\n"));
    }
}
