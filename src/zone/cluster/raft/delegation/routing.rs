//! Decides for each change whether it is executed speculatively or committed first, and waits for its result.
//!
//! `step` chooses how to handle a change, and `execute` acts on that. Whenever `execute` has waited, it asks again,
//! because the delegation may have changed or ended in the meantime.
//!
//! For example, the delegation covers the directory `a` but not `b`. A create in `a` is speculated and returns at once.
//! A create in `b` waits for the speculative commands before it, and then commits through Raft. A rename from `a` to
//! `b` touches both sides, so it also keeps all other changes on this node waiting until it has committed.

use std::time::Instant;

use nexus_kernel::model::Inode;
use nexus_kernel::query::quota::quotas_at;
use nexus_kernel::{Command, Error, Ino, Outcome, Result};
use parking_lot::MutexGuard;

use super::state::{Mode, Policy, Shared, State};
use super::table::{can_speculate, ends_delegation, respects_delegations};
use super::writers::rejection;
use super::{Delegate, created};
use crate::cluster::raft::copies::Span;
use crate::cluster::raft::proposal::queue::outcome_unknown;
use crate::cluster::raft::saves::Condition;
use crate::cluster::raft::state::settings::ZoneMode;
use crate::cluster::raft::write_behind::Sink;

/// How many changes this node makes before it requests a delegation for them.
const ACQUIRE_THRESHOLD: u32 = 16;
/// The most inodes whose recent changes are counted.
const MAX_COUNTED: usize = 4096;

/// How to handle a group of commands.
enum Step {
    /// Commit them through Raft.
    Commit,
    /// Commit them through Raft, after all speculative commands so far.
    CommitAfterFlush,
    /// Execute them speculatively and acknowledge them at once.
    Speculate,
    /// Commit them through Raft, while all other changes on this node wait.
    CommitExclusive,
    /// Renew the read lease first, to confirm the delegation.
    Renew,
    /// Wait for the state to change.
    Wait,
    /// Fail them with this error.
    Fail(Error),
}

impl Delegate {
    /// Executes a command, speculatively if possible, and returns its result.
    pub(crate) fn propose(&self, command: &Command) -> Result<Outcome> {
        self.propose_if(command, None)
    }

    /// Executes a command on a condition. Speculation need not check it, since no other member can have broken it.
    pub(crate) fn propose_if(&self, command: &Command, condition: Option<&Condition>) -> Result<Outcome> {
        if !respects_delegations(command) {
            if !command.passes_pause() {
                // The command is based on reads that may have seen speculative changes, so commit those first.
                self.flush()?;
            }
            return self.shared.proposals.commit(command);
        }
        let results = self.execute(&[command], || vec![self.shared.commit(command, condition)]);
        results.into_iter().next().unwrap_or_else(|| Err(outcome_unknown("there was no result")))
    }

    /// Executes commands in order: speculatively if possible, and otherwise by calling `commit`.
    fn execute(&self, commands: &[&Command], commit: impl FnOnce() -> Vec<Result<Outcome>>) -> Vec<Result<Outcome>> {
        let shared = &self.shared;
        let until = Instant::now() + shared.proposals.timeout();
        let fail = |error: Error| commands.iter().map(|_| Err(error.clone())).collect();
        let mut state = shared.state.lock();
        // How many speculative commands must settle first. It is set only once, so that later ones cannot starve these.
        let mut must_settle = None;
        loop {
            match shared.step(&mut state, commands) {
                step @ (Step::Commit | Step::CommitAfterFlush) => {
                    if matches!(step, Step::CommitAfterFlush)
                        && state.settled < *must_settle.get_or_insert(state.speculated)
                    {
                        match shared.settle(state, until) {
                            Ok(settled) => state = settled,
                            Err(error) => return fail(error),
                        }
                        // The lock was released, so decide again.
                        continue;
                    }
                    state.committing += 1;
                    let is_due = shared.count_toward_request(&mut state, commands);
                    drop(state);
                    if is_due {
                        self.wake(Vec::new());
                    }
                    let began = Instant::now();
                    let results = commit();
                    let mut state = shared.state.lock();
                    state.committing -= 1;
                    state.times.committed(began.elapsed());
                    drop(state);
                    shared.changed.notify_all();
                    return results;
                }
                Step::Speculate => {
                    // With `zone_commit=close`, a command returns early only if a close will wait for it.
                    let must_wait = shared.policy() != Policy::Async
                        && !commands.iter().all(|command| shared.writers.defers(command));
                    let speculated = commands.iter().map(|command| shared.speculate(&mut state, command));
                    // A command that touches more inodes than it names is always passed on its own; see `propose_all`.
                    match speculated.collect::<Option<Vec<_>>>() {
                        // The intent journal has no room, but the WAL keeps some for deletions.
                        Some(results) if matches!(results.as_slice(), [Err(Error::NoSpace)]) => {
                            return shared.commit_exclusive(state, until, commit).unwrap_or_else(fail);
                        }
                        Some(results) if must_wait => return shared.await_commit(state, until, commands, results),
                        Some(results) => return results,
                        // The delegated range of inode numbers is used up.
                        None if state.times.may_ask()
                            && commands.iter().any(|command| shared.creates_outside_scope(&state, command)) =>
                        {
                            state.wants_more = true;
                            shared.signal.notify();
                        }
                        // Its result depends on an inode outside the scope, which it does not name.
                        None => {
                            shared.count_toward_request(&mut state, commands);
                            return shared.commit_exclusive(state, until, commit).unwrap_or_else(fail);
                        }
                    }
                }
                Step::CommitExclusive => {
                    shared.count_toward_request(&mut state, commands);
                    return shared.commit_exclusive(state, until, commit).unwrap_or_else(fail);
                }
                Step::Renew => {
                    // A member that has gone offline meanwhile needs no leader.
                    if MutexGuard::unlocked(&mut state, || shared.renew(until)).is_err()
                        && !shared.proposals.is_diverted()
                    {
                        return fail(outcome_unknown("the zone has no leader"));
                    }
                }
                Step::Wait => {
                    if shared.changed.wait_until(&mut state, until).timed_out() {
                        return fail(outcome_unknown("earlier changes are not committed yet"));
                    }
                }
                Step::Fail(error) => return fail(error),
            }
        }
    }
}

