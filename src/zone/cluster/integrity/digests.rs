//! Compares the members' states.
//!
//! A member asks for a check by proposing a log entry. Every member hashes its state as of that entry in the background,
//! and reports the digest with its health. So the digests are comparable however busy the zone is. A member asks when it
//! has opened the zone, and the leader asks daily.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::{Duration, Instant};

use nexus_kernel::{Command, Error, Result, Zone, model};
use parking_lot::Mutex;

use super::census::other_data_members;
use crate::cluster::membership::records::read;
use crate::cluster::node::probe::probe_others;
use crate::cluster::node::{JoinedZone, Probe, heartbeat, pacing};
use crate::cluster::raft::{CHECK_KEY, MemberId};

/// Polling interval of the background task.
const TICK: Duration = Duration::from_secs(1);
/// Interval between the leader's checks, in seconds.
const CHECK_INTERVAL_SEC: u64 = 24 * 3600;
/// Polling interval of a caller that waits for a check.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long such a caller waits.
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);

/// The digest of a member's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct StateDigest {
    /// The number of log entries in the state.
    pub index: u64,
    pub hash: u64,
}

/// The latest comparison of digests.
pub(crate) struct Comparison(Mutex<State>);

#[derive(Default)]
struct State {
    own: Option<StateDigest>,
    /// What the other members have computed at the same index.
    others: BTreeMap<MemberId, u64>,
    is_diverged: bool,
}

impl Comparison {
    pub(super) fn new(is_diverged: bool) -> Comparison {
        Comparison(Mutex::new(State { is_diverged, ..State::default() }))
    }

    pub(crate) fn own(&self) -> Option<StateDigest> {
        self.0.lock().own
    }

    pub(crate) fn is_diverged(&self) -> bool {
        self.0.lock().is_diverged
    }

    fn set_own(&self, digest: StateDigest) {
        let mut state = self.0.lock();
        state.own = Some(digest);
        state.others.clear();
    }

    /// Takes note of each data member's probe, if it has one. Returns whether the verdict has changed. One differing
    /// digest proves a divergence, which lasts until all members agree.
    pub(super) fn observe(&self, probes: &BTreeMap<MemberId, Option<&Probe>>) -> bool {
        let mut state = self.0.lock();
        let Some(own) = state.own else { return false };
        state.others.retain(|id, _| probes.contains_key(id));
        for (id, probe) in probes {
            if let Some(Probe::Reachable(health)) = probe
                && health.digest_index == own.index
            {
                state.others.insert(*id, health.digest);
            }
        }
        let was_diverged = state.is_diverged;
        if state.others.values().any(|hash| *hash != own.hash) {
            state.is_diverged = true;
        } else if state.others.len() == probes.len() {
            state.is_diverged = false;
        }
        state.is_diverged != was_diverged
    }

    /// Returns the verdict of a check at `first_index` or later, once `members` others have reported theirs.
    fn verdict(&self, first_index: u64, members: usize) -> Option<Verdict> {
        let state = self.0.lock();
        let own = state.own.filter(|own| own.index >= first_index && state.others.len() == members)?;
        let votes = |hash: u64| state.others.values().filter(|other| **other == hash).count();
        let differing = state.others.iter().filter(|(_, hash)| **hash != own.hash);
        let Some((source, hash)) = differing.clone().max_by_key(|(_, hash)| votes(**hash)) else {
            return Some(Verdict::Agreed);
        };
        Some(match votes(own.hash) + 1 > votes(*hash) {
            true => Verdict::OthersDiffer(differing.map(|(id, _)| *id).collect()),
            false => Verdict::ThisNodeDiffers { source: *source },
        })
    }
}

/// The result of comparing all members' states.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// They are the same.
    Agreed,
    /// More members have this node's state than any other. These have another.
    OthersDiffer(Vec<MemberId>),
    /// At least as many members have another state as have this node's.
    ThisNodeDiffers {
        /// One of those members.
        source: MemberId,
    },
}

