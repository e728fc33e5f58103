//! Takes a member of an eventual zone offline and back. docs/internals/offline.md explains the design.
//!
//! The volume creates and merges the local branch. This module sends reads and changes to it, and hands it the changes
//! that were in flight when the quorum was lost.
//!
//! For example, the quorum goes away while `mv a b` waits for its commit. `Switch::go_offline` captures the applied
//! state and the pending rename. The volume builds a branch from both, and `mv` gets the result that the rename has
//! there. A leader may still commit it, so on its return the member withdraws the rename, and then asks
//! `Switch::has_committed` whether the merge must leave it out.

mod disconnection;
mod route;
mod served;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::machine::MOUNT_PREFIX;
use nexus_kernel::model::keys;
use nexus_kernel::{Command, Error, MetaRead, Outcome, Result, Table, Zone};

use super::consensus::Consensus;
use super::proposal::batch::{Batch, Session};
use super::proposal::queue::ProposalQueue;
use super::read::outage::is_in_contact;
use super::state::replica::Replica;
use crate::replica::{Caches, Reader};

pub(crate) use disconnection::Disconnection;
use route::Phase;
pub(super) use route::Route;
pub(crate) use served::ServedZone;

/// The branch in which a member works while it is offline.
pub trait LocalBranch: Zone {
    /// Applies a change of files that may have been acknowledged already, and so must not fail for lack of content.
    fn adopt(&self, command: &Command) -> Result<Outcome>;

    /// Records the sequence numbers of the changes in flight whose callers are about to be told of success.
    fn record_acknowledged(&self, _seqs: Vec<u64>) {}
}

/// Changes of files that were proposed together, and that the other members may or may not commit.
pub struct InFlight {
    /// The sequence number of the last of them, for `Switch::has_committed`.
    pub id: u64,
    /// The changes, in order.
    pub commands: Vec<Command>,
}

/// The sequence numbers of the proposals that a branch answers.
#[derive(Default)]
struct PendingSeqs {
    /// Those of the commands of all [`InFlight`] groups, in order.
    changes: Vec<u64>,
    journal_entries: Vec<u64>,
}

/// Takes a member offline and back; see [`RaftZone::switch`](super::RaftZone::switch). The caller must not make two
/// transitions at once.
pub struct Switch<'a> {
    pub(super) replica: &'a Replica,
    pub(super) group: &'a Arc<dyn Consensus>,
    pub(super) proposals: &'a ProposalQueue,
    pub(super) route: &'a Route,
}

/// Keeps programs from changing the local branch until it is dropped.
pub struct MergePause<'a> {
    route: &'a Route,
    replica: &'a Replica,
}

impl<'a> Switch<'a> {
    /// Whether programs work in a local branch.
    pub fn is_offline(&self) -> bool {
        self.route.is_offline()
    }

    /// Whether this member must go offline although it has a quorum, because only a merge can save its changes.
    pub fn needs_merge(&self) -> bool {
        self.proposals.branch_point.lock().is_some()
    }

    /// Whether waits for other members fail at once.
    pub fn is_disconnected(&self) -> bool {
        self.replica.disconnection.is_set()
    }

    /// Whether the leader, or on the leader a quorum, was heard from recently.
    pub fn is_in_contact(&self) -> bool {
        is_in_contact(&self.group.status())
    }

    /// Whether this member is offline but still applies the log, as after `zone offline`. Uploads and compactions then
    /// go on moving the content that its branch needs.
    pub fn follows_log_offline(&self) -> bool {
        self.is_offline() && self.is_in_contact()
    }

    /// How many calls that may wait for other members have started, and how many have returned. A change that a write
    /// delegation has acknowledged counts as waiting until it commits: it must be in the branch before another member can
    /// revoke the delegation.
    pub fn activity(&self) -> (u64, u64) {
        self.route.activity()
    }

    /// Whether any of this member's proposals awaits its result.
    pub fn has_proposals(&self) -> bool {
        self.replica.pending.floor() < self.replica.pending.next_seq()
    }

    /// Whether a quorum responds within `timeout`. If so, returns how many entries it has committed.
    pub fn probe(&self, timeout: Duration) -> Option<u64> {
        self.proposals.proposer().probe(Instant::now() + timeout).ok()
    }

    /// Whether a quorum responds within `timeout`, and its changes reach this member. Behind a firewall, a member can
    /// send requests and yet never learn their results.
    pub fn is_connected(&self, timeout: Duration) -> bool {
        let Some(entries) = self.probe(timeout) else { return false };
        let is_current = || entries == 0 || self.replica.wait_applied(entries - 1, timeout);
        // `is_current` can wait for the whole timeout, and the leader may be heard from meanwhile.
        self.is_in_contact() || is_current() || self.is_in_contact()
    }

