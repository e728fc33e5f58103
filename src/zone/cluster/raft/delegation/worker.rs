//! The worker thread of a [`super::Delegate`]: acquires delegations, commits speculative rounds, and releases
//! delegations.
//!
//! The thread is a loop: `next_action` chooses one step from the shared state, and `run` takes it. Rounds commit one at
//! a time. Each advances the counter in the delegation record, which is how a restarted process tells what has
//! committed.
//!
//! For example, the record says round 6, and three commands are queued for round 7. The worker proposes them behind a
//! compare-and-swap from 6 to 7, and commands that arrive meanwhile join round 8. If the process dies now, the next one
//! reads the record. At 6 it replays both rounds from the intent journal, and at 7 only round 8.
//!
//! | If a round | Its commands | Function |
//! |---|---|---|
//! | cannot be proposed | are retried, and new speculative changes fail meanwhile | `commit_round` |
//! | is refused, after a revocation | commit up to the first conflict, unless `zone_commit=close` | `replay_revoked` |
//! | has commands that fail | are rejected if they failed, as are all queued ones | `handle_failed_round` |
//! | is cut off by a shutdown | stay in the intent journal, and fsync fails | `leave_in_journal` |
//! | is cut off by a crash | are replayed by the next process, unless they have committed | `restore` |

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::{Command, Error, Ino, Outcome, Result};
use parking_lot::MutexGuard;

use super::created;
use super::journal::{Journal, JournalRound};
use super::replay::{CutOff, REVOKED, is_refused};
use super::state::{Mode, Policy, Shared, State};
use super::table::{AccessSet, DelegationRecord, DelegationScope, holder_key};
use crate::cluster::latency::MAX_ROUND_TRIP;
use crate::cluster::raft::state::versions::OLDEST_PEER_VERSION;
use crate::cluster::raft::write_behind::Sink;
use crate::cluster::raft::zone::INO_BLOCK;

/// How long other members must have made no change before the whole zone is requested.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
/// How long an acknowledged change waits for more to batch with, unless a caller is waiting for it.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// How long a deferred change waits for its file to be closed.
const CLOSE_DELAY: Duration = Duration::from_secs(5);
/// How long an unused delegation is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a holder checks the mount options and its deferred changes, which do not wake it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The initial and maximum exponential backoff before a recalled scope is requested again.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// The bounds of the wait for proposals in flight. A follower's write takes three round trips.
const MIN_IN_FLIGHT_TIMEOUT: Duration = Duration::from_millis(50);
const MAX_IN_FLIGHT_TIMEOUT: Duration = MAX_ROUND_TRIP.saturating_mul(4);
/// How long a restarted member waits for each step of catching up, before it checks for a shutdown.
const CATCH_UP_TIMEOUT: Duration = MAX_ROUND_TRIP.saturating_mul(3);
/// The most individual inodes in a scope, the recent changes that qualify an inode, and the most inode number ranges.
const MAX_INODES: usize = 64;
const HOT_THRESHOLD: u32 = 4;
const MAX_RANGES: usize = 16;
/// How many recently allocated inode numbers a requested range includes, since their creates may still be on the way.
const PENDING_INOS: u64 = 64;
/// The most inodes that are remembered as contested.
const MAX_CONTESTED: usize = 4096;
/// How often the holder signals progress while it releases a recalled delegation.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How often a failed step is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the worker sleeps when it has nothing to do.
const IDLE_SLEEP: Duration = Duration::from_secs(60);

/// The backoff of one scope: when it ends, and its current length.
#[derive(Clone, Copy, Default)]
struct Backoff {
    until: Option<Instant>,
    duration: Duration,
}

impl Backoff {
    /// Starts a backoff after a recall. It doubles if the previous one was recent.
    fn recalled(&mut self, now: Instant) {
        let again = self.until.is_some_and(|until| now < until + 2 * self.duration);
        self.duration = if again { (2 * self.duration).min(BACKOFF.1) } else { BACKOFF.0 };
        self.until = Some(now + self.duration);
    }

    fn is_over(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| now >= until)
    }
}

