//! Has the undo planner take edits out of a later version of their file or setting.

use nexus_history::rules::FileStat;
use nexus_history::rules::attributes::{Attributes, Xattrs};
use nexus_history::rules::undo::{self, Policy, Step, carry};
use nexus_kernel::model::FileKind;
use nexus_kernel::{Clock, SystemClock, Timestamp};

use crate::apply::Obstacle;
use crate::blobs::Blobs;
use crate::change::{Change, Content, Side, Version};

/// A side that is not "no file". A setting counts as a special file, since its values are never merged.
#[derive(Clone)]
struct Held<'a> {
    side: Side,
    blobs: &'a Blobs,
    /// Content that a merge has made, and that is not stored yet.
    merged: Option<Vec<u8>>,
}

impl<'a> Held<'a> {
    fn of(side: Side, blobs: &'a Blobs) -> Option<Held<'a>> {
        (side != Side::File(None)).then_some(Held { side, blobs, merged: None })
    }

    fn file(&self) -> Option<&Version> {
        if let Side::File(file) = &self.side { file.as_ref() } else { None }
    }
}

impl undo::Version for Held<'_> {
    fn stat(&self) -> FileStat {
        let (kind, size_bytes) = match self.file().map(|file| &file.content) {
            Some(Content::File(blob)) => (FileKind::Regular, blob.size_bytes),
            Some(Content::Directory) => (FileKind::Directory, 0),
            Some(Content::Symlink(_)) => (FileKind::Symlink, 0),
            Some(Content::Special) | None => (FileKind::Fifo, 0),
        };
        let size_bytes = self.merged.as_ref().map_or(size_bytes, |text| text.len() as u64);
        FileStat { kind, size_bytes, mtime: Timestamp::default() }
    }

    /// Only the mode of a regular file is held.
    fn attributes(&self) -> Attributes {
        let mode = self.file().filter(|file| file.blob().is_some()).map_or(0, |file| file.mode);
        Attributes { mode, uid: 0, gid: 0, xattrs: Xattrs::new() }
    }

    fn has_same_content(&self, other: &Self) -> bool {
        match (self.file(), other.file()) {
            _ if self.merged.is_some() || other.merged.is_some() => self.text() == other.text(),
            (Some(one), Some(other)) => one.content == other.content,
            _ => self.side == other.side,
        }
    }

    fn bytes(&self, max_bytes: u64) -> Option<Vec<u8>> {
        let blob = self.file()?.blob().filter(|_| self.stat().size_bytes <= max_bytes)?;
        self.merged.clone().or_else(|| self.blobs.read(blob).ok())
    }

    fn with_attributes(&self, attributes: Attributes) -> Self {
        let mut changed = self.clone();
        if let Side::File(Some(file)) = &mut changed.side
            && file.blob().is_some()
        {
            file.mode = attributes.mode;
        }
        changed
    }

    fn with_bytes(&self, bytes: Vec<u8>) -> Self {
        Held { merged: Some(bytes), ..self.clone() }
    }
}

/// Returns `side` without some edits of its target, which come oldest first. With `force`, a conflict gets what they found.
pub(crate) fn take_back(side: Side, edits: &[Change], blobs: &Blobs, force: bool) -> Result<Side, Obstacle> {
    let step = |edit: &Change| Step::new(Held::of(edit.new_side(), blobs), Held::of(edit.old_side(), blobs));
    let mut steps: Vec<_> = edits.iter().rev().map(step).collect();
    // The owner may have accepted only the earlier edits.
    if let Some(later) = edits.iter().rev().position(|edit| edit.new_side() == side) {
        let is_unbroken = |pair: &[Change]| matches!(pair, [one, next] if one.new_side() == next.old_side());
        if edits.windows(2).rev().take(later).all(is_unbroken) {
            steps.drain(..later);
        }
    }
    let outcome = carry(Held::of(side, blobs), &steps, Policy { force, ..Policy::default() });
    match outcome.result {
        _ if outcome.conflict.is_some() => Err(Obstacle::Changed),
        Some(Held { side: Side::File(Some(file)), merged: Some(text), .. }) => {
            let content = Content::File(blobs.add_bytes(&text)?);
            Ok(Side::File(Some(Version { content, mtime: SystemClock.now(), ..file })))
        }
        Some(held) => Ok(held.side),
        None => Ok(Side::File(None)),
    }
}
