//! [`RevocationWatch`]: tracks what has changed in a zone since this member lost its write delegation.
//!
//! Until the revocation, nobody else could change the delegated inodes. The holder's uncommitted commands are
//! therefore still valid, unless they concern an inode that has changed since.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::machine::Applied;
use nexus_kernel::{Command, Ino};
use parking_lot::Mutex;

use super::table::DelegationRecord;
use crate::replica::View;

/// The most changed inodes that are tracked. Beyond that, anything may have changed.
const MAX_TRACKED: usize = 1 << 16;

/// Follows the applied commands from the revocation until the holder has dealt with it.
#[derive(Default)]
pub(crate) struct RevocationWatch {
    /// Whether there is a revocation, readable without the lock.
    is_active: AtomicBool,
    revocation: Mutex<Option<Revocation>>,
}

struct Revocation {
    record: DelegationRecord,
    /// In an eventual zone: the state that the uncommitted commands were made on.
    before: Option<Arc<View>>,
    /// `None` if anything may have changed.
    changes: Option<LaterChanges>,
}

/// The inodes that have changed since a revocation.
#[derive(Clone, Default)]
pub(crate) struct LaterChanges {
    changed: HashSet<Ino>,
    /// Those whose content has changed.
    written: HashSet<Ino>,
}

impl RevocationWatch {
    /// Starts tracking, because the delegation `record` has been removed.
    pub(crate) fn begin(&self, record: DelegationRecord, before: Option<Arc<View>>) {
        *self.revocation.lock() = Some(Revocation { record, before, changes: Some(LaterChanges::default()) });
        self.is_active.store(true, Ordering::Release);
    }

    /// Stops tracking.
    pub(crate) fn end(&self) {
        self.is_active.store(false, Ordering::Release);
        *self.revocation.lock() = None;
    }

    /// Records an applied command, and the inodes that it has changed.
    pub(crate) fn applied(&self, command: &Command, inodes: &[Ino]) {
        if !self.is_active.load(Ordering::Acquire) || command.is_maintenance() {
            return;
        }
        let mut revocation = self.revocation.lock();
        let Some(Revocation { changes: slot, .. }) = &mut *revocation else { return };
        let Some(changes) = slot else { return };
        changes.changed.extend(inodes);
        if changes_content(command) || matches!(command.unfenced(), Command::History(_)) {
            changes.written.extend(inodes);
        }
        // A directory that becomes a zone takes its files along without changing them.
        if changes.changed.len() > MAX_TRACKED || matches!(command, Command::MountFilled { .. }) {
            *slot = None;
        }
    }

    /// Records that a Raft snapshot has replaced the state.
    pub(crate) fn replaced(&self) {
        if let Some(revocation) = &mut *self.revocation.lock() {
            revocation.changes = None;
        }
    }

    /// The delegation as it was when it was removed.
    pub(crate) fn record(&self) -> Option<DelegationRecord> {
        self.revocation.lock().as_ref().map(|revocation| revocation.record.clone())
    }

    /// The state at the removal of the delegation `record`, if it was kept.
    pub(super) fn state_at(&self, record: &DelegationRecord) -> Option<Arc<View>> {
        self.revocation.lock().as_ref().filter(|revocation| revocation.record == *record)?.before.clone()
    }

    /// What has changed since the removal of the delegation `record`, if that is known.
    pub(super) fn changes_since(&self, record: &DelegationRecord) -> Option<LaterChanges> {
        let revocation = self.revocation.lock();
        revocation.as_ref().filter(|revocation| revocation.record == *record)?.changes.clone()
    }
}

impl LaterChanges {
    /// Whether a command of the former holder would destroy one of these changes, or be lost to one. `applied` is what
    /// it would do now.
    pub(super) fn conflicts_with(&self, command: &Command, applied: &Applied) -> bool {
        let named = command.inodes();
        let is_write = changes_content(command);
        let is_append = matches!(command.unfenced(), Command::Append { .. });
        // An append overwrites nothing, so it may follow another member's write.
        if is_write && !is_append && named.iter().any(|ino| self.written.contains(ino)) {
            return true;
        }
        applied.inodes.iter().filter(|(ino, _)| self.changed.contains(ino)).any(|(ino, inode)| match inode {
            // A write follows its file to a new name.
            Some(inode) if is_write => inode.nlink == 0,
            // A directory changes with each of its entries. Those that the command concerns are checked themselves.
            Some(inode) => !(inode.is_dir() && named.contains(ino)),
            // The command would delete an inode that has changed since.
            None => true,
        })
    }
}

/// Whether a command changes the bytes or the size of a file.
pub(crate) fn changes_content(command: &Command) -> bool {
    match command.unfenced() {
        Command::SetAttr { change, .. } => change.size.is_some(),
        Command::Write { .. }
        | Command::WriteMany { .. }
        | Command::Append { .. }
        | Command::Range { .. }
        | Command::Clone { .. } => true,
        _ => false,
    }
}
