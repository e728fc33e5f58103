//! Quiescence: stops the heartbeat and election timers of an idle Raft group.
//!
//! The leader of a quiescent group sends no heartbeats and its followers expect none. Instead, one coalesced heartbeat
//! per node shows, for all its groups, that the leader's process is alive. Any activity wakes the group.
//!
//! Safety does not depend on this module. A quiescent member votes, appends and steps down by the usual rules, and a
//! leader that was quiescent confirms its leadership with a quorum before it accepts a proposal.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::log::entry::{MemberId, Membership, Position, Vote};

/// Extra delay per follower, in order of id, before it considers the leader lost. Avoids split votes.
const STAGGER: Duration = Duration::from_millis(150);
/// How long a leader may take to agree on quiescence with its followers.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a group counts as in use after a call has needed its leader.
const IN_USE_TIME: Duration = Duration::from_secs(30);
/// A parked group wakes once its leader has been sending for this long. A quiescent leader only sends what was missed.
const CONTACT_TIME: Duration = Duration::from_secs(1);

/// When a group becomes quiescent, and when it wakes.
#[derive(Clone, Debug)]
pub struct QuiescenceConfig {
    /// How long the group must be idle first.
    pub after: Duration,
    /// How long after the last coalesced heartbeat a follower considers its leader lost, or a leader its quorum.
    pub lost: Duration,
}

impl Default for QuiescenceConfig {
    fn default() -> Self {
        QuiescenceConfig { after: Duration::from_secs(3), lost: Duration::from_millis(1250) }
    }
}

/// Identifies a node's process. It is random, and only members of the node's groups learn it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ProcessId(pub [u8; 16]);

/// A leader's request that a follower become quiescent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuiesceOffer {
    /// The leader's vote.
    pub vote: Vote,
    /// The last entry. It is committed, and every member has it.
    pub last: Position,
    /// The process whose coalesced heartbeats stand in for the leader's.
    pub process: ProcessId,
}

/// Controls a group's heartbeat and election timers.
pub trait Timers: Send + Sync {
    /// Stops heartbeats and elections.
    fn stop(&self);
    /// On the leader: restarts the timers and sends a heartbeat at once.
    fn lead(&self);
    /// On a follower that has lost its leader: restarts the timers and starts an election at once.
    fn stand(&self);
    /// On a follower that expects to hear from its leader: restarts the timers after a grace period.
    fn listen(&self);
}

/// A quiescent follower, as tracked by the leader.
#[derive(Clone, Copy, Debug)]
struct Follower {
    id: MemberId,
    process: ProcessId,
    /// When it last acknowledged a coalesced heartbeat.
    acked: Instant,
}

enum Phase {
    Awake,
    /// It has no quorum, and waits for its turn to look for one.
    Parked {
        first_contact: Option<Instant>,
    },
    /// The leader has sent offers and awaits the replies.
    Agreeing {
        since: Instant,
    },
    Leading {
        vote: Vote,
        me: MemberId,
        membership: Membership,
        followers: Vec<Follower>,
    },
    Following {
        vote: Vote,
        process: ProcessId,
        heard: Instant,
        lost: Duration,
    },
}

struct State {
    phase: Phase,
    /// The time of the last activity.
    active: Instant,
    /// When the phase began.
    entered: Instant,
    in_use_until: Instant,
}

/// One member's quiescence state for one group.
pub struct Quiescence {
    config: QuiescenceConfig,
    timers: Box<dyn Timers>,
    /// Whether the phase is not `Awake`. Checked on every message without taking the lock.
    quiescent: AtomicBool,
    /// Whether the node has, or has had, too many zones for all to be awake.
    paced: AtomicBool,
    created: Instant,
    /// When the leader was last heard, in milliseconds since `created`.
    heard_ms: AtomicU64,
    state: Mutex<State>,
    awake: watch::Sender<bool>,
}

impl Quiescence {
    /// Starts awake, with the timers running.
    pub fn new(config: QuiescenceConfig, timers: Box<dyn Timers>, now: Instant) -> Quiescence {
        let state = Mutex::new(State { phase: Phase::Awake, active: now, entered: now, in_use_until: now });
        Quiescence {
            config,
            timers,
            quiescent: AtomicBool::new(false),
            paced: AtomicBool::new(false),
            created: now,
            heard_ms: AtomicU64::new(0),
            state,
            awake: watch::Sender::new(true),
        }
    }

