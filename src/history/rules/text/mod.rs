//! Line diffs, and the three-way merge of text.

mod align;
mod merge;

use std::ops::Range;

use self::align::Algorithm;
pub use self::merge::{MarkedText, merge};
pub(crate) use self::merge::{has_markers, merge_with_markers};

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

/// Returns the edits that turn `old` into `new`, in order. At least one unchanged line separates any two.
pub fn edits(old: &[&[u8]], new: &[&[u8]]) -> Vec<Edit> {
    let [old_tokens, new_tokens] = align::tokens([old, new]);
    let common = align::common_lines(Algorithm::Histogram, &old_tokens, &new_tokens);
    let mut edits = Vec::new();
    let mut old_start = 0;
    let mut new_start = 0;
    for (old_end, new_end) in common.into_iter().chain([(old.len(), new.len())]) {
        if old_start < old_end || new_start < new_end {
            edits.push(Edit { old: old_start..old_end, new: new_start..new_end });
        }
        old_start = old_end + 1;
        new_start = new_end + 1;
    }
    edits
}
