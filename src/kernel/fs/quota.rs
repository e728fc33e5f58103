//! What file operations need to know about quotas. The state machine enforces them.

use super::FsStats;
use crate::error::Result;
use crate::ids::Ino;
use crate::ports::zone::Zone;
use crate::query::history::read;
use crate::query::quota::quotas_at;

/// With less room than this, writes are not buffered, so that the call that exceeds the limit is the one that fails.
const WRITE_THROUGH_BYTES: u64 = 64 << 20;

/// Whether a buffered write to a file might be refused later.
pub(super) fn is_near_limit(zone: &dyn Zone, ino: Ino) -> bool {
    let quotas = read(zone, |state| quotas_at(state, ino));
    !quotas.is_ok_and(|quotas| quotas.iter().all(|(_, quota)| quota.room().bytes >= WRITE_THROUGH_BYTES))
}

/// Returns `stats` with the size and usage of a file's innermost quota, and the room that all of them leave.
pub(super) fn limit_stats(zone: &dyn Zone, ino: Ino, mut stats: FsStats) -> Result<FsStats> {
    for (_, quota) in read(zone, |state| quotas_at(state, ino))?.iter().rev() {
        if quota.limit.bytes != u64::MAX {
            stats = stats.limited_to(quota.limit.bytes, quota.used().bytes);
        }
        if quota.limit.inodes != u64::MAX {
            (stats.used_inodes, stats.free_inodes) = (quota.used().inodes, stats.free_inodes.min(quota.room().inodes));
        }
    }
    Ok(stats)
}