    fn enter(&self, state: &mut State, phase: Phase) {
        let quiescent = !matches!(phase, Phase::Awake);
        state.phase = phase;
        state.entered = Instant::now();
        self.quiescent.store(quiescent, Ordering::Release);
        self.awake.send_if_modified(|awake| std::mem::replace(awake, !quiescent) == quiescent);
    }

    /// Whether the group's timers are stopped.
    pub fn is_quiescent(&self) -> bool {
        self.quiescent.load(Ordering::Acquire)
    }

    /// How long the group has been quiescent without a break.
    pub(crate) fn quiescent_for(&self) -> Duration {
        let state = self.state.lock();
        if self.is_quiescent() { state.entered.elapsed() } else { Duration::ZERO }
    }

    pub(crate) fn set_paced(&self) {
        self.paced.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_paced(&self) -> bool {
        self.paced.load(Ordering::Relaxed)
    }

    /// Whether the group waits for its turn to look for a quorum.
    pub fn is_parked(&self) -> bool {
        self.parked_since().is_some()
    }

    pub(crate) fn parked_since(&self) -> Option<Instant> {
        let state = self.state.lock();
        matches!(state.phase, Phase::Parked { .. }).then_some(state.entered)
    }

    /// Stops the timers of a group that has been awake for `at_least`, unless it is in use.
    pub(crate) fn park(&self, at_least: Duration, now: Instant) {
        let mut state = self.state.lock();
        if matches!(state.phase, Phase::Awake) && now >= state.in_use_until && now >= state.entered + at_least {
            self.timers.stop();
            self.enter(&mut state, Phase::Parked { first_contact: None });
        }
    }

    /// Restarts the timers of a parked group at once.
    pub(crate) fn unpark(&self, now: Instant) {
        let mut state = self.state.lock();
        if matches!(state.phase, Phase::Parked { .. }) {
            state.active = now;
            // Only a leader sends the heartbeat.
            self.timers.lead();
            self.enter(&mut state, Phase::Awake);
        }
    }

    /// Records that a call needs the leader, so the group does not wait for its turn.
    pub(crate) fn note_use(&self, now: Instant) {
        self.state.lock().in_use_until = now + IN_USE_TIME;
        self.unpark(now);
    }

    pub(crate) fn is_in_use(&self, now: Instant) -> bool {
        now < self.state.lock().in_use_until
    }

    /// Resolves once the group is awake.
    pub(crate) async fn awake(&self) {
        let mut awake = self.awake.subscribe();
        // Cannot fail, because `self` holds the sender.
        let _ = awake.wait_for(|awake| *awake).await;
    }

    /// Records activity that involves other members, and wakes the group.
    pub(crate) fn note_activity(&self, now: Instant) {
        let mut state = self.state.lock();
        state.active = now;
        self.wake(&mut state);
    }

    /// Records a Raft message from the leader, and wakes this member if it is quiescent.
    pub(crate) fn note_leader_contact(&self, now: Instant) {
        self.set_heard(now);
        if !self.is_quiescent() {
            return;
        }
        if let Phase::Parked { first_contact } = &mut self.state.lock().phase
            && now < *first_contact.get_or_insert(now) + CONTACT_TIME
        {
            return;
        }
        self.note_activity(now);
    }

    fn set_heard(&self, at: Instant) {
        let since = at.saturating_duration_since(self.created).as_millis();
        self.heard_ms.fetch_max(u64::try_from(since).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn wake(&self, state: &mut State) {
        match state.phase {
            Phase::Awake => return,
            Phase::Parked { .. } => self.timers.listen(),
            Phase::Agreeing { .. } | Phase::Leading { .. } => self.timers.lead(),
            Phase::Following { heard, .. } => {
                // Otherwise the leader would seem to have been silent since the group became quiescent.
                self.set_heard(heard);
                self.timers.listen();
            }
        }
        self.enter(state, Phase::Awake);
    }

    /// Whether the group has been idle long enough to become quiescent.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        let state = self.state.lock();
        matches!(state.phase, Phase::Awake) && now.saturating_duration_since(state.active) >= self.config.after
    }

    /// On the leader: stops the timers before the offers go out. Returns `false` if the group is not idle.
    pub(crate) fn agree(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let due = now.saturating_duration_since(state.active) >= self.config.after;
        if !due || !matches!(state.phase, Phase::Awake) {
            return false;
        }
        self.timers.stop();
        self.enter(&mut state, Phase::Agreeing { since: now });
        true
    }

    /// On the leader: records which followers accepted the offer (`None` if any refused). Returns whether the group is
    /// now quiescent, which requires a quorum and no activity in the meantime.
    pub(crate) fn agreed(
        &self,
        (me, vote): (MemberId, Vote),
        membership: Membership,
        replies: Option<Vec<(MemberId, ProcessId)>>,
        now: Instant,
    ) -> bool {
        let mut state = self.state.lock();
        if !matches!(state.phase, Phase::Agreeing { .. }) {
            return false;
        }
        let followers = replies.into_iter().flatten();
        let followers: Vec<_> = followers.map(|(id, process)| Follower { id, process, acked: now }).collect();
        if majority_silent(me, &membership, &followers, now).is_none_or(|silent| silent > Duration::ZERO) {
            state.active = now;
            self.wake(&mut state);
            return false;
        }
        self.enter(&mut state, Phase::Leading { vote, me, membership, followers });
        true
    }

    /// On a follower: accepts the leader's offer, unless this member is itself a quiescent leader. `rank` is its place
    /// in the order in which followers start elections.
    pub(super) fn follow(&self, offer: &QuiesceOffer, rank: u32, now: Instant) -> bool {
        let mut state = self.state.lock();
        if matches!(state.phase, Phase::Agreeing { .. } | Phase::Leading { .. }) {
            return false;
        }
        self.timers.stop();
        let lost = self.config.lost + STAGGER * rank.min(4);
        self.enter(&mut state, Phase::Following { vote: offer.vote, process: offer.process, heard: now, lost });
        true
    }

    /// Handles a coalesced heartbeat from a process that claims to be the quiescent leader of `term`. Returns whether
    /// this member is quiescent and follows that leader.
    pub(crate) fn note_heartbeat(&self, from: ProcessId, term: u64, now: Instant) -> bool {
        match &mut self.state.lock().phase {
            Phase::Following { vote, process, heard, .. } if *process == from && vote.term == term => {
                *heard = now;
                true
            }
            _ => false,
        }
    }

    /// On a quiescent leader: its vote, and the followers that need coalesced heartbeats.
    pub(super) fn heartbeat_targets(&self) -> Option<(Vote, Vec<(MemberId, ProcessId)>)> {
        match &self.state.lock().phase {
            Phase::Leading { vote, followers, .. } => {
                Some((*vote, followers.iter().map(|follower| (follower.id, follower.process)).collect()))
            }
            _ => None,
        }
    }

    /// Records that a follower acknowledged a coalesced heartbeat.
    pub(crate) fn acked(&self, member: MemberId, at: Vote, now: Instant) {
        if let Phase::Leading { vote, followers, .. } = &mut self.state.lock().phase
            && *vote == at
        {
            followers.iter_mut().filter(|follower| follower.id == member).for_each(|follower| follower.acked = now);
        }
    }

    /// On a quiescent leader: whether a follower has acknowledged no heartbeat for `time`.
    pub(crate) fn has_absent_follower(&self, now: Instant, time: Duration) -> bool {
        let state = self.state.lock();
        let Phase::Leading { followers, .. } = &state.phase else { return false };
        followers.iter().any(|follower| now > follower.acked + time)
    }

    /// On a quiescent leader: the time since a quorum last responded.
    pub(super) fn majority_silent(&self, now: Instant) -> Option<Duration> {
        match &self.state.lock().phase {
            Phase::Leading { me, membership, followers, .. } => majority_silent(*me, membership, followers, now),
            _ => None,
        }
    }

    /// On a member that is not the leader: the time since the leader was last heard.
    pub(super) fn leader_silent(&self, now: Instant) -> Duration {
        let heard = self.created + Duration::from_millis(self.heard_ms.load(Ordering::Relaxed));
        let heartbeat = match &self.state.lock().phase {
            Phase::Following { heard, .. } => *heard,
            _ => heard,
        };
        now.saturating_duration_since(heard.max(heartbeat))
    }

    /// Whether this member has evidence of a live leader other than Raft heartbeats.
    pub(super) fn knows_leader(&self, now: Instant) -> bool {
        match &self.state.lock().phase {
            Phase::Leading { .. } | Phase::Agreeing { .. } => true,
            Phase::Following { heard, lost, .. } => now.saturating_duration_since(*heard) < *lost * 3 / 4,
            Phase::Awake | Phase::Parked { .. } => false,
        }
    }

    /// Wakes a follower that has lost its leader, or a leader that has lost its quorum. Must be called frequently.
    pub fn check(&self, now: Instant) {
        if !self.is_quiescent() {
            return;
        }
        let mut state = self.state.lock();
        let lost = match &state.phase {
            Phase::Awake | Phase::Parked { .. } => false,
            Phase::Agreeing { since } => now.saturating_duration_since(*since) > AGREEMENT_TIMEOUT,
            // The followers were a quorum when they agreed.
            Phase::Leading { followers, .. } if followers.iter().all(|it| now <= it.acked + self.config.lost) => false,
            Phase::Leading { me, membership, followers, .. } => {
                majority_silent(*me, membership, followers, now).is_none_or(|silent| silent > self.config.lost)
            }
            Phase::Following { heard, lost, .. } => {
                let lost = now.saturating_duration_since(*heard) > *lost;
                if lost {
                    state.active = now;
                    self.timers.stand();
                    self.enter(&mut state, Phase::Awake);
                }
                return;
            }
        };
        if lost {
            state.active = now;
            self.wake(&mut state);
        }
    }
}

/// The time since a quorum last responded. `None` if `me` and `followers` together are not a quorum.
fn majority_silent(me: MemberId, membership: &Membership, followers: &[Follower], now: Instant) -> Option<Duration> {
    let silent = |id: &MemberId| match followers.iter().find(|follower| follower.id == *id) {
        _ if *id == me => Some(Duration::ZERO),
        Some(follower) => Some(now.saturating_duration_since(follower.acked)),
        None => None,
    };
    let mut longest = Duration::ZERO;
    for voters in &membership.voters {
        let mut heard: Vec<Duration> = voters.iter().filter_map(silent).collect();
        heard.sort_unstable();
        longest = longest.max(*heard.get(voters.len() / 2)?);
    }
    Some(longest)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use super::*;

    #[derive(Default, Clone)]
    struct RecordedTimers(Arc<Mutex<Vec<&'static str>>>);

    impl RecordedTimers {
        fn take(&self) -> Vec<&'static str> {
            std::mem::take(&mut self.0.lock())
        }
    }

    impl Timers for RecordedTimers {
        fn stop(&self) {
            self.0.lock().push("stop");
        }
        fn lead(&self) {
            self.0.lock().push("lead");
        }
        fn stand(&self) {
            self.0.lock().push("stand");
        }
        fn listen(&self) {
            self.0.lock().push("listen");
        }
    }

    const VOTE: Vote = Vote { term: 4, candidate: MemberId(1), committed: true };
    const PROCESS: ProcessId = ProcessId([1; 16]);
    const OTHER: ProcessId = ProcessId([2; 16]);

    fn three() -> Membership {
        Membership { voters: vec![BTreeSet::from([1, 2, 3].map(MemberId))], ..Membership::default() }
    }

    fn quiescence() -> (Quiescence, RecordedTimers, Instant) {
        let (timers, now) = (RecordedTimers::default(), Instant::now());
        (Quiescence::new(QuiescenceConfig::default(), Box::new(timers.clone()), now), timers, now)
    }

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn leader_quiesces_with_a_quorum_and_wakes_on_activity_or_quorum_loss() {
        let (quiescence, timers, t) = quiescence();
        assert!(!quiescence.agree(t + 2 * S), "too early");
        quiescence.note_activity(t + 2 * S);
        assert!(!quiescence.agree(t + 4 * S) && quiescence.agree(t + 5 * S));
        assert!(!quiescence.agreed((MemberId(1), VOTE), three(), Some(Vec::new()), t + 5 * S), "no quorum");
        assert_eq!(timers.take(), ["stop", "lead"]);
        assert!(!quiescence.agree(t + 7 * S), "no immediate retry");
        assert!(quiescence.agree(t + 8 * S));
        assert!(!quiescence.agreed((MemberId(1), VOTE), three(), None, t + 8 * S), "one refused");
        assert!(quiescence.agree(t + 11 * S));
        quiescence.note_activity(t + 11 * S);
        let two = Some(vec![(MemberId(2), OTHER)]);
        assert!(!quiescence.agreed((MemberId(1), VOTE), three(), two.clone(), t + 11 * S), "activity in the meantime");
        assert!(quiescence.agree(t + 14 * S));
        assert!(quiescence.agreed((MemberId(1), VOTE), three(), two.clone(), t + 14 * S));
        assert!(quiescence.is_quiescent() && quiescence.knows_leader(t + 14 * S));
        assert_eq!(quiescence.heartbeat_targets(), Some((VOTE, vec![(MemberId(2), OTHER)])));
        timers.take();
        quiescence.acked(MemberId(2), VOTE, t + 15 * S);
        quiescence.acked(MemberId(2), Vote { term: 3, ..VOTE }, t + 20 * S);
        quiescence.check(t + 16 * S);
        assert_eq!((quiescence.is_quiescent(), quiescence.majority_silent(t + 16 * S)), (true, Some(S)));
        quiescence.check(t + 17 * S);
        assert_eq!((quiescence.is_quiescent(), timers.take()), (false, vec!["lead"]));
        assert!(quiescence.agree(t + 20 * S) && quiescence.agreed((MemberId(1), VOTE), three(), two, t + 20 * S));
        quiescence.note_activity(t + 20 * S);
        assert_eq!((quiescence.is_quiescent(), timers.take()), (false, vec!["stop", "lead"]));
        // An agreement that takes too long is abandoned.
        assert!(quiescence.agree(t + 30 * S));
        quiescence.check(t + 36 * S);
        assert!(!quiescence.is_quiescent());
    }

    #[test]
    fn follower_stays_quiescent_until_its_leaders_heartbeats_stop() {
        let (quiescence, timers, t) = quiescence();
        let offer = QuiesceOffer { vote: VOTE, last: Position { term: 4, index: 7 }, process: PROCESS };
        assert!(quiescence.follow(&offer, 0, t) && quiescence.is_quiescent());
        assert_eq!(timers.take(), ["stop"]);
        assert!(!quiescence.note_heartbeat(OTHER, 4, t + S) && !quiescence.note_heartbeat(PROCESS, 5, t + S));
        assert!(quiescence.note_heartbeat(PROCESS, 4, t + S) && quiescence.knows_leader(t + S));
        assert_eq!(quiescence.leader_silent(t + 2 * S), S);
        quiescence.check(t + 2 * S);
        assert!(quiescence.is_quiescent() && !quiescence.knows_leader(t + 2 * S));
        quiescence.check(t + S * 9 / 4 + STAGGER);
        assert_eq!((quiescence.is_quiescent(), timers.take()), (false, vec!["stand"]));
        // A follower of higher rank gives the first one time to be elected.
        assert!(quiescence.follow(&offer, 1, t + 3 * S));
        quiescence.check(t + 3 * S + QuiescenceConfig::default().lost + STAGGER);
        assert!(quiescence.is_quiescent());
        quiescence.note_leader_contact(t + 5 * S);
        assert_eq!((quiescence.is_quiescent(), timers.take()), (false, vec!["stop", "listen"]));
        assert!(!quiescence.note_heartbeat(PROCESS, 4, t + 5 * S), "an awake follower rejects the coalesced heartbeat");
    }

    #[test]
    fn a_parked_group_wakes_for_a_caller_or_a_leader_that_is_awake() {
        let (quiescence, timers, t) = quiescence();
        quiescence.park(3 * S, t + S);
        assert!(!quiescence.is_parked(), "its turn has not ended");
        quiescence.park(Duration::ZERO, t + S);
        quiescence.check(t + 100 * S);
        quiescence.note_leader_contact(t + 100 * S);
        assert!(quiescence.is_parked() && !quiescence.knows_leader(t + 100 * S));
        quiescence.note_leader_contact(t + 101 * S);
        assert_eq!(timers.take(), ["stop", "listen"]);
        quiescence.park(3 * S, t + 200 * S);
        quiescence.note_use(t + 200 * S);
        quiescence.park(3 * S, t + 210 * S);
        assert_eq!((quiescence.is_quiescent(), timers.take()), (false, vec!["stop", "lead"]));
    }

    #[test]
    fn sole_voter_is_its_own_quorum() {
        let (quiescence, _, t) = quiescence();
        let alone = Membership { voters: vec![BTreeSet::from([MemberId(1)])], ..Membership::default() };
        assert!(quiescence.agree(t + 3 * S));
        assert!(quiescence.agreed((MemberId(1), VOTE), alone, Some(Vec::new()), t + 3 * S));
        quiescence.check(t + 3600 * S);
        assert!(quiescence.is_quiescent());
    }
}
