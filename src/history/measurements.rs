//! [`Measurements`]: the sizes of each zone's snapshots, as they were last measured.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::model::BranchParent;
use nexus_kernel::{Lsn, SnapshotId};
use parking_lot::Mutex;

/// A history counts as small if measuring it reads at most this many extents.
const SMALL_HISTORY: u64 = 2000;

/// The sizes of one zone's or branch's snapshots.
pub(crate) struct Measurement {
    /// The bytes that only one snapshot has.
    pub exclusive_bytes: HashMap<SnapshotId, u64>,
    /// The bytes that all of them hold together.
    pub held_bytes: u64,
    pub recounted_bytes: u64,
    /// The number of extents that were read.
    pub records: u64,
    /// Whether it was stopped before its end.
    pub is_partial: bool,
    /// The zone's log position at its start.
    pub position: Lsn,
    pub began: Instant,
    pub took: Duration,
}

impl Measurement {
    /// Its age in seconds, if it is of a large history whose log has moved on to `position`.
    pub(crate) fn age_if_outdated(&self, position: Lsn) -> Option<u64> {
        (self.is_large() && position != self.position).then(|| self.began.elapsed().as_secs())
    }

    pub(crate) fn is_large(&self) -> bool {
        self.records > SMALL_HISTORY
    }
}

/// The last complete measurement of each zone and branch.
#[derive(Default)]
pub(crate) struct Measurements(Mutex<HashMap<BranchParent, Arc<Measurement>>>);

impl Measurements {
    pub(crate) fn last(&self, of: BranchParent) -> Option<Arc<Measurement>> {
        self.0.lock().get(&of).cloned()
    }

    pub(crate) fn insert(&self, of: BranchParent, measurement: Arc<Measurement>) {
        self.0.lock().insert(of, measurement);
    }

    pub(crate) fn retain(&self, is_kept: impl Fn(BranchParent) -> bool) {
        self.0.lock().retain(|of, _| is_kept(*of));
    }
}