    /// Goes offline. `capture` reads the applied state, and `build` makes a branch of it that is durable and includes
    /// the changes in flight. It returns their results, which their callers then get. If either fails, the member
    /// stays online. After any later error it is offline, and a write delegation's changes remain in the intent
    /// journal.
    pub fn go_offline<T>(
        &self,
        mut capture: impl FnMut(&dyn MetaRead) -> Result<T>,
        build: impl FnOnce(T, &[InFlight]) -> Result<(Arc<dyn LocalBranch>, Vec<Result<Outcome>>)>,
    ) -> Result<()> {
        self.check_open()?;
        self.route.set(Phase::Building);
        // Nothing can be proposed while this lock is held, so `capture` finds every change in flight.
        let mut diversion = self.proposals.diversion.write();
        let built = self
            .capture_with_in_flight(&mut capture)
            .and_then(|(state, in_flight, seqs)| Ok((build(state, &in_flight)?, seqs)));
        let ((branch, results), seqs) = match built {
            Ok(built) => built,
            Err(error) => {
                self.route.set(Phase::Online);
                return Err(error);
            }
        };
        let succeeded = seqs.changes.iter().zip(&results).filter(|(_, result)| result.is_ok());
        branch.record_acknowledged(succeeded.map(|(seq, _)| *seq).collect());
        self.replica.lateness.set_offline(true);
        self.route.set(Phase::Draining(branch.clone()));
        // Changes that have passed the route already reach the branch through the proposal queue.
        *diversion = Some(branch.clone());
        self.replica.disconnection.set(true);
        // The changes that the branch has taken are answered first, so that only the other proposals fail.
        for (seq, result) in seqs.changes.into_iter().zip(results) {
            self.replica.pending.answer(seq, result);
        }
        // A branch has no change journal, but failing these entries would undo the rest of a delegation's round.
        for seq in seqs.journal_entries {
            self.replica.pending.answer(seq, Ok(Outcome::default()));
        }
        self.replica.pending.fail_all(&offline_error());
        // The changes that `drain` waits for need this lock.
        drop(diversion);
        self.replica.locks.notify();

        // Callers have had results from the branch, so the member goes offline even if this fails.
        let handed_over = self.route.drain();
        *self.proposals.diversion.write() = None;
        self.route.set(Phase::Offline(branch.clone()));
        // The journal may be cleared only once the branch has all of it durably. A shutdown cuts the hand-over short,
        // and leaves the rest in the journal.
        handed_over?;
        branch.sync()?;
        self.check_open()?;
        self.route.delegate.clear_journal()
    }

    fn check_open(&self) -> Result<()> {
        if self.proposals.is_closed() { Err(Error::Unavailable("the zone is closed".into())) } else { Ok(()) }
    }

    /// Returns the result of `capture`, the changes that the state does not include, and their sequence numbers.
    fn capture_with_in_flight<T>(
        &self,
        capture: &mut impl FnMut(&dyn MetaRead) -> Result<T>,
    ) -> Result<(T, Vec<InFlight>, PendingSeqs)> {
        let mut captured = None;
        let groups = self.replica.between_entries(|| {
            // After a revoked write delegation, the branch starts from the state before the revocation, so that the
            // merge sees what the others have changed since.
            if let Some(view) = &*self.proposals.branch_point.lock() {
                captured = Some(capture(&Reader { view, caches: &Caches::new(0) })?);
                return Ok(self.replica.pending.groups());
            }
            // The state may already have other members' changes to the same files. The branch would overwrite those,
            // and its merge would see no conflict.
            if self.route.delegate.has_uncommitted() && !self.replica.held.is_held_by(self.replica.me()) {
                return Err(Error::Unavailable("changes under a revoked write delegation are not settled yet".into()));
            }
            self.replica.state().read(&mut |state| capture(state).map(|state| captured = Some(state)))?;
            Ok::<_, Error>(self.replica.pending.groups())
        })?;
        let mut in_flight = Vec::new();
        let mut seqs = PendingSeqs::default();
        for group in groups {
            let mut changes = InFlight { id: 0, commands: Vec::new() };
            for (seq, encoded) in group {
                match Command::decode(&encoded)? {
                    command if changes_files(&command) => {
                        changes.id = seq;
                        changes.commands.push(command.unfenced().clone());
                        seqs.changes.push(seq);
                    }
                    Command::Journal(op) if op.is_entry() => seqs.journal_entries.push(seq),
                    _ => {}
                }
            }
            if !changes.commands.is_empty() {
                in_flight.push(changes);
            }
        }
        Ok((captured.ok_or(Error::Stale)?, in_flight, seqs))
    }

