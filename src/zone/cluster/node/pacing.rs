//! [`Pacer`]: limits how many of a node's idle zones look for a quorum at a time.
//!
//! Hundreds of elections at once overload a node, so that all their votes time out and are repeated for ever. Zones
//! therefore take turns, and the others are *parked*: their timers and tasks stand still. A zone that a program uses, or
//! that another member asks for a vote, does not wait for its turn.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::dormancy::FEW_ZONES;
use super::joined::JoinedZone;
use crate::cluster::raft::is_in_contact;

/// Idle zones wake only while fewer than this many are awake. A node with no more zones than this parks none.
pub(super) const MAX_AWAKE: usize = 24;
/// The limit under overload, and the most idle zones that wake in one tick.
const MIN_AWAKE: usize = 2;
/// A runtime whose timers are this late is overloaded. A vote passes through it many times before it times out.
const OVERLOAD_DELAY: Duration = Duration::from_millis(30);
/// How long a zone may look for a quorum before it is parked again.
const TURN: Duration = Duration::from_secs(3);
/// One zone wakes at this interval however many are awake, so that busy zones do not starve the others.
const MAX_WAKE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a follower must miss heartbeats until its groups wake once, so that all their members notice.
const ABSENT_AFTER: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Wakes and parks the groups of one node.
pub(super) struct Pacer {
    last_wake: Instant,
    /// How many zones may be awake. As in TCP, it halves at a sign of overload, and otherwise grows slowly.
    window: usize,
}

impl Pacer {
    pub(super) fn new() -> Pacer {
        Pacer { last_wake: Instant::now(), window: MIN_AWAKE }
    }

    /// Wakes the groups that lack heartbeats or whose turn has come. Returns whether there were any. `delay` is how
    /// late the runtime has started this tick.
    pub(super) fn tick(&mut self, zones: &[Arc<JoinedZone>], now: Instant, delay: Duration) -> bool {
        let window = if delay > OVERLOAD_DELAY { self.window / 2 } else { self.window + 1 };
        self.window = window.clamp(MIN_AWAKE, MAX_AWAKE);
        let awake = end_turns(zones, now);
        let least = usize::from(now >= self.last_wake + MAX_WAKE_INTERVAL);
        let is_paced = zones.iter().any(|joined| joined.zone().group().rest().is_paced());
        let allowed = if is_paced { self.window.saturating_sub(awake).clamp(least, MIN_AWAKE) } else { FEW_ZONES };
        let mut woken = 0;
        let mut parked = Vec::new();
        for rest in zones.iter().map(|joined| joined.zone().group().rest()) {
            if rest.is_parked() {
                parked.push(rest);
            } else if rest.is_quiescent() && (woken < allowed || woken < FEW_ZONES && rest.is_in_use(now)) {
                rest.check(now);
                if rest.has_absent_follower(now, ABSENT_AFTER) {
                    rest.note_activity(now);
                }
                woken += usize::from(!rest.is_quiescent());
            }
        }
        parked.sort_by_cached_key(|rest| rest.parked_since());
        for rest in parked.into_iter().take(allowed.saturating_sub(woken)) {
            rest.unpark(now);
            woken += 1;
        }
        if woken > 0 {
            self.last_wake = now;
        }
        woken > 0
    }
}

/// Parks the groups that have found no quorum in their turn. Returns how many are still awake.
fn end_turns(zones: &[Arc<JoinedZone>], now: Instant) -> usize {
    let mut awake = 0;
    for group in zones.iter().map(|joined| joined.zone().group()) {
        let rest = group.rest();
        if zones.len() > MAX_AWAKE {
            rest.set_paced();
        }
        if rest.is_paced() && !rest.is_quiescent() && group.status().quorum_silent.is_some_and(|silent| silent >= TURN)
        {
            rest.park(TURN, now);
        }
        awake += usize::from(!rest.is_quiescent());
    }
    awake
}

/// On a node with many zones, waits until this one has a quorum. A task that asked the leader before that would make the
/// zone count as in use.
pub(crate) async fn wait_for_quorum(zone: &Weak<JoinedZone>) {
    while let Some(group) = zone.upgrade().map(|joined| joined.zone().group().clone()) {
        let rest = group.rest().clone();
        if !rest.is_paced() || !rest.is_parked() && is_in_contact(&group.status()) {
            return;
        }
        drop(group);
        if rest.is_parked() {
            // A timeout is a normal outcome: a parked group can become quiescent without waking.
            let _ = tokio::time::timeout(ABSENT_AFTER, rest.awake()).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
