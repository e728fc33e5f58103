//! [`SpaceGauge`]: measures free disk space and enforces the reserve.
//!
//! Part of the disk is kept free so that the WAL, the metastore and GC can still work when content has filled the rest.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::ports::disk::{Disk, DiskSpace};
use nexus_kernel::{Clock, Error, Result};
use parking_lot::Mutex;

use crate::time::now_ms;

const MIB: u64 = 1 << 20;
/// Maximum age of a measurement.
const MAX_AGE_MS: u64 = 1_000;

/// The kind of write that needs space, which determines how much of the reserve it may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SpaceClass {
    /// New data. It may not use the reserve.
    Writer,
    /// An overwrite. It may borrow a quarter of the reserve, which GC recovers from the old data.
    Overwrite,
    /// A write to a range that fallocate(2) has reserved, where no placeholder holds the space.
    Reserved,
    /// A copy made by GC, which frees more than it uses. It may use most of the reserve; otherwise a full disk on which
    /// a restart has grown the WAL could never recover.
    Gc,
}

/// Tracks free disk space without calling statfs for every write.
pub(crate) struct SpaceGauge {
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    dir: PathBuf,
    reserve: Option<u64>,
    last: Mutex<Option<Measured>>,
    /// Bytes that fallocate(2) has promised and no placeholder holds.
    unheld_bytes: AtomicU64,
    /// Bytes that placeholders hold beyond what is promised. Their margin is a part of the reserve.
    surplus_bytes: AtomicU64,
}

/// The part of the reserve that placeholders may hold as their margin.
const MARGIN_PARTS: u64 = 16;

/// The default reserve for a disk of `total` bytes.
pub(crate) fn default_reserve(total: u64) -> u64 {
    (total / 100).clamp(64 * MIB, 512 * MIB).min(total / 20)
}

#[derive(Clone, Copy)]
struct Measured {
    space: DiskSpace,
    at_ms: u64,
    /// Bytes written since.
    charged: u64,
}

impl SpaceGauge {
    /// A gauge for the disk that holds `dir`.
    pub(crate) fn new(disk: Arc<dyn Disk>, clock: Arc<dyn Clock>, dir: PathBuf, reserve: Option<u64>) -> SpaceGauge {
        SpaceGauge {
            disk,
            clock,
            dir,
            reserve,
            last: Mutex::new(None),
            unheld_bytes: AtomicU64::new(0),
            surplus_bytes: AtomicU64::new(0),
        }
    }

    /// Records how placeholders differ from the promised space. They may have changed size, so the next check measures
    /// again.
    pub(super) fn set_reserved(&self, unheld_bytes: u64, surplus_bytes: u64) {
        let mut last = self.last.lock();
        self.unheld_bytes.store(unheld_bytes, Ordering::Relaxed);
        self.surplus_bytes.store(surplus_bytes, Ordering::Relaxed);
        *last = None;
    }

    /// The most that a placeholder holds beyond what is promised.
    pub(super) fn margin_bytes(&self) -> u64 {
        self.measure().map_or(0, |space| self.reserve(&space) / MARGIN_PARTS)
    }

    /// Bytes that a write of this class may use now.
    pub(super) fn headroom(&self, class: SpaceClass) -> Result<u64> {
        let space = self.measure()?;
        Ok(space.available.saturating_sub(self.floor(&space, class)))
    }

    /// Fails with [`Error::NoSpace`] if a write of this class may not use `len` more bytes. It measures afresh, since
    /// its callers' writes, such as replicas, are not counted.
    pub(super) fn check(&self, len: u64, class: SpaceClass) -> Result<()> {
        self.take(len, class, false)
    }

    /// Like [`SpaceGauge::check`], and also counts the bytes as written.
    pub(super) fn charge(&self, len: u64, class: SpaceClass) -> Result<()> {
        self.take(len, class, true)
    }