    /// Continues in the branch of an earlier process. Must be called before programs use the zone.
    pub fn resume(&self, branch: Arc<dyn LocalBranch>) {
        self.replica.lateness.set_offline(true);
        self.route.set(Phase::Offline(branch));
        self.disconnect();
    }

    /// Fails all waits for other members, now and until [`Switch::reconnect`]. Only for a member that is offline.
    pub fn disconnect(&self) {
        let _no_new_proposals = self.proposals.diversion.write();
        self.replica.disconnection.set(true);
        self.replica.pending.fail_all(&offline_error());
    }

    /// Allows proposals again. The first of them erases what [`Switch::has_committed`] reads.
    pub fn reconnect(&self) {
        self.replica.disconnection.set(false);
    }

    /// Withdraws the changes of the process `session`, up to `last`, that have not taken effect. They may still be in
    /// a leader's log or in a socket's buffer. Returns whether that succeeded within `timeout`, which makes the answers
    /// of [`Switch::has_committed`] final.
    pub fn withdraw(&self, session: u64, last: u64, timeout: Duration) -> Result<bool> {
        let undecided = self.session_record()?.undecided(session, last);
        if undecided.is_empty() {
            return Ok(true);
        }
        // A failing command takes each sequence number. Whichever of the two the log has second is skipped.
        let failing = Batch::withdrawal()?;
        let commands = undecided.into_iter().map(|seq| (seq, failing.clone())).collect();
        // A higher floor would erase the outcomes.
        let batch = Batch { member: self.replica.me(), session, floor: 0, commands };
        let committed = self.proposals.proposer().commit_batch(batch.encode()?, Instant::now() + timeout);
        Ok(committed.is_some_and(|at| self.replica.wait_applied(at.index, timeout)))
    }

    /// Whether the changes `id` of the process `session` have taken effect, as far as this member has caught up. Until
    /// [`Switch::withdraw`] has succeeded, they may still do so later.
    pub fn has_committed(&self, session: u64, id: u64) -> Result<bool> {
        Ok(self.session_record()?.has_succeeded(session, id))
    }

    /// Returns the first of the commands `seqs` of the process `session` that is known to have failed or been withdrawn.
    pub fn first_failure(&self, session: u64, seqs: &[u64]) -> Result<Option<u64>> {
        let record = self.session_record()?;
        Ok(seqs.iter().copied().find(|seq| record.answer(session, *seq).is_some_and(|errno| errno != 0)))
    }

    fn session_record(&self) -> Result<Session> {
        let record = self.replica.state().fetch(Table::Sys, &keys::sys(&Session::key(self.replica.me())))?;
        record.map_or_else(|| Ok(Session::default()), |record| Session::decode(&record))
    }

    /// Waits for the changes in progress in the local branch, and makes new ones wait.
    pub fn pause(&self) -> MergePause<'a> {
        self.route.pause();
        MergePause { route: self.route, replica: self.replica }
    }

    /// Lets go of the local branch, which refers to the zone. For a zone that is no longer served.
    pub fn release(&self) {
        self.route.set(Phase::Online);
    }
}

impl MergePause<'_> {
    /// Leaves the local branch. The waiting changes go to the zone.
    pub fn go_online(self) {
        self.replica.lateness.set_offline(false);
        self.route.set(Phase::Online);
    }
}

impl Drop for MergePause<'_> {
    fn drop(&mut self) {
        self.route.unpause();
    }
}

/// Whether a local branch can take a command. A branch has no journal, so a view records its changes there itself.
fn changes_files(command: &Command) -> bool {
    !matches!(command, Command::Journal(_)) && super::delegation::can_speculate(command.unfenced())
}

/// Passes on a command that was in flight when the member went offline.
pub(super) fn adopt(branch: &dyn LocalBranch, command: &Command) -> Result<Outcome> {
    match command {
        _ if changes_files(command) => branch.adopt(command.unfenced()),
        Command::Journal(op) if op.is_entry() => Ok(Outcome::default()),
        _ => Err(offline_error()),
    }
}

pub(super) fn offline_error() -> Error {
    Error::NoQuorum("this member of the zone is offline: see `nexus-fuse zone status`".into())
}

pub(super) fn nested_zones_error() -> Error {
    Error::Unavailable("an eventual zone cannot contain other zones".into())
}

/// Fails if other zones are mounted in a zone. A branch would show their mount points as plain directories.
pub fn check_no_nested_zones(state: &dyn MetaRead) -> Result<()> {
    let mut end = keys::sys(MOUNT_PREFIX);
    end.push(u8::MAX);
    let mut found = false;
    state.scan(Table::Sys, &keys::sys(MOUNT_PREFIX), &end, &mut |_, _| {
        found = true;
        ControlFlow::Break(())
    })?;
    if found { Err(nested_zones_error()) } else { Ok(()) }
}
