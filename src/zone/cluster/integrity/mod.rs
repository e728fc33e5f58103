//! Whether a zone is whole: every live byte has enough good copies, and all members have the same state.
//!
//! | Module | Job |
//! |---|---|
//! | [`census`] | Counts the good copies of each live range. Health, repair, leaving and `zone lost` all use it |
//! | `own_share` | Counts what this member lacks, and what only it has |
//! | `presence` | Notices members that are gone, or whose content has changed |
//! | `verification` | Reads the remaining copies before a member deletes its own |
//! | [`surplus`] | Frees the replicas that exceed the replica count |
//! | [`digests`] | Compares the members' states |
//! | [`resync`] | Replaces a state that has diverged |
//! | [`released_grants`], `released_replicas` | Repair what releases before 0.3.0 did to large imports |

pub mod census;
pub mod digests;
pub mod own_share;
pub(crate) mod presence;
pub mod released_grants;
pub mod released_replicas;
pub mod resync;
pub mod surplus;
pub(crate) mod verification;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use nexus_kernel::Result;
use parking_lot::Mutex;

use self::digests::Comparison;
use self::presence::Presence;
use crate::cluster::node::zone_dirs::{DIVERGED, IMPORTING, set_marker};
use crate::cluster::node::{JoinedZone, Probe, random};
use crate::cluster::raft::{MemberId, Replica};
use crate::cluster::replication::grants::BlobRanges;

/// What leaving a zone does with content that may have no other copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastCopies {
    /// It fails.
    Keep,
    /// It deletes the content.
    Delete,
}

/// What this node knows to be wrong with a zone's content and state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Damage {
    /// Bytes that no member can serve.
    pub lost_bytes: u64,
    /// Bytes that only members which do not respond may have.
    pub unreachable_bytes: u64,
    /// Bytes that this node has, but does not serve until its operator allows it.
    pub withheld_bytes: u64,
    /// Bytes of this node's replicas in which an earlier release may have put zeros, and that no writer can confirm.
    pub unconfirmed_bytes: u64,
    /// Whether the members' states differ.
    pub is_diverged: bool,
}

/// Returns what the last census and the last comparison of states have found.
pub fn damage(joined: &JoinedZone) -> Damage {
    let integrity = &joined.integrity;
    let unreachable_bytes = integrity.last_census.lock().as_ref().map_or(0, |census| census.unreachable_bytes);
    let unconfirmed_bytes = integrity.unconfirmed.lock().values().map(|ranges| ranges.bytes()).sum();
    Damage {
        unconfirmed_bytes,
        lost_bytes: integrity.lost_bytes(),
        unreachable_bytes,
        withheld_bytes: integrity.withheld_bytes(),
        is_diverged: integrity.digests.is_diverged(),
    }
}

/// Deletes this node's copies of content that the zone no longer needs. Returns the bytes freed.
pub fn free_dead_replicas(joined: &JoinedZone) -> Result<u64> {
    crate::cluster::replication::replica_cleanup::free_now(joined)
}

/// The totals of a census.
struct CensusTotals {
    began: Instant,
    /// The other data members at that time.
    members: BTreeSet<MemberId>,
    lost_bytes: u64,
    unreachable_bytes: u64,
}

/// The findings about one zone on this node.
pub(crate) struct Integrity {
    dir: PathBuf,
    replica: Arc<Replica>,
    pub presence: Presence,
    pub digests: Comparison,
    last_census: Mutex<Option<CensusTotals>>,
    verification: Mutex<Option<verification::Verification>>,
    /// Held while surplus replicas are freed.
    trimming: Mutex<()>,
    /// Ranges of this node's blobs that the zone's files refer to, and that only the operator can grant.
    withheld: Mutex<BlobRanges>,
    /// Doubtful ranges of this node's replicas that only the operator can accept.
    unconfirmed: Mutex<BlobRanges>,
    /// Starts at a random number, so that it differs after a restart.
    inventory_changes: AtomicU64,
}

