//! [`SharedMemory`]: the caches and the memtable budget that the replicas of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::replica::Caches;

/// Memory whose size does not depend on the number of zones.
pub(crate) struct SharedMemory {
    caches: Caches,
    memtable_bytes: u64,
    /// The number of [`MemtableShare`]s.
    shares: AtomicU64,
}

impl SharedMemory {
    /// Creates caches of `cache_bytes`, and a budget of `memtable_bytes` for changes that are not flushed.
    pub(crate) fn new(cache_bytes: u64, memtable_bytes: u64) -> Arc<SharedMemory> {
        Arc::new(SharedMemory { caches: Caches::new(cache_bytes), memtable_bytes, shares: AtomicU64::new(0) })
    }

    /// Returns empty caches for one state.
    pub(super) fn caches(&self) -> Caches {
        self.caches.share()
    }

    /// Takes part in the memtable budget, until the result is dropped.
    pub(super) fn share(self: &Arc<Self>) -> MemtableShare {
        self.shares.fetch_add(1, Ordering::Relaxed);
        MemtableShare(self.clone())
    }
}

/// One replica's part of the memtable budget, which is divided equally among those with unflushed changes.
pub(crate) struct MemtableShare(Arc<SharedMemory>);

impl MemtableShare {
    pub(super) fn bytes(&self) -> u64 {
        self.0.memtable_bytes / self.0.shares.load(Ordering::Relaxed).max(1)
    }
}

impl Drop for MemtableShare {
    fn drop(&mut self) {
        self.0.shares.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn the_memtable_budget_is_divided_among_the_zones_with_changes() {
        let memory = SharedMemory::new(0, 1000);
        let first = memory.share();
        let second = memory.share();
        assert_eq!(first.bytes(), 500);
        drop(second);
        assert_eq!(first.bytes(), 1000);
    }

    #[test]
    fn zones_share_the_capacity_of_the_caches_but_not_their_entries() {
        let memory = SharedMemory::new(1 << 20, 0);
        let zones: Vec<Caches> = (0..100).map(|_| memory.caches()).collect();
        let value = Some(Bytes::from(vec![0; 1024]));
        for zone in &zones {
            for position in 0..100 {
                assert_eq!(zone.dentry((1, position)), None);
                zone.put_dentry((1, position), value.clone());
            }
        }
        let cached = |zone: &Caches| (0..100).filter_map(|position| zone.dentry((1, position))).count();
        assert!((100..1024).contains(&zones.iter().map(cached).sum::<usize>()));
    }
}