impl Sink for Delegate {
    fn propose_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        let is_own = |command: &Command| {
            let state = self.shared.state.lock();
            state.mode == Mode::Delegated && command.inodes().iter().all(|ino| state.scope.has(*ino))
        };
        // The commands outside the delegation share one entry.
        let own: Vec<bool> = commands.iter().map(is_own).collect();
        let others = commands.iter().zip(&own).filter(|(_, own)| !**own).map(|(command, _)| command);
        let others: Vec<Command> = others.cloned().collect();
        let all: Vec<&Command> = others.iter().collect();
        let committed =
            if all.is_empty() { Vec::new() } else { self.execute(&all, || self.shared.commit_all(&others)) };
        let mut committed = committed.into_iter();
        let results = commands.iter().zip(own).map(|(command, own)| match own {
            true => self.propose(command),
            false => committed.next().unwrap_or_else(|| Err(outcome_unknown("there was no result"))),
        });
        results.collect()
    }

    fn propose_in_order(&self, first: &Command, then: &Command) -> [Result<Outcome>; 2] {
        let results = self.execute(&[first, then], || match self.shared.writers.admit(first) {
            Ok(()) => self.shared.proposals.propose_in_order(first, then).into(),
            Err(error) => vec![Err(error.clone()), Err(error)],
        });
        results.try_into().unwrap_or_else(|_| [(); 2].map(|()| Err(outcome_unknown("there was no result"))))
    }

    fn send_ahead(&self, spans: Vec<Span>) {
        self.shared.proposals.copies().send_ahead(spans);
    }

    fn batch_bytes(&self) -> u64 {
        self.shared.proposals.copies().batch_bytes()
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        Delegate::inode(self, ino)
    }

    fn lost(&self, ino: Ino) {
        self.shared.proposals.lost(ino);
    }

    fn catch_up(&self, ino: Ino) -> Result<()> {
        self.shared.proposals.catch_up(ino)
    }

    fn reject(&self, commands: &[Command], error: &Error) {
        self.shared.proposals.reject(commands, error);
    }
}

impl Shared {
    /// Commits a command without speculation, unless it continues rejected changes.
    fn commit(&self, command: &Command, condition: Option<&Condition>) -> Result<Outcome> {
        self.writers.admit(command)?;
        self.proposals.commit_if(command, condition)
    }

