//! What a member prepares while it is online: a hold on a recent snapshot, its *base*, and a range of inode numbers.
//!
//! Neither can be had without a quorum. For example, Bob holds the base B1 when Alice takes B2. His next
//! [`Member::prepare`] holds B2, checkpoints his replica, and only then releases B1. So wherever he stops, the state
//! that he restarts from has a base that he holds.

use std::ops::{ControlFlow, Range};
use std::time::Duration;

use nexus_kernel::command::{HistoryOp, NewSnapshot};
use nexus_kernel::model::history_keys::{self, CHANGE};
use nexus_kernel::model::{Hold, NameIndex, Snapshot, SnapshotKind};
use nexus_kernel::query::history::{all_snapshots, head, read};
use nexus_kernel::{BranchId, Command, Error, Ino, MetaRead, Result, Table, Zone};

use super::{Member, load, store};

/// How long a base is kept for an absent member, unless the zone says otherwise.
const DEFAULT_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
const RETENTION_KEY: &str = "offline/retention";
/// How many inode numbers a member reserves for offline use. It reserves again when half are used.
const RESERVED_INOS: u64 = 1 << 28;
/// The number of directory entries that one command adds to the name index.
const INDEX_STEP_ENTRIES: u32 = 1024;

/// Returns how long a zone keeps the base of an absent member.
pub fn retention(zone: &dyn Zone) -> Result<Duration> {
    Ok(load(zone, RETENTION_KEY)?.map_or(DEFAULT_RETENTION, Duration::from_secs))
}

pub fn set_retention(zone: &dyn Zone, retention: Duration) -> Result<()> {
    store(zone, RETENTION_KEY, Some(&retention.as_secs()))
}

/// The age at which a base is replaced even if nothing has changed. Retention counts from there.
pub fn max_age(retention: Duration) -> Duration {
    (retention / 30).max(Duration::from_secs(10))
}

/// Returns a zone's bases, oldest first.
pub fn all(state: &dyn MetaRead) -> Result<Vec<Snapshot>> {
    Ok(all_snapshots(state)?.into_iter().filter(Snapshot::is_offline_base).collect())
}

/// Returns whether any file has changed since a snapshot.
pub fn is_outdated(state: &dyn MetaRead, base: &Snapshot) -> Result<bool> {
    let start = history_keys::key(CHANGE, &[base.point.id.0]);
    let end = history_keys::range(CHANGE, &[]).1;
    let mut found = false;
    state.scan(Table::Sys, &start, &end, &mut |_, _| {
        found = true;
        ControlFlow::Break(())
    })?;
    Ok(found)
}

impl Member {
    /// No volume has this host id, so none mistakes the hold for that of a removed branch.
    fn hold(&self) -> Hold {
        Hold { host: [0; 16], branch: BranchId(self.id) }
    }

    /// Returns the base that this member would go offline on.
    pub fn base(&self, state: &dyn MetaRead) -> Result<Option<Snapshot>> {
        // The branch needs the index of names to find the paths of the files that it copies.
        let has_index = head(state)?.is_some_and(|head| head.names == NameIndex::Complete);
        Ok(all(state)?.into_iter().rfind(|base| has_index && base.holds.contains(&self.hold())))
    }

    /// Returns the inode numbers that this member has left for offline use.
    pub(super) fn reserved_inos(&self) -> Result<Range<u64>> {
        Ok(load(&*self.host, &self.host_key("inos"))?.map_or(0..0, |(start, end)| start..end))
    }

    pub(super) fn set_reserved_inos(&self, inos: Range<u64>) -> Result<()> {
        store(&*self.host, &self.host_key("inos"), Some(&(inos.start, inos.end)))
    }

    /// Returns whether this member can go offline.
    pub fn is_ready(&self) -> Result<bool> {
        Ok(!self.reserved_inos()?.is_empty() && read(&*self.shared, |state| self.base(state))?.is_some())
    }

    /// Takes a new base, unless another member does so at the same time.
    pub fn take_base(&self) -> Result<()> {
        // Members that do this at the same time choose the same name, so all but one get `Exists`.
        let number = read(&*self.shared, head)?.map_or(0, |head| head.epoch.0) + 1;
        let new = NewSnapshot {
            dir: Ino::ROOT,
            name: format!("{}{number}", Snapshot::OFFLINE_BASE_PREFIX),
            kind: SnapshotKind::Internal,
            path: Vec::new(),
            created: self.shared.now(),
            expires: None,
            hold: Some(self.hold()),
        };
        match self.shared.propose(&HistoryOp::CreateSnapshot(new).into()) {
            Ok(_) | Err(Error::Exists) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Gets ready to go offline on the newest base, and releases the others. Only for a member that is online.
    pub fn prepare(&self) -> Result<()> {
        let inos = self.reserved_inos()?;
        if inos.end - inos.start < RESERVED_INOS / 2 {
            let skipped = nexus_zone::numbering::numbers_to_skip(&*self.shared)?;
            let first = self.shared.propose(&Command::ReserveInos { count: skipped + RESERVED_INOS })?.count;
            let start = first + skipped;
            // `first` is 0 if the result came with a Raft snapshot. The new range is then unknown, so the old one
            // stays.
            self.set_reserved_inos(if first == 0 { inos } else { start..start + RESERVED_INOS })?;
            self.host.sync()?;
        }
        while let Some(NameIndex::Building(..)) = read(&*self.shared, head)?.map(|head| head.names) {
            self.shared.propose(&HistoryOp::IndexNames { budget: INDEX_STEP_ENTRIES }.into())?;
        }
        let mut bases = read(&*self.shared, all)?;
        let Some(newest) = bases.pop() else { return Ok(()) };
        // If the newest base has been removed meanwhile, this member must keep its older ones.
        if !newest.holds.contains(&self.hold()) && !self.set_hold(&newest, true)? {
            return Ok(());
        }
        // A member that restarts without a quorum goes offline on its checkpoint, whose base must still be held.
        self.shared.checkpoint()?;
        self.release(&bases)
    }

    /// Releases this member's holds on some bases.
    pub fn release(&self, bases: &[Snapshot]) -> Result<()> {
        for base in bases {
            if base.holds.contains(&self.hold()) {
                self.set_hold(base, false)?;
            }
        }
        Ok(())
    }

    /// Releases the holds of former members on all but the newest base. They can merge nothing any more.
    pub fn release_departed(&self, is_member: impl Fn(u64) -> bool) -> Result<()> {
        for base in read(&*self.shared, all)?.iter().rev().skip(1) {
            for hold in base.holds.iter().filter(|hold| hold.host == self.hold().host && !is_member(hold.branch.0)) {
                match self.shared.propose(&HistoryOp::SetHold { id: base.point.id, hold: *hold, held: false }.into()) {
                    Ok(_) | Err(Error::NotFound) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Returns whether the snapshot still existed.
    fn set_hold(&self, base: &Snapshot, held: bool) -> Result<bool> {
        match self.shared.propose(&HistoryOp::SetHold { id: base.point.id, hold: self.hold(), held }.into()) {
            Err(Error::NotFound) => Ok(false),
            changed => changed.map(|_| true),
        }
    }

    /// Removes a base, even if members hold it.
    pub fn expire(&self, base: &Snapshot) -> Result<()> {
        match self.shared.propose(&HistoryOp::RemoveSnapshot { id: base.point.id, force: true }.into()) {
            Ok(_) | Err(Error::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
