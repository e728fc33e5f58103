//! Executes a command on the speculative state, and queues it for the next round.

use nexus_kernel::machine::{self, Applied};
use nexus_kernel::{Command, Error, MetaRead, Outcome, Result};

use super::state::{Policy, Shared, State};
use crate::cluster::raft::proposal::queue::outcome_unknown;

impl Shared {
    pub(super) fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.speculative.read(|read| self.replica.state().read(read), read)
    }

    /// Executes a command speculatively. Returns `None` if it touches an inode outside the delegation.
    pub(super) fn speculate(&self, state: &mut State, command: &Command) -> Option<Result<Outcome>> {
        if let Err(error) = self.writers.admit(command) {
            return Some(Err(error));
        }
        let mut applied = Err(outcome_unknown("there was no result"));
        let read = self.read(&mut |below| {
            applied = machine::apply(below, command);
            Ok(())
        });
        match read.and(applied) {
            // The directory may be delegated to another member, which may have emptied it.
            Err(Error::NotEmpty) if !state.scope.everything => None,
            Err(error) => Some(Err(error)),
            Ok(applied) if applied.inodes.iter().any(|(ino, _)| !state.scope.has(*ino)) => None,
            Ok(applied) => Some(self.acknowledge(state, command, applied)),
        }
    }

    /// Adds an executed command to the journal, the speculative state and the queue. From here on, it must not be
    /// dropped.
    fn acknowledge(&self, state: &mut State, command: &Command, applied: Applied) -> Result<Outcome> {
        let encoded = command.encode()?;
        // The journal comes first, so that a command that cannot be recorded fails without any effect.
        if let Some(journal) = &mut state.journal {
            journal.add(&encoded)?;
        }
        let outcome = applied.outcome.clone();
        self.speculative.take(applied);
        let is_first = state.queue.is_empty();
        state.queue.push(command.clone());
        state.bytes += encoded.len();
        state.content += command.pieces().map(|piece| piece.len).sum::<u64>();
        state.speculated += 1;
        state.times.used(is_first);
        // A deferred round is due long after the worker's next poll.
        if (is_first && self.policy() != Policy::Close) || self.is_full(state) {
            self.signal.notify();
        }
        Ok(outcome)
    }
}
