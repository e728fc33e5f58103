//! Pins: paths of an eventual zone whose content this node keeps, so that it is there offline.
//!
//! A pin is a path, not an inode, so that it outlasts an editor's save by rename.

mod follower;
mod pass;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nexus_errors::{CodedError, error};
use nexus_kernel::model::{self, keys};
use nexus_kernel::query::history::read;
use nexus_kernel::util::progress;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, Command, Error, ReadSet, Result as KernelResult, Table, Zone};
use nexus_zone::cluster::node::JoinedZone;

pub(super) use self::follower::PinFollower;
pub(in crate::volume::zones) use self::follower::PinProgress;
use self::pass::{Pass, Shortfall, Task};
use super::conflicts::find;
use super::driver::Driver;
use super::{Offline, POLL_INTERVAL, refused};
use crate::error::Result;
use crate::volume::engine::Engine;

/// The most bytes that the pinned paths of a zone take together.
const MAX_RECORD_BYTES: usize = 64 << 10;
/// The longest that `zone offline` waits for the follower.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(5);
/// The least that `zone offline` waits for the check of its branch.
pub(super) const MIN_CHECK_WAIT: Duration = Duration::from_secs(1);

type Pins = BTreeSet<Vec<u8>>;

impl Offline<'_> {
    /// Lists this node's pinned paths, from the zone's root.
    pub fn pins(&self, joined: &JoinedZone) -> Result<Vec<PathBuf>> {
        let (pins, _) = load(self.engine, joined).map_err(|error| self.engine.error("read the pins in", error))?;
        Ok(pins.iter().map(|pin| as_path(pin).to_owned()).collect())
    }

    pub(in crate::volume::zones) fn pin_progress(&self, joined: &JoinedZone) -> PinProgress {
        let progress = self.zones.drivers.get(joined).map(|driver| driver.pins.lock().clone()).unwrap_or_default();
        if progress.is_incomplete() && may_exist(self.engine, joined) { progress } else { PinProgress::default() }
    }

    /// Waits up to `limit` for the pinned content of the changes that this node has. Offline, it waits only to learn
    /// whether some is missing. If that takes longer, the zone's health says so.
    pub(super) fn await_pins(driver: &Driver, limit: Duration) {
        if !driver.is_eventual() {
            return;
        }
        let began = Instant::now();
        driver.request_pin_check();
        while driver.pins.lock().is_behind() && began.elapsed() < limit && progress::check().is_ok() {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Pins a file or directory by its path from the zone's root, and fetches its content. Returns the size of that.
    pub fn pin(&self, joined: &JoinedZone, path: &Path) -> Result<u64> {
        if !self.driver(joined)?.is_eventual() {
            return Err(refused(
                joined,
                error!(InvalidState, "only an eventual zone has pins").hint("use `nexus-fuse warmup` in this one"),
            ));
        }
        let zone = joined.served();
        let shown = printable(if path.as_os_str().is_empty() { Path::new("/") } else { path });
        let failed = |error: Error| refused(joined, CodedError::from(error).context(format!("cannot pin \"{shown}\"")));
        zone.read_barrier(ReadSet::Anything).map_err(failed)?;
        find(&*zone, path).and_then(|found| found.ok_or(Error::NotFound)).map_err(failed)?;
        self.change_pins(joined, |pins| pins.insert(as_bytes(path)))?;
        let mut pass = Pass::new(&*zone, &Pins::from([as_bytes(path)]), Task::Fetch).map_err(failed)?;
        while pass.step(self.engine, &self.zones.deps.shared, joined) {}
        let driver = self.driver(joined)?;
        if pass.shortfall.is_some() {
            driver.pins.lock().shortfall.clone_from(&pass.shortfall);
        }
        review_shortfall(&driver);
        let problem = match pass.shortfall {
            None => return Ok(pass.bytes),
            Some(why @ Shortfall::Evicted) => {
                error!(LimitExceeded, "\"{shown}\" is pinned, but some of its content does not stay here: {why}")
            }
            Some(why) => {
                error!(Unavailable, "\"{shown}\" is pinned, but some of its content will be fetched later: {why}")
            }
        };
        Err(refused(joined, problem))
    }

    /// Removes a pin. The content that has been fetched stays until its files change.
    pub fn unpin(&self, joined: &JoinedZone, path: &Path) -> Result<()> {
        match self.change_pins(joined, |pins| pins.remove(&as_bytes(path)))? {
            true => self.driver(joined).map(|driver| review_shortfall(&driver)),
            false => Err(refused(
                joined,
                error!(NotFound, "\"{}\" has no pin", printable(path)).hint("see `nexus-fuse zone pin`"),
            )),
        }
    }

    /// Returns the blobs that hold pinned content.
    pub(in crate::volume::zones) fn pinned_blobs(&self, joined: &JoinedZone) -> KernelResult<BTreeSet<BlobId>> {
        let zone = joined.served();
        Pass::new(&*zone, &load(self.engine, joined)?.0, Task::Check)?.blobs(self.engine, &*zone)
    }

    /// Stores the pins if `change` returns true, and returns what it did.
    fn change_pins(&self, joined: &JoinedZone, change: impl Fn(&mut Pins) -> bool) -> Result<bool> {
        self.engine.check_writable()?;
        let failed = |error| self.engine.error("change the pins in", error);
        loop {
            let (mut pins, expect) = load(self.engine, joined).map_err(failed)?;
            if !change(&mut pins) {
                return Ok(false);
            }
            let value = model::encode(&pins).map_err(failed)?.to_vec();
            if value.len() > MAX_RECORD_BYTES {
                return Err(refused(
                    joined,
                    error!(LimitExceeded, "it has too many pins").hint("pin a directory instead of its files"),
                ));
            }
            let command = Command::CompareSys { key: key(joined), expect, value: (!pins.is_empty()).then_some(value) };
            match self.engine.root.propose(&command) {
                // Another request has changed them.
                Err(Error::Conflict) => {}
                stored => return stored.and_then(|_| self.engine.root.sync()).map(|()| true).map_err(failed),
            }
        }
    }
}

/// Tells the follower that the pins or their content have changed, which may have ended a shortfall.
fn review_shortfall(driver: &Driver) {
    let has_shortfall = driver.pins.lock().shortfall.is_some();
    if has_shortfall {
        driver.request_pin_check();
    }
    driver.request_work();
}

/// Whether the zone has pins, or a record of them that cannot be read.
pub(super) fn may_exist(engine: &Engine, joined: &JoinedZone) -> bool {
    !load(engine, joined).is_ok_and(|(pins, _)| pins.is_empty())
}

/// The key of a membership's pins in the volume's own zone.
fn key(joined: &JoinedZone) -> String {
    format!("pins/{}/{}", joined.id(), joined.member().0)
}

/// Returns the pins, and their record.
fn load(engine: &Engine, joined: &JoinedZone) -> KernelResult<(Pins, Option<Vec<u8>>)> {
    let key = keys::sys(&key(joined));
    match read(&*engine.root, |state| state.get(Table::Sys, &key))? {
        Some(record) => Ok((model::decode("pins", &record)?, Some(record.to_vec()))),
        None => Ok((Pins::new(), None)),
    }
}

fn as_path(pin: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(pin))
}

fn as_bytes(path: &Path) -> Vec<u8> {
    path.components().collect::<PathBuf>().as_os_str().as_bytes().to_vec()
}
