//! [`Offline`]: the operations on eventual zones. [`nexus_history::offline`] has the branch and its merge.

mod conflicts;
mod driver;
mod drivers;
mod pins;
mod renewal;

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_errors::{CodedError, CodedResult, error};
use nexus_history::offline::base;
use nexus_kernel::util::progress::{self, Progress};
use nexus_kernel::{ReadSet, Result as KernelResult, Timestamp, Zone};
use nexus_zone::cluster::integrity::{self, own_share};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::replication::room;

pub use self::conflicts::*;
use self::driver::Driver;
pub(super) use self::drivers::Drivers;
pub(super) use self::pins::PinProgress;
use super::{ZoneManager, refused};
use crate::error::{Error, Result};
use crate::volume::engine::Engine;

/// How often [`Offline::sync`] checks for progress.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between two counts of the missing content: at least this long, and this many times as long as one took.
const MIN_COUNT_PAUSE: Duration = Duration::from_millis(100);
const COUNT_PAUSE_FACTOR: u32 = 10;
/// How long it waits for one response of the quorum, which takes a follower up to three round trips.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1300);

/// Whether this node works offline in a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfflineStatus {
    /// Whether it can go offline.
    pub is_ready: bool,
    /// When it went offline; `None` if it is online.
    pub since: Option<Timestamp>,
    /// Whether it stays offline until [`Offline::reconnect`].
    pub by_hand: bool,
    /// The number of files and directories that it has changed, and not merged yet.
    pub changes: u64,
    /// What keeps it from merging, or from going offline.
    pub problem: Option<String>,
}

/// Operations on eventual zones; see [`ZoneManager::offline`].
pub struct Offline<'a> {
    pub(super) engine: &'a Arc<Engine>,
    pub(super) zones: &'a ZoneManager,
}

