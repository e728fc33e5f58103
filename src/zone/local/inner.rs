//! The state that a local zone's callers and threads share, and its write path.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::machine::{self, Applied};
use nexus_kernel::ports::clock::SteadyTime;
use nexus_kernel::ports::metastore::{PendingWrites, SpaceClaim};
use nexus_kernel::ports::subtree_locks::SubtreeLocks;
use nexus_kernel::util::work;
use nexus_kernel::{Clock, Command, Error, Lsn, Outcome, Result, Timestamp, ZoneIndex};
use parking_lot::{Mutex, MutexGuard};

use super::backpressure::Backpressure;
use super::config::{Access, Background, ZoneConfig};
use super::frozen::Freezer;
use super::moved::{Moved, Subtree};
use super::threads::Wake;
use crate::replica::{Reader, State};
use crate::wal::{SpaceClass, Wal};

/// A local zone without its threads.
pub(crate) struct Inner {
    pub zone: ZoneIndex,
    pub log: Arc<Wal>,
    pub state: State,
    pub config: ZoneConfig,
    pub clock: Arc<dyn Clock>,
    /// Held while a command is applied, which serializes commands.
    pub writer: Mutex<Writing>,
    /// Held while the metastore is written.
    pub flush_lock: Mutex<()>,
    pub moved: Moved,
    pub freezer: Freezer,
    pub subtree_locks: SubtreeLocks,
    pub backpressure: Backpressure,
    pub wake: Wake,
    /// The LSN of this zone's last command.
    pub last: AtomicU64,
    /// The last LSN that the metastore includes.
    pub checkpoint: AtomicU64,
    pub next_ino: AtomicU64,
    pub time: SteadyTime,
}

/// Whether the zone accepts commands.
pub(crate) enum Writing {
    /// It accepts them.
    Open,
    /// The zone was closed.
    Closed,
    /// An unrecoverable error occurred.
    Failed(Error),
}

impl Writing {
    pub(super) fn check(&self) -> Result<()> {
        match self {
            Writing::Open => Ok(()),
            Writing::Closed => Err(Error::Unavailable("the zone is closed".into())),
            Writing::Failed(error) => Err(Error::Unavailable(format!(
                "changes are rejected because a checkpoint failed: {error}; check the disk, then mount again"
            ))),
        }
    }
}

/// How often a command that finds the disk full makes room and tries again. Other commands may take that room.
const MAX_RETRIES: usize = 8;

/// Why a command was not applied.
enum Refusal {
    /// The disk has no room for its WAL record or its checkpoint.
    DiskFull(Error),
    Other(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        Refusal::Other(error)
    }
}

impl Refusal {
    fn into_error(self) -> Error {
        let (Refusal::DiskFull(error) | Refusal::Other(error)) = self;
        error
    }

    /// Classifies an error of the disk. The same errors from the state machine concern quotas and counters.
    fn of_disk(error: Error) -> Refusal {
        match error {
            Error::NoSpace | Error::QuotaExceeded => Refusal::DiskFull(error),
            other => Refusal::Other(other),
        }
    }
}

/// What a command does if there is no room for its checkpoint. If it proceeds, the WAL alone may keep it for a while.
/// That is enough to delete content, which may make the room.
#[derive(Clone, Copy)]
enum WithoutRoom {
    Fail,
    ProceedIfEssential,
    Proceed,
}

impl Inner {
    pub(super) fn propose(&self, command: &Command) -> Result<Outcome> {
        for _ in 0..MAX_RETRIES {
            match self.propose_once(command, WithoutRoom::Fail) {
                Err(Refusal::DiskFull(_)) => {}
                proposed => return proposed.map_err(Refusal::into_error),
            }
            let has_pending = self.state.view.read_recursive().pending_writes().records > 0;
            // While a flush is stuck, the flush thread retries it. Doing that for each command would take too long.
            if self.backpressure.is_stuck() || self.make_room().is_err() || !has_pending {
                break;
            }
        }
        self.propose_once(command, WithoutRoom::ProceedIfEssential).map_err(Refusal::into_error)
    }

    /// Applies a command even if there is no room for its checkpoint.
    pub(super) fn propose_regardless(&self, command: &Command) -> Result<Outcome> {
        self.propose_once(command, WithoutRoom::Proceed).map_err(Refusal::into_error)
    }

    /// Frees the disk space that the zone holds without need. A checkpoint ends the claim on the reserve, and lets the
    /// WAL release its full segments.
    pub(super) fn make_room(&self) -> Result<()> {
        let flushed = self.checkpoint();
        let trimmed = self.log.shrink();
        let _guard = self.flush_lock.lock();
        let shrunk = self.state.shrink();
        self.renew_claim();
        flushed.and(trimmed).and(shrunk)
    }

    /// Lets the reserve shrink to what the memtables need now.
    pub(super) fn renew_claim(&self) {
        // The lock keeps a command that has just made its claim from being left out.
        let _writer = self.writer.lock();
        // The next command reports a lack of space.
        let _ = self.state.reserve(PendingWrites::default(), SpaceClaim::Essential);
    }

