//! [`ChangeCounters`]: tell other tasks cheaply whether what they have read from a replica may be outdated.

use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::Command;

/// Each counter grows after the change that it counts has become visible.
#[derive(Default)]
pub(super) struct ChangeCounters {
    records: AtomicU64,
    memberships: AtomicU64,
    installs: AtomicU64,
}

impl ChangeCounters {
    /// Counts the commands and snapshots that changed `sys` records, such as members and settings.
    pub(super) fn records(&self) -> u64 {
        self.records.load(Ordering::Acquire)
    }

    /// Counts the membership entries and snapshots that were applied.
    pub(super) fn memberships(&self) -> u64 {
        self.memberships.load(Ordering::Acquire)
    }

    /// Counts the times that the whole state was replaced.
    pub(super) fn installs(&self) -> u64 {
        self.installs.load(Ordering::Acquire)
    }

    pub(super) fn note_command(&self, command: &Command) {
        if matches!(command, Command::SetSys { .. } | Command::CompareSys { .. } | Command::Import { .. }) {
            self.records.fetch_add(1, Ordering::AcqRel);
        }
    }

    pub(super) fn note_membership(&self) {
        self.memberships.fetch_add(1, Ordering::AcqRel);
    }

    /// Notes that the whole state was replaced, which may also have changed the records and the membership.
    pub(super) fn note_install(&self) {
        self.records.fetch_add(1, Ordering::AcqRel);
        self.memberships.fetch_add(1, Ordering::AcqRel);
        self.installs.fetch_add(1, Ordering::AcqRel);
    }
}
