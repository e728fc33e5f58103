//! Replaces the whole state, with a Raft snapshot or with the state of another member.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nexus_kernel::model::keys;
use nexus_kernel::{Error, Metastore, Outcome, Result, Table};

use super::applied_state::{AppliedState, read_applied_state};
use super::apply::note_late_text;
use super::{Applying, Replica, pause_mark, read_settings};
use crate::cluster::raft::log::entry::Position;
use crate::cluster::raft::proposal::batch::Session;
use crate::cluster::raft::state::snapshot::Incoming;
use crate::cluster::raft::state::versions::agreed_version;
use crate::replica::State;

impl Replica {
    /// Prepares to receive a Raft snapshot into a new metastore.
    pub fn stage(&self) -> Result<Incoming> {
        let staged = self.metastores.stage()?;
        Ok(if self.is_witness { Incoming::at_witness(staged) } else { Incoming::new(staged) })
    }

    /// Saves the content in the log, before a Raft snapshot replaces that. This member may have helped to commit entries
    /// that it has not applied, and have their only replica.
    pub(crate) fn persist_logged_content(&self) -> Result<()> {
        let Some(sink) = self.inline.get() else { return Ok(()) };
        let mark = self.applied_state();
        sink.persist_log(mark.applied.map_or(0, |at| at.index + 1), mark.membership)
    }

    /// How often the whole state has been replaced since this replica was opened.
    pub(crate) fn install_count(&self) -> u64 {
        self.installs.load(Ordering::Acquire)
    }

    /// Replaces the state with the Raft snapshot in `staged`, whose position must be `expect`.
    pub fn install(&self, staged: &Arc<dyn Metastore>, expect: Option<Position>) -> Result<()> {
        let mark = read_applied_state(&*staged.snapshot()?)?;
        if mark.applied != expect {
            return Err(Error::Corrupt("a zone's Raft snapshot does not end at the position that it claims".into()));
        }
        let _guard = self.flush_lock.lock();
        self.install_locked(self.applying.lock(), staged, mark)
    }

    /// Replaces the state with another member's, without a change of position. No entry is applied meanwhile.
    /// `catch_up` must bring `staged` to the number of applied entries that it is given.
    pub(crate) fn replace(&self, staged: &Arc<dyn Metastore>, catch_up: impl FnOnce(u64) -> Result<()>) -> Result<()> {
        let _guard = self.flush_lock.lock();
        let applying = self.applying.lock();
        catch_up(self.applied())?;
        let mark = read_applied_state(&*staged.snapshot()?)?;
        if mark != applying.mark {
            return Err(Error::Corrupt("the other member's state does not continue with this node's log".into()));
        }
        self.persist_inline(&mark)?;
        self.install_locked(applying, staged, mark)
    }

    fn install_locked(
        &self,
        mut applying: parking_lot::MutexGuard<'_, Applying>,
        staged: &Arc<dyn Metastore>,
        mark: AppliedState,
    ) -> Result<()> {
        if nexus_kernel::query::history::head(&*staged.snapshot()?)?.is_some() {
            self.listener.receives_history();
        }
        let expect = mark.applied;
        let old = self.state();
        self.stale_reads.replaced(&old, &*staged.snapshot()?)?;
        if self.tracks_late_text(&applying.mark.membership) && !self.lateness.is_offline() {
            note_late_text(&old, |old| self.marks.after_snapshot(old, &*staged.snapshot()?));
        }
        self.metastores.promote(staged)?;
        let state = Arc::new(State::over(staged.clone(), self.memory.caches())?);
        self.listener.publishes(None);
        // Before the files, which must never be seen without their mapping of owners.
        *self.settings.write() = read_settings(&state)?;
        *self.state.write() = state.clone();
        *self.changes.lock() = None;
        *self.frozen.lock() = None;
        let (failed, made) = (applying.failed.take(), std::mem::take(&mut applying.made));
        *applying = Applying { flushed: mark.clone(), mark, sessions: HashMap::new(), made, failed };
        // Invalidate caches before readers can see the new position.
        self.listener.replaced();
        self.applied.store(expect.map_or(0, |at| at.index + 1), Ordering::Release);
        self.records.fetch_add(1, Ordering::AcqRel);
        self.memberships.fetch_add(1, Ordering::AcqRel);
        self.installs.fetch_add(1, Ordering::AcqRel);
        self.paused.store(pause_mark(&state)?.is_some(), Ordering::Release);
        let held = self.held.by(self.me).filter(|held| held.session == self.session);
        self.held.reload(&state)?;
        if let Some(record) = held
            && !self.held.is_held_by(self.me)
        {
            self.begin_revocation(record, &old);
        }
        self.revocation.replaced();
        self.commands.store(agreed_version(&state, &applying.mark.membership)?, Ordering::Release);
        self.complete_from_snapshot(&state)?;
        self.listener.reached(self.applied());
        self.locks.notify();
        drop(applying);
        self.notify_waiters();
        Ok(())
    }

    /// Completes this node's proposals that an installed Raft snapshot includes. Only their errnos are known.
    fn complete_from_snapshot(&self, state: &State) -> Result<()> {
        let Some(bytes) = state.fetch(Table::Sys, &keys::sys(&Session::key(self.me)))? else { return Ok(()) };
        let session = Session::decode(&bytes)?;
        for seq in self.pending.numbers() {
            match session.answer(self.session, seq) {
                Some(0) => self.pending.answer(seq, Ok(Outcome::default())),
                Some(errno) if i32::from(errno) == Error::Paused.errno() as i32 => {
                    self.pending.answer(seq, Err(Error::Paused));
                }
                Some(errno) => {
                    let error =
                        Error::Io(format!("the change was refused with errno {errno} while this node was behind"));
                    self.pending.answer(seq, Err(error));
                }
                None => {}
            }
        }
        Ok(())
    }
}
