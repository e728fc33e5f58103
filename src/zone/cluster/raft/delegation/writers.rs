//! [`Writers`]: the handles that are open for writing, which decide what `zone_commit=close` may defer.

use std::collections::HashMap;

use nexus_kernel::command::AttrChange;
use nexus_kernel::{Command, Error, Ino, Result};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::created;
use super::revocation::changes_content;

/// The writers of each file. An entry lasts until its handle is released.
#[derive(Default)]
pub(crate) struct Writers(Mutex<HashMap<Ino, SmallVec<Writer, 1>>>);

struct Writer {
    handle: u64,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// A close is certain to follow.
    Open,
    /// One of its descriptors was closed. Nothing tells whether that was the last, since Linux releases handles late.
    Closed,
    /// Changes to the file were rejected. Later writes would land in another version of it, so they fail too.
    Rejected,
    /// A close has reported the rejection.
    Reported,
    /// The file was opened again after that. Only this handle still fails.
    Replaced,
}

/// The error for changes that were rejected, and for those that depend on them.
pub(super) fn rejection() -> Error {
    Error::Io("uncommitted changes were rejected by the zone; `nexus-fuse status` tells where they are kept".into())
}

impl Writers {
    /// Adds a handle, unless it is known.
    pub(super) fn open(&self, ino: Ino, handle: u64) {
        let mut files = self.0.lock();
        let writers = files.entry(ino).or_default();
        for writer in writers.iter_mut().filter(|writer| writer.phase == Phase::Reported) {
            writer.phase = Phase::Replaced;
        }
        if writers.iter().all(|writer| writer.handle != handle) {
            writers.push(Writer { handle, phase: Phase::Open });
        }
    }

    /// Records the close of one of a handle's descriptors.
    pub(super) fn close(&self, ino: Ino, handle: u64) {
        let mut files = self.0.lock();
        for writer in files.get_mut(&ino).into_iter().flatten().filter(|writer| writer.handle == handle) {
            writer.phase = match writer.phase {
                Phase::Open => Phase::Closed,
                Phase::Rejected => Phase::Reported,
                other => other,
            };
        }
    }

    /// Removes a handle.
    pub(super) fn release(&self, ino: Ino, handle: u64) {
        let mut files = self.0.lock();
        let Some(writers) = files.get_mut(&ino) else { return };
        writers.retain(|writer| writer.handle != handle);
        if writers.is_empty() {
            files.remove(&ino);
        }
    }

    /// The handles of a file.
    pub(super) fn handles(&self, ino: Ino) -> Vec<u64> {
        self.0.lock().get(&ino).into_iter().flatten().map(|writer| writer.handle).collect()
    }

    /// Whether a handle has never been closed.
    pub(super) fn is_open(&self, ino: Ino, handle: u64) -> bool {
        self.any(ino, |writer| writer.handle == handle && writer.phase == Phase::Open)
    }

    /// Makes the current writers of these files fail.
    pub(super) fn reject(&self, inodes: &[Ino]) {
        let mut files = self.0.lock();
        for ino in inodes {
            for writer in files.get_mut(ino).into_iter().flatten() {
                writer.phase = Phase::Rejected;
            }
        }
    }

    /// Fails if changes to the file were rejected while this handle was open.
    pub(super) fn check(&self, ino: Ino, handle: u64) -> Result<()> {
        if self.any(ino, |writer| writer.handle == handle && !matches!(writer.phase, Phase::Open | Phase::Closed)) {
            return Err(rejection());
        }
        Ok(())
    }

    /// Whether any handle fails because of rejected changes.
    pub(super) fn has_rejected(&self) -> bool {
        self.0.lock().values().flatten().any(|writer| !matches!(writer.phase, Phase::Open | Phase::Closed))
    }

    /// Fails if a command may continue changes that were rejected.
    pub(super) fn admit(&self, command: &Command) -> Result<()> {
        // The last inode is the one that is written: a clone names its source first.
        if changes_content(command)
            && let Some(ino) = command.inodes().last()
            && self.any(*ino, |writer| matches!(writer.phase, Phase::Rejected | Phase::Reported))
        {
            return Err(rejection());
        }
        Ok(())
    }

    /// Whether a command may return before it commits, because a close will wait for it.
    pub(super) fn defers(&self, command: &Command) -> bool {
        let is_open = |ino| self.any(ino, |writer| writer.phase == Phase::Open);
        match command.without_author() {
            Command::Write { .. } | Command::WriteMany { .. } | Command::Append { .. } | Command::Journal(_) => true,
            // A change of ctime alone is buffered in every mode.
            Command::SetAttr { change, .. } if *change == AttrChange::default() => true,
            Command::SetAttr { ino, .. }
            | Command::SetAtime { ino, .. }
            | Command::Range { ino, .. }
            | Command::Clone { to: ino, .. }
            | Command::SetXattr { ino, .. }
            | Command::RemoveXattr { ino, .. } => is_open(*ino),
            other => created(other).is_some_and(is_open),
        }
    }

    fn any(&self, ino: Ino, matches: impl Fn(&Writer) -> bool) -> bool {
        self.0.lock().get(&ino).is_some_and(|writers| writers.iter().any(matches))
    }
}
