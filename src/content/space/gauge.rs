//! Whether there is room: part of the medium is kept free, so that the log and the metastore
//! can go on, and space can be given back, when content has filled the rest.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::disk::{Disk, DiskSpace};
use nexus_kernel::{Clock, Error, Result};
use parking_lot::Mutex;

use crate::time::now_ms;

const MIB: u64 = 1 << 20;
/// Age at which a measurement is taken anew.
const FRESH_MS: u64 = 1_000;

/// Who asks for room.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Asker {
    /// A writer.
    Writer,
    /// A writer that replaces data. It may borrow a quarter of the reserve, which the collector gets back from the old data.
    Overwriter,
    /// A writer in a range that fallocate(2) has reserved, where no placeholder holds the space.
    Reserved,
    /// The collector, which gives more back than it takes. It may use most of the reserve: where
    /// a restart has let the log grow on a full disk, there would else be no way out.
    Collector,
}

/// Measures the medium below, not at every write.
pub struct SpaceGauge {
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

/// What a medium of `total` bytes keeps free unless told otherwise.
pub fn default_reserve(total: u64) -> u64 {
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
    /// A gauge for the medium that holds `dir`.
    pub fn new(disk: Arc<dyn Disk>, clock: Arc<dyn Clock>, dir: PathBuf, reserve: Option<u64>) -> SpaceGauge {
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

    /// Notes how placeholders differ from what is promised. They may have changed size, so the next check measures again.
    pub fn set_reserved(&self, unheld_bytes: u64, surplus_bytes: u64) {
        let mut last = self.last.lock();
        self.unheld_bytes.store(unheld_bytes, Ordering::Relaxed);
        self.surplus_bytes.store(surplus_bytes, Ordering::Relaxed);
        *last = None;
    }

    /// The most that a placeholder holds beyond what is promised.
    pub fn margin_bytes(&self) -> u64 {
        self.measure().map_or(0, |space| self.reserve(&space) / MARGIN_PARTS)
    }

    /// Bytes that `asker` may take now.
    pub fn headroom(&self, asker: Asker) -> Result<u64> {
        let space = self.measure()?;
        Ok(space.available.saturating_sub(self.floor(&space, asker)))
    }

    /// Refuses with [`Error::NoSpace`] if `len` more bytes would eat into the reserve.
    pub fn check(&self, len: u64, asker: Asker) -> Result<()> {
        self.take(len, asker, false)
    }

    /// As [`SpaceGauge::check`], and counts the bytes as written.
    pub fn charge(&self, len: u64, asker: Asker) -> Result<()> {
        self.take(len, asker, true)
    }

    fn take(&self, len: u64, asker: Asker, charge: bool) -> Result<()> {
        let mut last = self.last.lock();
        let now = now_ms(&*self.clock);
        let stale = match *last {
            Some(measured) => {
                let headroom = measured.space.available.saturating_sub(self.floor(&measured.space, Asker::Writer));
                // What is written takes more than its bytes, so the closer the end, the oftener.
                let drifted = measured.charged > headroom / 8;
                drifted || now.abs_diff(measured.at_ms) > FRESH_MS || !self.fits(&measured, len, asker)
            }
            None => true,
        };
        if stale {
            *last = Some(Measured { space: self.measure()?, at_ms: now, charged: 0 });
        }
        match last.as_mut() {
            Some(measured) if self.fits(measured, len, asker) => {
                measured.charged += if charge { len } else { 0 };
                Ok(())
            }
            _ => Err(Error::NoSpace),
        }
    }

    /// Bytes that have to go before `len` more fit.
    pub fn lacking(&self, len: u64, asker: Asker) -> u64 {
        self.measure().map_or(0, |space| self.lack(&Measured { space, at_ms: 0, charged: 0 }, len, asker))
    }

    fn fits(&self, measured: &Measured, len: u64, asker: Asker) -> bool {
        self.lack(measured, len, asker) == 0
    }

    fn lack(&self, measured: &Measured, len: u64, asker: Asker) -> u64 {
        let floor = self.floor(&measured.space, asker);
        floor.saturating_add(len).saturating_sub(measured.space.available.saturating_sub(measured.charged))
    }

    /// Bytes that `asker` must leave free. Between the lowest writer and the collector lies half of the reserve, which is
    /// the size of the largest segment.
    fn floor(&self, space: &DiskSpace, asker: Asker) -> u64 {
        let (reserve, unheld) = (self.reserve(space), self.unheld_bytes.load(Ordering::Relaxed));
        let margin = self.surplus_bytes.load(Ordering::Relaxed).min(reserve / MARGIN_PARTS);
        match asker {
            Asker::Writer => (reserve - margin).saturating_add(unheld),
            Asker::Overwriter => (reserve / 4 * 3 - margin).saturating_add(unheld),
            Asker::Reserved => reserve / 8 * 5,
            Asker::Collector => reserve / 8,
        }
    }

    /// What a medium keeps free.
    fn reserve(&self, space: &DiskSpace) -> u64 {
        self.reserve.unwrap_or_else(|| default_reserve(space.total))
    }

    /// What the medium has. A folder that has gone is not the file that somebody writes to.
    fn measure(&self) -> Result<DiskSpace> {
        self.disk.space(&self.dir).map_err(|error| match error {
            Error::NotFound => Error::Io(format!("{} is gone", self.dir.display())),
            other => other,
        })
    }

    /// Space for content: what the medium has, less the reserve and what is promised.
    pub fn space(&self) -> Result<DiskSpace> {
        let space = self.measure()?;
        let floor = self.floor(&space, Asker::Writer);
        Ok(DiskSpace {
            free: space.free.saturating_sub(floor),
            available: space.available.saturating_sub(floor),
            ..space
        })
    }
}

#[cfg(test)]
mod tests {
    use nexus_drivers::disk::RealDisk;
    use nexus_kernel::SystemClock;

    use super::*;

    #[test]
    fn a_folder_that_has_gone_is_no_missing_file() {
        let gauge = SpaceGauge::new(Arc::new(RealDisk::new()), Arc::new(SystemClock), "/no/such/folder".into(), None);
        assert!(matches!(gauge.charge(1, Asker::Writer), Err(Error::Io(_))));
        assert!(matches!(gauge.space(), Err(Error::Io(_))));
    }
}
