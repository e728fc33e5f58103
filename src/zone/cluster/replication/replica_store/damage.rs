//! Tracks which replicas are damaged, for those who repair and report them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::{BlobId, ZoneIndex};
use parking_lot::Mutex;

/// Damage to a replica file that leaves no record of which data it held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileFault {
    Deleted,
    Truncated,
    DamagedHeader,
}

impl fmt::Display for FileFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FileFault::Deleted => "was deleted",
            FileFault::Truncated => "was truncated",
            FileFault::DamagedHeader => "had a damaged record header",
        })
    }
}

/// The result of scrubbing a range of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaCheck {
    /// Bytes that are intact.
    pub bytes: u64,
    /// The ranges of the blob that are damaged and have not been stored again.
    pub damaged: Vec<Range<u64>>,
    /// A fault of the file that no earlier scrub has reported.
    pub fault: Option<FileFault>,
}

/// The damage that all replicas of a node have reported.
#[derive(Default)]
pub(crate) struct DamageLog {
    events: AtomicU64,
    /// The replicas that may have damaged ranges, each with its unreported fault.
    replicas: Mutex<BTreeMap<(ZoneIndex, BlobId), Option<FileFault>>>,
}

/// One replica's entry in the [`DamageLog`].
pub(crate) struct DamageReporter {
    pub log: Arc<DamageLog>,
    pub zone: ZoneIndex,
    pub blob: BlobId,
}

impl DamageLog {
    /// A counter that grows whenever damage is found or repaired.
    pub(super) fn events(&self) -> u64 {
        self.events.load(Ordering::Acquire)
    }

    /// The blobs of a zone whose replicas may have damaged ranges.
    pub(super) fn blobs(&self, zone: ZoneIndex) -> Vec<BlobId> {
        self.replicas.lock().keys().filter(|(other, _)| *other == zone).map(|(_, blob)| *blob).collect()
    }

    /// Removes and returns a replica's unreported fault.
    pub(super) fn take_fault(&self, zone: ZoneIndex, blob: BlobId) -> Option<FileFault> {
        self.replicas.lock().get_mut(&(zone, blob))?.take()
    }

    /// Forgets a replica that has been deleted.
    pub(super) fn forget(&self, zone: ZoneIndex, blob: BlobId) {
        self.replicas.lock().remove(&(zone, blob));
    }
}

impl DamageReporter {
    /// Reports new damage.
    pub(super) fn found(&self, fault: Option<FileFault>) {
        if let Some(fault) = fault {
            tracing::error!("the copy of blob {:016x} {fault}", self.blob.0);
        }
        let mut replicas = self.log.replicas.lock();
        let unreported = replicas.entry((self.zone, self.blob)).or_default();
        *unreported = fault.or(*unreported);
        self.log.events.fetch_add(1, Ordering::AcqRel);
    }

    /// Reports damage that was found before the file was opened. It is an event only the first time, since handling an
    /// event opens files.
    pub(super) fn remembered(&self) {
        let is_known = self.log.replicas.lock().contains_key(&(self.zone, self.blob));
        if !is_known {
            self.found(None);
        }
    }

    /// Reports that data was stored, after which an earlier fault counts as repaired.
    pub(super) fn stored(&self, has_repaired: bool, has_damage: bool) {
        let mut replicas = self.log.replicas.lock();
        let Some(fault) = replicas.remove(&(self.zone, self.blob)) else { return };
        if has_damage {
            replicas.insert((self.zone, self.blob), None);
        }
        if has_repaired || fault.is_some() {
            self.log.events.fetch_add(1, Ordering::AcqRel);
        }
    }
}
