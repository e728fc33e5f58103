//! The leader's side of read leases (quorum leases, as in Paxos Quorum Leases and Megastore).
//!
//! A lease is the promise that, for [`LEASE_DURATION`] after the holder requested it, no entry commits that the
//! holder's log lacks. A holder that has applied its own log therefore sees every acknowledged change and can read
//! locally. The RPCs call a lease a `pledge`.
//!
//! - The leader enforces leases by withholding each follower's acknowledgement from Raft until every holder has
//!   acknowledged the entry too, or its lease has expired ([`ReadLeaseGrantor::wait_for_holders`]). With more than one
//!   voter, a commit needs at least one such acknowledgement.
//! - The leader records the lease first, then confirms its leadership with a quorum. Any later leader is thus elected
//!   after the lease was requested, and it assumes that every member holds a lease for [`GRANT_DURATION`] from the
//!   start of its own leadership. So the protocol assumes nothing about how leaders' terms overlap in time.
//! - The leader's own lease needs no record, and each of its commits renews it: the entry's acknowledgements confirm the
//!   leadership too.
//! - All times are intervals on one machine's clock, which keeps running during suspend. If clock rates differ by at
//!   most 25%, a lease expires at the holder before it expires at the leader.
//! - The holder reads the clock in every call, after it has read its log end. If the process was stopped before that,
//!   it finds the lease expired. If it is stopped afterwards, the result was still true at a moment within the call.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::distant_readers::DistantReaders;
use crate::cluster::raft::log::entry::{MemberId, Vote};

/// How long the holder may use a lease, counted from its request. All builds must agree on this.
pub(crate) const LEASE_DURATION: Duration = Duration::from_millis(300);
/// How long the leader honours a lease, counted from the grant. The margin covers clock drift.
const GRANT_DURATION: Duration = Duration::from_millis(375);
/// A holder that delays a commit for this long, beyond its usual round trip, is denied further leases for a while.
const SLOW_HOLDER: Duration = Duration::from_millis(100);
/// How long a slow holder is denied leases. Meanwhile it reads through ReadIndex.
const DENIAL_PERIOD: Duration = Duration::from_secs(10);

/// A monotonic time that includes suspend (`CLOCK_BOOTTIME`).
#[cfg(not(test))]
pub(crate) fn steady_now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs() as u32)
}

/// A monotonic time that follows tokio's clock, which the simulator controls.
#[cfg(test)]
pub(crate) fn steady_now() -> Duration {
    static BEGAN: OnceLock<std::time::Instant> = OnceLock::new();
    let began = *BEGAN.get_or_init(std::time::Instant::now);
    // The offset keeps the result positive in a simulation whose clock is behind `BEGAN`.
    let now = tokio::time::Instant::now().into_std() + Duration::from_secs(3600);
    now.saturating_duration_since(began)
}

/// The leader's lease record for another member.
#[derive(Clone, Copy, Default, Debug)]
struct MemberLease {
    /// When the member's lease expires at the latest.
    until: Duration,
    /// One past the member's match index.
    matched: u64,
    /// The member is denied leases until this time.
    denied_until: Duration,
}

#[derive(Default)]
struct State {
    /// The vote of this member's current or most recent leadership.
    vote: Vote,
    /// Until this time, members missing from `members` may hold leases too.
    unknown_until: Duration,
    members: BTreeMap<MemberId, MemberLease>,
    /// One past the last index released for commit.
    released: u64,
}

type Others = Box<dyn Fn() -> Vec<MemberId> + Send + Sync>;

/// The read leases that one member has granted as the leader of a group.
#[derive(Default)]
pub(crate) struct ReadLeaseGrantor {
    state: Mutex<State>,
    acked: Notify,
    others: OnceLock<Others>,
    /// Decides who should get no new lease. Leases that were granted are honoured regardless.
    pub distant: Mutex<DistantReaders>,
}

impl State {
    /// The time until which leases block the commit of `index`, or `None` if none does.
    fn blocked_until(&self, index: u64, now: Duration) -> Option<Duration> {
        let lacking = self.members.values().filter(|lease| lease.matched <= index && lease.until > now);
        let unknown_until = (self.unknown_until > now).then_some(self.unknown_until);
        lacking.map(|lease| lease.until).chain(unknown_until).max()
    }
}

impl ReadLeaseGrantor {
    /// Sets the function that lists the other members, according to the newest membership entry.
    pub(crate) fn set_members(&self, others: Others) {
        let _ = self.others.set(others);
    }

    /// Notes that this member leads with `vote`. A new leader assumes that every member holds a lease.
    fn lead(&self, state: &mut State, vote: Vote, now: Duration) {
        if (vote.term, vote.candidate) <= (state.vote.term, state.vote.candidate) {
            return;
        }
        let others = self.others.get().map(|others| others());
        *state = State {
            vote,
            unknown_until: if others.is_some() { Duration::ZERO } else { now + GRANT_DURATION },
            members: BTreeMap::new(),
            released: 0,
        };
        for other in others.into_iter().flatten() {
            state.members.insert(other, MemberLease { until: now + GRANT_DURATION, ..MemberLease::default() });
        }
    }

    /// Grants a lease to a voter, unless it was recently slow. Returns one past the last index that may already have
    /// committed without that voter.
    pub(crate) fn grant(&self, member: MemberId) -> Option<u64> {
        let now = steady_now();
        let mut state = self.state.lock();
        let lease = state.members.entry(member).or_default();
        if lease.denied_until > now {
            return None;
        }
        lease.until = lease.until.max(now + GRANT_DURATION);
        Some(state.released)
    }