/// The timestamps and backoffs that drive the worker's decisions.
#[derive(Default)]
pub(crate) struct Times {
    /// No delegation is requested before this time.
    not_before: Option<Instant>,
    /// The other members' change count at the last check, and since when it has had that value.
    others: Option<(u64, Instant)>,
    /// When the delegation was last used.
    used: Option<Instant>,
    /// The longest that a commit has taken since the last request for a delegation.
    slowest_commit: Duration,
    /// When the oldest queued command was acknowledged.
    first_queued: Option<Instant>,
    /// The backoffs for the whole zone and for individual inodes.
    everything: Backoff,
    contested: HashMap<Ino, Backoff>,
    /// The recall marker from before the delegation was acquired. Any other value means that it has been recalled.
    pub recall: Option<Bytes>,
}

impl Times {
    /// Whether a delegation may be requested now.
    pub(super) fn may_ask(&self) -> bool {
        self.not_before.is_none_or(|at| Instant::now() >= at)
    }

    /// Records a use of the delegation. `is_first` says that the queue was empty.
    pub(super) fn used(&mut self, is_first: bool) {
        self.used = Some(Instant::now());
        if is_first {
            self.first_queued = self.used;
        }
    }

    /// Records the duration of a commit that was not speculative.
    pub(super) fn committed(&mut self, took: Duration) {
        self.slowest_commit = self.slowest_commit.max(took);
    }

    /// How long to wait for proposals in flight before postponing a request for a delegation. All other changes wait
    /// meanwhile, so it covers an ordinary commit on this network, but not one that is stuck.
    fn take_in_flight_timeout(&mut self) -> Duration {
        (3 * std::mem::take(&mut self.slowest_commit)).clamp(MIN_IN_FLIGHT_TIMEOUT, MAX_IN_FLIGHT_TIMEOUT)
    }

    /// Backs off from whatever the recall marker `mark` names.
    fn recalled(&mut self, mark: Option<&Bytes>, now: Instant) {
        self.everything.recalled(now);
        // The marker starts with the inode that the other member wants, or with 0 if it wants the whole zone.
        let wanted = mark.and_then(|mark| mark.first_chunk()).map_or(0, |ino| u64::from_be_bytes(*ino));
        if wanted == 0 {
            self.not_before = self.everything.until;
            return;
        }
        if self.contested.len() >= MAX_CONTESTED {
            self.contested.clear();
        }
        self.contested.entry(Ino(wanted)).or_default().recalled(now);
    }

    /// The scope to request: `scope`, plus the uncontested inodes that changed often recently, plus the range `new`.
    /// Beyond [`MAX_INODES`] and [`MAX_RANGES`], parts of `scope` are left out.
    fn scope_to_request(
        &self,
        scope: &DelegationScope,
        recent: &HashMap<Ino, u32>,
        new: (u64, u64),
        now: Instant,
    ) -> DelegationScope {
        let is_free = |ino: &Ino| self.contested.get(ino).is_none_or(|backoff| backoff.is_over(now));
        let mut often: Vec<(u32, Ino)> = recent
            .iter()
            .filter(|(ino, count)| **count >= HOT_THRESHOLD && is_free(ino))
            .map(|(ino, n)| (*n, *ino))
            .collect();
        often.sort_unstable_by(|a, b| b.cmp(a));
        let all = often.into_iter().map(|(_, ino)| ino).chain(scope.inodes.iter().copied());
        let inodes: BTreeSet<Ino> = all.take(MAX_INODES).collect();
        let is_new = new.0 < new.1 && !scope.has(Ino(new.1 - 1));
        let ranges = scope.ranges.iter().copied().chain(is_new.then_some(new));
        let ranges: Vec<(u64, u64)> = ranges.collect();
        let ranges = ranges.get(ranges.len().saturating_sub(MAX_RANGES)..).unwrap_or_default().to_vec();
        DelegationScope { everything: false, inodes: inodes.into_iter().collect(), ranges }
    }
}

/// The worker's next action.
enum Action {
    CommitRound,
    Acquire,
    Release {
        recalled: bool,
    },
    Wait(Duration),
    /// Exit unless work arrives soon. `Delegate::wake` starts a new thread.
    Idle,
    /// Exit for a shutdown.
    End,
}

