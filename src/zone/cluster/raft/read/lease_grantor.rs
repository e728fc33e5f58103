//! The leader's side of read leases (quorum leases, as in Paxos Quorum Leases and Megastore).
//!
//! A lease is the promise that, for [`LEASE_DURATION`] after the holder requested it, no entry commits that the
//! holder's log lacks. A holder that has applied its own log therefore sees every acknowledged change and can read
//! locally. The RPCs call a lease a "pledge".
//!
//! - The leader enforces leases by withholding each follower's acknowledgement from Raft until every holder has
//!   acknowledged the entry too, or its lease has expired ([`ReadLeaseGrantor::wait_for_holders`]). With more than one
//!   voter, a commit needs at least one such acknowledgement.
//! - The leader records the lease first, then confirms its leadership with a quorum. Any later leader is thus elected
//!   after the lease was requested, and it assumes that every member holds a lease for [`GRANT_DURATION`] from the
//!   start of its own leadership. So the protocol assumes nothing about how leaders' terms overlap in time.
//! - All times are intervals on one machine's clock, which keeps running during suspend. If clock rates differ by at
//!   most 25%, a lease expires at the holder before it expires at the leader.
//! - The holder reads the clock in every call, after it has read its log end. If the process was stopped before that,
//!   it finds the lease expired. If it is stopped afterwards, the result was still true at a moment within the call.
//! - A leader running an older build would not honour leases, so none is requested until all members have announced
//!   [`LEASE_VERSION`].

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::raft::log::entry::{MemberId, Vote};

/// The command version that introduced read leases.
pub const SINCE: u8 = 9;
/// How long the holder may use a lease, counted from its request. All builds must agree on this.
pub const PLEDGE: Duration = Duration::from_millis(300);
/// How long the leader honours a lease, counted from the grant. The margin covers clock drift.
pub const HELD: Duration = Duration::from_millis(375);
/// A holder that delays a commit this long is denied further leases for a while.
const LATE: Duration = Duration::from_millis(100);
/// How long a slow holder is denied leases. Meanwhile it reads through ReadIndex.
const UNFIT: Duration = Duration::from_secs(10);

/// A monotonic time that includes suspend (`CLOCK_BOOTTIME`).
#[cfg(not(test))]
pub fn steady_now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs() as u32)
}

/// A monotonic time that follows tokio's clock, which the simulator controls.
#[cfg(test)]
pub fn steady_now() -> Duration {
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
    unfit: Duration,
}

#[derive(Default)]
struct State {
    /// The vote of this member's current or most recent leadership.
    vote: Vote,
    /// Until this time, members missing from `members` may hold leases too.
    strangers: Duration,
    members: BTreeMap<MemberId, MemberLease>,
    /// One past the last index released for commit.
    passed: u64,
}

type Others = Box<dyn Fn() -> Vec<MemberId> + Send + Sync>;

/// The read leases that one member has granted as the leader of a group.
#[derive(Default)]
pub struct ReadLeaseGrantor {
    state: Mutex<State>,
    moved: Notify,
    others: OnceLock<Others>,
}

impl State {
    /// The time until which leases block the commit of `index`, or `None` if none does.
    fn waits(&self, index: u64, now: Duration) -> Option<Duration> {
        let lacking = self.members.values().filter(|held| held.matched <= index && held.until > now);
        let strangers = (self.strangers > now).then_some(self.strangers);
        lacking.map(|held| held.until).chain(strangers).max()
    }
}