    /// Whether a member may hold a lease.
    pub(crate) fn holds(&self, member: MemberId) -> bool {
        self.state.lock().members.get(&member).is_some_and(|lease| lease.until > steady_now())
    }

    /// Records that `member` has acknowledged the log up to `index`, in reply to a request sent with `vote`.
    pub(crate) fn acked(&self, vote: Vote, member: MemberId, index: u64) {
        let mut state = self.state.lock();
        self.lead(&mut state, vote, steady_now());
        if state.vote != vote {
            return;
        }
        let lease = state.members.entry(member).or_default();
        lease.matched = lease.matched.max(index + 1);
        drop(state);
        self.acked.notify_waiters();
    }

    /// Whether `vote` is that of this member's current or most recent leadership.
    pub(crate) fn is_latest_leadership(&self, vote: Vote) -> bool {
        self.state.lock().vote == vote
    }

    /// Waits until every lease holder has the entry at `index` or its lease has expired, so that the entry may commit.
    pub(crate) async fn wait_for_holders(&self, index: u64) {
        let began = steady_now();
        loop {
            let mut acked = std::pin::pin!(self.acked.notified());
            acked.as_mut().enable();
            let wait = {
                let now = steady_now();
                let mut state = self.state.lock();
                if index < state.released {
                    return;
                }
                let Some(until) = state.blocked_until(index, now) else {
                    state.released = index + 1;
                    return;
                };
                let waited = now.saturating_sub(began);
                for (member, lease) in &mut state.members {
                    let is_awaited = lease.matched <= index && lease.until > now;
                    if is_awaited
                        && waited >= SLOW_HOLDER
                        && waited >= SLOW_HOLDER + self.distant.lock().round_trip(*member)
                    {
                        lease.denied_until = now + DENIAL_PERIOD;
                    }
                }
                (until - now).min(SLOW_HOLDER)
            };
            let _ = tokio::time::timeout(wait, acked).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: MemberId = MemberId(2);
    const B: MemberId = MemberId(3);

    fn vote(term: u64) -> Vote {
        Vote { term, candidate: MemberId(1), committed: true }
    }

    /// Runs `work` on a paused tokio clock.
    fn timed(work: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(work);
    }

    async fn commit_delay(leases: &ReadLeaseGrantor, index: u64) -> Duration {
        let began = steady_now();
        leases.wait_for_holders(index).await;
        steady_now() - began
    }

    fn near(took: Duration, about: Duration) -> bool {
        took >= about && took < about + Duration::from_millis(10)
    }

    #[test]
    fn new_leader_waits_for_earlier_leases_unless_all_members_ack() {
        timed(async {
            for known in [true, false] {
                let leases = ReadLeaseGrantor::default();
                if known {
                    leases.set_members(Box::new(|| vec![A, B]));
                }
                leases.acked(vote(1), A, 5);
                let took = commit_delay(&leases, 5).await;
                assert!(near(took, GRANT_DURATION), "{took:?}");
                leases.acked(vote(2), A, 7);
                leases.acked(vote(2), B, 7);
                let took = commit_delay(&leases, 7).await;
                assert!(near(took, if known { Duration::ZERO } else { GRANT_DURATION }), "{took:?}");
                assert!(commit_delay(&leases, 6).await.is_zero());
            }
        });
    }

    #[test]
    fn a_distant_holder_is_slow_only_beyond_its_round_trip() {
        timed(async {
            for (round_trip_ms, is_denied) in [(150, false), (1, true)] {
                let leases = ReadLeaseGrantor::default();
                leases.set_members(Box::new(|| vec![A, B]));
                leases.distant.lock().note_reply(B, steady_now() - Duration::from_millis(round_trip_ms), steady_now());
                leases.acked(vote(1), A, 5);
                let late = async {
                    tokio::time::sleep(Duration::from_millis(220)).await;
                    leases.acked(vote(1), B, 5);
                };
                tokio::join!(leases.wait_for_holders(5), late);
                assert_eq!(leases.grant(B).is_none(), is_denied, "{round_trip_ms} ms");
            }
        });
    }

    #[test]
    fn commit_waits_for_every_lease_holder() {
        timed(async {
            let leases = ReadLeaseGrantor::default();
            leases.set_members(Box::new(|| vec![A, B]));
            leases.acked(vote(1), A, 5);
            leases.acked(vote(1), B, 5);
            leases.wait_for_holders(5).await;
            tokio::time::sleep(2 * GRANT_DURATION).await;
            leases.acked(vote(1), A, 9);
            assert!(commit_delay(&leases, 9).await.is_zero(), "no lease is held");
            assert_eq!(leases.grant(B), Some(10), "a new holder must see the entries already released");
            leases.acked(vote(1), A, 12);
            assert!(near(commit_delay(&leases, 12).await, GRANT_DURATION), "the commit waits for the lease to expire");
            assert_eq!(leases.grant(B), None, "a slow holder is denied a lease");
            tokio::time::sleep(DENIAL_PERIOD).await;
            assert_eq!(leases.grant(B), Some(13));
            leases.acked(vote(1), A, 13);
            let late = async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                leases.acked(vote(1), B, 13);
            };
            let (took, ()) = tokio::join!(commit_delay(&leases, 13), late);
            assert!(near(took, Duration::from_millis(50)), "{took:?}");
            assert_eq!(leases.grant(B), Some(14));
            leases.acked(vote(0), B, 99);
            leases.acked(vote(1), A, 14);
            assert!(
                near(commit_delay(&leases, 14).await, GRANT_DURATION),
                "an acknowledgement from an earlier term is ignored"
            );
        });
    }
}
