//! Tracks whether the quorum is out of reach, so that only one read per outage waits for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cluster::raft::consensus::{GroupStatus, Role};
use crate::cluster::raft::log::entry::MemberId;

/// A leader or quorum that was heard within this time counts as reachable. Heartbeats come more often.
const RECENT: Duration = Duration::from_secs(1);
/// How long reads rely on the last search for voters that have come back.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// Whether reads currently skip the read barrier and use the local replica.
#[derive(Clone, Default)]
pub(crate) struct Outage {
    state: Arc<Mutex<State>>,
    /// Held during a search, so that concurrent readers wait for its result.
    search: Arc<Mutex<Search>>,
}

#[derive(Default)]
struct Search {
    /// The voters that have accepted a connection during this outage.
    listening: BTreeSet<MemberId>,
    ended: Option<Instant>,
}

#[derive(Default)]
struct State {
    is_active: bool,
    /// Whether the group has been out of contact since the last failure. If not, contact is no sign of recovery:
    /// the leader may lack a quorum.
    lost_contact: bool,
    is_probing: bool,
}

impl Outage {
    /// Records that no quorum responds, although the voters in `listening` accept connections. Returns whether the
    /// caller must start a background probe, which calls [`Outage::end`] once a quorum can be reached.
    pub(super) fn begin(&self, group: &GroupStatus, listening: BTreeSet<MemberId>) -> bool {
        *self.search.lock() = Search { listening, ended: None };
        let mut state = self.state.lock();
        (state.is_active, state.lost_contact) = (true, !is_in_contact(group));
        !std::mem::replace(&mut state.is_probing, true)
    }

    /// The background probe has succeeded and stops.
    pub(super) fn end(&self) {
        *self.state.lock() = State::default();
    }

    /// Whether a read skips the barrier. Renewed contact ends the outage without waiting for the probe, because
    /// other members can commit changes from that moment on.
    pub(crate) fn is_active(&self, group: impl FnOnce() -> GroupStatus) -> bool {
        let mut state = self.state.lock();
        if state.is_active {
            let in_contact = is_in_contact(&group());
            state.is_active = !(state.lost_contact && in_contact);
            state.lost_contact |= !in_contact;
        }
        state.is_active
    }

    /// Makes the next [`Outage::confirm`] search again.
    pub(crate) fn expire_search(&self) {
        self.search.lock().ended = None;
    }

    /// Whether the outage still lasts. It ends if `search` finds a voter that accepts connections, other than those
    /// that it is given. The probe would notice that only after its reconnect backoff.
    pub(crate) fn confirm(&self, search: impl FnOnce(&BTreeSet<MemberId>) -> BTreeSet<MemberId>) -> bool {
        let mut last = self.search.lock();
        if last.ended.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL) {
            if !search(&last.listening).is_empty() {
                self.state.lock().is_active = false;
            }
            last.ended = Some(Instant::now());
        }
        self.state.lock().is_active
    }
}

/// Whether the leader, or on the leader a quorum, was heard from recently.
pub(crate) fn is_in_contact(group: &GroupStatus) -> bool {
    group.leader.is_some() && group.role != Role::Stopped && group.quorum_silent.is_none_or(|silent| silent < RECENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn silent_for(seconds: u64) -> GroupStatus {
        let quorum_silent = Some(Duration::from_secs(seconds));
        GroupStatus { role: Role::Follower, leader: Some(MemberId(1)), quorum_silent, ..GroupStatus::default() }
    }

    #[test]
    fn an_outage_lasts_until_contact_returns() {
        let outage = Outage::default();
        assert!(!outage.is_active(|| silent_for(3)));
        assert!(outage.begin(&silent_for(3), BTreeSet::new()));
        assert!(outage.is_active(|| silent_for(3600)));
        assert!(!outage.is_active(|| silent_for(0)));
        assert!(!outage.begin(&silent_for(3), BTreeSet::new()), "the first probe is still running");
    }

    #[test]
    fn an_outage_ends_when_another_voter_accepts_connections() {
        let outage = Outage::default();
        let suspended = BTreeSet::from([MemberId(2)]);
        outage.begin(&silent_for(3), suspended.clone());
        assert!(outage.confirm(|known| &suspended - known));
        std::thread::sleep(SEARCH_INTERVAL);
        assert!(!outage.confirm(|known| &BTreeSet::from([MemberId(2), MemberId(3)]) - known));
        assert!(!outage.is_active(|| silent_for(3)));
    }

    #[test]
    fn an_outage_that_began_in_contact_lasts_until_the_probe_succeeds() {
        let outage = Outage::default();
        assert!(outage.begin(&silent_for(0), BTreeSet::new()));
        assert!(outage.is_active(|| silent_for(0)));
        outage.end();
        assert!(!outage.is_active(|| silent_for(0)));
    }
}
