//! The three-way merge of text. Its result is git's, or a conflict.
//!
//! A line of the base that both sides have kept is an *anchor*. Between two anchors, the text of the side that changed it
//! wins, and different changes of both sides conflict. So edits conflict if they overlap or touch.
//!
//! Which lines count as kept depends on the alignment. If one side changes the `b` of `a b c`, and the other makes it
//! `a b c a b c`, the edit could belong to either copy. Git's alignment decides, and three others check it. If one of
//! them merges cleanly to another text, only the anchors that they agree on remain, which makes the place a conflict.

use std::ops::Range;

use imara_diff::Token;

use super::align::{self, Algorithm};

const OURS_MARKER: &[u8] = b"<<<<<<< ours";
const MIDDLE_MARKER: &[u8] = b"=======";
const THEIRS_MARKER: &[u8] = b">>>>>>> theirs";
/// Two conflicts with at most this many lines between them are marked as one.
const MAX_LINES_BETWEEN: usize = 3;

/// The result of a merge, with both versions of each conflict between git's markers.
#[derive(Default)]
pub struct MarkedText {
    pub text: Vec<u8>,
    pub conflicts: Vec<MarkedConflict>,
}

/// One conflict in a [`MarkedText`].
pub struct MarkedConflict {
    /// The number of its first line in ours, from 1.
    pub line: usize,
    /// Where the text has our lines.
    pub ours: Range<usize>,
    /// Where the text has their lines.
    pub theirs: Range<usize>,
}

/// Combines the edits of both sides. Returns `None` if they conflict.
pub fn merge(base: &[u8], ours: &[u8], theirs: &[u8]) -> Option<Vec<u8>> {
    let merged = merge_with_markers(base, ours, theirs);
    merged.conflicts.is_empty().then_some(merged.text)
}

/// Combines the edits of both sides, and marks those that conflict.
pub(crate) fn merge_with_markers(base: &[u8], ours: &[u8], theirs: &[u8]) -> MarkedText {
    let [base, ours, theirs] = [base, ours, theirs].map(super::lines);
    let [base_tokens, our_tokens, their_tokens] = align::tokens([&base, &ours, &theirs]);
    let sides = Sides { base: base_tokens, ours: our_tokens, theirs: their_tokens };
    let is_crlf = ours.first().or(theirs.first()).is_some_and(|line| line.ends_with(b"\r\n"));
    let mut writer = Writer { marked: MarkedText::default(), line_end: if is_crlf { b"\r\n" } else { b"\n" } };
    for chunk in sides.chunks(&sides.trusted_anchors()) {
        match chunk {
            Chunk::Ours(lines) => writer.copy(part(&ours, lines)),
            Chunk::Theirs(lines) => writer.copy(part(&theirs, lines)),
            Chunk::Conflict { in_ours, in_theirs } => {
                writer.conflict(in_ours.start, part(&ours, in_ours), part(&theirs, in_theirs));
            }
        }
    }
    writer.marked
}

/// Returns whether a text has a conflict that [`merge_with_markers`] has marked.
pub(crate) fn has_markers(text: &[u8]) -> bool {
    let has = |marker| text.split(|byte| *byte == b'\n').any(|line| line.trim_ascii_end() == marker);
    has(OURS_MARKER) && has(THEIRS_MARKER)
}

fn part<T>(lines: &[T], range: Range<usize>) -> &[T] {
    lines.get(range).unwrap_or_default()
}

/// The positions of a line that both sides have kept.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Anchor {
    base: usize,
    ours: usize,
    theirs: usize,
}

/// Lines of the result.
enum Chunk {
    Ours(Range<usize>),
    Theirs(Range<usize>),
    Conflict { in_ours: Range<usize>, in_theirs: Range<usize> },
}

struct Sides {
    base: Vec<Token>,
    ours: Vec<Token>,
    theirs: Vec<Token>,
}

