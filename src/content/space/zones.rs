//! [`ZoneRegistry`]: the content store's own handle on its zones, used for space accounting.

use std::sync::Arc;

use nexus_kernel::query::scan::orphans;
use nexus_kernel::{Ino, Result, Zone};
use parking_lot::RwLock;

use crate::zones::{WeakZoneSet, ZoneSet};

/// Maximum number of orphans examined per zone.
const MAX_ORPHANS: usize = 256;

/// Deleted files that still hold space, because they are open or about to be freed.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Orphans {
    pub inos: Vec<Ino>,
    pub bytes: u64,
    /// Whether other nodes have to agree before some of them are freed.
    pub replicated: bool,
}

/// The zones that the store was recovered with; empty until then.
#[derive(Default)]
pub(crate) struct ZoneRegistry(RwLock<WeakZoneSet>);

impl ZoneRegistry {
    /// Follows `set` from now on, without keeping its zones alive.
    pub(crate) fn register(&self, set: &ZoneSet) {
        *self.0.write() = set.downgrade();
    }

    /// The zones that are open.
    pub(super) fn all(&self) -> Vec<Arc<dyn Zone>> {
        self.0.read().all()
    }

    /// Whether any zone is not open.
    pub(super) fn has_closed(&self) -> bool {
        self.0.read().holds_anything()
    }

    /// Bytes of all files in all zones.
    pub(super) fn allocated_bytes(&self) -> u64 {
        self.all().iter().filter_map(|zone| zone.usage().ok()).fold(0, |sum, usage| sum.wrapping_add(usage.allocated))
    }

    /// Lists deleted files that still hold space.
    pub(super) fn orphans(&self) -> Result<Orphans> {
        let mut found = Orphans::default();
        for zone in self.all() {
            for ino in orphans(&*zone, Ino(0), MAX_ORPHANS)? {
                if let Some(inode) = zone.inode(ino)?.filter(|inode| inode.allocated > 0) {
                    found.inos.push(ino);
                    found.bytes = found.bytes.saturating_add(inode.allocated);
                    found.replicated |= zone.is_replicated();
                }
            }
        }
        Ok(found)
    }
}
