//! Pins: paths of an eventual zone whose content this node keeps, so that it is there offline.
//!
//! A pin is a path, not an inode, so that it outlasts an editor's save by rename.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::ops::{ControlFlow, Range};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_content::{Cursor, OthersContent};
use nexus_errors::{CodedError, error};
use nexus_kernel::model::{self, Dentry, FileKind, keys};
use nexus_kernel::query::history::read;
use nexus_kernel::query::scan::pages_between;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, Command, Error, Ino, ReadSet, Result as KernelResult, Table, Zone};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::replication::SharedContent;
use parking_lot::Mutex;

use super::conflicts::find;
use super::driver::Driver;
use super::{Offline, POLL_INTERVAL, refused};
use crate::error::Result;
use crate::volume::engine::Engine;
use crate::volume::zones::replicas::Replicas;

/// The most bytes that the pinned paths of a zone take together.
const MAX_RECORD_BYTES: usize = 64 << 10;
/// The directory entries that one step lists.
const STEP_ENTRIES: usize = 256;
/// The approximate number of bytes that one step fetches.
const STEP_BYTES: u64 = 4 << 20;
/// After this time, a tick of the follower begins no further step.
const TICK_BUDGET: Duration = Duration::from_millis(15);
/// The same while a command waits for the follower.
const HURRIED_TICK_BUDGET: Duration = Duration::from_secs(1);
/// The longest that a command waits for the follower. Only `zone pin` waits for a long download.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(5);
/// The pause after a pass that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);

type Pins = BTreeSet<Vec<u8>>;

/// How far this node has got with the pinned content of a zone.
#[derive(Clone, Default)]
pub(in crate::volume::zones) struct PinProgress {
    /// Why content is missing, if the last attempt to fetch it has failed.
    pub failure: Option<Error>,
    /// The zone's applied entries when the last finished online pass began.
    attempted: u64,
    /// The applied entries whose content a command has waited for.
    awaited: u64,
}

impl PinProgress {
    /// Whether content that a command has waited for may still be on its way.
    pub fn is_behind(&self) -> bool {
        self.attempted < self.awaited
    }
}

