//! [`LineCounts`]: the added and deleted lines of files, counted before a run's summary needs them.

use std::collections::HashMap;

use super::diff::{Change, Diff};
use crate::record::Version;

/// A summary of more files has no lines.
const MAX_FILES: usize = 2000;

/// The counts of one run, by path.
#[derive(Default)]
pub struct LineCounts(HashMap<Vec<u8>, Counted>);

struct Counted {
    versions: [Option<Version>; 2],
    lines: (u64, u64),
}

fn versions(change: &Change) -> [Option<Version>; 2] {
    [&change.old, &change.new].map(|side| side.as_ref().map(|file| file.version.clone()))
}

impl LineCounts {
    pub(crate) fn add(&mut self, change: &Change) {
        if self.0.len() < MAX_FILES
            && let Some(lines) = change.line_counts()
        {
            self.0.insert(change.path.clone(), Counted { versions: versions(change), lines });
        }
    }

    /// Drops the counts of a path that changes again. It may keep its blob, size and time.
    pub(crate) fn forget(&mut self, path: &[u8]) {
        self.0.remove(path);
    }

    /// Gives their counts to the changes that are between the same versions, and returns how many those are.
    pub fn apply(&self, diff: &mut Diff) -> usize {
        let mut applied = 0;
        for change in &mut diff.changes {
            if let Some(counted) = self.0.get(&change.path)
                && counted.versions == versions(change)
            {
                change.counted_lines = Some(counted.lines);
                applied += 1;
            }
        }
        applied
    }
}