    /// Commits commands without speculation, except those that continue rejected changes.
    fn commit_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        if commands.iter().all(|command| self.writers.admit(command).is_ok()) {
            return self.proposals.propose_all(commands);
        }
        commands.iter().map(|command| self.commit(command, None)).collect()
    }

    /// Waits for the round of commands that were just executed, and returns their `results` if it has committed.
    fn await_commit(
        &self,
        state: MutexGuard<'_, State>,
        until: Instant,
        commands: &[&Command],
        mut results: Vec<Result<Outcome>>,
    ) -> Vec<Result<Outcome>> {
        // A command that has failed was not queued, so there is no round to wait for.
        if results.iter().all(Result::is_err) {
            return results;
        }
        let failed_rounds = state.failed_rounds;
        let error = match self.settle(state, until) {
            Ok(state) if state.failed_rounds == failed_rounds => return results,
            Ok(_) => rejection(),
            Err(error) => error,
        };
        for (command, result) in commands.iter().zip(&mut results) {
            // Invalidate caches: Linux assumes that a failed call has changed nothing, but this one may still commit.
            for ino in command.inodes() {
                self.proposals.lost(ino);
            }
            // A write keeps its result, since it is now up to the round to commit it, or to keep it as rejected.
            if command.pieces().next().is_none() {
                *result = Err(error.clone());
            }
        }
        results
    }

    fn step(&self, state: &mut State, commands: &[&Command]) -> Step {
        // Commands now go to a local branch, which must get the acknowledged ones first.
        if self.proposals.is_diverted() {
            return if state.settled < state.speculated { Step::Wait } else { Step::Commit };
        }
        match state.mode {
            Mode::Replicated => return Step::Commit,
            Mode::Switching => return Step::Wait,
            Mode::Delegated if state.must_release || state.wants_more => return Step::Wait,
            Mode::Delegated => {}
        }
        if !self.is_allowed() || commands.iter().any(|command| !can_speculate(command) && ends_delegation(command)) {
            state.must_release = true;
            self.signal.notify();
            return Step::Wait;
        }
        let mut is_any = false;
        let mut is_all = true;
        for ino in commands.iter().flat_map(|command| command.inodes()) {
            let has = state.scope.has(ino);
            is_any |= has;
            is_all &= has;
        }
        // Even commands outside the scope wait, so that other members see a prefix of this node's changes.
        if !is_any {
            return Step::CommitAfterFlush;
        }
        // A view must find out whether its change ends in an offline branch, which has no journal.
        let is_authored = commands.iter().any(|command| matches!(command, Command::Authored { .. }));
        let needs_quorum = is_authored && self.replica.settings().mode == ZoneMode::Eventual;
        // The commit changes delegated inodes, so nothing may be speculated on their old state meanwhile.
        if !is_all
            || needs_quorum
            || !commands.iter().all(|command| can_speculate(command))
            || self.is_quota_full(commands)
        {
            return Step::CommitExclusive;
        }
        match &state.stuck {
            Some(error) => Step::Fail(error.clone()),
            None if self.is_full(state) => Step::Wait,
            None if self.is_confirmed(state) => Step::Speculate,
            None => Step::Renew,
        }
    }

    /// Whether the committed state has no room under a quota of these commands. The speculative totals lack what other
    /// members have added since this one began to speculate.
    fn is_quota_full(&self, commands: &[&Command]) -> bool {
        let mut is_full = false;
        let read = self.replica.state().read(&mut |state| {
            for ino in commands.iter().flat_map(|command| command.inodes()) {
                is_full |=
                    quotas_at(state, ino)?.iter().any(|(_, quota)| quota.room().bytes.min(quota.room().inodes) == 0);
            }
            Ok(())
        });
        is_full || read.is_err()
    }

    /// Whether a command creates an inode whose number is outside the delegation.
    fn creates_outside_scope(&self, state: &State, command: &Command) -> bool {
        created(command).is_some_and(|ino| !state.scope.has(ino))
    }

    /// Counts changes that could not be speculated. Sets and returns `wants_more`: whether to request a delegation now.
    fn count_toward_request(&self, state: &mut State, commands: &[&Command]) -> bool {
        if !self.is_allowed() {
            return false;
        }
        let policy = self.policy();
        if state.recent.len() >= MAX_COUNTED {
            state.recent.clear();
        }
        for command in commands.iter().filter(|command| can_speculate(command)) {
            if policy == Policy::Close && !self.writers.defers(command) {
                continue;
            }
            state.made = state.made.saturating_add(1);
            for ino in command.inodes() {
                *state.recent.entry(ino).or_default() += 1;
            }
        }
        state.wants_more = state.made >= ACQUIRE_THRESHOLD && state.times.may_ask();
        state.wants_more
    }

    /// Commits all speculative commands and then runs `commit`, while other changes wait. The delegation is kept.
    fn commit_exclusive<T>(
        &self,
        mut state: MutexGuard<'_, State>,
        until: Instant,
        commit: impl FnOnce() -> T,
    ) -> Result<T> {
        self.set_mode(&mut state, Mode::Switching);
        let settled = self.settle(state, until).map(drop);
        let results = settled.map(|()| commit());
        self.set_mode(&mut self.state.lock(), Mode::Delegated);
        // The worker may have been waiting for this.
        self.signal.notify();
        results
    }
}
