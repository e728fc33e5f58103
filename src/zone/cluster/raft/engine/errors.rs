//! Translates openraft's errors, which print its internal structures, into messages for users.

use std::fmt::Display;

use nexus_kernel::Error;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};

use super::types::TypeConfig;
use crate::cluster::raft::messages::Refusal;

/// Why a leader could not confirm its leadership.
pub(super) const NO_QUORUM: &str = "too few members respond to form a quorum";
const NOT_LEADER: &str = "this member of the zone does not lead it (any more); ask the leader";

/// Logs the library's own text, and returns `what` with a pointer to the log.
pub(super) fn logged(what: &str, error: &dyn Display) -> String {
    tracing::warn!("{what}: {error}");
    format!("{what} (the daemon's log has the details)")
}

/// Why the group has stopped on this node, and what to do.
pub(super) fn fatal_reason(error: &Fatal<TypeConfig>) -> &'static str {
    match error {
        Fatal::Stopped => "the zone is closed",
        Fatal::StorageError(_) => {
            "replication has stopped after a disk error: see the daemon's log, fix the disk, and mount the volume again"
        }
        Fatal::Panicked => "replication has stopped after an internal error: mount the volume again",
    }
}

pub(super) fn stopped(error: Fatal<TypeConfig>) -> Error {
    tracing::debug!("a zone's Raft group has stopped: {error}");
    Error::Unavailable(fatal_reason(&error).to_owned())
}

/// Why the leader did not commit an entry.
pub(super) fn write_reason(error: &ClientWriteError<TypeConfig>) -> String {
    match error {
        ClientWriteError::ForwardToLeader(_) => NOT_LEADER.to_owned(),
        ClientWriteError::LogEntryDiscarded(_) => "the leader changed meanwhile".to_owned(),
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
            "another membership change is in progress; try again".to_owned()
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_)) => {
            "the leader has only just been elected; try again".to_owned()
        }
        other => logged("the leader rejected the change", other),
    }
}

/// The error of a membership change.
pub(super) fn changed(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Error {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => unconfirmed(Refusal::NotLeader(None)),
        RaftError::APIError(error) => unconfirmed(Refusal::Unclear(write_reason(&error))),
        RaftError::Fatal(error) => stopped(error),
    }
}

/// The error of a membership change that this member could not start.
pub(super) fn unconfirmed(refusal: Refusal) -> Error {
    match refusal {
        Refusal::NotLeader(_) => Error::Unavailable(NOT_LEADER.to_owned()),
        Refusal::Unclear(why) => Error::Unavailable(format!("the zone's members can't be changed now: {why}")),
    }
}