impl Shared {
    pub(super) fn run(&self, rounds: &[JournalRound]) {
        if !rounds.is_empty() {
            self.restore(rounds);
        }
        loop {
            // The count is read before the decision, so that a notification in between ends the wait below.
            let seen = self.signal.count();
            match self.next_action() {
                Action::CommitRound => self.commit_round(),
                Action::Acquire => self.acquire(),
                Action::Release { recalled } => self.release(recalled),
                Action::Wait(at_most) => self.signal.wait(seen, at_most),
                Action::Idle => {
                    self.signal.wait(seen, IDLE_TIMEOUT);
                    let mut state = self.state.lock();
                    // `Delegate::wake` notifies under this lock.
                    if self.signal.count() == seen {
                        state.journal = None;
                        state.has_worker = false;
                        return;
                    }
                }
                Action::End => break,
            }
        }
        self.state.lock().has_worker = false;
        self.changed.notify_all();
    }

    fn next_action(&self) -> Action {
        let now = Instant::now();
        let is_ours = self.held().is_some();
        let policy = self.policy();
        let is_allowed = policy != Policy::Sync;
        let recall = if is_ours { self.recall_mark().unwrap_or_default() } else { None };
        let state = self.state.lock();
        let times = &state.times;
        let since = |at: Option<Instant>| at.map_or(IDLE_SLEEP, |at| now.duration_since(at));
        let is_deferring = policy == Policy::Close && !state.queue.is_empty();
        let delay = if is_deferring { CLOSE_DELAY } else { BATCH_DELAY };
        let is_due = state.waiting > 0 || state.stopping || self.is_full(&state) || since(times.first_queued) >= delay;
        if state.mode == Mode::Delegated {
            let recalled = !is_ours || recall != times.recall;
            let is_idle = !is_deferring && since(times.used) >= IDLE_TIMEOUT;
            if recalled || state.stopping || state.must_release || !is_allowed || is_idle {
                return Action::Release { recalled };
            }
            // A request for more must not keep a close waiting.
            if is_deferring && is_due {
                return Action::CommitRound;
            }
            if state.wants_more {
                return Action::Acquire;
            }
        }
        if !state.queue.is_empty() {
            return if is_due {
                Action::CommitRound
            } else {
                Action::Wait((delay - since(times.first_queued)).min(POLL_INTERVAL))
            };
        }
        match state.mode {
            // A shutdown has interrupted `restore`, so the mode never changes again.
            Mode::Switching if state.stopping && self.is_restoring.load(Ordering::Acquire) => Action::End,
            Mode::Switching => Action::Wait(RETRY_DELAY),
            Mode::Delegated => Action::Wait(POLL_INTERVAL.min(IDLE_TIMEOUT - since(times.used))),
            Mode::Replicated if state.stopping => Action::End,
            // A request whose outcome was unknown has succeeded after all.
            Mode::Replicated if is_ours => Action::Release { recalled: false },
            Mode::Replicated if is_allowed && state.wants_more => Action::Acquire,
            Mode::Replicated if state.is_request_in_doubt => Action::Wait(IDLE_SLEEP),
            Mode::Replicated => Action::Idle,
        }
    }

    /// Whether this process is shutting down.
    pub(super) fn is_shutting_down(&self) -> bool {
        self.proposals.is_closed() || self.state.lock().stopping
    }

    /// This member's delegation record, if it belongs to this process.
    fn held(&self) -> Option<DelegationRecord> {
        self.replica.held.by(self.replica.me()).filter(|holder| holder.session == self.replica.session())
    }

    /// Replays an earlier process's intent journal, empties it, and only then admits new changes. If a shutdown
    /// interrupts it, the mode stays [`Mode::Switching`], so that no new change overtakes the journal or overwrites it.
    fn restore(&self, rounds: &[JournalRound]) {
        // Only a current record tells which rounds have committed.
        while let Err(error) = self.replica_is_current() {
            if self.is_shutting_down() {
                return;
            }
            tracing::debug!("the replay of the intent journal is waiting for the zone: {error}");
            std::thread::sleep(RETRY_DELAY);
        }
        // A shutdown has cut the replay short. The journal must not be emptied, since the next process needs it.
        if self.replay_journal(rounds).is_err() {
            return;
        }
        self.replica.revocation.end();
        let mut state = self.state.lock();
        if let Err(error) = self.begin_journal(&mut state) {
            tracing::warn!("{error}");
        }
        self.is_restoring.store(false, Ordering::Release);
        self.set_mode(&mut state, Mode::Replicated);
    }

