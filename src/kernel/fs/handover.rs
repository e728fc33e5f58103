//! The state that a file system keeps only in memory, saved for another process that goes on serving its clients.
//!
//! The next release reads these types and those that they contain. Rename nothing in them, and give new fields defaults.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::NexusFs;
use super::file_system::number;
use super::locks::Held;
use super::writeback_errors::Loss;
use crate::error::Result;
use crate::ids::{FileId, Ino, SnapshotId, ZoneIndex};
use crate::model::LockSession;
use crate::query::history::{read, snapshot};
use crate::router::{View, ViewIndexes};
use crate::vfs::{Handle, SavedLocks};

/// What all mounts of a volume share.
#[derive(Serialize, Deserialize)]
pub struct SavedFs {
    pub(super) next_handle: u64,
    pub(super) orphans: Vec<FileId>,
    pub(super) views: ViewIndexes,
    local_locks: SavedLocks,
    zone_locks: Vec<(FileId, Vec<Held>)>,
    leases: Leases,
    losses: Vec<(FileId, Loss)>,
}

/// This node's lock sessions, and for how long each was valid when it was renewed.
#[derive(Serialize, Deserialize)]
pub struct Leases(Vec<(ZoneIndex, LockSession, Duration)>);

/// What one mount has for itself. A remount may have changed its settings.
#[derive(Serialize, Deserialize)]
pub struct SavedMount {
    read_only: bool,
    atime: u8,
    consistency: u8,
    sync: u8,
    no_majority_is_read_only: bool,
    written: Vec<(u64, SnapshotId)>,
}

/// Saves and restores the state of a file system on which no call is in flight.
pub struct Handover<'a>(pub(super) &'a NexusFs);

impl Handover<'_> {
    /// Commits what the replicated zones have buffered, and renews the leases of this node's locks.
    pub fn prepare(&self) -> Result<Leases> {
        let mut leases = Vec::new();
        for (index, zone) in self.0.router.zones().into_iter().filter(|(_, zone)| zone.is_replicated()) {
            zone.sync()?;
            if let Some((sessions, session)) = zone.locks().zip(self.0.held.newest_in(index)) {
                leases.extend(sessions.extend(session)?.map(|lease| (index, session, lease)));
            }
        }
        Ok(Leases(leases))
    }

    /// Whether buffered writes of a handle were lost, and its owner has yet to be told. That cannot be saved.
    pub fn has_unreported_error(&self, file: FileId, handle: Handle) -> bool {
        self.0.is_replicated(file) && self.0.flush(file, number(handle)).is_err()
    }

    /// Returns the state for [`NexusFs::resume`].
    pub fn save(&self, leases: Leases) -> SavedFs {
        let fs = self.0;
        SavedFs {
            next_handle: fs.next_handle.load(Ordering::Relaxed),
            orphans: fs.reaper.used_orphans(),
            views: fs.router.view_indexes(),
            local_locks: fs.local_locks.save(),
            zone_locks: fs.held.save(),
            leases,
            losses: fs.writeback_errors.save(),
        }
    }

    /// Restores locks and errors, once the zones are attached. `elapsed` counts from before [`Handover::prepare`].
    pub fn restore(&self, saved: &SavedFs, elapsed: Duration) {
        let fs = self.0;
        for (index, session, lease) in &saved.leases.0 {
            if let Ok(zone) = fs.router.zone(*index)
                && let Some(sessions) = zone.locks()
            {
                sessions.resume(*session, lease.saturating_sub(elapsed));
            }
        }
        fs.local_locks.restore(&saved.local_locks);
        fs.held.restore(&saved.zone_locks);
        fs.writeback_errors.restore(&saved.losses);
    }

    /// Opens the snapshots that clients may refer to, as far as their zones and branches are attached.
    pub fn reopen_snapshots(&self) -> Result<()> {
        let fs = self.0;
        for view in fs.router.reserved_views() {
            let (View::Snapshot(of, _) | View::SnapshotLists(of)) = view else { continue };
            let Ok(zone) = fs.router.zone(of) else { continue };
            if let View::Snapshot(_, id) = view {
                read(&*zone, |state| snapshot(state, id))?.map(|found| fs.open_snapshot(of, &found)).transpose()?;
            } else {
                fs.snapshot_list_id(FileId::new(of, Ino::ROOT))?;
            }
        }
        Ok(())
    }

    /// Whether the clients have yet to register their references. No orphan that they may use is freed until then.
    pub fn is_resuming(&self) -> bool {
        self.0.reaper.is_resuming()
    }

    /// Reports that all clients have registered their references and handles, and frees the orphans that none uses.
    pub fn finish(&self) {
        let fs = self.0;
        fs.router.clear_reservations();
        fs.reaper.resumed();
        let mut unused = fs.reaper.used_orphans();
        unused.retain(|file| !fs.sinks.have(*file));
        fs.reaper.forgotten(&unused);
    }

    /// Returns the state of this mount.
    pub fn save_mount(&self) -> SavedMount {
        let mount = &self.0.mount;
        SavedMount {
            read_only: mount.read_only.load(Ordering::Acquire),
            atime: mount.atime.load(Ordering::Relaxed),
            consistency: mount.consistency.load(Ordering::Relaxed),
            sync: mount.sync.load(Ordering::Relaxed),
            no_majority_is_read_only: mount.no_majority_is_read_only.load(Ordering::Relaxed),
            written: self.0.authorship.written.lock().clone().into_iter().collect(),
        }
    }

    /// Restores the state of this mount.
    pub fn restore_mount(&self, saved: &SavedMount) {
        let mount = &self.0.mount;
        mount.read_only.store(saved.read_only, Ordering::Release);
        mount.atime.store(saved.atime, Ordering::Relaxed);
        mount.consistency.store(saved.consistency, Ordering::Relaxed);
        mount.sync.store(saved.sync, Ordering::Relaxed);
        mount.no_majority_is_read_only.store(saved.no_majority_is_read_only, Ordering::Relaxed);
        self.0.authorship.written.lock().extend(saved.written.iter().copied());
    }
}
