//! [`Applying`]: the positions and sessions that the apply lock protects.

use std::collections::{BTreeMap, HashMap};

use nexus_kernel::model::keys;
use nexus_kernel::{Error, Result, Table};

use super::applied_state::AppliedState;
use crate::cluster::raft::log::entry::{MemberId, Membership, Position};
use crate::cluster::raft::proposal::batch::Session;
use crate::replica::State;

/// What has been applied and flushed, and whether applying can go on.
pub(super) struct Applying {
    mark: AppliedState,
    flushed: AppliedState,
    sessions: HashMap<MemberId, Session>,
    change_counts: BTreeMap<MemberId, u64>,
    failure: Option<Error>,
}

impl Applying {
    /// Starts from a metastore that has reached `mark`.
    pub(super) fn new(mark: AppliedState) -> Applying {
        Applying {
            flushed: mark.clone(),
            mark,
            sessions: HashMap::new(),
            change_counts: BTreeMap::new(),
            failure: None,
        }
    }

    /// Continues from another metastore, which has reached `mark`. The change counts and a failure remain.
    pub(super) fn restart_at(&mut self, mark: AppliedState) {
        self.flushed = mark.clone();
        self.mark = mark;
        self.sessions = HashMap::new();
    }

    /// The last applied position, and the membership at that point.
    pub(super) fn mark(&self) -> &AppliedState {
        &self.mark
    }

    pub(super) fn membership(&self) -> &Membership {
        &self.mark.membership
    }

    pub(super) fn set_applied(&mut self, at: Position) {
        self.mark.applied = Some(at);
    }

    pub(super) fn set_membership(&mut self, at: Position, membership: &Membership) {
        self.mark.membership_at = Some(at);
        self.mark.membership = membership.clone();
    }

    /// The position that the metastore has reached.
    pub(super) fn flushed(&self) -> &AppliedState {
        &self.flushed
    }

    pub(super) fn set_flushed(&mut self, mark: AppliedState) {
        self.flushed = mark;
    }

    /// Whether every applied entry is in the metastore.
    pub(super) fn is_flushed(&self) -> bool {
        self.mark == self.flushed
    }

    /// The error that has stopped the replica, perhaps in the middle of an entry.
    pub(super) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    pub(super) fn fail(&mut self, error: Error) {
        self.failure = Some(error);
    }

    /// Takes a member's session for one of its batches. If that is not in memory, reads it from `state`.
    pub(super) fn begin_batch(&mut self, member: MemberId, state: &State) -> Result<Session> {
        if let Some(session) = self.sessions.remove(&member) {
            return Ok(session);
        }
        match state.fetch(Table::Sys, &keys::sys(&Session::key(member)))? {
            Some(bytes) => Session::decode(&bytes),
            None => Ok(Session::default()),
        }
    }

    /// Puts the session back after a batch that has made this many `changes`.
    pub(super) fn end_batch(&mut self, member: MemberId, session: Session, changes: u64) {
        self.sessions.insert(member, session);
        *self.change_counts.entry(member).or_default() += changes;
    }

    /// The number of changes by each member since the replica was opened.
    pub(super) fn change_counts(&self) -> &BTreeMap<MemberId, u64> {
        &self.change_counts
    }
}
