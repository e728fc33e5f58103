//! Applies committed entries to the memtable, each command exactly once, and tells the rest of the node what they changed.

use nexus_kernel::machine::{self, Applied};
use nexus_kernel::model::keys;
use nexus_kernel::{Command, Error, Ino, Lsn, MetaRead, Outcome, Result, Table};
use smallvec::SmallVec;

use super::Replica;
use super::applying::Applying;
use crate::cluster::raft::delegation::{self, is_delegation_guard, respects_delegations};
use crate::cluster::raft::inline;
use crate::cluster::raft::log::entry::{Entry, MemberId, Membership, Payload, Position};
use crate::cluster::raft::proposal::batch::{Batch, DedupResult, Session, is_deterministic};
use crate::cluster::raft::saves::{Condition, Marks};
use crate::cluster::raft::state::listener::Change;
use crate::cluster::raft::state::settings::ZoneMode;
use crate::cluster::raft::state::versions::{DELEGATION_VERSION, SAVES_VERSION};
use crate::cluster::raft::state::{proposers, witness};
use crate::cluster::store::rules;
use crate::replica::{Reader, State};

impl Replica {
    /// Applies a committed entry. An error means that this replica has failed and applies nothing further.
    pub(crate) fn apply(&self, entry: &Entry) -> Result<()> {
        self.room.retry(|| self.wait_for_memtable_space())?;
        let mut applying = self.applying.lock();
        if let Some(error) = applying.failure() {
            return Err(error.clone());
        }
        let applied = self.apply_locked(&mut applying, entry);
        if let Err(error) = &applied {
            tracing::error!(
                "cannot apply entry {} of a zone: {error}; this node stops taking part in the zone",
                entry.position
            );
            applying.fail(error.clone());
            drop(applying);
            self.pending.fail_all(&Error::Unavailable(format!("this replica of the zone has failed: {error}")));
            return applied;
        }
        applying.set_applied(entry.position);
        self.checks.end_entry(entry.position, || self.state());
        self.progress.set_applied(entry.position.index + 1);
        self.listener.reached(entry.position.index + 1);
        drop(applying);
        self.flushes.unflushed().notify_one();
        self.progress.notify_waiters();
        Ok(())
    }

    fn apply_locked(&self, applying: &mut Applying, entry: &Entry) -> Result<()> {
        match &entry.payload {
            Payload::Blank => Ok(()),
            Payload::Membership(membership) => {
                applying.set_membership(entry.position, membership);
                self.counters.note_membership();
                self.records.reload_command_version(&self.state(), membership)
            }
            Payload::Proposals(bytes) => {
                let batch = Batch::decode(bytes)?;
                if inline::count(&batch) > 0
                    && let Some(sink) = self.inline.get()
                {
                    sink.receive(entry.position.index, &batch, applying.membership());
                }
                self.apply_batch(applying, entry.position, &batch)?;
                if self.records.take_announcement() {
                    self.records.reload_command_version(&self.state(), applying.membership())?;
                }
                Ok(())
            }
        }
    }

    fn apply_batch(&self, applying: &mut Applying, at: Position, batch: &Batch) -> Result<()> {
        let state = self.state();
        let mut session = applying.begin_batch(batch.member, &state)?;
        let current = session.begin(batch);
        let ours = batch.member == self.me && batch.session == self.session;
        let (mut results, mut made, mut is_refused) = (Vec::new(), 0, false);
        let mut is_delegated = false;
        let mut condition = None;
        for (seq, command) in batch.commands.iter().filter(|_| current) {
            if session.dedup(*seq) == DedupResult::Skip {
                continue;
            }
            let result = Command::decode(command).and_then(|command| {
                made += u64::from(respects_delegations(&command) && !command.is_maintenance());
                if !ours && batch.member == self.me {
                    self.listener.inherited(&command);
                }
                if is_refused && respects_delegations(&command) {
                    return Err(Error::Paused);
                }
                if let Some(condition) = std::mem::replace(&mut condition, Condition::of(&command)) {
                    self.check_condition(&state, at, &condition)?;
                }
                let result =
                    self.apply_command(&state, at, &command, (batch.member, ours), applying.membership(), is_delegated);
                // If a delegation's condition fails, the rest of the batch came from a member that no longer holds it.
                is_refused |= result.is_err() && is_delegation_guard(&command);
                is_delegated |= is_delegation_guard(&command);
                result
            });
            if let Err(error) = &result
                && !is_deterministic(error)
            {
                return Err(error.clone());
            }
            session.applied(*seq, result.as_ref().map(|_| ()));
            results.push((*seq, result));
        }
        if current {
            let note = (Table::Sys, keys::sys(&Session::key(batch.member)), Some(session.encode()?));
            let applied = Applied { outcome: Outcome::default(), writes: vec![note], inodes: Default::default() };
            state.view.write().apply(applied, lsn(at), &state.caches)?;
        }
        applying.end_batch(batch.member, session, made);
        // Deliver results only after the whole batch is applied, because a caller may read straight away.
        if ours {
            results.into_iter().for_each(|(seq, result)| self.pending.answer(seq, result));
        }
        Ok(())
    }

