//! Line diffs, and the three-way merge of text.

use std::collections::HashSet;
use std::ops::Range;

use imara_diff::{Algorithm, InternedInput};

/// Replaces a range of old lines with a range of new ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    pub old: Range<usize>,
    pub new: Range<usize>,
}

/// Splits text into lines, each with its line feed. The last may have none.
pub fn lines(text: &[u8]) -> Vec<&[u8]> {
    text.split_inclusive(|byte| *byte == b'\n').collect()
}

/// The distinct lines of a text.
pub struct LineSet<'a>(HashSet<&'a [u8]>);

impl<'a> LineSet<'a> {
    pub fn of(text: &'a [u8]) -> LineSet<'a> {
        LineSet(lines(text).into_iter().collect())
    }

    /// Returns whether both texts have at least three quarters of their lines in common. Git asks for half, but a wrong
    /// match would carry an edit into an unrelated file.
    pub fn is_similar(&self, other: &LineSet<'_>) -> bool {
        let needed = (self.0.len().max(other.0.len()) * 3).div_ceil(4).max(2);
        self.0.len().min(other.0.len()) >= needed
            && self.0.iter().filter(|line| other.0.contains(*line)).count() >= needed
    }
}

/// Returns the edits that turn `old` into `new`, in order. At least one unchanged line separates any two.
pub fn edits(old: &[&[u8]], new: &[&[u8]]) -> Vec<Edit> {
    edits_with(Algorithm::Histogram, old, new)
}

fn edits_with(algorithm: Algorithm, old: &[&[u8]], new: &[&[u8]]) -> Vec<Edit> {
    let mut input = InternedInput::<&[u8]>::default();
    input.update_before(old.iter().copied());
    input.update_after(new.iter().copied());
    let mut diff = imara_diff::Diff::compute(algorithm, &input);
    diff.postprocess_no_heuristic(&input);
    let widen = |range: Range<u32>| range.start as usize..range.end as usize;
    diff.hunks().map(|hunk| Edit { old: widen(hunk.before), new: widen(hunk.after) }).collect()
}

/// Combines the edits of both sides. Returns `None` if different edits overlap or touch, or if the result is ambiguous.
///
/// Where lines repeat, several diffs are valid, and they can put an edit into different copies of a block. So two
/// algorithms must agree, and neither may give another result when it reads the files backwards.
pub fn merge(base: &[u8], ours: &[u8], theirs: &[u8]) -> Option<Vec<u8>> {
    let mut sides = [base, ours, theirs].map(lines);
    let mut merged = merge_with(Algorithm::Histogram, &sides)?;
    if merge_with(Algorithm::Myers, &sides)? != merged {
        return None;
    }
    let text = merged.concat();
    sides.iter_mut().chain([&mut merged]).for_each(|lines| lines.reverse());
    let agrees = |algorithm| merge_with(algorithm, &sides).is_none_or(|backwards| backwards == merged);
    (agrees(Algorithm::Histogram) && agrees(Algorithm::Myers)).then_some(text)
}

fn merge_with<'a>(algorithm: Algorithm, [base, ours, theirs]: &[Vec<&'a [u8]>; 3]) -> Option<Vec<&'a [u8]>> {
    let mut replacements = Vec::new();
    for side in [ours, theirs] {
        for edit in edits_with(algorithm, base, side) {
            replacements.push((edit.old, side.get(edit.new)?));
        }
    }
    replacements.sort_by_key(|(old, _)| (old.start, old.end));
    replacements.dedup();
    let mut merged = Vec::new();
    let mut previous_end = None;
    for (old, new) in replacements {
        if previous_end.is_some_and(|end| old.start <= end) {
            return None;
        }
        merged.extend_from_slice(base.get(previous_end.unwrap_or(0)..old.start)?);
        merged.extend_from_slice(new);
        previous_end = Some(old.end);
    }
    merged.extend_from_slice(base.get(previous_end.unwrap_or(0)..)?);
    Some(merged)
}

#[cfg(test)]
mod tests {
    fn merge(base: &str, ours: &str, theirs: &str) -> Option<String> {
        let merged = super::merge(base.as_bytes(), ours.as_bytes(), theirs.as_bytes());
        assert_eq!(merged, super::merge(base.as_bytes(), theirs.as_bytes(), ours.as_bytes()));
        merged.map(|text| String::from_utf8(text).unwrap())
    }

    #[test]
    fn separate_edits_merge() {
        assert_eq!(merge("a\nb\nc\n", "A\nb\nc\n", "a\nb\nC").unwrap(), "A\nb\nC");
        assert_eq!(merge("a\r\nb\r\n", "0\r\na\r\nb\r\n", "a\r\n").unwrap(), "0\r\na\r\n");
    }

    #[test]
    fn an_edit_that_both_sides_made_is_applied_once() {
        assert_eq!(merge("a\nb\nc\n", "a\nx\nb\nc\n", "a\nx\nb\nC\n").unwrap(), "a\nx\nb\nC\n");
    }

    #[test]
    fn an_edit_of_a_block_that_the_other_side_duplicated_conflicts() {
        assert_eq!(merge("0\na\nb\nc\n9\n", "0\na\nB\nc\n9\n", "0\na\nb\nc\na\nb\nc\n9\n"), None);
    }

    #[test]
    fn edits_that_overlap_or_touch_conflict() {
        assert_eq!(merge("a\nb\n", "x\nb\n", "y\nb\n"), None);
        assert_eq!(merge("a\nb\n", "A\nb\n", "a\nB\n"), None);
        assert_eq!(merge("a\n", "a\nx\n", "a\ny\n"), None);
        assert_eq!(merge("", "x\n", "y\n"), None);
    }
}