    /// Commits the journal's rounds under the delegation that they were written under, and then releases it. If that
    /// delegation is gone, the rounds need a check for conflicts, which `replay_revoked_journal` makes.
    fn replay_journal(&self, rounds: &[JournalRound]) -> std::result::Result<(), CutOff> {
        let is_of_journal = |holder: &DelegationRecord| {
            rounds.iter().any(|entry| holder.session == entry.session && holder.round <= entry.round)
        };
        let inherited = || self.replica.held.by(self.replica.me()).filter(is_of_journal);
        while let Some(holder) = inherited() {
            let next = JournalRound::next(rounds, (holder.session, holder.round), None);
            let commands = next.map_or(&[][..], |next| &next.commands);
            let intact = commands.get(..self.count_intact(commands)).unwrap_or_default();
            // Nothing is left that may be replayed, so the earlier process's delegation is released.
            if intact.is_empty() {
                while let Err(error) = self.swap_record(Some(&holder), None) {
                    if error == Error::Conflict || self.is_shutting_down() {
                        break;
                    }
                    std::thread::sleep(RETRY_DELAY);
                }
                return Ok(());
            }
            // No later round may follow one that a power failure has cut short. The record skips it in the same entry,
            // so that this also holds for the next process.
            let mut after = holder.next();
            let later = JournalRound::next(rounds, (after.session, after.round), None);
            if later.is_some_and(|later| later.before != intact.len() as u64) {
                after = after.next();
            }
            match self.proposals.commit_round_to(&holder, &after, intact) {
                Ok(results) if self.is_cut_off(&results) => return Err(CutOff),
                // The delegation was revoked meanwhile, so the rest must be checked for conflicts.
                Ok(results) if is_refused(&results) && inherited().is_none() => break,
                Ok(results) => {
                    if let Some((failed, cause)) = failures(intact, &results) {
                        self.replica.reject(&failed, &cause);
                    }
                    tracing::info!("replayed {} changes from the intent journal", intact.len());
                }
                Err(_) if self.is_shutting_down() => return Err(CutOff),
                Err(_) => std::thread::sleep(RETRY_DELAY),
            }
        }
        self.replay_revoked_journal(rounds)
    }

    /// Whether a shutdown has kept a round from getting its results.
    fn is_cut_off(&self, results: &[Result<Outcome>]) -> bool {
        results.iter().all(|result| result.as_ref().is_err_and(Error::is_indeterminate)) && self.is_shutting_down()
    }

    /// Waits until every committed entry is applied locally.
    fn replica_is_current(&self) -> Result<()> {
        let index = self.proposals.proposer().read_index(Instant::now() + CATCH_UP_TIMEOUT)?;
        match index == 0 || self.replica.wait_applied(index - 1, CATCH_UP_TIMEOUT) {
            true => Ok(()),
            false => Err(Error::Unavailable("this member is behind".into())),
        }
    }

    /// Empties the journal and starts a new round.
    fn begin_journal(&self, state: &mut State) -> Result<()> {
        state.round += 1;
        if state.journal.is_none() {
            state.journal =
                self.journal_dir.as_deref().map(|dir| Journal::open(dir, self.replica.session())).transpose()?;
        }
        if let Some(journal) = &mut state.journal {
            journal.clear()?;
            journal.begin(state.round);
        }
        Ok(())
    }

    /// Commits a compare-and-swap of this member's delegation record. `None` stands for no record.
    pub(super) fn swap_record(
        &self,
        expect: Option<&DelegationRecord>,
        value: Option<&DelegationRecord>,
    ) -> Result<()> {
        let encode = |holder: Option<&DelegationRecord>| holder.map(DelegationRecord::encode).transpose();
        let key = holder_key(self.replica.me());
        let command = Command::CompareSys { key, expect: encode(expect)?, value: encode(value)? };
        self.proposals.commit(&command).map(drop)
    }

