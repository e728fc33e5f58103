//! [`LateLines`]: what has arrived in a file, and whether a later text still has it.
//!
//! What matters is the number of times that each line occurs. For example, a late change turns the lines `a b` into
//! `a c`. From then on `c` must occur at least once, and `b` not at all. A save that replaces `a c` by `d c` retains the
//! change. One that writes `a d` or `a b c` does not.
//!
//! Moving a line changes no such number, so the pairs of neighbours that a move has separated are counted like removed
//! lines. If `a b c` becomes `b a c`, then `a b` and `b c` must not occur again.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The most lines that are remembered for one file. Beyond that, all of its lines count as late.
const MAX_LINES: usize = 128;
/// The most separated pairs that one change adds to those. A stale text has nearly all of them, so a few are enough.
const MAX_PAIRS: usize = 16;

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
    /// By the hash of each line or pair of lines.
    Known(BTreeMap<u64, Occurrences>),
    /// The file is new, or its versions could not be compared.
    All,
}

/// Hashes each line of a text. The kind of line end does not matter.
fn hash_lines(text: &[u8]) -> Vec<u64> {
    let mut hashes = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        hashes.push(xxh3_64(line.strip_suffix(b"\r").unwrap_or(line)));
    }
    hashes
}

/// Hashes each line together with the next.
fn hash_pairs(lines: &[u64]) -> Vec<u64> {
    lines.array_windows().map(|[first, second]| xxh3_64_with_seed(&second.to_le_bytes(), *first)).collect()
}

/// How often each hash occurs.
struct Counts(HashMap<u64, u32>);

impl Counts {
    fn of(hashes: &[u64]) -> Counts {
        let mut counts = HashMap::new();
        for hash in hashes {
            *counts.entry(*hash).or_default() += 1;
        }
        Counts(counts)
    }

    fn with_pairs(lines: &[u64]) -> Counts {
        Counts::of(&[lines, &hash_pairs(lines)].concat())
    }

    fn get(&self, hash: u64) -> u32 {
        self.0.get(&hash).copied().unwrap_or(0)
    }
}

impl LateLines {
    pub(super) const NONE: LateLines = LateLines::Known(BTreeMap::new());

    /// The change from one version to the next.
    pub(super) fn between(before: &[u8], after: &[u8]) -> LateLines {
        let before = hash_lines(before);
        let after = hash_lines(after);
        let old = Counts::with_pairs(&before);
        let new = Counts::with_pairs(&after);
        let removed = |hash| Occurrences { at_least: 0, at_most: new.get(hash) };
        let mut lines = BTreeMap::new();
        for &hash in before.iter().chain(&after) {
            if new.get(hash) > old.get(hash) {
                lines.insert(hash, Occurrences { at_least: new.get(hash), at_most: u32::MAX });
            } else if new.get(hash) < old.get(hash) {
                lines.insert(hash, removed(hash));
            }
        }
        // Added and removed lines also separate pairs. Without them, only a move can.
        let pairs_of_unchanged = |version: &[u64]| {
            let unchanged: Vec<u64> = version.iter().copied().filter(|hash| !lines.contains_key(hash)).collect();
            Counts::of(&hash_pairs(&unchanged))
        };
        let unmoved = pairs_of_unchanged(&before);
        let moved = pairs_of_unchanged(&after);
        let is_separated = |pair: &u64| moved.get(*pair) < unmoved.get(*pair) && new.get(*pair) < old.get(*pair);
        for pair in hash_pairs(&before).into_iter().filter(is_separated).take(MAX_PAIRS) {
            lines.insert(pair, removed(pair));
        }
        LateLines::Known(lines)
    }

    /// Adds a later change. It cancels no earlier one: it may be the truncation of a save whose text then arrives in time.
    pub(super) fn add(&mut self, later: LateLines) {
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
    pub(super) fn are_retained(&self, old: &[u8], new: &[u8]) -> bool {
        let old_lines = hash_lines(old);
        let old = Counts::with_pairs(&old_lines);
        let new = Counts::with_pairs(&hash_lines(new));
        let LateLines::Known(lines) = self else {
            return old_lines.iter().all(|hash| new.get(*hash) >= old.get(*hash));
        };
        lines.iter().all(|(hash, occurrences)| {
            let in_old = old.get(*hash);
            // The bounds widen to what `old` has, because a save cannot lose what was undone before it.
            (occurrences.at_least.min(in_old)..=occurrences.at_most.max(in_old)).contains(&new.get(*hash))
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
            // A move is a change too.
            ("t a b", "t b a", "t b a", "T a b", false),
            ("t a b", "t b a", "t b a", "T b a", true),
            ("t a b", "t b a", "t b a", "t b own a", true),
            ("t a b", "t b a c", "t b a c", "t a b c", false),
            // An added line may move later.
            ("a c", "a b c", "a b c", "a c b", true),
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
