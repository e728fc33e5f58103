//! Snapshots and branches on a [`Rig`].

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::command::{HistoryOp, NewSnapshot};
use nexus_kernel::fs::SnapshotZone;
use nexus_kernel::model::{Branch, BranchParent, BranchRole, Hold, SnapshotKind, SnapshotPoint};
use nexus_kernel::query::history::{self, read, visit_saved_values};
use nexus_kernel::{BranchId, Ino, SnapshotId, Zone};
use nexus_zone::{BranchCache, BranchZone};

use super::rig::Rig;

impl Rig {
    /// The same volume, with the files of a snapshot or branch.
    fn showing(&self, zone: Arc<dyn Zone>) -> Rig {
        Rig { zone, ..self.clone() }
    }

    pub(crate) fn propose(&self, op: HistoryOp) -> u64 {
        self.zone.propose(&op.into()).unwrap().count
    }

    /// Takes a snapshot, and completes the name index.
    pub(crate) fn snapshot(&self, dir: Ino, name: &str) -> SnapshotPoint {
        let (kind, created) = (SnapshotKind::Manual, self.zone.now());
        let new = NewSnapshot { dir, name: name.into(), kind, path: Vec::new(), created, expires: None, hold: None };
        self.propose(HistoryOp::CreateSnapshot(new));
        while self.propose(HistoryOp::IndexNames { budget: 100 }) > 0 {}
        read(&*self.zone, |state| history::snapshot_named(state, name.as_bytes())).unwrap().unwrap().point
    }

    /// Opens a snapshot.
    pub(crate) fn at(&self, point: SnapshotPoint) -> Rig {
        self.showing(Arc::new(SnapshotZone::open(self.zone.clone(), point).unwrap()))
    }

    /// Creates a branch of one of this zone's snapshots.
    pub(crate) fn branch(&self, id: u64, name: &str, base: SnapshotPoint) -> Rig {
        self.branch_of((self, BranchParent::Host, 1), id, name, base)
    }

    /// Creates a branch of a snapshot of `parent`, with a given depth.
    pub(crate) fn branch_of(&self, parent: (&Rig, BranchParent, u32), id: u64, name: &str, base: SnapshotPoint) -> Rig {
        let (id, (of, parent, depth)) = (BranchId(id), parent);
        of.propose(HistoryOp::SetHold {
            id: base.id,
            hold: Hold { host: self.zone.info().id, branch: id },
            held: true,
        });
        let (role, created) = (BranchRole::Working, self.zone.now());
        let record = Branch { id, name: name.into(), role, parent, base, depth, created, mount_point: None };
        self.propose(HistoryOp::PutBranch(record.clone()));
        // Without a cache, so that it shows what tests change behind its back.
        let (parent, cache) = ((of.zone.clone(), BranchParent::Host), Arc::new(BranchCache::new(0)));
        self.showing(Arc::new(BranchZone::open(&record, self.zone.clone(), parent, cache).unwrap()))
    }

    /// Removes a branch and deletes its records.
    pub(crate) fn remove_branch(&self, id: u64) {
        let record = read(&*self.zone, |state| history::branch(state, BranchId(id))).unwrap().unwrap();
        self.propose(HistoryOp::PutBranch(Branch { role: BranchRole::Removed, ..record }));
        while self.propose(HistoryOp::SweepBranch { id: BranchId(id), budget: 10 }) > 0 {}
    }

    /// Removes a snapshot and prunes the history.
    pub(crate) fn remove_snapshot(&self, point: SnapshotPoint) {
        self.propose(HistoryOp::RemoveSnapshot { id: point.id, force: true });
        self.prune();
    }

    /// Deletes the saved values that no snapshot needs.
    pub(crate) fn prune(&self) {
        visit_saved_values(&*self.zone, (None, SnapshotId(0)), &mut |values| {
            let unneeded = values.iter().filter(|value| value.needed_by.is_empty());
            self.propose(HistoryOp::Prune { keys: unneeded.map(|value| Bytes::copy_from_slice(&value.key)).collect() });
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
    }
}