    /// Requests a delegation: for the whole zone if no other member has changed anything recently, and otherwise for
    /// the current scope plus what this node is changing.
    fn acquire(&self) {
        let now = Instant::now();
        let me = self.replica.me();
        let others = self.replica.change_counts().iter().filter(|(id, _)| **id != me).map(|(_, made)| made).sum();
        let held = self.replica.held.by(me);
        // Changes under a delegation are acknowledged before they are proposed, so they cannot wait for an upgrade.
        let may_take =
            self.replica.command_version() >= OLDEST_PEER_VERSION && matches!(self.replica.paused(), Ok(None));
        let new = {
            let inos = self.inos.lock();
            (inos.start.saturating_sub(PENDING_INOS).max(inos.end.saturating_sub(INO_BLOCK)), inos.end)
        };
        let mut state = self.state.lock();
        let quiet = state.times.others.filter(|(count, _)| *count == others).map_or(now, |(_, since)| since);
        state.times.others = Some((others, quiet));
        let is_quiet = now.duration_since(quiet) >= QUIET_PERIOD && !self.replica.held.is_held_by_others(me);
        let scope = match is_quiet && state.times.everything.is_over(now) {
            true => DelegationScope { everything: true, ..DelegationScope::default() },
            false => state.times.scope_to_request(&state.scope, &state.recent, new, now),
        };
        // Other members use an inode without a recall as soon as it leaves the scope, so its commands commit first.
        // `wants_more` stays set, which keeps new commands out of the queue and repeats the request.
        let drops_inodes = !scope.includes(&state.scope);
        if drops_inodes && !state.queue.is_empty() {
            drop(state);
            self.commit_round();
            return;
        }
        state.recent.clear();
        state.made = 0;
        state.wants_more = false;
        // Let waiting callers continue in case no request is made.
        self.changed.notify_all();
        let was = state.mode;
        // After a revocation, a new record would let the queued commands commit without a check for conflicts.
        let is_revoked = was == Mode::Delegated && held.is_none();
        // A request would also empty a journal that must be kept, or end the `Switching` of an exclusive commit.
        if !may_take
            || state.keeps_journal
            || is_revoked
            || was == Mode::Switching
            || scope == state.scope
            || scope == DelegationScope::default()
        {
            state.times.not_before = Some(now + QUIET_PERIOD);
            return;
        }
        self.set_mode(&mut state, Mode::Switching);
        // Proposals in flight finish first, or they would change the state underneath the speculative changes.
        let until = now + state.times.take_in_flight_timeout();
        while state.committing > 0 {
            if self.changed.wait_until(&mut state, until).timed_out() {
                state.times.not_before = Some(until + QUIET_PERIOD);
                self.set_mode(&mut state, was);
                return;
            }
        }
        let begun = if was == Mode::Replicated { self.begin_journal(&mut state) } else { Ok(()) };
        // The record names the last applied round, and `state.round` is the one that new commands join.
        let round = state.round - 1;
        let began = match &held {
            // A recall identifies a delegation by `began`, so it stays the same when the scope grows.
            Some(held) if was == Mode::Delegated => held.began,
            _ => round,
        };
        let ours = DelegationRecord { session: self.replica.session(), began, round, scope };
        // Started first, so that the delegation is confirmed by the time it is granted.
        let renewal = self.proposals.proposer().keep_renewing();
        let taken = MutexGuard::unlocked(&mut state, || {
            begun?;
            // Read the marker before the delegation becomes visible, so that any recall of it changes the marker.
            let recall = self.recall_mark()?;
            self.swap_record(held.as_ref(), Some(&ours))?;
            Ok::<_, Error>(recall)
        });
        let now = Some(Instant::now());
        state.is_request_in_doubt = taken.as_ref().is_err_and(Error::is_indeterminate);
        match taken {
            Ok(recall) => {
                state.times.used = now;
                state.renewal.get_or_insert(renewal);
                // A delegation that only grows keeps its marker, so that a recall in the meantime is still noticed.
                if was == Mode::Replicated {
                    state.times.recall = recall;
                    state.must_release = false;
                }
                tracing::debug!("acquired a write delegation: {:?}", ours.scope);
                state.scope = ours.scope;
                self.set_mode(&mut state, Mode::Delegated);
            }
            Err(error) => {
                tracing::debug!("cannot acquire a write delegation: {error}");
                state.times.not_before = now.map(|now| now + QUIET_PERIOD);
                // The request may still commit, so nothing more may be speculated under the old scope.
                if drops_inodes && state.is_request_in_doubt {
                    state.must_release = true;
                }
                self.set_mode(&mut state, was);
            }
        }
    }

