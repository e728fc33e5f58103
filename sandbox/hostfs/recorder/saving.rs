//! Saves the content that a run has found, and keeps what it has left.

use std::fs::File;

use nexus_history::rules::ignore::build_directory_above;
use nexus_history::rules::path::names;
use nexus_history::rules::units::{GIT, is_journal, is_shared_memory, stem};
use nexus_kernel::{Error, Result};
use parking_lot::MutexGuard;

use super::{Known, Recorder, Recording, Saved};
use crate::disk::{Digest, OwnerAccess, Status};
use crate::record::{Blob, Entry, LARGE_BYTES, Room, Stored, Version};
use crate::scopes::is_git_object;

/// A renamed file up to this size is always saved.
const SMALL_MOVED_BYTES: u64 = 1 << 20;
/// What one rename may copy of larger files.
const MAX_MOVED_BYTES: u64 = 256 << 20;
/// With more changed paths, build output gets no digests, and its sizes and times have to do.
const MAX_PATHS_FOR_BUILD_DIGESTS: usize = 1000;

/// What is kept of a version that the run has left.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    Copy,
    Digest,
}

impl Recorder {
    /// Saves a large file that the run is about to destroy, while other changes go on. After a failure, the change itself
    /// tries again, and reports it.
    pub(crate) fn save_ahead(&self, path: &[u8]) -> Result<()> {
        let mut recording = self.lock();
        let is_large =
            |status: &Status| status.is_regular() && !status.is_below_branch && status.inode.allocated > LARGE_BYTES;
        let status = loop {
            let Some(status) = self.tree.status(path)?.filter(is_large) else { return Ok(()) };
            if !recording.state.copying.contains(&status.number) {
                break status;
            }
            self.progress.wait(&mut recording.state);
            // Other changes may be in flight by now.
            drop(recording);
            recording = self.lock();
        };
        if !recording.is_as_left(path, Some(&status)) {
            recording.change(&[path], |_| Ok(()))?;
        }
        let known = recording.know(&status);
        if !known.is_wanted || known.saved == Saved::AsCopy {
            return Ok(());
        }
        let file = self.tree.locate(path)?.open_regular()?;
        if Status::of(&file)?.number != status.number {
            return Err(Error::Stale);
        }
        recording.state.copying.insert(status.number);
        let copied = MutexGuard::unlocked(&mut recording.state, || self.store.copy(known.blob, &file, Room::Needed));
        recording.state.copying.remove(&status.number);
        self.progress.notify_all();
        copied.map(|()| recording.mark_saved(&status, known.blob, Saved::AsCopy))
    }

    /// Keeps what the run has left at a path, as the next sync would. Returns the record, unless the path is being changed.
    pub(crate) fn keep_ahead(&self, path: &[u8], keep: Keep) -> Option<Recording<'_>> {
        let mut recording = self.lock_alone(path)?;
        if recording.record().last(path)?.is_open {
            return None;
        }
        if recording.record().unsynced.contains(path)
            && let Some((_, known)) = recording.unsaved_left(path)
            && !known.is_wanted
        {
            match keep {
                Keep::Copy => recording.copy_left(path, known, Room::Spare),
                Keep::Digest => recording.keep_digest(path, known).ok()?,
            }
        }
        Some(recording)
    }

    /// Locks the record once no copy of a file is in flight, so that the file can be written.
    pub(crate) fn lock_for_write(&self, file: &File) -> Result<Recording<'_>> {
        let mut recording = self.lock();
        while !recording.state.copying.is_empty() && recording.state.copying.contains(&Status::of(file)?.number) {
            self.progress.wait(&mut recording.state);
            // Other changes may be in flight by now.
            drop(recording);
            recording = self.lock();
        }
        Ok(recording)
    }
}