impl ReadLeaseGrantor {
    /// Sets the function that lists the other members, according to the newest membership entry.
    pub fn know(&self, others: Others) {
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
            strangers: if others.is_some() { Duration::ZERO } else { now + HELD },
            members: BTreeMap::new(),
            passed: 0,
        };
        for other in others.into_iter().flatten() {
            state.members.insert(other, MemberLease { until: now + HELD, ..MemberLease::default() });
        }
    }

    /// Grants a lease to a voter, unless it was recently slow. Returns one past the last index that may already have
    /// committed without that voter.
    pub fn grant(&self, member: MemberId) -> Option<u64> {
        let now = steady_now();
        let mut state = self.state.lock();
        let held = state.members.entry(member).or_default();
        if held.unfit > now {
            return None;
        }
        held.until = held.until.max(now + HELD);
        Some(state.passed)
    }

    /// Whether a member may hold a lease.
    pub fn holds(&self, member: MemberId) -> bool {
        self.state.lock().members.get(&member).is_some_and(|held| held.until > steady_now())
    }

    /// Records that `member` has acknowledged the log up to `index`, in reply to a request sent with `vote`.
    pub fn acked(&self, vote: Vote, member: MemberId, index: u64) {
        let mut state = self.state.lock();
        self.lead(&mut state, vote, steady_now());
        if state.vote != vote {
            return;
        }
        let held = state.members.entry(member).or_default();
        held.matched = held.matched.max(index + 1);
        drop(state);
        self.moved.notify_waiters();
    }

    /// Waits until every lease holder has the entry at `index` or its lease has expired, so that the entry may commit.
    pub async fn pass(&self, index: u64) {
        let began = steady_now();
        loop {
            let mut moved = std::pin::pin!(self.moved.notified());
            moved.as_mut().enable();
            let wait = {
                let now = steady_now();
                let mut state = self.state.lock();
                if index < state.passed {
                    return;
                }
                let Some(until) = state.waits(index, now) else {
                    state.passed = index + 1;
                    return;
                };
                if now.saturating_sub(began) >= LATE {
                    let lacking = state.members.values_mut().filter(|held| held.matched <= index && held.until > now);
                    lacking.for_each(|held| held.unfit = now + UNFIT);
                }
                (until - now).min(LATE)
            };
            let _ = tokio::time::timeout(wait, moved).await;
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

    async fn takes(pledges: &ReadLeaseGrantor, index: u64) -> Duration {
        let began = steady_now();
        pledges.pass(index).await;
        steady_now() - began
    }

    fn near(took: Duration, about: Duration) -> bool {
        took >= about && took < about + Duration::from_millis(10)
    }

    #[test]
    fn a_new_leader_waits_for_what_others_may_have_promised_or_until_all_have_it() {
        timed(async {
            for known in [true, false] {
                let pledges = ReadLeaseGrantor::default();
                if known {
                    pledges.know(Box::new(|| vec![A, B]));
                }
                pledges.acked(vote(1), A, 5);
                let took = takes(&pledges, 5).await;
                assert!(near(took, HELD), "{took:?}");
                pledges.acked(vote(2), A, 7);
                pledges.acked(vote(2), B, 7);
                let took = takes(&pledges, 7).await;
                assert!(near(took, if known { Duration::ZERO } else { HELD }), "{took:?}");
                assert!(takes(&pledges, 6).await.is_zero());
            }
        });
    }

    #[test]
    fn nothing_passes_without_who_holds_a_pledge() {
        timed(async {
            let pledges = ReadLeaseGrantor::default();
            pledges.know(Box::new(|| vec![A, B]));
            pledges.acked(vote(1), A, 5);
            pledges.acked(vote(1), B, 5);
            pledges.pass(5).await;
            tokio::time::sleep(2 * HELD).await;
            pledges.acked(vote(1), A, 9);
            assert!(takes(&pledges, 9).await.is_zero(), "no lease is held");
            assert_eq!(pledges.grant(B), Some(10), "a new holder must see the entries already released");
            pledges.acked(vote(1), A, 12);
            assert!(near(takes(&pledges, 12).await, HELD), "the commit waits for the lease to expire");
            assert_eq!(pledges.grant(B), None, "a slow holder is denied a lease");
            tokio::time::sleep(UNFIT).await;
            assert_eq!(pledges.grant(B), Some(13));
            pledges.acked(vote(1), A, 13);
            let late = async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                pledges.acked(vote(1), B, 13);
            };
            let (took, ()) = tokio::join!(takes(&pledges, 13), late);
            assert!(near(took, Duration::from_millis(50)), "{took:?}");
            assert_eq!(pledges.grant(B), Some(14));
            pledges.acked(vote(0), B, 99);
            pledges.acked(vote(1), A, 14);
            assert!(near(takes(&pledges, 14).await, HELD), "an acknowledgement from an earlier term is ignored");
        });
    }
}
