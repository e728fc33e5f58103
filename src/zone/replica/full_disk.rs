//! Deletes files on a full disk in a zone that has snapshots of other directories.
//!
//! While a zone has a snapshot, every change saves the old values, and those that no snapshot can reach are pruned only
//! later. A full disk has no room for them meanwhile.

use nexus_kernel::command::HistoryOp;
use nexus_kernel::query::history::unneeded_history_of;
use nexus_kernel::{Command, Error, Outcome, Result, Zone};

/// Takes a command that was refused for lack of space. If it frees space and saves only values that no snapshot needs,
/// applies it with `propose`, and prunes those at once. Otherwise it fails with [`Error::NoSpace`].
pub(crate) fn delete_without_history(
    zone: &dyn Zone,
    command: &Command,
    propose: &dyn Fn() -> Result<Outcome>,
) -> Result<Outcome> {
    if !command.frees_space() {
        return Err(Error::NoSpace);
    }
    let keys = unneeded_history_of(zone, command)?.ok_or(Error::NoSpace)?;
    let outcome = propose()?;
    if let Err(error) = zone.propose(&HistoryOp::Prune { keys }.into()) {
        tracing::debug!("history that no snapshot needs is left to the next search: {error}");
    }
    Ok(outcome)
}