impl Recording<'_> {
    fn mark_saved(&mut self, status: &Status, blob: Blob, saved: Saved) {
        if let Some(known) = self.state.known.get_mut(&status.number).filter(|known| known.blob == blob) {
            known.saved = saved;
        }
    }

    /// Takes the result of saving a version that a change needs. Only build output may be lost.
    fn require(&mut self, status: &Status, blob: Blob, saved: Result<Saved>) -> Result<()> {
        match saved {
            Ok(saved) => self.mark_saved(status, blob, saved),
            Err(Error::QuotaExceeded) if self.store.is_build_output(blob) => self.store.remove(blob),
            Err(error) => {
                self.state.refused += 1;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Copies a wanted file that is about to be written.
    pub(super) fn save_copy(&mut self, status: &Status, open: impl FnOnce() -> Result<File>) -> Result<()> {
        let known = self.know(status);
        if !known.is_wanted || known.saved == Saved::AsCopy {
            return Ok(());
        }
        let copied = open().and_then(|file| self.store.copy(known.blob, &file, Room::Needed));
        self.require(status, known.blob, copied.map(|()| Saved::AsCopy))
    }

    /// Copies the file at a path if it is wanted.
    pub(super) fn save_copy_at(&mut self, path: &[u8]) -> Result<()> {
        let _access = OwnerAccess::begin();
        let tree = self.tree;
        let Some(status) = tree.status(path)?.filter(|now| now.is_regular() && !now.is_below_branch) else {
            return Ok(());
        };
        self.save_copy(&status, || tree.locate(path)?.open_regular())
    }

    /// Copies a file now, so that its later change cannot fail for lack of room.
    pub(crate) fn save_now(&mut self, path: &[u8]) -> Result<()> {
        self.change(&[path], |this| this.save_copy_at(path))
    }

    /// Saves the database whose journal is about to change. Whoever opens it next writes the journal into it.
    pub(super) fn save_database_of(&mut self, journal: &[u8]) -> Result<()> {
        if is_journal(journal)
            && !is_shared_memory(journal)
            && self.unsaved_left(stem(journal)).is_some_and(|(_, known)| known.is_wanted)
        {
            self.save_copy_at(stem(journal))?;
        }
        Ok(())
    }

    /// Saves the file at `path` if it is wanted, and runs a change that takes the name from it.
    pub(super) fn unnaming(&mut self, path: &[u8], change: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let Some(status) = self.tree.status(path)?.filter(|status| status.is_regular() && !status.is_below_branch)
        else {
            return change(self);
        };
        if status.inode.size > 0 {
            self.save_database_of(path)?;
        }
        let known = self.know(&status);
        if status.inode.nlink == 1 {
            self.keep_superseded(path, &status);
        }
        let needs_saving = known.is_wanted && known.saved == Saved::No;
        if needs_saving {
            let saved = self.link_or_copy(path, &status, known.blob);
            self.require(&status, known.blob, saved)?;
        }
        self.state.journal.renew();
        if let Err(error) = change(self) {
            if needs_saving {
                self.store.remove(known.blob);
                self.state.known.insert(status.number, known);
            }
            return Err(error);
        }
        if known.is_wanted || status.inode.nlink > 1 {
            // Its ctime has changed, and the link in the store may make up for the one that it has lost.
            self.state.known.entry(status.number).and_modify(|known| known.links = 0);
        } else {
            self.state.known.remove(&status.number);
            if known.saved != Saved::No {
                self.store.remove(known.blob);
            }
        }
        Ok(())
    }

    /// Keeps the run's own version of a file that git does not ignore, before it is deleted, replaced or emptied. No undo
    /// needs it, so a failure does not stop the change.
    pub(crate) fn keep_superseded(&mut self, path: &[u8], status: &Status) {
        let size_bytes = status.inode.size;
        // A version from before the current interval is about to be saved like anybody else's.
        let is_own =
            self.current(path).is_some_and(|last| last.left.as_ref().is_some_and(|left| left.describes(status)))
                && self.state.known.get(&status.number).is_some_and(|known| !known.is_wanted);
        let is_of_tool = names(path).any(|name| name == GIT) || build_directory_above(path).is_some();
        if !is_own || size_bytes == 0 || is_of_tool || !self.state.worth.is_merge_base(path, size_bytes) {
            return;
        }
        let open = || self.tree.locate(path)?.open_regular();
        if let Err(error) = self.store.keep_superseded(path, self.record().position(), size_bytes, open) {
            tracing::debug!("cannot keep a superseded version: {error}");
        }
    }

    fn link_or_copy(&self, path: &[u8], status: &Status, blob: Blob) -> Result<Saved> {
        let file = self.tree.locate(path)?;
        let lives_on = status.inode.nlink > 1 && self.state.links.contains_key(&status.number);
        if !lives_on && self.store.link(blob, &file, status)? {
            return Ok(Saved::AsLink);
        }
        let _access = OwnerAccess::begin();
        self.store.copy(blob, &file.open_regular()?, Room::Needed).map(|()| Saved::AsCopy)
    }

    /// Copies the files that the run has renamed, since others may take them for stray copies. The rename itself destroys
    /// nothing, so a failure is only reported. A hard link would not do: it changes with the file, and programs count links.
    pub(super) fn save_moved<'p>(&mut self, paths: impl IntoIterator<Item = &'p Vec<u8>>) {
        let mut remaining_bytes = MAX_MOVED_BYTES;
        for path in paths {
            let Some((_, known)) = self.unsaved_left(path) else { continue };
            let Ok(Some(status)) = self.tree.status(path) else { continue };
            if !known.is_wanted || self.store.is_build_output(known.blob) {
                continue;
            }
            let copy = |room| self.store.copy(known.blob, &self.tree.locate(path)?.open_regular()?, room);
            let copied = match status.inode.allocated {
                ..=SMALL_MOVED_BYTES => copy(Room::Needed),
                bytes if bytes <= remaining_bytes => copy(Room::Spare).inspect(|()| remaining_bytes -= bytes),
                _ => Err(Error::FileTooLarge),
            };
            match copied {
                Ok(()) => self.mark_saved(&status, known.blob, Saved::AsCopy),
                Err(_) => drop(self.state.unsaved_moves.insert(path.clone())),
            }
        }
    }

    /// Takes a file out of the store that was linked there as `linked`, and has got a name in the tree again.
    pub(super) fn unshare(&mut self, path: &[u8], linked: Blob) -> Result<()> {
        let status = self.tree.status(path)?.ok_or(Error::Stale)?;
        if self.know(&status).blob != linked {
            return self.store.copy(linked, &self.store.open_blob(linked)?, Room::Needed);
        }
        // The record says that this path has its content.
        self.store.remove(linked);
        self.mark_saved(&status, linked, Saved::No);
        Ok(())
    }

    /// The regular file that the run has left at a path, unless its content is saved.
    fn unsaved_left(&self, path: &[u8]) -> Option<(Version, Known)> {
        let left = self.record().last(path)?.left.as_ref()?;
        let Stored { blob, number, is_below_branch: false, .. } = left.stored()? else { return None };
        let known = self.state.known.get(&number).filter(|known| known.blob == blob && known.saved == Saved::No)?;
        Some((left.clone(), *known))
    }

    /// Reads the file that the run has left, if it stays that version throughout.
    fn read_left<T>(&self, path: &[u8], read: impl FnOnce(&File) -> Result<T>) -> Option<(T, Status)> {
        let (left, known) = self.unsaved_left(path)?;
        let location = self.tree.locate(path).ok()?;
        let is_unwritten = |now: &Status| known.links != now.inode.nlink || known.ctime == now.inode.ctime;
        location.status().ok().filter(|now| left.describes(now) && is_unwritten(now))?;
        let file = location.open_regular().ok()?;
        // The run may have set the time of access. Only the owner can leave that alone.
        let _ = rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::NOATIME);
        let result = read(&file).ok()?;
        Some((result, Status::of(&file).ok().filter(|now| left.describes(now))?))
    }

    /// Copies the version that the run has left, which is the base if others edit the file later. Without it, their edit
    /// is a conflict, so a failure loses nothing.
    pub(super) fn keep_left(&mut self, path: &[u8]) {
        let Some((_, known)) = self.unsaved_left(path).filter(|(_, known)| !known.is_wanted) else { return };
        if !self.is_git_state(path) && !self.state.worth.is_merge_base(path, known.size) {
            return;
        }
        // A new file has destroyed nothing, so its copy must not cost an earlier run its undo.
        let room = if self.is_git_state(path) || self.record().was_found(path) { Room::Needed } else { Room::Spare };
        self.copy_left(path, known, room);
    }

    fn copy_left(&mut self, path: &[u8], known: Known, room: Room) {
        if room == Room::Spare && !self.store.is_within_share(known.size) {
            return;
        }
        match self.read_left(path, |file| self.store.copy(known.blob, file, room)) {
            Some(((), status)) => self.mark_saved(&status, known.blob, Saved::AsCopy),
            None => self.store.remove(known.blob),
        }
    }

    /// Ends the changes of some paths, and keeps a copy or a digest of each version that they have left.
    pub(super) fn settle_and_keep(&mut self, paths: &[Vec<u8>]) -> Result<()> {
        for path in paths {
            self.settle(path)?;
            self.keep_left(path);
            let Some((_, known)) = self.unsaved_left(path) else { continue };
            let is_costly = paths.len() > MAX_PATHS_FOR_BUILD_DIGESTS || known.size > LARGE_BYTES;
            if !(is_costly && self.state.worth.is_build_output(path)) {
                self.keep_digest(path, known)?;
            }
        }
        Ok(())
    }

    fn keep_digest(&mut self, path: &[u8], known: Known) -> Result<()> {
        let is_needless = known.is_wanted || known.size == 0 || is_git_object(path);
        if is_needless || self.record().digests.contains_key(&known.blob) || known.size > Digest::MAX_BYTES {
            return Ok(());
        }
        let Some((digest, _)) = self.read_left(path, Digest::of_file) else { return Ok(()) };
        self.append(Entry::Digest { blob: known.blob, digest })
    }
}

/// Opens a file for reading that may be open for writing only.
pub(super) fn reopen(file: &File) -> Result<File> {
    use std::os::fd::AsRawFd;
    crate::disk::OrError::or_error(File::open(format!("/proc/self/fd/{}", file.as_raw_fd())))
}