impl Offline<'_> {
    /// Returns this node's state in a zone of any mode.
    pub fn status(&self, joined: &JoinedZone) -> Result<OfflineStatus> {
        let Some(driver) = self.zones.drivers.get(joined) else { return Ok(OfflineStatus::default()) };
        let status = || -> KernelResult<OfflineStatus> {
            let (branch, problem) = (driver.branch(), driver.problem());
            let absence = branch.as_ref().map(|branch| branch.absence());
            Ok(OfflineStatus {
                is_ready: driver.is_eventual() && driver.member.is_ready()?,
                since: absence.as_ref().map(|absence| absence.since),
                by_hand: absence.is_some_and(|absence| absence.by_hand),
                changes: branch.map_or(Ok(0), |branch| branch.changed_inodes().map(|inodes| inodes.len() as u64))?,
                problem,
            })
        };
        status().map_err(|error| self.engine.error("read the offline changes in", error))
    }

    /// Goes offline, and stays so until [`Offline::reconnect`], also across restarts.
    pub fn disconnect(&self, joined: &JoinedZone) -> Result<()> {
        self.engine.check_writable()?;
        let driver = self.driver(joined)?;
        if !driver.is_eventual() && driver.branch().is_none() {
            return Err(refused(
                joined,
                error!(InvalidState, "only an eventual zone works offline").hint("see `nexus-fuse zone mode`"),
            ));
        }
        let began = Instant::now();
        Offline::await_pins(&driver, pins::MAX_WAIT);
        driver.disconnect().map_err(|error| refused(joined, CodedError::from(error).context("cannot go offline")))?;
        // The branch may have files that arrived during the wait.
        Offline::await_pins(&driver, pins::MAX_WAIT.saturating_sub(began.elapsed()).max(pins::MIN_CHECK_WAIT));
        Ok(())
    }

    /// Lets this node merge its changes as soon as it has a quorum.
    pub fn reconnect(&self, joined: &JoinedZone) -> Result<()> {
        let Some(branch) = self.driver(joined)?.branch() else { return Ok(()) };
        self.engine.check_writable()?;
        branch.update(|absence| absence.by_hand = false).map_err(|error| self.engine.error("go online with", error))
    }

    /// Waits until the zone has all of this node's changes, this node has the others', and in an eventual zone it can go
    /// offline. With a `timeout` of zero it only checks that this can happen.
    ///
    /// It also waits for the content that this node is meant to have, but succeeds if only that is missing in the end.
    pub fn sync(&self, joined: &JoinedZone, timeout: Duration) -> Result<()> {
        let (driver, began) = (self.driver(joined)?, Instant::now());
        loop {
            if joined.is_outdated() {
                return Err(refused(
                    joined,
                    error!(InvalidState, "this node's data directory is an outdated copy, so it cannot get in sync")
                        .hint("see `nexus-fuse zone status`"),
                ));
            }
            if driver.branch().is_some_and(|branch| branch.absence().by_hand) {
                return Err(refused(
                    joined,
                    error!(InvalidState, "it was taken offline by hand").hint("run `nexus-fuse zone online`"),
                ));
            }
            if timeout.is_zero() {
                return Ok(());
            }
            let Err(obstacle) = Offline::check_synced(&driver) else {
                Offline::await_pins(&driver, timeout.saturating_sub(began.elapsed()));
                return self.await_content(&driver, timeout.saturating_sub(began.elapsed()));
            };
            if began.elapsed() >= timeout
                || progress::check().is_err()
                || joined.is_removed()
                || self.engine.fs.is_read_only() && driver.branch().is_some()
            {
                return Err(refused(
                    joined,
                    error!(TimedOut, "it is not in sync: {}", driver.problem().unwrap_or_else(|| obstacle.to_string())),
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the bytes of content that this node lacks, in a zone whose members all keep everything.
    pub fn missing_bytes(&self, joined: &JoinedZone) -> Result<u64> {
        own_share::missing_bytes(joined).map_err(|error| self.engine.error("count a zone's content in", error))
    }

    fn await_content(&self, driver: &Driver, limit: Duration) -> Result<()> {
        let joined = &driver.joined;
        let began = Instant::now();
        loop {
            let counted_at = Instant::now();
            let missing_bytes = self.missing_bytes(joined)?;
            let is_hopeless = room::shortage(joined).is_some() || missing_bytes <= integrity::damage(joined).lost_bytes;
            if is_hopeless || began.elapsed() >= limit || progress::check().is_err() {
                return Ok(());
            }
            progress::report(Progress::Fetching { missing_bytes });
            // Counting takes longer in a large zone, and must leave the transfer room.
            let pause = (COUNT_PAUSE_FACTOR * counted_at.elapsed()).max(MIN_COUNT_PAUSE);
            std::thread::sleep(pause.min(limit.saturating_sub(began.elapsed())));
        }
    }

    fn check_synced(driver: &Driver) -> CodedResult<()> {
        let (zone, no_quorum) = (driver.joined.zone(), || Err(error!(Unavailable, "this node cannot reach a quorum")));
        if driver.branch().is_some() {
            return if zone.switch().is_disconnected() {
                no_quorum()
            } else {
                Err(error!(Busy, "the merge is still running"))
            };
        }
        if zone.switch().probe(PROBE_TIMEOUT).is_none() {
            return no_quorum();
        }
        let synced = driver.joined.served().sync().and_then(|()| zone.read_barrier(ReadSet::Anything));
        match synced.and_then(|()| Ok(!driver.is_eventual() || driver.member.is_ready()?)) {
            _ if driver.branch().is_some() => no_quorum(),
            // A leader has its quorum even if nobody can send it changes, or fetch its content.
            Ok(true) => match driver.joined.one_way_member() {
                Some(name) => Err(error!(Unavailable, "member {name} responds, but cannot connect to this node")),
                None if driver.branch().is_some() => no_quorum(),
                None => Ok(()),
            },
            Ok(false) => Err(error!(InvalidState, "this node is not ready to go offline yet")),
            Err(error) => Err(error.into()),
        }
    }

    /// Drops this node's offline changes for good, and goes online.
    pub fn discard(&self, joined: &JoinedZone) -> Result<()> {
        self.engine.check_writable()?;
        self.driver(joined)?.discard().map_err(|error| self.engine.error("discard the offline changes in", error))
    }

    /// Returns how long the zone keeps what the changes of an absent member are based on.
    pub fn retention(&self, joined: &JoinedZone) -> Result<Duration> {
        base::retention(&**joined.zone()).map_err(|error| self.engine.error("read a zone's settings in", error))
    }

    /// Sets that time for all members, in whole seconds.
    pub fn set_retention(&self, joined: &JoinedZone, retention: Duration) -> Result<()> {
        self.driver(joined)?;
        let set = joined.zone().confirm_quorum().and_then(|()| base::set_retention(&**joined.zone(), retention));
        set.map_err(|error| self.engine.error("change a zone's settings in", error))
    }

    /// Fails if this node has changes that the zone lacks.
    pub fn check_no_unsent_changes(&self, joined: &JoinedZone) -> Result<()> {
        match self.status(joined)?.changes {
            0 => Ok(()),
            count => Err(refused(
                joined,
                error!(Busy, "this node has {count} offline changes").hint(
                    "merge them with `nexus-fuse zone sync --wait`, or copy the files out with `cp -a` and run \
                     `nexus-fuse zone online --discard`",
                ),
            )),
        }
    }

    /// Removes the offline branch of a zone that this node is about to lose. Fails if it has changes.
    pub(super) fn discard_empty(&self, joined: &JoinedZone) -> Result<()> {
        self.check_no_unsent_changes(joined)?;
        if joined.zone().switch().is_offline() { self.discard(joined) } else { Ok(()) }
    }

    fn driver(&self, joined: &JoinedZone) -> std::result::Result<Arc<Driver>, Error> {
        self.zones
            .drivers
            .get(joined)
            .ok_or_else(|| refused(joined, error!(InvalidState, "this node has none of its files")))
    }
}
