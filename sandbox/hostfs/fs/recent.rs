//! [`Recent`]: tells the host's changes from the run's own, which inotify reports alike.

use std::collections::HashMap;

use nexus_kernel::FileId;

use super::nodes::Link;
use crate::disk::Status;

/// The most names in one period. It is the default length of an inotify queue.
const MAX_NAMES: usize = 16_384;

/// What has happened to names in this period and the last one. A period ends whenever the events are read, and the event
/// of a change may miss the first reading.
#[derive(Default)]
pub(crate) struct Recent {
    current: HashMap<Link, Note>,
    earlier: HashMap<Link, Note>,
}

#[derive(Clone, Copy, PartialEq)]
enum Note {
    /// The run has left this version at the name, or nothing.
    Own(Option<u64>),
    /// This file has lost the name.
    Lost(FileId),
}

/// Who has made a name what it is.
pub(crate) enum Author {
    Run,
    Host { previous: Option<FileId> },
}

impl Recent {
    /// Records what the run has left at a name.
    pub(super) fn note_own(&mut self, link: Link, status: Option<Status>) {
        self.insert(link, Note::Own(status.map(version)));
    }

    /// Records that a file has lost a name. Any call can find that out before the event is read.
    pub(super) fn note_lost(&mut self, link: &Link, file: FileId) {
        if !matches!(self.get(link), Some(Note::Lost(_))) {
            self.insert(link.clone(), Note::Lost(file));
        }
    }

    /// The file that somebody else has taken a name from.
    pub(super) fn lost(&self, link: &Link) -> Option<FileId> {
        if let Some(Note::Lost(file)) = self.get(link) { Some(file) } else { None }
    }

    /// Whether the last that happened to a name was the run's doing.
    pub(super) fn has_own(&self, link: &Link) -> bool {
        matches!(self.get(link), Some(Note::Own(_)))
    }

    /// Whether a name has what the run has left there.
    pub(super) fn is_own(&self, link: &Link, status: Option<Status>) -> bool {
        self.get(link) == Some(Note::Own(status.map(version)))
    }

    /// Attributes the present `status` of a name that had an event.
    pub(super) fn take_author(&mut self, link: &Link, status: Option<Status>) -> Author {
        let previous = match self.get(link) {
            Some(Note::Own(left)) if left == status.map(version) => return Author::Run,
            Some(Note::Lost(file)) => Some(file),
            Some(Note::Own(_)) | None => None,
        };
        self.current.remove(link);
        self.earlier.remove(link);
        Author::Host { previous }
    }

    pub(super) fn end_period(&mut self) {
        self.earlier = std::mem::take(&mut self.current);
    }

    fn get(&self, link: &Link) -> Option<Note> {
        self.current.get(link).or_else(|| self.earlier.get(link)).copied()
    }

    fn insert(&mut self, link: Link, note: Note) {
        if self.current.len() < MAX_NAMES {
            self.current.insert(link, note);
        }
    }
}

/// A directory's stamp would change with its entries.
fn version(status: Status) -> u64 {
    if status.is_dir() { status.number.inode } else { status.stamp() }
}
