//! [`ZoneSet`]: the zones that use a content store.
//!
//! Zones are added and removed at run time. A zone that is not open places a *hold* on the blobs that it may refer to,
//! because GC cannot read its metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use nexus_kernel::ports::zone::SETTLED_KEY;
use nexus_kernel::{BlobId, Command, ReadSet, Result, Zone};
use parking_lot::RwLock;

use crate::metadata::member_blobs;

/// The blobs that a zone which is not open may refer to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Held {
    /// Any blob.
    Everything,
    /// These blobs.
    Blobs(BTreeSet<BlobId>),
}

/// A shared, mutable set of open zones and holds.
#[derive(Clone, Default)]
pub struct ZoneSet(Arc<RwLock<Inner>>);

#[derive(Default)]
struct Inner {
    zones: Vec<Arc<dyn Zone>>,
    held: BTreeMap<String, Held>,
    /// Blobs of discarded zones that GC has not examined yet.
    discarded: BTreeSet<BlobId>,
}

/// A [`ZoneSet`] as the content store sees it. Zones own the store, so it must not keep them alive.
#[derive(Default)]
pub(crate) struct WeakZoneSet {
    set: Weak<RwLock<Inner>>,
    /// The zones at the time of the downgrade, for a caller that keeps its zones but not the set.
    zones: Vec<Weak<dyn Zone>>,
}

impl WeakZoneSet {
    /// The zones that are open now.
    pub(crate) fn all(&self) -> Vec<Arc<dyn Zone>> {
        match self.set.upgrade() {
            Some(set) => ZoneSet(set).all(),
            None => self.zones.iter().filter_map(Weak::upgrade).collect(),
        }
    }

    /// Whether any zone has a hold.
    pub(crate) fn holds_anything(&self) -> bool {
        self.set.upgrade().is_some_and(|set| ZoneSet(set).holds_anything())
    }
}

impl ZoneSet {
    pub(crate) fn downgrade(&self) -> WeakZoneSet {
        WeakZoneSet { set: Arc::downgrade(&self.0), zones: self.0.read().zones.iter().map(Arc::downgrade).collect() }
    }

    /// A set of these zones, with no holds.
    pub fn new(zones: Vec<Arc<dyn Zone>>) -> ZoneSet {
        ZoneSet(Arc::new(RwLock::new(Inner { zones, ..Inner::default() })))
    }

    /// The zones that are open now.
    pub fn all(&self) -> Vec<Arc<dyn Zone>> {
        self.0.read().zones.clone()
    }

    /// Adds a zone. Call this before any of its files refers to content in the store.
    pub fn add(&self, zone: Arc<dyn Zone>) {
        self.0.write().zones.push(zone);
    }

    /// Removes a zone permanently. Blobs that only it refers to will be deleted, unless they are held.
    pub fn discard(&self, zone: &Arc<dyn Zone>) {
        self.remove(zone);
        match member_blobs(&**zone) {
            Ok(blobs) => self.0.write().discarded.extend(blobs.into_keys()),
            Err(error) => tracing::warn!("the content of a removed zone is kept until the next mount: {error}"),
        }
    }

    /// Removes and returns the blobs of discarded zones.
    pub(crate) fn take_discarded(&self) -> BTreeSet<BlobId> {
        std::mem::take(&mut self.0.write().discarded)
    }

    /// Removes a zone without scheduling its blobs for deletion.
    pub fn remove(&self, zone: &Arc<dyn Zone>) {
        self.0.write().zones.retain(|other| !Arc::ptr_eq(other, zone));
    }

    /// Protects the blobs that `holder`, a zone that is not open, may refer to.
    pub fn hold(&self, holder: &str, held: Held) {
        self.0.write().held.insert(holder.to_owned(), held);
    }

    /// Removes and returns the hold of `holder`.
    pub fn release(&self, holder: &str) -> Option<Held> {
        self.0.write().held.remove(holder)
    }

    /// Whether a hold covers every blob.
    pub fn holds_everything(&self) -> bool {
        self.0.read().held.values().any(|held| *held == Held::Everything)
    }

    /// Whether a hold protects the blob, regardless of the open zones.
    pub(crate) fn holds(&self, blob: BlobId) -> bool {
        self.0.read().held.values().any(|held| match held {
            Held::Everything => true,
            Held::Blobs(blobs) => blobs.contains(&blob),
        })
    }

    /// Whether there is any hold.
    pub(crate) fn holds_anything(&self) -> bool {
        !self.0.read().held.is_empty()
    }
}

/// Whether `writer` created the blob, and so owns it. In a replicated zone, each node seals and collects only its own
/// blobs.
pub fn is_own(writer: u32, blob: BlobId) -> bool {
    blob.origin().0 == writer
}

/// Waits until a zone shows every command of this node's earlier processes that it will ever apply.
///
/// A read barrier is not enough, because such a command may be in the leader's log without having committed yet. It comes
/// before any command of this process, and one that arrives after that is skipped.
pub fn catch_up_with_earlier_process(zone: &dyn Zone) -> Result<()> {
    zone.read_barrier(ReadSet::Anything)?;
    if zone.is_replicated() {
        zone.propose(&Command::SetSys { key: SETTLED_KEY.into(), value: None })?;
    }
    Ok(())
}
