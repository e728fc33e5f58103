//! The state that a local zone's callers and threads share, and its write path.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::machine::{self, Applied};
use nexus_kernel::ports::clock::SteadyTime;
use nexus_kernel::ports::subtree_locks::SubtreeLocks;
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
pub struct Inner {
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
pub enum Writing {
    /// It accepts them.
    Open,
    /// The zone was closed.
    Closed,
    /// An unrecoverable error occurred.
    Failed(Error),
}

impl Writing {
    pub fn check(&self) -> Result<()> {
        match self {
            Writing::Open => Ok(()),
            Writing::Closed => Err(Error::Unavailable("the zone is closed".into())),
            Writing::Failed(error) => Err(Error::Unavailable(format!(
                "changes are rejected because a checkpoint failed: {error}; check the disk, then mount again"
            ))),
        }
    }
}

impl Inner {
    pub fn propose(&self, command: &Command) -> Result<Outcome> {
        match self.propose_once(command) {
            // The WAL cannot grow, but a checkpoint lets it reuse its full segments.
            Err(Error::NoSpace | Error::QuotaExceeded) if self.free_log_segments() => self.propose_once(command),
            proposed => proposed,
        }
    }

    /// Checkpoints if this zone pins full WAL segments. Returns whether another try may succeed.
    fn free_log_segments(&self) -> bool {
        !self.backpressure.is_stuck() && self.log.held_back_by(self.zone) > 0 && self.checkpoint().is_ok()
    }

    fn propose_once(&self, command: &Command) -> Result<Outcome> {
        if self.config.access == Access::ReadOnly {
            return Err(Error::ReadOnly);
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
        let outcome = self.order(&mut writer, command, &payload)?;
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
    pub fn replace_subtree(&self, decide: impl FnOnce() -> Result<(Command, Subtree)>) -> Result<Outcome> {
        if self.config.access == Access::ReadOnly {
            return Err(Error::ReadOnly);
        }
        let mut writer = self.writer.lock();
        writer.check()?;
        let (command, tree) = decide()?;
        let outcome = self.order(&mut writer, &command, &command.encode()?)?;
        self.moved.add(&tree);
        drop(writer);
        self.flush_if_due();
        Ok(outcome)
    }

    /// Executes a command, appends it to the WAL, and applies its writes to the memtable.
    fn order(&self, writer: &mut Writing, command: &Command, payload: &[u8]) -> Result<Outcome> {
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
        let class = if command.frees_space() { SpaceClass::Reserved } else { SpaceClass::Normal };
        let lsn = self.log.append(self.zone, class, payload)?;
        let outcome = applied.outcome.clone();
        self.note_inos(&applied);
        let (taken, active) = {
            let mut view = self.state.view.write();
            let taken = view.apply(applied, lsn, &self.state.caches);
            (taken, view.active.bytes())
        };
        if let Err(error) = taken {
            *writer = Writing::Failed(error.clone());
            return Err(error);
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
    pub fn sync(&self) -> Result<()> {
        match self.config.access {
            Access::ReadOnly => Ok(()),
            Access::ReadWrite => self.log.sync_to(Lsn(self.last.load(Ordering::Acquire))),
        }
    }

    /// Syncs, and durably records that fact, so that recovery never verifies these commands' content.
    pub fn settle(&self) -> Result<()> {
        match self.config.access {
            Access::ReadOnly => Ok(()),
            Access::ReadWrite => self.log.settle_to(Lsn(self.last.load(Ordering::Acquire))),
        }
    }

    pub fn now(&self) -> Timestamp {
        self.time.next(self.clock.now())
    }
}
