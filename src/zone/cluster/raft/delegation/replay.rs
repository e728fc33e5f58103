//! Commits the acknowledged changes of a member whose write delegation was revoked.
//!
//! The member takes a new delegation for the whole zone, so that nothing changes while it compares its commands with
//! what has happened since the revocation. It commits those before the first conflict, which keeps the guarantee that
//! the others see a prefix of its changes. The rest are rejected.
//!
//! For example, a save truncates a file and writes to it. The truncation commits, the machine sleeps, and a reader
//! revokes the delegation. If the file is still empty when the machine wakes, it gets its text. If a colleague has
//! written to it, that version stays, and the rejected text is kept outside the zone.
//!
//! An eventual zone rejects nothing. Unless all commands can commit, the member goes offline on the state at the
//! revocation, and merges like any member that was away. Only the process that held the delegation has that state.
//! After a restart, the journal is replayed as in any other zone.

use nexus_kernel::{Command, Error, MetaRead, Outcome, Result, machine};

use super::journal::JournalRound;
use super::revocation::LaterChanges;
use super::speculative::SpeculativeState;
use super::state::Shared;
use super::table::{AccessSet, DelegationRecord, DelegationScope};
use super::worker::RETRY_DELAY;

/// How often the new delegation is requested while other members keep taking one first.
const MAX_ATTEMPTS: usize = 16;

/// Why changes are rejected after a revocation.
pub(super) const REVOKED: &str =
    "this node did not respond for a while, and other members went on without these changes";
/// Why changes are kept although the zone may have some of them.
const UNDECIDED: &str = "this node stopped before it knew whether these changes had reached the zone";

/// The process is shutting down, and leaves the commands in the intent journal.
pub(crate) struct CutOff;

/// Whether a round was refused because its delegation no longer exists.
pub(super) fn is_refused(results: &[Result<Outcome>]) -> bool {
    !results.is_empty() && results.iter().all(|result| matches!(result, Err(Error::Paused)))
}

/// Whether a round has committed under `record`, which a replay has taken. A second replay would repeat its commands,
/// and the check for conflicts does not stop an append.
fn has_replayed(record: &DelegationRecord) -> bool {
    record.round > record.began
}

