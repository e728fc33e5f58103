//! Replaces the whole state, with a Raft snapshot or with the state of another member.

use std::sync::Arc;

use nexus_kernel::model::keys;
use nexus_kernel::{Error, Metastore, Outcome, Result, Table};

use super::Replica;
use super::applied_state::{AppliedState, read_applied_state};
use super::apply::note_late_text;
use super::applying::Applying;
use super::flush_state::FlushGuard;
use crate::cluster::raft::log::entry::Position;
use crate::cluster::raft::proposal::batch::Session;
use crate::cluster::raft::state::snapshot::Incoming;
use crate::replica::State;

impl Replica {
    /// Prepares to receive a Raft snapshot into a new metastore.
    pub(crate) fn stage(&self) -> Result<Incoming> {
        let staged = self.current.stage()?;
        Ok(if self.is_witness { Incoming::at_witness(staged) } else { Incoming::new(staged) })
    }

    /// Saves the content in the log, before a Raft snapshot replaces that. This member may have helped to commit entries
    /// that it has not applied, and have their only replica.
    pub(crate) fn persist_logged_content(&self) -> Result<()> {
        let Some(sink) = self.inline.get() else { return Ok(()) };
        let mark = self.applied_state();
        sink.persist_log(mark.next_index(), mark.membership)
    }

    /// How often the whole state has been replaced since this replica was opened.
    pub(crate) fn install_count(&self) -> u64 {
        self.counters.installs()
    }

    /// Replaces the state with the Raft snapshot in `staged`, whose position must be `expect`.
    pub(crate) fn install(&self, staged: &Arc<dyn Metastore>, expect: Option<Position>) -> Result<()> {
        let mark = read_applied_state(&*staged.snapshot()?)?;
        if mark.applied != expect {
            return Err(Error::Corrupt("a zone's Raft snapshot does not end at the position that it claims".into()));
        }
        let guard = self.flushes.lock();
        self.install_locked(&guard, self.applying.lock(), staged, mark)
    }

    /// Replaces the state with another member's, without a change of position. No entry is applied meanwhile.
    /// `catch_up` must bring `staged` to the number of applied entries that it is given.
    pub(crate) fn replace(&self, staged: &Arc<dyn Metastore>, catch_up: impl FnOnce(u64) -> Result<()>) -> Result<()> {
        let guard = self.flushes.lock();
        let applying = self.applying.lock();
        catch_up(self.applied())?;
        let mark = read_applied_state(&*staged.snapshot()?)?;
        if mark != *applying.mark() {
            return Err(Error::Corrupt("the other member's state does not continue with this node's log".into()));
        }
        self.persist_inline(&mark)?;
        self.install_locked(&guard, applying, staged, mark)
    }

    fn install_locked(
        &self,
        guard: &FlushGuard<'_>,
        mut applying: parking_lot::MutexGuard<'_, Applying>,
        staged: &Arc<dyn Metastore>,
        mark: AppliedState,
    ) -> Result<()> {
        if nexus_kernel::query::history::head(&*staged.snapshot()?)?.is_some() {
            self.listener.receives_history();
        }
        let old = self.state();
        self.stale_reads.replaced(&old, &*staged.snapshot()?)?;
        if self.tracks_late_text(applying.membership()) && !self.lateness.is_offline() {
            note_late_text(&old, |old| self.marks.after_snapshot(old, &*staged.snapshot()?));
        }
        let state = self.current.promote(staged)?;
        self.listener.publishes(None);
        // Before the files, which must never be seen without their mapping of owners.
        self.records.reload_settings(&state)?;
        self.current.publish(state.clone());
        guard.reset();
        applying.restart_at(mark);
        // Invalidate caches before readers can see the new position.
        self.listener.replaced();
        self.progress.set_applied(applying.mark().next_index());
        self.counters.note_install();
        self.records.reload_pause(&state)?;
        let held = self.held.by(self.me).filter(|held| held.session == self.session);
        self.held.reload(&state)?;
        if let Some(record) = held
            && !self.held.is_held_by(self.me)
        {
            self.begin_revocation(record, &old);
        }
        self.revocation.replaced();
        self.records.reload_command_version(&state, applying.membership())?;
        self.complete_from_snapshot(&state)?;
        self.listener.reached(self.applied());
        self.locks.notify();
        drop(applying);
        self.progress.notify_waiters();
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
