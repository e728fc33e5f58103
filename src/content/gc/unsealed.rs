//! [`Unsealed`]: what a flush has to wait for.
//!
//! Not every segment is ever sealed. A dead one stays on this disk until its zone agrees to drop it, and a zone that is
//! offline does not.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use nexus_kernel::{BlobId, Result};

use super::{Reclaimer, Urgency};

/// How long the repair of a damaged segment is waited for.
const REPAIR_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a segment that may have live data cannot be sealed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealObstacle {
    /// No open zone has live data in it, but one that is closed, offline or behind may.
    UnknownOwner,
    /// It lost data in a power failure, which another member has yet to restore.
    Damaged,
}

impl fmt::Display for SealObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SealObstacle::UnknownOwner => {
                "the remaining content may belong to a zone that is offline, has no quorum or can't be opened"
            }
            SealObstacle::Damaged => {
                "the remaining content was damaged in a power failure, and no other member has restored it yet"
            }
        })
    }
}

/// The segments that are not in their stores yet, and may have live data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unsealed {
    /// Their size.
    pub bytes: u64,
    /// Set if none of them can be sealed.
    pub obstacle: Option<SealObstacle>,
}

impl Unsealed {
    /// Examines the segments that are numbered up to `mark`, and waits a while for an obstacle to go.
    pub fn of(gc: &Reclaimer, mark: u64) -> Result<Unsealed> {
        let began = Instant::now();
        let mut has_asked_zones = false;
        loop {
            let found = Unsealed::examine(gc, mark)?;
            match found.obstacle {
                Some(SealObstacle::Damaged) if began.elapsed() < REPAIR_TIME => std::thread::sleep(POLL_INTERVAL),
                // This can wait for a quorum, so it is the last resort.
                Some(SealObstacle::UnknownOwner) if !has_asked_zones => {
                    let _pass = gc.store.gc_lock.lock();
                    gc.resolve_leftovers(Urgency::Full, &mut gc.state.lock())?;
                    has_asked_zones = true;
                }
                _ => return Ok(found),
            }
        }
    }

    fn examine(gc: &Reclaimer, mark: u64) -> Result<Unsealed> {
        let store = &gc.store;
        let mut not_awaited = BTreeSet::new();
        let mut obstacles: BTreeMap<BlobId, SealObstacle> =
            store.damaged().iter().map(|piece| (piece.blob, SealObstacle::Damaged)).collect();
        for (id, _) in store.segments.settled() {
            // These come first: a zone that opens or catches up in between then shows in the records.
            let is_held = gc.zones.holds(id);
            let is_leftover = store.deletions.is_open_leftover(id);
            let records = gc.records(id)?;
            // A pass will seal it, so it is simply waited for.
            if !gc.is_dead(id, &records) {
                continue;
            }
            let may_have_owner = is_held || is_leftover && records.is_empty();
            // A local store would keep it on the same disk.
            let needs_seal = store.stores.is_remote(id) || gc.zones.holds_everything();
            if may_have_owner && needs_seal && !store.deletions.is_condemned(id) {
                obstacles.insert(id, SealObstacle::UnknownOwner);
            } else {
                not_awaited.insert(id);
            }
        }
        let is_awaited = |id: BlobId| id.origin().1 <= mark && !not_awaited.contains(&id);
        obstacles.retain(|id, _| is_awaited(*id) && store.segments.contains(*id));
        let has_sealable = store.segments.unsealed_bytes(|id| is_awaited(id) && !obstacles.contains_key(&id)) > 0;
        let bytes = store.segments.unsealed_bytes(is_awaited);
        let obstacle = if bytes == 0 || has_sealable { None } else { obstacles.into_values().next() };
        Ok(Unsealed { bytes, obstacle })
    }
}