impl Shared {
    /// Commits as many as possible of the commands that follow the last round of the `revoked` delegation. Returns the
    /// others. May leave a delegation behind, which the caller must release.
    pub(super) fn replay_revoked(
        &self,
        revoked: &DelegationRecord,
        mut commands: Vec<Command>,
    ) -> std::result::Result<Vec<Command>, CutOff> {
        let mut conflicts = 0;
        // Only an eventual zone keeps this state. There, either all commands commit or the member goes offline.
        let mut branch_point = self.replica.revocation.state_at(revoked);
        while conflicts < MAX_ATTEMPTS {
            let mut results = match self.replica.revocation.changes_since(revoked) {
                Some(_) if branch_point.is_some() => self.commit_unaffected(revoked, &commands, commands.len()),
                Some(_) => self.commit_unaffected(revoked, &commands, 1),
                // Anything may have changed, so no command is known to be free of conflicts.
                None => Ok(Vec::new()),
            };
            let is_accepted = results.as_ref().is_ok_and(|results| !results.is_empty() && !is_refused(results));
            if !is_accepted
                && !self.is_shutting_down()
                && let Some(branch_point) = branch_point.take()
            {
                tracing::info!("going offline to merge {} changes of a revoked write delegation", commands.len());
                // If the member stays online, the next attempt has no branch point, and so commits as much as it can.
                let Ok(Some(diverted)) = self.proposals.divert(branch_point, &commands) else { continue };
                results = Ok(diverted);
            }
            match results {
                Ok(results) => {
                    let is_unknown = |result: &Result<Outcome>| result.as_ref().is_err_and(Error::is_indeterminate);
                    if self.is_shutting_down() && results.iter().any(is_unknown) {
                        return Err(CutOff);
                    }
                    // The results are for a prefix of the commands. Those that failed or were not proposed remain.
                    let mut results = results.iter();
                    commands.retain(|_| !matches!(results.next(), Some(Ok(_))));
                    break;
                }
                Err(_) if self.is_shutting_down() => return Err(CutOff),
                // Like any acknowledged change, these wait for as long as the quorum is away.
                Err(Error::NoQuorum(_)) => {}
                Err(_) => conflicts += 1,
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Ok(commands)
    }

    /// Commits the commands before the first conflict, and returns their results. If there are fewer than `at_least`,
    /// it proposes none and returns no results. An error also means that none was proposed.
    fn commit_unaffected(
        &self,
        revoked: &DelegationRecord,
        commands: &[Command],
        at_least: usize,
    ) -> Result<Vec<Result<Outcome>>> {
        // This may take long, so it comes before other members have to wait.
        self.proposals.persist_content(commands.iter())?;
        // The swap below expects this very record, so it fails if an earlier process's replay commits after the check.
        let held = self.replica.held.by(self.replica.me());
        if held.as_ref().is_some_and(has_replayed) {
            return Ok(Vec::new());
        }
        let holder = self.unused_record();
        // A member that is going offline puts the commands into its branch, where nobody else changes anything.
        if !self.proposals.is_diverted() {
            self.proposals.recall(&AccessSet::Everything)?;
            self.swap_record(held.as_ref(), Some(&holder))?;
        }
        // The changes are read only now, when other members can add no more.
        let count = match self.replica.revocation.changes_since(revoked) {
            Some(changes) => self.count_unaffected(&changes, commands)?,
            None => 0,
        };
        if count < at_least {
            return Ok(Vec::new());
        }
        tracing::info!("proposing {count} changes again, which a revoked write delegation had left uncommitted");
        self.proposals.commit_round(&holder, commands.get(..count).unwrap_or_default())
    }

    /// A record for the whole zone. Its round is past those of the journal, so that a restart does not take it for the
    /// delegation that they were written under.
    fn unused_record(&self) -> DelegationRecord {
        let mut state = self.state.lock();
        state.round += 2;
        let scope = DelegationScope { everything: true, ..DelegationScope::default() };
        DelegationRecord { session: self.replica.session(), began: state.round, round: state.round, scope }
    }

    /// The number of commands before the first that would fail, or that conflicts with `changes`.
    fn count_unaffected(&self, changes: &LaterChanges, commands: &[Command]) -> Result<usize> {
        let trial = SpeculativeState::default();
        for (count, command) in commands.iter().enumerate() {
            let mut applied = None;
            trial.read(|read| self.replica.state().read(read), &mut |state: &dyn MetaRead| {
                applied = machine::apply_acknowledged(state, command).ok();
                Ok(())
            })?;
            match applied {
                Some(applied) if !changes.conflicts_with(command, &applied) => trial.take(applied),
                _ => return Ok(count),
            }
        }
        Ok(commands.len())
    }

    /// Replays the journal of an earlier process whose delegation no longer exists. This process has seen its removal
    /// in the log, and with it the last committed round. After an orderly release, no round follows that one.
    pub(super) fn replay_revoked_journal(&self, rounds: &[JournalRound]) -> std::result::Result<(), CutOff> {
        let is_of_journal = |record: &DelegationRecord| {
            rounds.iter().any(|entry| {
                entry.session == record.session && (record.round..=record.round + 1).contains(&entry.round)
            })
        };
        // A Raft snapshot or a metadata checkpoint can hide the revocation, and with it the last committed round.
        let Some(revoked) = self.replica.revocation.record().filter(is_of_journal) else {
            self.reject_journal(rounds);
            return Ok(());
        };
        let mut commands = Vec::new();
        let mut next = JournalRound::next(rounds, (revoked.session, revoked.round), None);
        while let Some(entry) = next {
            commands.extend_from_slice(&entry.commands);
            next = JournalRound::next(rounds, (entry.session, entry.round), Some(entry.commands.len() as u64));
        }
        commands.truncate(self.count_intact(&commands));
        if commands.is_empty() {
            return Ok(());
        }
        let rejected = self.replay_revoked(&revoked, commands)?;
        // An earlier process's record tells that its replay has committed, but not how many commands that included.
        let held = self.replica.held.by(self.replica.me());
        let was_replayed = held.is_some_and(|held| held.session != self.replica.session() && has_replayed(&held));
        self.replica.reject(&rejected, if was_replayed { UNDECIDED } else { REVOKED });
        Ok(())
    }

    /// Keeps all commands of a journal, for lack of a way to tell which of them have committed.
    pub(super) fn reject_journal(&self, rounds: &[JournalRound]) {
        let commands: Vec<Command> = rounds.iter().flat_map(|entry| entry.commands.iter().cloned()).collect();
        self.replica.reject(&commands, UNDECIDED);
    }

    /// The number of commands before the first whose content a power failure has destroyed.
    pub(super) fn count_intact(&self, commands: &[Command]) -> usize {
        let intact = commands.iter().take_while(|command| self.proposals.has_content(command)).count();
        if intact < commands.len() {
            tracing::error!(
                "{} changes that were not synced are lost: their content did not survive the power failure",
                commands.len() - intact
            );
        }
        intact
    }
}