impl Sides {
    /// Returns git's anchors, less those that another alignment with another result disputes.
    fn trusted_anchors(&self) -> Vec<Anchor> {
        let mut anchors = self.anchors(Algorithm::Histogram);
        let Some(merged) = self.result(&anchors) else { return anchors };
        let others = [
            self.anchors(Algorithm::Myers),
            self.anchors_from_the_end(Algorithm::Histogram),
            self.anchors_from_the_end(Algorithm::Myers),
        ];
        for other in others.iter().filter(|other| self.result(other).is_some_and(|result| result != merged)) {
            anchors.retain(|anchor| other.binary_search(anchor).is_ok());
            if self.result(&anchors).is_some() {
                anchors.clear();
            }
        }
        anchors
    }

    fn anchors(&self, algorithm: Algorithm) -> Vec<Anchor> {
        let in_theirs = align::common_lines(algorithm, &self.base, &self.theirs);
        let anchor = |(base, ours)| {
            let found = in_theirs.binary_search_by_key(&base, |(base, _)| *base).ok()?;
            Some(Anchor { base, ours, theirs: in_theirs.get(found)?.1 })
        };
        align::common_lines(algorithm, &self.base, &self.ours).into_iter().filter_map(anchor).collect()
    }

    /// Aligns the texts backwards, which breaks ties the other way.
    fn anchors_from_the_end(&self, algorithm: Algorithm) -> Vec<Anchor> {
        let reverse = |lines: &[Token]| lines.iter().rev().copied().collect();
        let reversed = Sides { base: reverse(&self.base), ours: reverse(&self.ours), theirs: reverse(&self.theirs) };
        let mirror = |anchor: Anchor| Anchor {
            base: self.base.len() - 1 - anchor.base,
            ours: self.ours.len() - 1 - anchor.ours,
            theirs: self.theirs.len() - 1 - anchor.theirs,
        };
        reversed.anchors(algorithm).into_iter().rev().map(mirror).collect()
    }

    fn chunks(&self, anchors: &[Anchor]) -> Vec<Chunk> {
        let end = Anchor { base: self.base.len(), ours: self.ours.len(), theirs: self.theirs.len() };
        let mut chunks = Vec::new();
        let mut start = Anchor::default();
        for anchor in anchors.iter().chain([&end]) {
            let in_ours = start.ours..anchor.ours;
            let in_theirs = start.theirs..anchor.theirs;
            let base = part(&self.base, start.base..anchor.base);
            let ours = part(&self.ours, in_ours.clone());
            let theirs = part(&self.theirs, in_theirs.clone());
            chunks.push(if theirs == base || theirs == ours {
                Chunk::Ours(in_ours)
            } else if ours == base {
                Chunk::Theirs(in_theirs)
            } else {
                Chunk::Conflict { in_ours, in_theirs }
            });
            chunks.push(Chunk::Ours(anchor.ours..end.ours.min(anchor.ours + 1)));
            start = Anchor { base: anchor.base + 1, ours: anchor.ours + 1, theirs: anchor.theirs + 1 };
        }
        chunks
    }

    /// Returns the merged lines, or `None` on a conflict.
    fn result(&self, anchors: &[Anchor]) -> Option<Vec<Token>> {
        let mut merged = Vec::new();
        for chunk in self.chunks(anchors) {
            merged.extend_from_slice(match chunk {
                Chunk::Ours(lines) => part(&self.ours, lines),
                Chunk::Theirs(lines) => part(&self.theirs, lines),
                Chunk::Conflict { .. } => return None,
            });
        }
        Some(merged)
    }
}

struct Writer {
    marked: MarkedText,
    line_end: &'static [u8],
}

impl Writer {
    fn copy(&mut self, lines: &[&[u8]]) {
        lines.iter().for_each(|line| self.marked.text.extend_from_slice(line));
    }

