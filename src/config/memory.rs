//! [`MemoryPlan`]: how a volume's memory limit is divided among its components.

/// The smallest memory limit that a volume accepts.
pub(crate) const MIN_BYTES: u64 = 32 << 20;
/// The smallest memory limit of a volume that is opened as a library, which needs no buffers for FUSE.
pub(crate) const MIN_EMBEDDED_BYTES: u64 = 16 << 20;
/// The default memory limit.
pub const DEFAULT_BYTES: u64 = 256 << 20;

/// Caches may use at most the limit divided by this.
const MAX_CACHE_DIVISOR: u64 = 2;

/// The shares of a memory limit, in bytes, which add up to the limit. The caches get 3/8 by default, and the other
/// components divide the rest.
///
/// | Share | Default | Holds |
/// |---|---|---|
/// | `metastore_cache` | 2/8 | redb's B-tree pages |
/// | `inode_cache` | 1/8 | recently used inodes and directory entries |
/// | `pending` | 2/8 | changes that are in the WAL but not yet in redb; writers wait when it is full |
/// | `content` | 1/8 | uploads and downloads in flight; each store can always upload 8 MiB |
/// | `process` | 2/8 | the program, its threads and the buffers of FUSE requests |
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryPlan {
    /// The metastore's page cache.
    pub metastore_cache: u64,
    /// Cached inodes.
    pub inode_cache: u64,
    /// Changes not yet in the metastore.
    pub pending: u64,
    /// Uploads and downloads in flight.
    pub content: u64,
    /// Everything that has no limit of its own.
    pub process: u64,
}

impl MemoryPlan {
    /// Divides `limit` bytes, of which `cache` go to the caches (3/8 if `None`).
    pub fn divide(limit: u64, cache: Option<u64>) -> MemoryPlan {
        let cache = cache.unwrap_or(limit / 8 * 3).min(Self::most_cache(limit));
        let inode_cache = cache / 3;
        let rest = limit - cache;
        let (pending, content) = (rest / 5 * 2, rest / 5);
        let process = rest - pending - content;
        MemoryPlan { metastore_cache: cache - inode_cache, inode_cache, pending, content, process }
    }

    /// The most that the caches may use of `limit`.
    pub(super) fn most_cache(limit: u64) -> u64 {
        limit / MAX_CACHE_DIVISOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up_to_the_limit() {
        for limit in [MIN_BYTES, DEFAULT_BYTES, MIN_BYTES + 7, 123_456_789, u64::MAX] {
            for cache in [None, Some(0), Some(1 << 20), Some(u64::MAX)] {
                let plan = MemoryPlan::divide(limit, cache);
                let sum = [plan.metastore_cache, plan.pending, plan.inode_cache, plan.content, plan.process]
                    .iter()
                    .fold(0u128, |sum, share| sum + u128::from(*share));
                assert_eq!(sum, u128::from(limit), "{cache:?}");
                assert!(plan.process >= plan.pending && plan.pending >= limit / 6, "{plan:?}");
            }
        }
    }

    #[test]
    fn the_default_is_as_documented() {
        let plan = MemoryPlan::divide(8 << 20, None);
        assert_eq!((plan.metastore_cache, plan.inode_cache), (2 << 20, 1 << 20));
        assert!(plan.pending.abs_diff(2 << 20) < 8 && plan.content.abs_diff(1 << 20) < 8);
    }
}