    /// Commits the queued commands as one round.
    fn commit_round(&self) {
        let (commands, holder) = {
            let mut state = self.state.lock();
            // The layer, the journal file and the queue switch under one lock, so all three hold the same commands.
            self.speculative.start_round();
            // Use the stored record. If the delegation was revoked, use a placeholder that makes the condition fail.
            let session = self.replica.session();
            let round = state.round - 1;
            let holder = self.held().filter(|holder| holder.round == round);
            let holder =
                holder.unwrap_or(DelegationRecord { session, began: round, round, scope: DelegationScope::default() });
            state.round += 1;
            let round = state.round;
            if let Some(journal) = &mut state.journal {
                journal.begin(round);
            }
            state.bytes = 0;
            state.content = 0;
            (std::mem::take(&mut state.queue), holder)
        };
        self.changed.notify_all();
        // An error means that nothing was proposed. The commands are acknowledged, so only a shutdown ends the retries.
        let results = loop {
            match self.proposals.commit_round(&holder, &commands) {
                Ok(results) => break results,
                // A round without results counts as cut off below.
                Err(_) if self.is_shutting_down() => break Vec::new(),
                Err(error) => {
                    self.state.lock().stuck = Some(error);
                    self.changed.notify_all();
                }
            }
            std::thread::sleep(RETRY_DELAY);
        };
        self.state.lock().stuck = None;
        if self.is_cut_off(&results) {
            self.leave_in_journal(commands.len());
            self.speculative.finish_round();
        } else if let Some((failed, cause)) = failures(&commands, &results) {
            let is_this_round =
                |record: &DelegationRecord| (record.session, record.round) == (holder.session, holder.round);
            match is_refused(&results) {
                true => {
                    self.handle_failed_round(failed, self.replica.revocation.record().filter(is_this_round), REVOKED)
                }
                false => self.handle_failed_round(failed, None, &cause),
            }
        } else {
            self.speculative.finish_round();
        }
        let mut state = self.state.lock();
        state.settled += commands.len() as u64;
        // A round can take longer than the idle timeout, and callers that wait for it are not idle.
        if state.waiting > 0 || self.is_full(&state) {
            state.times.used = Some(Instant::now());
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Rejects acknowledged commands that failed to commit, and the queued ones, which may depend on them. `revoked` is
    /// given if they are all that followed that delegation. Those before the first conflict are then committed instead.
    fn handle_failed_round(&self, mut commands: Vec<Command>, revoked: Option<DelegationRecord>, cause: &str) {
        let queued = {
            let mut state = self.state.lock();
            state.bytes = 0;
            state.content = 0;
            // This makes new changes wait, so none is built on the speculative state that is discarded below.
            state.must_release = true;
            std::mem::take(&mut state.queue)
        };
        let queued_count = queued.len() as u64;
        commands.extend(queued);
        let speculated = inodes_of(&commands);
        let count = commands.len();
        let rejected = match revoked {
            // The programs behind deferred changes have yet to close their files, so they can be told. An exclusive
            // create, for one, has excluded nobody since the revocation.
            Some(revoked) if self.policy() != Policy::Close => self.replay_revoked(&revoked, commands),
            _ => Ok(commands),
        };
        match rejected {
            Ok(rejected) => {
                // Until the speculative state is discarded, it keeps the content from being collected.
                self.replica.reject(&rejected, cause);
                let inodes = inodes_of(&rejected);
                if self.policy() != Policy::Async {
                    self.writers.reject(&inodes);
                }
                // This makes fsync fail, so it must precede the update of `settled`, which ends the wait of an fsync.
                self.replica.listener().undone(&inodes);
                if !rejected.is_empty() {
                    self.state.lock().failed_rounds += 1;
                }
            }
            Err(CutOff) => self.leave_in_journal(count),
        }
        self.speculative.discard();
        // Invalidate caches even if all commands have committed: the speculative state has hidden other members'
        // changes.
        for ino in speculated {
            self.proposals.lost(ino);
        }
        // The caller counts the round's own commands.
        self.state.lock().settled += queued_count;
    }

    /// Gives up on commands at a shutdown. The next process commits them, or keeps them as rejected.
    fn leave_in_journal(&self, count: usize) {
        let mut state = self.state.lock();
        state.keeps_journal = true;
        state.failed_rounds += 1;
        tracing::warn!("{count} uncommitted changes of a zone stay in the intent journal until it is mounted again");
    }

    /// Commits all queued commands and releases the delegation.
    fn release(&self, recalled: bool) {
        {
            let mut state = self.state.lock();
            if state.mode == Mode::Switching {
                // An exclusive commit is in progress and must finish first.
                return;
            }
            self.set_mode(&mut state, Mode::Switching);
            state.renewal = None;
        }
        // The marker tells which inode is wanted. It is read now, because the progress signals overwrite it.
        let mark = self.recall_mark().unwrap_or_default();
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let signal_progress = recalled.then(|| scope.spawn(|| self.signal_progress(&done)));
            // The record goes last, because other members take its removal to mean that they see all changes.
            while !self.state.lock().queue.is_empty() {
                self.commit_round();
            }
            while let Some(held) = self.held() {
                match self.swap_record(Some(&held), None) {
                    Ok(()) | Err(Error::Conflict) => break,
                    Err(error) if self.is_shutting_down() => {
                        tracing::debug!("cannot release a write delegation: {error}");
                        break;
                    }
                    Err(_) => std::thread::sleep(RETRY_DELAY),
                }
            }
            done.store(true, Ordering::Release);
            if let Some(signal_progress) = signal_progress {
                signal_progress.thread().unpark();
            }
        });
        let now = Instant::now();
        let mut state = self.state.lock();
        if recalled {
            state.times.recalled(mark.as_ref(), now);
        }
        // If a shutdown has interrupted a round or the release, the next process finishes it from the journal.
        if self.held().is_none()
            && !state.keeps_journal
            && let Some(Err(error)) = state.journal.as_mut().map(Journal::clear)
        {
            tracing::warn!("{error}");
        }
        self.replica.revocation.end();
        state.must_release = false;
        state.wants_more = false;
        state.made = 0;
        state.scope = DelegationScope::default();
        state.recent.clear();
        tracing::debug!("released the write delegation{}", if recalled { " after a recall" } else { "" });
        self.set_mode(&mut state, Mode::Replicated);
    }

