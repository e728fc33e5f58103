//! The zones that have content in a store: they come and go while it is in use. Content of zones
//! that are not open is held: nothing tells then what of it is used.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use nexus_kernel::{BlobId, Zone};
use parking_lot::RwLock;

use crate::metadata::zone_blobs;

/// What a zone that is not open may refer to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Held {
    /// Nobody knows: it may be anything.
    Everything,
    /// These blobs.
    Blobs(BTreeSet<BlobId>),
}

/// Zones, shared by all who look after their content.
#[derive(Clone, Default)]
pub struct ZoneSet(Arc<RwLock<Inner>>);

#[derive(Default)]
struct Inner {
    zones: Vec<Arc<dyn Zone>>,
    held: BTreeMap<String, Held>,
    /// What zones knew that are gone for good, until the collector has looked at it.
    left: BTreeSet<BlobId>,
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
    pub fn all(&self) -> Vec<Arc<dyn Zone>> {
        match self.set.upgrade() {
            Some(set) => ZoneSet(set).all(),
            None => self.zones.iter().filter_map(Weak::upgrade).collect(),
        }
    }

    /// Whether any zone is not open.
    pub fn holds_anything(&self) -> bool {
        self.set.upgrade().is_some_and(|set| ZoneSet(set).holds_anything())
    }
}

impl ZoneSet {
    pub(crate) fn downgrade(&self) -> WeakZoneSet {
        WeakZoneSet { set: Arc::downgrade(&self.0), zones: self.0.read().zones.iter().map(Arc::downgrade).collect() }
    }

    /// These zones.
    pub fn new(zones: Vec<Arc<dyn Zone>>) -> ZoneSet {
        ZoneSet(Arc::new(RwLock::new(Inner { zones, ..Inner::default() })))
    }

    /// All that are open now.
    pub fn all(&self) -> Vec<Arc<dyn Zone>> {
        self.0.read().zones.clone()
    }

    /// Adds one. It must be there before its files refer to content of the store.
    pub fn add(&self, zone: Arc<dyn Zone>) {
        self.0.write().zones.push(zone);
    }

    /// Takes one away for good: what only it refers to will be deleted, unless that is held.
    pub fn give_up(&self, zone: &Arc<dyn Zone>) {
        self.remove(zone);
        match zone_blobs(&**zone) {
            Ok(blobs) => self.0.write().left.extend(blobs.into_keys()),
            Err(error) => tracing::warn!("the content of a zone that is gone stays until the next mount: {error}"),
        }
    }

    /// Answers once what such zones have left.
    pub(crate) fn take_left(&self) -> BTreeSet<BlobId> {
        std::mem::take(&mut self.0.write().left)
    }

    /// Takes one away whose content others have.
    pub fn remove(&self, zone: &Arc<dyn Zone>) {
        self.0.write().zones.retain(|other| !Arc::ptr_eq(other, zone));
    }

    /// Has nothing deleted that `holder`, a zone that is not open, may refer to.
    pub fn hold(&self, holder: &str, held: Held) {
        self.0.write().held.insert(holder.to_owned(), held);
    }

    /// Ends that; answers what was held.
    pub fn let_go(&self, holder: &str) -> Option<Held> {
        self.0.write().held.remove(holder)
    }

    /// Whether nothing at all may be deleted.
    pub fn holds_everything(&self) -> bool {
        self.0.read().held.values().any(|held| *held == Held::Everything)
    }

    /// Whether a blob may not be deleted, whatever the open zones say.
    pub fn holds(&self, blob: BlobId) -> bool {
        self.0.read().held.values().any(|held| match held {
            Held::Everything => true,
            Held::Blobs(blobs) => blobs.contains(&blob),
        })
    }

    /// Whether any zone is not open.
    pub fn holds_anything(&self) -> bool {
        !self.0.read().held.is_empty()
    }
}

/// Whether this node, as `writer`, made the blob, and so looks after it. Of a zone that several
/// nodes have, each looks after its own.
pub fn is_own(writer: u32, blob: BlobId) -> bool {
    blob.origin().0 == writer
}
