//! [`DiskBudget`]: charges writes against free disk space, evicting cached blobs before it rejects one.

use std::sync::{Arc, OnceLock, Weak};

use nexus_kernel::{Error, ObjectStore, Result};

use super::gauge::{SpaceClass, SpaceGauge};
use crate::store_table::StoreTable;

/// Cache space evicted beyond what a write needs, so that the following writes need not evict.
const SPARE_BYTES: u64 = 64 << 20;

/// The free disk space, including what the stores' caches can give up.
pub(crate) struct DiskBudget {
    stores: Arc<StoreTable>,
    pub gauge: SpaceGauge,
    /// The cache of the zones' stores, which shares the disk.
    pub zone_cache: OnceLock<Weak<dyn ObjectStore>>,
}

impl DiskBudget {
    pub(crate) fn new(stores: Arc<StoreTable>, gauge: SpaceGauge) -> DiskBudget {
        DiskBudget { stores, gauge, zone_cache: OnceLock::new() }
    }

    /// Charges `len` bytes, evicting cached blobs if necessary.
    pub(crate) fn charge(&self, len: u64, class: SpaceClass) -> Result<()> {
        self.with_eviction(len, class, &|| self.gauge.charge(len, class))
    }

    /// Calls `ask`. If it fails with [`Error::NoSpace`], evicts cached blobs and calls it once more.
    pub(super) fn with_eviction(&self, len: u64, class: SpaceClass, ask: &dyn Fn() -> Result<()>) -> Result<()> {
        let refused = ask();
        if refused != Err(Error::NoSpace) {
            return refused;
        }
        let (wanted, mut freed) = (self.gauge.shortfall(len, class).saturating_add(SPARE_BYTES), 0u64);
        let own = self.stores.all().into_iter().map(|store| store.objects.clone());
        for cache in own.chain(self.zone_cache.get().and_then(Weak::upgrade)) {
            if freed < wanted {
                freed = freed.saturating_add(cache.shrink(wanted - freed));
            }
        }
        if freed > 0 { ask() } else { refused }
    }
}