    /// Writes two versions, with markers around the lines in which they differ. `start` is the position of ours.
    fn conflict(&mut self, start: usize, ours: &[&[u8]], theirs: &[&[u8]]) {
        let mut at = 0;
        for edits in super::edits(ours, theirs).chunk_by(|a, b| b.old.start - a.old.end <= MAX_LINES_BETWEEN) {
            let (Some(first), Some(last)) = (edits.first(), edits.last()) else { continue };
            self.copy(part(ours, at..first.old.start));
            self.marker(OURS_MARKER);
            let our_bytes = self.version(part(ours, first.old.start..last.old.end));
            self.marker(MIDDLE_MARKER);
            let their_bytes = self.version(part(theirs, first.new.start..last.new.end));
            self.marker(THEIRS_MARKER);
            let line = start + first.old.start + 1;
            self.marked.conflicts.push(MarkedConflict { line, ours: our_bytes, theirs: their_bytes });
            at = last.old.end;
        }
        self.copy(part(ours, at..ours.len()));
    }

    fn version(&mut self, lines: &[&[u8]]) -> Range<usize> {
        let start = self.marked.text.len();
        self.copy(lines);
        start..self.marked.text.len()
    }

    fn marker(&mut self, marker: &[u8]) {
        if self.marked.text.last().is_some_and(|last| *last != b'\n') {
            self.copy(&[self.line_end]);
        }
        self.copy(&[marker, self.line_end]);
    }
}

#[cfg(test)]
mod tests {
    fn merge(base: &str, ours: &str, theirs: &str) -> Option<String> {
        let merged = super::merge(base.as_bytes(), ours.as_bytes(), theirs.as_bytes());
        assert_eq!(merged, super::merge(base.as_bytes(), theirs.as_bytes(), ours.as_bytes()));
        merged.map(|text| String::from_utf8(text).unwrap())
    }

    fn marked(base: &str, ours: &str, theirs: &str) -> String {
        String::from_utf8(super::merge_with_markers(base.as_bytes(), ours.as_bytes(), theirs.as_bytes()).text).unwrap()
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
    fn an_entry_never_moves_to_a_new_section_that_looks_like_its_own() {
        let section = |name: &str, body: &str| format!("{name}\n---\n\n{body}\n\n");
        let [next, current, past] = [section("2.0", "soon"), section("1.1", "soon"), section("1.0", "done")];
        let merged = merge(
            &format!("log\n\n{current}\n\n{past}"),
            &format!("log\n\n{next}\n{current}\n{past}"),
            &format!("log\n\n{current}entry\n\n\n{past}"),
        );
        assert!(merged.as_ref().is_none_or(|text| text.contains(&format!("{current}entry"))), "{merged:?}");
    }

    #[test]
    fn edits_that_overlap_or_touch_conflict() {
        assert_eq!(merge("a\nb\n", "x\nb\n", "y\nb\n"), None);
        assert_eq!(merge("a\nb\n", "A\nb\n", "a\nB\n"), None);
        assert_eq!(merge("a\n", "a\nx\n", "a\ny\n"), None);
        assert_eq!(merge("", "x\n", "y\n"), None);
    }

    #[test]
    fn markers_enclose_only_the_lines_that_differ() {
        assert_eq!(
            marked("a\nb\nc\nd\n", "a\nsame\no\nc\nd\n", "a\nsame\nt\nc\nD\n"),
            "a\nsame\n<<<<<<< ours\no\n=======\nt\n>>>>>>> theirs\nc\nD\n"
        );
    }

    #[test]
    fn markers_are_whole_lines_with_the_line_ends_of_the_file() {
        let text = marked("a\r\nb", "a\r\no", "a\r\nt");
        assert_eq!(text, "a\r\n<<<<<<< ours\r\no\r\n=======\r\nt\r\n>>>>>>> theirs\r\n");
        assert!(super::has_markers(text.as_bytes()) && !super::has_markers(b"title\n=======\n"));
    }
}