    fn take(&self, len: u64, class: SpaceClass, charge: bool) -> Result<()> {
        let mut last = self.last.lock();
        let now = now_ms(&*self.clock);
        let stale = match *last {
            Some(measured) if charge => {
                let headroom = measured.space.available.saturating_sub(self.floor(&measured.space, SpaceClass::Writer));
                // Writes use more space than their length, so measure more often as the disk fills. Another program may
                // also have filled it, and then all that was charged has come out of the reserve.
                let drifted = measured.charged > (headroom / 8).min(self.reserve(&measured.space) / 4);
                drifted || now.abs_diff(measured.at_ms) > MAX_AGE_MS || !self.fits(&measured, len, class)
            }
            _ => true,
        };
        if stale {
            *last = Some(Measured { space: self.measure()?, at_ms: now, charged: 0 });
        }
        match last.as_mut() {
            Some(measured) if self.fits(measured, len, class) => {
                measured.charged += if charge { len } else { 0 };
                Ok(())
            }
            _ => Err(Error::NoSpace),
        }
    }

    /// Bytes that must be freed before `len` more fit.
    pub(crate) fn shortfall(&self, len: u64, class: SpaceClass) -> u64 {
        self.measure().map_or(0, |space| self.lack(&Measured { space, at_ms: 0, charged: 0 }, len, class))
    }

    fn fits(&self, measured: &Measured, len: u64, class: SpaceClass) -> bool {
        self.lack(measured, len, class) == 0
    }

    fn lack(&self, measured: &Measured, len: u64, class: SpaceClass) -> u64 {
        let floor = self.floor(&measured.space, class);
        floor.saturating_add(len).saturating_sub(measured.space.available.saturating_sub(measured.charged))
    }

    /// Bytes that a write of this class must leave free. GC can use half the reserve more than any writer, and that is
    /// the size of the largest segment.
    fn floor(&self, space: &DiskSpace, class: SpaceClass) -> u64 {
        let (reserve, unheld) = (self.reserve(space), self.unheld_bytes.load(Ordering::Relaxed));
        let margin = self.surplus_bytes.load(Ordering::Relaxed).min(reserve / MARGIN_PARTS);
        match class {
            SpaceClass::Writer => (reserve - margin).saturating_add(unheld),
            SpaceClass::Overwrite => (reserve / 4 * 3 - margin).saturating_add(unheld),
            SpaceClass::Reserved => reserve / 8 * 5,
            SpaceClass::Gc => reserve / 8,
        }
    }

    /// The size of the reserve.
    fn reserve(&self, space: &DiskSpace) -> u64 {
        self.reserve.unwrap_or_else(|| default_reserve(space.total))
    }

    /// Calls statfs. A missing directory is an I/O error: `NotFound` would suggest that the caller's file is missing.
    fn measure(&self) -> Result<DiskSpace> {
        self.disk.space(&self.dir).map_err(|error| match error {
            Error::NotFound => Error::Io(format!("{} is gone", self.dir.display())),
            other => other,
        })
    }

    /// The space available to content: the disk's, less the reserve and the promised space.
    pub(crate) fn space(&self) -> Result<DiskSpace> {
        let space = self.measure()?;
        let floor = self.floor(&space, SpaceClass::Writer);
        Ok(DiskSpace {
            free: space.free.saturating_sub(floor),
            available: space.available.saturating_sub(floor),
            ..space
        })
    }
}

#[cfg(test)]
mod tests {
    use nexus_drivers::disk::{RealDisk, SimDisk};
    use nexus_kernel::SystemClock;

    use super::*;

    #[test]
    fn writes_leave_most_of_the_reserve_when_another_program_fills_the_disk() {
        const RESERVE: u64 = 16 * MIB;
        let disk = Arc::new(SimDisk::new());
        disk.set_capacity(Some(1024 * MIB));
        let gauge = SpaceGauge::new(disk.clone(), Arc::new(SystemClock), "/".into(), Some(RESERVE));
        gauge.charge(MIB, SpaceClass::Writer).unwrap();
        disk.set_capacity(Some(RESERVE));
        let admitted = (0..64).take_while(|_| gauge.charge(MIB, SpaceClass::Writer).is_ok()).count() as u64 * MIB;
        assert!(admitted <= RESERVE / 4, "{admitted} bytes of the reserve were given to new data");
    }

    #[test]
    fn a_missing_directory_is_an_io_error() {
        let gauge =
            SpaceGauge::new(Arc::new(RealDisk::new()), Arc::new(SystemClock), "/no/such/directory".into(), None);
        assert!(matches!(gauge.charge(1, SpaceClass::Writer), Err(Error::Io(_))));
        assert!(matches!(gauge.space(), Err(Error::Io(_))));
    }
}