    /// Updates the recall marker periodically until `done`, so that waiting members do not revoke the delegation.
    fn signal_progress(&self, done: &AtomicBool) {
        let mut last = Instant::now();
        while !done.load(Ordering::Acquire) {
            std::thread::park_timeout(PROGRESS_INTERVAL.saturating_sub(last.elapsed()));
            if last.elapsed() < PROGRESS_INTERVAL {
                continue;
            }
            last = Instant::now();
            if let Err(error) = self.proposals.mark_recall(self.replica.me(), &AccessSet::Everything) {
                tracing::debug!("cannot signal progress while releasing a write delegation: {error}");
            }
        }
    }
}

/// The commands of a round that have failed, and the first one's error.
fn failures(commands: &[Command], results: &[Result<Outcome>]) -> Option<(Vec<Command>, String)> {
    let cause = results.iter().find_map(|result| result.as_ref().err())?.to_string();
    let failed = commands.iter().zip(results).filter(|(_, result)| result.is_err());
    Some((failed.map(|(command, _)| command.clone()).collect(), cause))
}

/// The inodes that the commands name or create.
fn inodes_of(commands: &[Command]) -> Vec<Ino> {
    let inodes: BTreeSet<Ino> =
        commands.iter().flat_map(|command| command.inodes().into_iter().chain(created(command))).collect();
    inodes.into_iter().collect()
}
