//! Admits this member's commands only while its disk has room for their checkpoint.
//!
//! The proposer decides that, because no member can refuse a committed entry. A member that applies the entries of
//! others on a nearly full disk only flushes more often.

use nexus_kernel::ports::metastore::SpaceClaim;
use nexus_kernel::{Command, Result, machine};

use super::Replica;
use crate::replica::Reader;

impl Replica {
    /// Fails with [`nexus_kernel::Error::NoSpace`] if this member must not propose `command`.
    pub(crate) fn admit(&self, command: &Command) -> Result<()> {
        let state = self.state();
        let claim = match command.space_claim() {
            SpaceClaim::Growth => SpaceClaim::Growth,
            // Buffered writes have been acknowledged, and the content store has admitted their bytes.
            SpaceClaim::Limited => return Ok(()),
            SpaceClaim::Essential if self.reserve(SpaceClaim::Limited).is_ok() => return Ok(()),
            // Only its effect shows whether a deletion adds history.
            SpaceClaim::Essential => {
                let effect =
                    machine::apply(&Reader { view: &state.view.read_recursive(), caches: &state.caches }, command);
                effect.map_or(SpaceClaim::Essential, |effect| effect.space_claim(command))
            }
        };
        if claim == SpaceClaim::Essential || self.reserve(claim).is_ok() {
            return Ok(());
        }
        if !self.flushes.is_stuck() {
            self.make_room()?;
        }
        self.reserve(claim)
    }

    /// Whether the acknowledged commands must commit before `command`. Their round is one entry, which no flush can split.
    pub(crate) fn has_speculated_too_far(&self, command: &Command) -> bool {
        !self.speculative.is_clean() && self.reserve(command.space_claim()).is_err()
    }

    /// Sets disk space aside for all that this member has applied or acknowledged.
    pub(super) fn reserve(&self, claim: SpaceClaim) -> Result<()> {
        self.state().reserve(self.speculative.pending_writes(), claim)
    }

    /// Whether the memtables have outgrown the disk space that could be set aside for them. Once a flush has failed, only
    /// the checkpointer retries it.
    pub(super) fn needs_early_flush(&self) -> bool {
        self.reserve(SpaceClaim::Essential).is_err() && !self.flushes.is_stuck()
    }
}
