//! Whether a write or a reservation fits on the disk, and how much space could still be freed for it.

use std::cell::Cell;
use std::sync::Arc;

use nexus_kernel::content::{Audience, WriteHint};
use nexus_kernel::coverage::Coverage;
use nexus_kernel::scan::orphans;
use nexus_kernel::{Error, Ino, Result, Zone};

use crate::store::SegmentStore;
use crate::space::gauge::Asker;
use crate::metadata::known_blobs;
use crate::zones::is_own;

/// Deleted files that are looked at in each zone.
const ORPHANS: usize = 256;

/// Deleted files that still hold space, because they are open or about to be freed.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Orphans {
    pub inos: Vec<Ino>,
    pub bytes: u64,
    /// Whether other nodes have to agree before some of them are freed.
    pub replicated: bool,
}

impl SegmentStore {
    /// The zones that have content here and are open.
    pub(crate) fn zones(&self) -> Vec<Arc<dyn Zone>> {
        self.zone_set.read().all()
    }

    /// Whether a zone has content here that is not open.
    pub(crate) fn has_closed_zones(&self) -> bool {
        self.zone_set.read().holds_anything()
    }

    /// Takes disk space for a write. When there is none for new data, a write can still use the space that is reserved for
    /// its range, and an overwrite can borrow what it is about to free. `is_retry` is set after a first refusal, which may
    /// have come from a quota that the gauge does not see. `has_drawn` keeps a retry from paying twice.
    pub(crate) fn admit(&self, hint: WriteHint, len: u64, is_retry: bool, has_drawn: &Cell<bool>) -> Result<()> {
        if !is_retry {
            match self.charge(len, Asker::Writer) {
                Err(Error::NoSpace) => {}
                charged => return charged,
            }
        }
        let zones = self.zones();
        let Some(zone) = zones.iter().find(|zone| Audience::of(&***zone) == hint.audience) else {
            return self.charge(len, Asker::Writer);
        };
        let coverage = Coverage::of(&**zone, hint.ino, hint.offset..hint.offset.saturating_add(len))?;
        if coverage.reserved_bytes < len {
            self.recount_reservations()?;
        }
        for (bytes, asker) in [(coverage.hole_bytes, Asker::Writer), (coverage.data_bytes, Asker::Overwriter)] {
            if bytes > 0 {
                self.charge(bytes, asker)?;
            }
        }
        if coverage.reserved_bytes > 0 {
            has_drawn.set(self.draw_reserved(&**zone, if has_drawn.get() { 0 } else { coverage.reserved_bytes })?);
            if !has_drawn.get() {
                self.charge(coverage.reserved_bytes, Asker::Reserved)?;
            }
        }
        Ok(())
    }

    /// Fails unless `len` bytes of new data fit now.
    pub(crate) fn check_free(&self, len: u64) -> Result<()> {
        let check = || self.beside_copies(len, Asker::Writer, &|| self.gauge.check(len, Asker::Writer));
        check().or_else(|_| self.recount_reservations().and_then(|()| check()))
    }

    /// Bytes that the collector may copy now.
    pub(crate) fn copy_headroom(&self) -> Result<u64> {
        self.gauge.headroom(Asker::Collector)
    }

    /// Dead bytes in those blobs on this disk of which less than `percent` is live.
    pub(crate) fn garbage_bytes(&self, percent: u64) -> Result<u64> {
        let known = known_blobs(&self.zones())?;
        let local = known.iter().filter(|(id, _)| is_own(self.config.writer, **id) && !self.is_far(**id));
        Ok(local.filter(|(_, blob)| blob.is_below(percent)).map(|(_, blob)| blob.len.saturating_sub(blob.live)).sum())
    }

    /// Bytes of all files in all zones.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        self.zones().iter().filter_map(|zone| zone.usage().ok()).fold(0, |sum, usage| sum.wrapping_add(usage.allocated))
    }

    pub(crate) fn orphans(&self) -> Result<Orphans> {
        let mut found = Orphans::default();
        for zone in self.zones() {
            for ino in orphans(&*zone, Ino(0), ORPHANS)? {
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

pub(crate) mod deletion;
pub(crate) mod gauge;
pub(crate) mod gc_signal;
pub(crate) mod reservations;
pub(crate) mod waiter;