impl Offline<'_> {
    /// Lists this node's pinned paths, from the zone's root.
    pub fn pins(&self, joined: &JoinedZone) -> Result<Vec<PathBuf>> {
        let (pins, _) = load(self.engine, joined).map_err(|error| self.engine.error("read the pins in", error))?;
        Ok(pins.iter().map(|pin| as_path(pin).to_owned()).collect())
    }

    pub(in crate::volume::zones) fn pin_progress(&self, joined: &JoinedZone) -> PinProgress {
        self.zones.drivers.get(joined).map(|driver| driver.pins.lock().clone()).unwrap_or_default()
    }

    /// Waits up to `limit` for the pinned content of the changes that this node has. If that takes longer, the zone's
    /// health says so.
    pub(super) fn await_pins(&self, driver: &Driver, limit: Duration) -> Result<()> {
        if !driver.is_eventual() || driver.branch().is_some() || self.pins(&driver.joined)?.is_empty() {
            return Ok(());
        }
        let began = Instant::now();
        driver.pins.lock().awaited = driver.joined.zone().replica().applied();
        driver.request_work();
        while driver.pins.lock().is_behind() && began.elapsed() < limit {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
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
        zone.be_current(ReadSet::Anything).map_err(failed)?;
        find(&*zone, path).and_then(|found| found.ok_or(Error::NotFound)).map_err(failed)?;
        self.change_pins(joined, |pins| pins.insert(as_bytes(path)))?;
        let mut pass = Pass::new(&*zone, &Pins::from([as_bytes(path)])).map_err(failed)?;
        while pass.step(self.engine, &self.zones.deps.shared, joined) {}
        let driver = self.driver(joined)?;
        if pass.failure.is_some() {
            driver.pins.lock().failure.clone_from(&pass.failure);
        }
        driver.request_work();
        pass.failure.map_or(Ok(pass.bytes), |error| {
            Err(refused(
                joined,
                error!(Unavailable, "\"{shown}\" is pinned, but some of its content will be fetched later: {error}"),
            ))
        })
    }

    /// Removes a pin. The content that has been fetched stays until its files change.
    pub fn unpin(&self, joined: &JoinedZone, path: &Path) -> Result<()> {
        match self.change_pins(joined, |pins| pins.remove(&as_bytes(path)))? {
            true => Ok(()),
            false => Err(refused(
                joined,
                error!(NotFound, "\"{}\" has no pin", printable(path)).hint("see `nexus-fuse zone pin`"),
            )),
        }
    }

    /// Returns the blobs that hold pinned content.
    pub(in crate::volume::zones) fn pinned_blobs(&self, joined: &JoinedZone) -> KernelResult<BTreeSet<BlobId>> {
        let (zone, mut found) = (joined.served(), BTreeSet::new());
        let mut pass = Pass::new(&*zone, &load(self.engine, joined)?.0)?;
        while let Some(work) = pass.pending.pop() {
            match work {
                Work::List(dir, from) => pass.list(&*zone, dir, from)?,
                Work::Fetch(files, _) => found.extend(self.engine.content.blobs_of(&*zone, &files)?),
            }
        }
        Ok(found)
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

enum Work {
    /// The entries of a directory, from a position.
    List(Ino, u64),
    Fetch(Vec<Ino>, Cursor),
}

/// One walk through pinned paths that fetches what is missing, in short steps.
#[derive(Default)]
struct Pass {
    pending: Vec<Work>,
    /// The content that it has covered.
    bytes: u64,
    /// The last error. A file that cannot be fetched does not hold up the others.
    failure: Option<Error>,
}

impl Pass {
    fn new(zone: &dyn Zone, pins: &Pins) -> KernelResult<Pass> {
        let mut pass = Pass::default();
        for pin in pins {
            match find(zone, as_path(pin))? {
                Some((ino, FileKind::Directory)) => pass.pending.push(Work::List(ino, 0)),
                Some((ino, FileKind::Regular)) => pass.pending.push(Work::Fetch(vec![ino], Cursor::default())),
                _ => {}
            }
        }
        Ok(pass)
    }

    /// Does one step. Returns false if there was none left.
    fn step(&mut self, engine: &Engine, shared: &SharedContent, joined: &JoinedZone) -> bool {
        let zone = joined.served();
        match self.pending.pop() {
            None => return false,
            Some(Work::List(dir, from)) => {
                self.list(&*zone, dir, from).unwrap_or_else(|error| self.failure = Some(error))
            }
            Some(Work::Fetch(files, from)) => {
                match engine.content.warm(&*zone, &Missing { shared, joined }, &files, from, STEP_BYTES) {
                    Ok((bytes, next)) => {
                        self.bytes += bytes;
                        self.pending.extend(next.map(|next| Work::Fetch(files, next)));
                    }
                    Err(_) if files.len() > 1 => {
                        let rest = files.iter().skip(from.file);
                        self.pending.extend(rest.map(|file| Work::Fetch(vec![*file], Cursor::default())));
                    }
                    Err(error) => self.failure = Some(error),
                }
            }
        }
        true
    }

    fn list(&mut self, zone: &dyn Zone, dir: Ino, from: u64) -> KernelResult<()> {
        let (mut files, mut seen) = (Vec::new(), 0);
        pages_between(
            zone,
            Table::Dentry,
            keys::dentry(dir, from).to_vec(),
            &keys::prefix(dir.0).1,
            &mut |key, value| {
                if seen == STEP_ENTRIES {
                    self.pending.push(Work::List(dir, keys::parse_pair(key)?.1));
                    return Ok(ControlFlow::Break(()));
                }
                seen += 1;
                let entry: Dentry = model::decode("dentry", value)?;
                match entry.kind {
                    FileKind::Directory => self.pending.push(Work::List(entry.ino, 0)),
                    FileKind::Regular => files.push(entry.ino),
                    _ => {}
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        self.pending.push(Work::Fetch(files, Cursor::default()));
        Ok(())
    }
}

/// Fetches only ranges that are incomplete, because even a complete one would cost a sync of its blob.
struct Missing<'a> {
    shared: &'a SharedContent,
    joined: &'a JoinedZone,
}

impl OthersContent for Missing<'_> {
    fn has(&mut self, blob: BlobId, range: Range<u64>) -> KernelResult<u64> {
        Replicas::new(self.shared, self.joined.index()).has(blob, range)
    }

    fn keep(&self, ranges: Vec<(BlobId, Range<u64>)>) -> KernelResult<()> {
        let (mut replicas, mut missing) = (Replicas::new(self.shared, self.joined.index()), Vec::new());
        for (blob, range) in ranges {
            if replicas.has(blob, range.clone())? < range.end - range.start {
                missing.push((blob, range));
            }
        }
        replicas.keep(missing)
    }
}

/// What decides the content that a pass covers.
#[derive(Default, PartialEq)]
struct Scope {
    /// The zone's applied entries.
    applied: u64,
    pins: Pins,
    /// Offline, a pass sees the branch, which lacks the other members' new files.
    is_online: bool,
}

/// Fetches new content below the pinned paths of one zone.
pub(super) struct PinFollower {
    engine: Arc<Engine>,
    shared: Arc<SharedContent>,
    joined: Arc<JoinedZone>,
    pass: Option<Pass>,
    /// As of the beginning of the last pass.
    scope: Scope,
    failed_at: Option<Instant>,
}

impl PinFollower {
    pub fn new(engine: Arc<Engine>, shared: Arc<SharedContent>, joined: Arc<JoinedZone>) -> PinFollower {
        PinFollower { engine, shared, joined, pass: None, scope: Scope::default(), failed_at: None }
    }

    /// Whether a pass is in progress, or has to be repeated.
    pub fn has_work(&self) -> bool {
        self.pass.is_some() || self.failed_at.is_some()
    }

    /// Does a bounded amount of work, and none unless the zone or the pins have changed. Each pass ends by
    /// updating `progress`.
    pub fn tick(&mut self, is_online: bool, progress: &Mutex<PinProgress>) {
        let is_hurried = is_online && progress.lock().is_behind();
        if self.pass.is_none() && !is_hurried && self.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY) {
            return;
        }
        let failure = self.advance(is_online, if is_hurried { HURRIED_TICK_BUDGET } else { TICK_BUDGET }).err();
        if self.pass.is_some() {
            return;
        }
        if let Some(error) = failure.as_ref().filter(|_| self.failed_at.is_none()) {
            tracing::warn!("zone {}: cannot fetch pinned content, and will try again: {error}", self.joined.name());
        }
        self.failed_at = failure.is_some().then(Instant::now);
        let mut progress = progress.lock();
        progress.failure = failure;
        if self.scope.is_online {
            progress.attempted = self.scope.applied;
        }
    }

    fn advance(&mut self, is_online: bool, budget: Duration) -> KernelResult<()> {
        let began = Instant::now();
        let mut pass = match self.pass.take() {
            Some(pass) => pass,
            None => {
                let applied = self.joined.zone().replica().applied();
                let scope = Scope { applied, pins: load(&self.engine, &self.joined)?.0, is_online };
                if self.scope == scope && self.failed_at.is_none() {
                    return Ok(());
                }
                self.scope = scope;
                Pass::new(&*self.joined.served(), &self.scope.pins)?
            }
        };
        while pass.step(&self.engine, &self.shared, &self.joined) {
            if began.elapsed() >= budget {
                self.pass = Some(pass);
                return Ok(());
            }
        }
        pass.failure.map_or(Ok(()), Err)
    }
}