    fn check_condition(&self, state: &State, at: Position, condition: &Condition) -> Result<()> {
        // An old log must replay as it was applied when it was written.
        if self.is_witness || self.command_version() < SAVES_VERSION {
            return Ok(());
        }
        let refusal = condition.refusal(&Reader { view: &state.view.read_recursive(), caches: &state.caches })?;
        let Some(refusal) = refusal else { return Ok(()) };
        state.view.write().apply(refusal, lsn(at), &state.caches)?;
        Err(Error::Stale)
    }

    fn apply_command(
        &self,
        state: &State,
        at: Position,
        command: &Command,
        (by, ours): (MemberId, bool),
        membership: &Membership,
        is_delegated: bool,
    ) -> Result<Outcome> {
        if self.is_witness && !witness::takes(command) {
            return Ok(Outcome::default());
        }
        if self.records.is_paused() && !command.passes_pause() {
            return Err(Error::Paused);
        }
        // Check the named inodes first: executing the command could fail on state that the delegation's holder has
        // since changed.
        let held = (self.command_version() >= DELEGATION_VERSION).then_some(&self.held);
        held.map_or(Ok(()), |held| held.admit(by, command, &[]))?;
        let mut applied = {
            let view = state.view.read_recursive();
            // Another member may have used up a quota since the holder of the delegation replied.
            let is_acknowledged = is_delegated && delegation::can_speculate(command);
            let apply = if is_acknowledged { machine::apply_acknowledged } else { machine::apply };
            let reader = Reader { view: &view, caches: &state.caches };
            let mut applied = apply(&reader, command)?;
            if let Some(writer) = self.settings().store_writer
                && !self.is_witness
            {
                rules::apply(&reader, writer, command, &mut applied)?;
            }
            applied
        };
        held.map_or(Ok(()), |held| held.admit(by, command, &applied.inodes))?;
        proposers::note(&mut applied, by, membership);
        let outcome = applied.outcome.clone();
        let inodes: SmallVec<Ino, 4> = applied.inodes.iter().map(|(ino, _)| *ino).collect();
        let tracks_late_text = by != self.me && self.tracks_late_text(membership);
        let mut replaced = None;
        if tracks_late_text && self.lateness.is_late(command, &applied, by, at.index) {
            note_late_text(state, |state| {
                Marks::before_command(state, command, &applied).map(|all| replaced = Some(all))
            });
        }
        if !ours {
            self.listener.publishes(Some(command));
        }
        let info = {
            let mut view = state.view.write();
            view.apply(applied, lsn(at), &state.caches)?;
            view.info()
        };
        self.counters.note_command(command);
        match self.held.removed_by(command, self.me) {
            Some(_) if ours => self.revocation.end(),
            Some(record) => self.begin_revocation(record, state),
            None => self.revocation.applied(command, &inodes),
        }
        if let Some(holder) = self.held.revoked_by(command, by) {
            self.lateness.revoked(holder);
        }
        self.held.applied(command)?;
        if by != self.me {
            self.stale_reads.applied(command, &outcome, &inodes);
        }
        if let Some(replaced) = replaced {
            note_late_text(state, |state| self.marks.after_command(state, replaced));
        }
        if let Command::SetSys { key, value: Some(list) } = command
            && tracks_late_text
            && Marks::lists_late_commits(key)
        {
            note_late_text(state, |state| self.marks.after_late_commits(state, list));
        }
        self.records.note_command(command, state)?;
        if let Some(info) = info
            && state.info.get().is_none()
        {
            let _ = state.info.set(info);
        }
        if !self.is_witness {
            self.checks.note_command(command);
        }
        if matches!(command, Command::SetLock { .. } | Command::EndLocks { .. }) {
            self.locks.notify();
        }
        if let Command::DropBlob { blob } = command {
            if let Some(sink) = self.inline.get() {
                sink.forget(*blob);
            }
            self.dropped_blobs.note(*blob);
        }
        self.listener.applied(&Change { command, outcome: &outcome, inodes: &inodes, ours });
        Ok(outcome)
    }

    /// Whether text can be late here. What a member gets while it joins is not, since it has had no earlier version.
    pub(super) fn tracks_late_text(&self, membership: &Membership) -> bool {
        !self.is_witness
            && self.settings().mode == ZoneMode::Eventual
            && membership.voters.iter().any(|voters| voters.contains(&self.me))
    }
}

/// Runs a step of marking late text. It is local to this member, so its failure must not stop the replica.
pub(super) fn note_late_text(state: &State, step: impl FnOnce(&dyn MetaRead) -> Result<()>) {
    if let Err(error) = step(&Reader { view: &state.view.read_recursive(), caches: &state.caches }) {
        tracing::warn!("cannot protect another member's late text from saves: {error}");
    }
}

/// Maps a log position to the increasing LSN that the memtable expects.
fn lsn(at: Position) -> Lsn {
    Lsn(at.index + 1)
}
