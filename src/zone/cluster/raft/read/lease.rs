//! [`ReadLease`]: whether this member may read its own state without asking the leader, by a pledge that it
//! holds; see [`super::lease_grantor`].

use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::command::Interest;
use parking_lot::Mutex;

use super::lease_grantor::{PLEDGE, SINCE, steady_now};
use crate::cluster::raft::log::unapplied::UnappliedEntries;
use crate::cluster::raft::state::replica::Replica;

/// What has to happen before a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadCheck {
    /// Nothing: what is here is what there is.
    Current,
    /// Entries before this one have to be applied here.
    WaitFor(u64),
    /// The leader has to be asked.
    NeedsReadIndex,
}

#[derive(Clone, Copy, Default)]
struct Pledge {
    until: Duration,
    /// Entries before this one may have been committed when it was given.
    index: u64,
}

/// What this member holds.
pub struct ReadLease {
    replica: Arc<Replica>,
    tail: Arc<UnappliedEntries>,
    pledge: Mutex<Pledge>,
}

impl ReadLease {
    /// Nothing yet.
    pub fn new(replica: Arc<Replica>, tail: Arc<UnappliedEntries>) -> ReadLease {
        ReadLease { replica, tail, pledge: Mutex::default() }
    }

    /// Whether to ask for a pledge.
    pub fn is_open(&self) -> bool {
        self.replica.commands() >= SINCE
    }

    /// The leader has given a pledge to who asked at `sent`, by [`steady_now`].
    pub fn pledged(&self, sent: Duration, index: u64) {
        let mut pledge = self.pledge.lock();
        if sent + PLEDGE > pledge.until {
            *pledge = Pledge { until: sent + PLEDGE, index };
        }
    }

    /// Whether it is certain that what this member has to itself, by the state here, is its own still.
    pub fn is_holder(&self) -> bool {
        let pledge = *self.pledge.lock();
        let (end, recalled) = self.tail.end_and_recalled();
        // Not before it was looked how far the log is.
        steady_now() < pledge.until && end >= pledge.index && self.replica.applied() >= recalled
    }

    /// The same, once what has come is applied, if that is soon.
    pub fn await_holder(&self) -> bool {
        let (_, recalled) = self.tail.end_and_recalled();
        (recalled == 0 || self.replica.wait_applied(recalled - 1, PLEDGE)) && self.is_holder()
    }

    /// What a reader has to wait for.
    pub fn standing(&self, interest: Interest<'_>) -> ReadCheck {
        let pledge = *self.pledge.lock();
        let end = self.tail.end().max(pledge.index);
        // Not before it was looked how far the log is.
        if steady_now() >= pledge.until {
            return ReadCheck::NeedsReadIndex;
        }
        let applied = self.replica.applied();
        match applied >= end || self.tail.spares(applied, end, interest) {
            true => ReadCheck::Current,
            false => ReadCheck::WaitFor(end),
        }
    }
}