impl Integrity {
    /// Loads the findings that outlast a restart from the zone's directory.
    pub(super) fn open(dir: PathBuf, replica: Arc<Replica>) -> Result<Integrity> {
        let integrity = Integrity {
            digests: Comparison::new(dir.join(DIVERGED).exists()),
            dir,
            replica,
            presence: Presence::default(),
            last_census: Mutex::default(),
            verification: Mutex::default(),
            trimming: Mutex::default(),
            withheld: Mutex::default(),
            unconfirmed: Mutex::default(),
            inventory_changes: AtomicU64::new(u64::from_be_bytes(random()?) / 2 + 1),
        };
        integrity.suspend_collection_if_damaged();
        Ok(integrity)
    }

    /// Takes note of a round of probes of all other members.
    pub(super) fn observe(&self, joined: &JoinedZone, probes: &BTreeMap<MemberId, Probe>) {
        let others = census::other_data_members(joined).into_keys();
        let probes: BTreeMap<MemberId, Option<&Probe>> = others.map(|id| (id, probes.get(&id))).collect();
        if self.presence.observe(&probes, Instant::now()) {
            joined.copies().shortfall().recheck.notify_one();
        }
        if !self.digests.observe(&probes) {
            return;
        }
        let is_diverged = self.digests.is_diverged();
        if is_diverged {
            tracing::error!(
                "the members of zone {} have different states; see `nexus-fuse zone repair`",
                joined.name()
            );
        }
        self.suspend_collection_if_damaged();
        if let Err(error) = set_marker(&self.dir, DIVERGED, is_diverged) {
            tracing::warn!("cannot record whether zone {} has diverged: {error}", joined.name());
        }
    }

    /// A number that changes whenever this node's content does, other than by writes and their copies.
    pub(super) fn inventory_version(&self, joined: &JoinedZone) -> u64 {
        // A Raft snapshot lacks the content of the entries that it replaces.
        let events = joined.local_content().damage_events().wrapping_add(self.replica.install_count());
        self.inventory_changes.load(Ordering::Acquire).wrapping_add(events)
    }

    /// Makes all members, this one included, take a new census soon.
    pub(super) fn announce_inventory(&self) {
        self.inventory_changes.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn lost_bytes(&self) -> u64 {
        self.last_census.lock().as_ref().map_or(0, |census| census.lost_bytes)
    }

    pub(super) fn withheld_bytes(&self) -> u64 {
        self.withheld.lock().values().map(|ranges| ranges.bytes()).sum()
    }

    /// Whether a census of exactly the present members has found every live byte.
    fn has_all_content(&self, joined: &JoinedZone) -> bool {
        let members: BTreeSet<MemberId> = census::other_data_members(joined).into_keys().collect();
        let last = self.last_census.lock();
        last.as_ref().is_some_and(|last| last.members == members && last.lost_bytes + last.unreachable_bytes == 0)
    }

    /// Whether the zone is still being filled, so that its content is not granted yet.
    pub(super) fn is_importing(&self) -> bool {
        self.dir.join(IMPORTING).exists()
    }

    /// Whether content must stay although this node's state has no use for it.
    pub(super) fn is_collection_suspended(&self) -> bool {
        self.replica.dropped_blobs.is_suspended()
    }

    /// In a damaged zone, a blob that is dead on one member may be live on another.
    fn suspend_collection_if_damaged(&self) {
        let withheld = self.withheld.lock();
        self.replica.dropped_blobs.set_suspended(!withheld.is_empty() || self.digests.is_diverged());
    }

    /// Keeps the totals of a census, unless one that began later has ended already.
    fn record(&self, totals: CensusTotals) {
        let mut last = self.last_census.lock();
        if last.as_ref().is_none_or(|last| last.began <= totals.began) {
            *last = Some(totals);
        }
    }
}
