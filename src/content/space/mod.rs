//! Disk space: whether a write or reservation fits, and what happens when it does not.
//!
//! [`SpaceManager`] admits writes. It draws on the free space ([`budget`], [`gauge`]) and on space set aside by
//! fallocate(2) ([`reservations`]). A write that does not fit waits ([`waiter`]) while GC, woken through [`gc_signal`],
//! deletes blobs ([`deletion`]), or while zones upload their content and free their [`dead_replicas`].

pub(crate) mod budget;
pub(crate) mod dead_replicas;
pub(crate) mod deletion;
pub(crate) mod gauge;
pub(crate) mod gc_signal;
pub(crate) mod reservations;
pub(crate) mod waiter;
pub(crate) mod zones;

use std::cell::Cell;
use std::sync::Arc;

use nexus_kernel::ports::content::{SecurityDomain, WriteHint};
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::query::coverage::Coverage;
use nexus_kernel::{Error, Result, Zone};

use budget::DiskBudget;
use gauge::SpaceClass;
use gc_signal::GcSignal;
use reservations::Reservations;
use waiter::{SpaceWaiter, WaitFor, WaitState};
use zones::ZoneRegistry;

/// When disk space is short, a blob is compacted if less than this percentage of it is live.
pub(crate) const LOW_SPACE_LIVE_PERCENT: u64 = 80;
/// The compaction threshold when a write would otherwise fail. Above it the disk counts as full, since freeing one byte
/// would mean copying more than 32.
pub(crate) const LAST_RESORT_LIVE_PERCENT: u64 = 97;

/// Admission control for writes and reservations.
pub(crate) struct SpaceManager {
    pub budget: Arc<DiskBudget>,
    pub reservations: Arc<Reservations>,
    pub waiter: Arc<SpaceWaiter>,
    zones: Arc<ZoneRegistry>,
    signal: Arc<GcSignal>,
}

impl SpaceManager {
    pub(crate) fn new(
        budget: Arc<DiskBudget>,
        reservations: Arc<Reservations>,
        waiter: Arc<SpaceWaiter>,
        zones: Arc<ZoneRegistry>,
        signal: Arc<GcSignal>,
    ) -> SpaceManager {
        SpaceManager { budget, reservations, waiter, zones, signal }
    }

    /// Charges disk space for a write. When there is none for new data, a write can still use the space that is
    /// reserved for its range, and an overwrite can borrow what it is about to free. `is_retry` is set after a first
    /// failure, which may have come from a quota that the gauge does not see. `has_drawn` keeps a retry from being
    /// charged twice.
    pub(crate) fn admit(&self, hint: WriteHint, len: u64, is_retry: bool, has_drawn: &Cell<bool>) -> Result<()> {
        if !is_retry {
            match self.budget.charge(len, SpaceClass::Writer) {
                Err(Error::NoSpace) => {}
                charged => return charged,
            }
        }
        let zones = self.zones.all();
        let Some(zone) = zones.iter().find(|zone| SecurityDomain::of(&***zone) == hint.audience) else {
            return self.budget.charge(len, SpaceClass::Writer);
        };
        let coverage = Coverage::of(&**zone, hint.ino, hint.offset..hint.offset.saturating_add(len))?;
        if coverage.reserved_bytes < len {
            self.reservations.recount()?;
        }
        for (bytes, class) in [(coverage.hole_bytes, SpaceClass::Writer), (coverage.data_bytes, SpaceClass::Overwrite)]
        {
            if bytes > 0 {
                self.budget.charge(bytes, class)?;
            }
        }
        if coverage.reserved_bytes > 0 {
            has_drawn.set(self.reservations.draw(&**zone, if has_drawn.get() { 0 } else { coverage.reserved_bytes })?);
            if !has_drawn.get() {
                self.budget.charge(coverage.reserved_bytes, SpaceClass::Reserved)?;
            }
        }
        Ok(())
    }

    /// Fails unless `len` bytes of new data fit now.
    pub(crate) fn check_free(&self, len: u64) -> Result<()> {
        let check =
            || self.budget.with_eviction(len, SpaceClass::Writer, &|| self.budget.gauge.check(len, SpaceClass::Writer));
        check().or_else(|_| self.reservations.recount().and_then(|()| check()))
    }

    /// Bytes that GC may copy now.
    pub(crate) fn copy_headroom(&self) -> Result<u64> {
        self.budget.gauge.headroom(SpaceClass::Gc)
    }

    /// Fails unless `len` bytes fit now, or will once GC has run.
    pub(crate) fn check_space(&self, len: u64) -> Result<()> {
        let Err(error) = self.check_free(len) else { return Ok(()) };
        // A disk that garbage has filled is not full: the caller may borrow what GC is about to free.
        let is_freed_soon = self.signal.request_space()
            && self.budget.gauge.check(len, SpaceClass::Overwrite).is_ok()
            && self.waiter.garbage_bytes(LOW_SPACE_LIVE_PERCENT)?
                >= self.budget.gauge.shortfall(len, SpaceClass::Writer);
        if is_freed_soon { Ok(()) } else { Err(error) }
    }

    /// Sets `len` bytes aside for a zone, waiting for GC if that can help. Hold the result until the extents are
    /// committed.
    pub(crate) fn reserve(&self, zone: &dyn Zone, len: u64) -> Result<Box<dyn Send>> {
        let mut wait = WaitState::without_policy();
        loop {
            match self.reservations.try_reserve(zone, len) {
                Err(full @ (Error::NoSpace | Error::QuotaExceeded)) => {
                    // Rewriting the whole disk for a request that can't fit anyway would only delay the error.
                    let orphan_bytes = self.zones.orphans()?.bytes;
                    let freeable = orphan_bytes.saturating_add(self.waiter.garbage_bytes(LAST_RESORT_LIVE_PERCENT)?);
                    let shortfall_bytes = self.budget.gauge.shortfall(len, SpaceClass::Writer);
                    let may_fit =
                        shortfall_bytes <= freeable.saturating_add(self.waiter.zone_backlog().advancing_bytes);
                    let wanted = if may_fit { WaitFor::Space { shortfall_bytes } } else { WaitFor::Uploads };
                    self.waiter.wait(&mut wait, wanted, full)?;
                }
                other => return other,
            }
        }
    }

    /// The disk space available to content.
    pub(crate) fn space(&self) -> Result<DiskSpace> {
        self.reservations.recount()?;
        self.budget.gauge.space()
    }
}