/// Compares the states of all data members now, which must all respond. Must not be called from an async task.
pub fn compare(joined: &JoinedZone) -> Result<Verdict> {
    let first_index = joined.zone().replica().applied() + 1;
    request(joined)?;
    let until = Instant::now() + CHECK_TIMEOUT;
    loop {
        hash_pending(joined)?;
        let probes = joined.block_on(probe_others(joined));
        let others = other_data_members(joined);
        if let Some(verdict) = joined.integrity.digests.verdict(first_index, others.len()) {
            return Ok(verdict);
        }
        for (id, about) in others {
            if let Some(Probe::Unreachable(why)) = probes.get(&id) {
                return Err(Error::Unavailable(format!(
                    "cannot compare the members' states: member {} ({id}) is unreachable ({why})",
                    about.name
                )));
            }
        }
        if Instant::now() >= until {
            return Err(Error::Unavailable("some members have not hashed their states in time: try again".into()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Asks for checks and takes part in them, until the zone is closed.
pub(crate) async fn run(zone: Weak<JoinedZone>) {
    let mut has_asked = false;
    loop {
        tokio::time::sleep(TICK).await;
        pacing::wait_for_quorum(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        let step = tokio::task::spawn_blocking(move || -> Result<bool> {
            let asks = is_due(&joined, has_asked)?;
            if asks {
                request(&joined)?;
            }
            hash_pending(&joined)?;
            Ok(asks)
        });
        match step.await {
            Ok(Ok(asked)) => has_asked |= asked,
            Ok(Err(error)) => tracing::debug!("cannot compare the members' states yet: {error}"),
            Err(_) => return,
        }
        heartbeat::wait_while_quiescent(&zone).await;
    }
}

fn is_due(joined: &JoinedZone, has_asked: bool) -> Result<bool> {
    let zone = joined.zone();
    let is_alone = other_data_members(joined).is_empty() && !joined.integrity.digests.is_diverged();
    let can_ask = joined.has_vote() && zone.group().status().leader.is_some() && !joined.is_removed();
    if is_alone || !can_ask {
        return Ok(false);
    }
    if !has_asked {
        return Ok(true);
    }
    let mut last: Option<i64> = None;
    zone.read_committed(&mut |state| read(state, CHECK_KEY).map(|found| last = found))?;
    Ok(zone.is_leader() && last.is_none_or(|last| zone.now().sec.abs_diff(last) >= CHECK_INTERVAL_SEC))
}

/// Makes all members hash their states.
pub(super) fn request(joined: &JoinedZone) -> Result<()> {
    let value = Some(model::encode(&joined.zone().now().sec)?.to_vec());
    joined.zone().propose(&Command::SetSys { key: CHECK_KEY.to_owned(), value }).map(drop)
}

fn hash_pending(joined: &JoinedZone) -> Result<()> {
    let Some(state) = joined.zone().replica().checks.take() else { return Ok(()) };
    let digest = StateDigest { index: state.applied, hash: state.digest()? as u64 };
    if joined.integrity.digests.own().is_none_or(|own| own.index < digest.index) {
        joined.integrity.digests.set_own(digest);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rpc::PeerHealth;

    /// Reports the digests of members 1, 2, and so on.
    fn observe(comparison: &Comparison, digests: &[(u64, u64)]) {
        let probe = |&(digest_index, digest): &(u64, u64)| {
            Probe::Reachable(PeerHealth { digest_index, digest, ..PeerHealth::default() })
        };
        let probes: Vec<Probe> = digests.iter().map(probe).collect();
        comparison.observe(&(1..).map(MemberId).zip(probes.iter().map(Some)).collect());
    }

    #[test]
    fn a_divergence_lasts_until_all_members_agree_at_one_index() {
        let comparison = Comparison::new(false);
        comparison.set_own(StateDigest { index: 5, hash: 1 });
        observe(&comparison, &[(4, 9), (5, 1)]);
        assert!(!comparison.is_diverged(), "digests at different indexes say nothing");
        observe(&comparison, &[(5, 9), (5, 1)]);
        assert!(comparison.is_diverged());
        comparison.set_own(StateDigest { index: 8, hash: 2 });
        observe(&comparison, &[(5, 9), (8, 2)]);
        assert!(comparison.is_diverged());
        observe(&comparison, &[(8, 2), (8, 2)]);
        assert!(!comparison.is_diverged());
    }

    #[test]
    fn the_minority_takes_the_state_of_the_majority() {
        let verdict = |others: &[(u64, u64)]| {
            let comparison = Comparison::new(false);
            comparison.set_own(StateDigest { index: 5, hash: 1 });
            observe(&comparison, others);
            comparison.verdict(5, others.len())
        };
        assert_eq!(verdict(&[(5, 1), (4, 1)]), None);
        assert_eq!(verdict(&[(5, 1), (5, 1)]), Some(Verdict::Agreed));
        assert_eq!(verdict(&[(5, 1), (5, 2)]), Some(Verdict::OthersDiffer(vec![MemberId(2)])));
        assert_eq!(verdict(&[(5, 2)]), Some(Verdict::ThisNodeDiffers { source: MemberId(1) }));
        assert_eq!(verdict(&[(5, 2), (5, 2), (5, 3)]), Some(Verdict::ThisNodeDiffers { source: MemberId(2) }));
    }
}
