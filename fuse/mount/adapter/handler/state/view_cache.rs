//! [`ViewCache`]: the terms under which a view or further mount lets Linux cache names, attributes and listings.
//!
//! Once it is started, they stay cached until they are invalidated, as long as the view's rights are confirmed. Otherwise a
//! view has only short leases on directories. `handler/names.rs` applies this to requests and changes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_kernel::FileId;
use nexus_services::ViewRights;
use parking_lot::Mutex;

use crate::adapter::coherence::{CachedName, DirectoryLeases, NameCache};
use crate::adapter::handler::cached_listings::CachedListings;

pub(crate) struct ViewCache {
    /// Present in a view.
    leases: Option<DirectoryLeases>,
    /// Set if names are cached.
    caching: OnceLock<Caching>,
    names: Arc<NameCache>,
    /// Set if Linux opens the directories of a tracked directory without asking.
    listings: OnceLock<CachedListings>,
}

/// The state of a connection that caches names.
#[derive(Default)]
struct Caching {
    /// `None` for a mount of the owner.
    rights: Option<ViewRights>,
    /// The version of the rights under which Linux has filled its caches. `None` while they cannot be confirmed.
    version: Mutex<Option<u64>>,
    is_confirmed: AtomicBool,
    /// A directory has moved, which may have changed the rights on everything below it.
    has_moved: AtomicBool,
    /// Linux may hold names that have become hidden.
    must_sweep: AtomicBool,
    /// Changes whenever a listing may have. A name in one directory can decide whether another one is shown.
    listings_version: AtomicU64,
}

impl ViewCache {
    pub(crate) fn new(is_view: bool) -> ViewCache {
        ViewCache {
            leases: is_view.then(DirectoryLeases::default),
            caching: OnceLock::new(),
            names: Arc::default(),
            listings: OnceLock::new(),
        }
    }

    /// Starts caching names. Nothing is cached until [`ViewCache::follow_rights`] has confirmed the rights.
    pub(crate) fn start(&self, rights: Option<ViewRights>) {
        let _ = self.caching.set(Caching { rights, ..Caching::default() });
    }

    pub(crate) fn caches_names(&self) -> bool {
        self.caching.get().is_some()
    }

    /// The absent names that Linux has cached, and the queue of invalidations.
    pub(crate) fn names(&self) -> &Arc<NameCache> {
        &self.names
    }

    /// The rights of a view that caches names.
    pub(crate) fn rights(&self) -> Option<&ViewRights> {
        self.caching.get()?.rights.as_ref()
    }

    /// Whether Linux may keep what it knows of a file until that is invalidated. `may_be_unreadable` says that the file
    /// may be shown without the right to read it.
    pub(crate) fn may_cache(&self, file: FileId, may_be_unreadable: bool) -> bool {
        self.caching.get().is_some_and(|caching| {
            caching.is_confirmed.load(Ordering::SeqCst)
                && caching.rights.as_ref().is_none_or(|rights| !may_be_unreadable || rights.may_read(file))
        })
    }

    /// If rights may have changed, outdates all listings and calls `invalidate`. That runs under a lock, so that no
    /// other caller returns before it is done.
    pub(crate) fn follow_rights(&self, invalidate: impl FnOnce()) {
        let Some(caching) = self.caching.get() else { return };
        let mut version = caching.version.lock();
        let current = caching.rights.as_ref().map_or(Some(0), ViewRights::version);
        if !caching.has_moved.swap(false, Ordering::SeqCst) && *version == current {
            return;
        }
        if *version != current && current.is_some() {
            caching.must_sweep.store(true, Ordering::SeqCst);
        }
        *version = current;
        caching.is_confirmed.store(current.is_some(), Ordering::SeqCst);
        self.outdate_listings();
        invalidate();
    }

    /// Reports that a directory has moved, or a name in a replicated zone has gone. It does not block.
    pub(crate) fn note_move(&self, may_hide_names: bool) {
        if let Some(caching) = self.caching.get().filter(|caching| caching.rights.is_some()) {
            caching.has_moved.store(true, Ordering::SeqCst);
            caching.must_sweep.fetch_or(may_hide_names, Ordering::SeqCst);
        }
    }

    /// Whether names may have become hidden since the last call.
    pub(crate) fn take_sweep(&self) -> bool {
        self.caching.get().is_some_and(|caching| caching.must_sweep.swap(false, Ordering::SeqCst))
    }

    /// Has Linux open directories without asking, if names are cached. Otherwise no listing could be invalidated.
    pub(crate) fn cache_listings(&self, listings: CachedListings) {
        if self.caches_names() {
            let _ = self.listings.set(listings);
        }
    }

    /// Present if Linux opens directories without asking.
    pub(crate) fn listings(&self) -> Option<&CachedListings> {
        self.listings.get()
    }

    /// Returns the invalidation for the listing of a directory, if Linux may have that without having opened it.
    pub(crate) fn take_listing(&self, node: u64) -> Option<CachedName> {
        self.listings.get()?.take(node)
    }

    /// A number that changes whenever somebody else may have changed a listing. `None` unless names are cached.
    pub(crate) fn listings_version(&self) -> Option<u64> {
        self.caching.get().map(|caching| caching.listings_version.load(Ordering::SeqCst))
    }

    /// Records that any listing may have changed.
    pub(crate) fn outdate_listings(&self) {
        let Some(caching) = self.caching.get() else { return };
        caching.listings_version.fetch_add(1, Ordering::SeqCst);
        if let Some(listings) = self.listings.get() {
            listings.invalidate_all(&self.names);
        }
    }

    pub(crate) fn has_leases(&self) -> bool {
        self.leases.is_some()
    }

    /// Records a lease on a directory of a view, and returns its lifetime.
    pub(crate) fn grant_lease(&self, node: u64) -> Option<Duration> {
        self.leases.as_ref().map(|leases| leases.grant(node))
    }

    /// Waits until the current lease on a directory has run out.
    pub(crate) fn await_lease(&self, node: u64) {
        if let Some(leases) = &self.leases {
            leases.wait(Some(node));
        }
    }

    /// Waits until all current leases have run out.
    pub(crate) fn await_leases(&self) {
        if let Some(leases) = &self.leases {
            leases.wait(None);
        }
    }
}
