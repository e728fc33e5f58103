//! The short path for the files that a run creates. They have no old version to save.
//!
//! Such a file's interval stays open from its creation until it is closed, so the journal gets two entries for it. Its
//! system calls are made without the recorder's lock, and so in parallel with those for other files. Meanwhile its path
//! is *in flight*, and [`Recorder::lock`] waits until none is, so no other code meets a half recorded change.

use std::fs::File;
use std::sync::Arc;

use nexus_history::rules::units::is_journal;
use nexus_kernel::{Error, Result};
use parking_lot::MutexGuard;

use super::intervals::Purpose;
use super::{Recorder, Recording, Saved};
use crate::disk::{Changing, Location, Status, read_xattrs};
use crate::record::Stored;

/// A regular file that has just been created.
pub(crate) struct NewFile {
    pub file: File,
    pub status: Status,
    /// Only then can it have extended attributes.
    pub has_inherited_acl: bool,
}

/// The decision that a file is the run's own and still in its first change. Any entry in the journal voids it.
pub(crate) struct OwnFile {
    path: Arc<[u8]>,
    position: u64,
    stored: Stored,
}

/// Whether a path is no part of a unit.
fn stands_alone(recording: &Recording<'_>, path: &[u8]) -> bool {
    !is_journal(path) && !recording.is_git_state(path)
}

/// The content at a path where the run has created a file and not closed it since.
fn own_content(recording: &Recording<'_>, path: &[u8]) -> Option<Stored> {
    let last = recording.current(path).filter(|last| last.is_open && last.found.is_none() && !last.is_mixed)?;
    // A mode is part of an ACL.
    last.left.as_ref().filter(|left| left.xattrs.is_empty())?.stored()
}

impl Recorder {
    /// Locks the record for a change of one path alone, which need not wait for others. Returns `None` if it has to.
    pub(super) fn lock_alone(&self, path: &[u8]) -> Option<Recording<'_>> {
        self.lock_if_free(path).filter(|recording| stands_alone(recording, path))
    }

    fn lock_if_free(&self, path: &[u8]) -> Option<Recording<'_>> {
        let recording = Recording { tree: &self.tree, store: &self.store, state: self.state.lock() };
        let is_free = recording.state.waiting == 0 && !recording.state.in_flight.iter().any(|other| other == path);
        is_free.then_some(recording)
    }

    fn unlocked<T>(&self, recording: &mut Recording<'_>, path: &[u8], change: impl FnOnce() -> T) -> T {
        recording.state.journal.renew();
        recording.state.in_flight.push(path.to_vec());
        let result = MutexGuard::unlocked(&mut recording.state, || {
            let _changing = Changing::begin();
            change()
        });
        recording.state.in_flight.retain(|other| other != path);
        self.progress.notify_all();
        result
    }

    /// Creates a regular file, whose change lasts until [`Recorder::close`].
    pub(crate) fn create_file(
        &self,
        path: &[u8],
        create: impl FnOnce(&Location<'_>) -> Result<NewFile>,
    ) -> Result<NewFile> {
        let Some(mut recording) = self.lock_alone(path).filter(|recording| recording.record().last(path).is_none())
        else {
            return self.lock().create(path, create);
        };
        if self.tree.status(path)?.is_some() {
            return Err(Error::Exists);
        }
        if let Some(branch) = &self.tree.branch {
            branch.pin_units_of(&self.tree, path)?;
        }
        recording.enter_unit(path, Purpose::Change)?;
        recording.begin(path, None, Purpose::Change)?;
        let created = self.unlocked(&mut recording, path, || create(&self.tree.for_create(path)?));
        let new = match recording.unless_taken(path, created) {
            Ok(new) => new,
            Err(error) => return recording.end(path).and(Err(error)),
        };
        // Linux reuses the numbers of files that are gone.
        recording.state.links.remove(&new.status.number);
        let blob = recording.state.journal.record.new_blob();
        if let Some(left) = recording.note_left(path, blob, &new.status)
            && (new.has_inherited_acl || self.tree.writable().traits.adds_xattrs)
        {
            left.xattrs = self.tree.locate(path).map(|file| read_xattrs(&file)).unwrap_or_default();
        }
        Ok(new)
    }

    /// Changes the content, times or mode of a file that the run has created and not closed since. Returns `None`, and does
    /// nothing, for any other file, or if somebody else has touched it. The caller keeps `decision` for the next change.
    pub(crate) fn change_new_file<T>(
        &self,
        path: &Arc<[u8]>,
        decision: &mut Option<Box<OwnFile>>,
        file: &File,
        change: impl FnOnce(&Status) -> Result<T>,
    ) -> Option<Result<(T, Status)>> {
        let mut recording = self.lock_if_free(path)?;
        let position = recording.record().position();
        let stored = match decision {
            Some(own) if own.position == position && own.path == *path => own.stored,
            _ if !stands_alone(&recording, path) => return None,
            _ => {
                let stored = own_content(&recording, path)?;
                *decision = Some(Box::new(OwnFile { path: path.clone(), position, stored }));
                stored
            }
        };
        let known = *recording.state.known.get(&stored.number).filter(|known| known.blob == stored.blob)?;
        debug_assert!(own_content(&recording, path).is_some_and(|fresh| fresh.blob == stored.blob));
        if known.is_wanted || known.saved != Saved::No || recording.record().digests.contains_key(&known.blob) {
            return None;
        }
        let is_untouched = |now: &Status| {
            let inode = &now.inode;
            now.number == stored.number
                && inode.nlink == 1
                && inode.ctime == known.ctime
                && inode.mtime == known.mtime
                && inode.size == known.size
        };
        let (result, after) = self.unlocked(&mut recording, path, || {
            let before = Status::of(file).ok().filter(is_untouched)?;
            Some((change(&before), Status::of(file)))
        })?;
        Some(after.and_then(|after| {
            recording.note_left(path, known.blob, &after);
            Ok((result?, after))
        }))
    }

    /// Completes the changes through a descriptor.
    pub(crate) fn close(&self, path: &[u8], status: &Status) -> Result<()> {
        let alone = self.lock_alone(path).filter(|recording| !recording.state.links.contains_key(&status.number));
        alone.unwrap_or_else(|| self.lock()).close(path, status)
    }
}