    fn propose_once(&self, command: &Command, without_room: WithoutRoom) -> std::result::Result<Outcome, Refusal> {
        if self.config.access == Access::ReadOnly {
            return Err(Error::ReadOnly.into());
        }
        let (payload, shared) = (command.encode()?, self.moved.count());
        self.admit(command)?;
        let mut writer = self.writer.lock();
        loop {
            if self.freezer.delays(command)? {
                MutexGuard::unlocked(&mut writer, || self.freezer.wait())?;
            } else if self.is_delayed(command)? {
                MutexGuard::unlocked(&mut writer, || self.subtree_locks.wait())?;
            } else {
                break;
            }
        }
        self.moved.check(command, shared)?;
        let outcome = work::under_lock(|| self.order(&mut writer, command, &payload, without_room))?;
        drop(writer);
        self.flush_if_due();
        Ok(outcome)
    }

    /// Returns whether a command concerns a tree that another thread has locked.
    fn is_delayed(&self, command: &Command) -> Result<bool> {
        if self.subtree_locks.is_empty() {
            return Ok(false);
        }
        let view = self.state.view.read_recursive();
        self.subtree_locks.delays(&Reader { view: &view, caches: &self.state.caches }, command)
    }

    /// Runs `decide` and applies the command that it returns, with no other command in between.
    pub(super) fn replace_subtree(&self, decide: impl FnOnce() -> Result<(Command, Subtree)>) -> Result<Outcome> {
        if self.config.access == Access::ReadOnly {
            return Err(Error::ReadOnly);
        }
        let mut writer = self.writer.lock();
        writer.check()?;
        let (command, tree) = decide()?;
        let ordered = self.order(&mut writer, &command, &command.encode()?, WithoutRoom::Proceed);
        let outcome = ordered.map_err(Refusal::into_error)?;
        self.moved.add(&tree);
        drop(writer);
        self.flush_if_due();
        Ok(outcome)
    }

    /// Executes a command, appends it to the WAL, and applies its writes to the memtable.
    fn order(
        &self,
        writer: &mut Writing,
        command: &Command,
        payload: &[u8],
        without_room: WithoutRoom,
    ) -> std::result::Result<Outcome, Refusal> {
        writer.check()?;
        let applied = {
            let view = self.state.view.read_recursive();
            machine::apply(&Reader { view: &view, caches: &self.state.caches }, command)?
        };
        if applied.writes.is_empty() {
            // Nothing changed, so nothing needs logging.
            self.log.check()?;
            return Ok(applied.outcome);
        }
        let claim = applied.space_claim(command);
        let sizes =
            applied.writes.iter().map(|(_, key, value)| key.len() + value.as_ref().map_or(0, |value| value.len()));
        let writes = PendingWrites { records: applied.writes.len() as u64, bytes: sizes.sum::<usize>() as u64 };
        if let Err(error) = self.state.reserve(writes, claim) {
            match without_room {
                WithoutRoom::ProceedIfEssential if claim == SpaceClaim::Essential => {}
                WithoutRoom::Proceed => {}
                WithoutRoom::Fail | WithoutRoom::ProceedIfEssential => return Err(Refusal::of_disk(error)),
            }
        }
        let class = if command.frees_space() { SpaceClass::Reserved } else { SpaceClass::Normal };
        let lsn = self.log.append(self.zone, class, payload).map_err(Refusal::of_disk)?;
        let outcome = applied.outcome.clone();
        self.note_inos(&applied);
        work::count_records(applied.writes.len());
        let (taken, active) = {
            let mut view = self.state.view.write();
            let taken = view.apply(applied, lsn, &self.state.caches);
            (taken, view.active.bytes())
        };
        if let Err(error) = taken {
            *writer = Writing::Failed(error.clone());
            return Err(error.into());
        }
        self.last.store(lsn.0, Ordering::Release);
        self.backpressure.appended(active, payload.len() as u64);
        self.backpressure.journaled(self.log.image_bytes());
        Ok(outcome)
    }

    fn note_inos(&self, applied: &Applied) {
        let highest = applied.inodes.iter().filter(|(_, inode)| inode.is_some()).map(|(ino, _)| ino.0).max();
        if let Some(highest) = highest
            && highest >= self.next_ino.load(Ordering::Relaxed)
        {
            self.next_ino.fetch_max(highest + 1, Ordering::Relaxed);
        }
    }

    /// If a flush is due, wakes the flush thread, or in inline mode flushes directly.
    fn flush_if_due(&self) {
        if !self.backpressure.wants_flush(&self.config) {
            return;
        }
        match self.config.background {
            Background::Thread => self.wake.request_flush(),
            Background::Inline => {
                // The next command reports any failure.
                let _ = self.checkpoint();
            }
        }
    }

    /// Makes this zone's commands so far durable, with their content.
    pub(super) fn sync(&self) -> Result<()> {
        match self.config.access {
            Access::ReadOnly => Ok(()),
            Access::ReadWrite => self.log.sync_to(Lsn(self.last.load(Ordering::Acquire))),
        }
    }

    /// Syncs, and durably records that fact, so that recovery never verifies these commands' content.
    pub(super) fn settle(&self) -> Result<()> {
        match self.config.access {
            Access::ReadOnly => Ok(()),
            Access::ReadWrite => self.log.settle_to(Lsn(self.last.load(Ordering::Acquire))),
        }
    }

    pub(super) fn now(&self) -> Timestamp {
        self.time.next(self.clock.now())
    }
}
