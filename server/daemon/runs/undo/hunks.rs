//! Splits the planned change of a text into hunks, and applies some of them.
//!
//! Each run of changed lines is a hunk of its own, so none ever has to be split.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use nexus_history::plain::{edits, lines};
use nexus_services::steps::TextChange;

const CONTEXT_LINES: usize = 3;

pub(super) fn digest(change: TextChange<'_>) -> u64 {
    let mut hasher = DefaultHasher::new();
    [change.now, change.planned].hash(&mut hasher);
    hasher.finish()
}

/// Shows each hunk as the run made it: the lines with `+` are those that an undo removes.
pub(super) fn describe(change: TextChange<'_>) -> Vec<String> {
    let [old, new] = [change.planned, change.now].map(lines);
    let mut hunks = Vec::new();
    for edit in edits(&old, &new) {
        let mut hunk = format!("@@ line {} @@\n", edit.new.start + 1);
        let mut add = |sign: char, text: &[&[u8]], range: Range<usize>| {
            for line in text.iter().take(range.end).skip(range.start) {
                let end = if line.ends_with(b"\n") { "" } else { "\n\\ No newline at end of file\n" };
                hunk += &format!("{sign}{}{end}", String::from_utf8_lossy(line));
            }
        };
        add(' ', &new, edit.new.start.saturating_sub(CONTEXT_LINES)..edit.new.start);
        add('-', &old, edit.old);
        add('+', &new, edit.new.clone());
        add(' ', &new, edit.new.end..edit.new.end + CONTEXT_LINES);
        hunks.push(hunk);
    }
    hunks
}

/// Returns the current text without the hunks at these positions.
pub(super) fn take_back(change: TextChange<'_>, picked: &[usize]) -> Vec<u8> {
    let [old, mut new] = [change.planned, change.now].map(lines);
    for (position, edit) in edits(&old, &new).into_iter().enumerate().rev() {
        if picked.contains(&position) {
            new.splice(edit.new, old.get(edit.old).unwrap_or_default().iter().copied());
        }
    }
    new.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_hunk_goes_by_itself() {
        let change = TextChange { path: "f".as_ref(), now: b"new\nb\nc\xff\nend", planned: b"b\nc\xff\nd\n" };
        assert_eq!(describe(change).len(), 2);
        assert_eq!(take_back(change, &[]), change.now);
        assert_eq!(take_back(change, &[0]), b"b\nc\xff\nend");
        assert_eq!(take_back(change, &[1, 7]), b"new\nb\nc\xff\nd\n");
        assert_eq!(take_back(change, &[0, 1]), change.planned);
    }
}
