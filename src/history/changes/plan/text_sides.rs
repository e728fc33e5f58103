//! [`TextSides`]: the versions of a file that both sides have changed, as lines.

use nexus_kernel::Result;

use super::Sides;
use crate::changes::path;
use crate::changes::text::{self, MarkedText};
use crate::changes::tree::Entry;
use crate::changes::types::ConflictLines;

/// The most lines of one side that a report shows for a conflict.
const MAX_SHOWN_LINES: usize = 20;
const MAX_SHOWN_LINE_BYTES: usize = 200;
const ELLIPSIS: &str = "...";

#[derive(Clone)]
pub(crate) struct TextSides {
    /// `None` if both sides have added the file.
    pub base: Option<Entry>,
    pub ours: Entry,
    pub theirs: Entry,
}

impl TextSides {
    /// Merges the lines. Returns `None` if a version is not text.
    pub(super) fn merge(&self, sides: &Sides<'_>) -> Result<Option<MarkedText>> {
        let base = self.base.as_ref().map_or(Ok(Some(Vec::new())), |base| sides.base.version(base).text())?;
        let Some(base) = base else { return Ok(None) };
        let Some(ours) = sides.ours.version(&self.ours).text()? else { return Ok(None) };
        Ok(sides.theirs.version(&self.theirs).text()?.map(|theirs| text::merge_with_markers(&base, &ours, &theirs)))
    }

    /// Returns whether conflicts may be marked in the file. Markers within earlier ones could not be told apart.
    pub(super) fn may_mark(&self, sides: &Sides<'_>) -> Result<bool> {
        Ok(sides.marks_conflicts
            && sides.ours.version(&self.ours).text()?.is_some_and(|ours| !text::has_markers(&ours)))
    }

    /// Returns the first `limit` places at which the lines conflict.
    pub(super) fn conflict_lines(&self, sides: &Sides<'_>, path: &[u8], limit: usize) -> Result<Vec<ConflictLines>> {
        let MarkedText { text, conflicts } = self.merge(sides)?.unwrap_or_default();
        let places = conflicts.into_iter().take(limit).map(|conflict| ConflictLines {
            path: path::reported(path),
            line: conflict.line as u64,
            ours: shown(text.get(conflict.ours).unwrap_or_default()),
            theirs: shown(text.get(conflict.theirs).unwrap_or_default()),
        });
        Ok(places.collect())
    }
}

fn shown(text: &[u8]) -> Vec<String> {
    let show = |line: &&[u8]| {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        match line.split_at_checked(MAX_SHOWN_LINE_BYTES) {
            Some((start, [_, ..])) => String::from_utf8_lossy(start).into_owned() + ELLIPSIS,
            _ => String::from_utf8_lossy(line).into_owned(),
        }
    };
    let lines = text::lines(text);
    let more = (lines.len() > MAX_SHOWN_LINES).then(|| ELLIPSIS.to_owned());
    lines.iter().take(MAX_SHOWN_LINES).map(show).chain(more).collect()
}
