//! Moves leadership to the member that makes most of a zone's changes, and away from one behind NAT.
//!
//! The leader need not forward its own proposals, which saves it a round trip on each.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nexus_kernel::Result;

use super::transfer;
use crate::cluster::node::JoinedZone;
use crate::cluster::node::ZoneNode;
use crate::cluster::raft::MemberId;

/// Minimum time as leader, so that leadership does not bounce between members that take turns writing.
const MIN_TENURE: Duration = Duration::from_secs(2);
/// Minimum length of a sampling period.
const MIN_PERIOD: Duration = Duration::from_millis(250);
/// Minimum number of changes in a sampling period.
const MIN_CHANGES: u64 = 64;

/// How long a leader is behind NAT before it hands over. A single failed connection may only mean a busy link.
const NAT_TENURE: Duration = Duration::from_secs(4);

/// Timeout of a leadership transfer at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of changes made by each member since this node opened the zone.
pub(crate) type ChangeCounts = BTreeMap<MemberId, u64>;

/// Decides from the write rates whether another member should lead.
#[derive(Default)]
pub(crate) struct Leadership {
    /// When this node noticed that it is the leader.
    since: Option<Instant>,
    /// The start of the sampling period, and the counts at that time.
    counted: Option<(Instant, ChangeCounts)>,
    /// Since when a reachable member could have taken over from this one behind NAT.
    behind_nat: Option<Instant>,
}

impl Leadership {
    /// Resets the state after this node has lost leadership.
    pub(super) fn ended(&mut self) {
        *self = Leadership::default();
    }

    /// Returns the member that should take over from this node, among those that `may_lead`. One that all can reach
    /// goes before one that writes the most, whose entries would have to be forwarded.
    pub(super) fn successor(&mut self, joined: &JoinedZone, may_lead: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        let now = Instant::now();
        let topology = joined.links().tunnels().topology();
        let hosts = topology.hosts_of(joined.member());
        let Some(reachable) = hosts.iter().find(|id| !topology.is_behind_nat(**id) && may_lead(**id)) else {
            self.behind_nat = None;
            let writer = self.due(joined.member(), joined.zone().replica().change_counts(), now)?;
            return (!topology.is_worse_leader(writer, joined.member()) && may_lead(writer)).then_some(writer);
        };
        if now.duration_since(*self.behind_nat.get_or_insert(now)) < NAT_TENURE {
            return None;
        }
        self.behind_nat = None;
        Some(*reachable)
    }

    /// Returns the member that should take over from `me`: one that made three quarters of the last period's changes.
    fn due(&mut self, me: MemberId, made: ChangeCounts, now: Instant) -> Option<MemberId> {
        let since = *self.since.get_or_insert(now);
        let Some((began, before)) = &self.counted else {
            self.counted = Some((now, made));
            return None;
        };
        let fresh = |(id, count): (&MemberId, &u64)| (count - before.get(id).copied().unwrap_or(0).min(*count), *id);
        let total: u64 = made.iter().map(fresh).map(|(count, _)| count).sum();
        if now.duration_since(*began) < MIN_PERIOD || total < MIN_CHANGES {
            return None;
        }
        let (most, member) = made.iter().map(fresh).max()?;
        self.counted = Some((now, made));
        (member != me && 4 * most >= 3 * total && now.duration_since(since) >= MIN_TENURE).then_some(member)
    }
}

impl ZoneNode {
    /// Transfers leadership from this node to the member `to`. Succeeds only if that member has become the leader, or
    /// already is.
    pub fn transfer(&self, joined: &JoinedZone, to: MemberId) -> Result<()> {
        self.handle.block_on(transfer::make_leader(joined, to))
    }

    /// If this node is the leader, transfers leadership to any voter that is not a witness.
    pub(crate) fn transfer_leadership(&self, joined: &JoinedZone) -> Result<()> {
        self.handle.block_on(transfer::hand_over(joined))
    }

    /// Tries to transfer leadership of all zones before shutdown.
    pub(crate) fn transfer_all_leadership(&self) {
        let mut zones = self.zones();
        // Of many zones, the idle ones elect their leaders in turns.
        zones.retain(|joined| {
            let rest = joined.zone().group().rest();
            !rest.is_paced() || !rest.is_quiescent()
        });
        self.handle.block_on(join_all(zones.iter().map(|joined| joined.zone().failover().hand_over(SHUTDOWN_TIMEOUT))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: MemberId = MemberId(1);
    const OTHER: MemberId = MemberId(2);

    /// Simulates `seconds` of writes at `rates` per second, polling every 100 ms. Returns the second in which
    /// leadership moves.
    fn lead(
        leadership: &mut Leadership,
        from: Instant,
        seconds: u64,
        made: &mut ChangeCounts,
        rates: [u64; 3],
    ) -> Option<u64> {
        for step in 0..seconds * 10 {
            for (id, rate) in [ME, OTHER, MemberId(3)].into_iter().zip(rates) {
                *made.entry(id).or_default() += rate / 10;
            }
            if let Some(member) = leadership.due(ME, made.clone(), from + Duration::from_millis(100 * step)) {
                assert_eq!(member, OTHER);
                return Some(step / 10);
            }
        }
        None
    }

    #[test]
    fn leadership_moves_to_the_dominant_writer() {
        let begin = Instant::now();
        for (rates, after) in [
            ([0, 100, 0], Some(2)),
            ([20, 100, 0], Some(2)),
            ([100, 100, 0], None),
            ([100, 100, 100], None),
            ([100, 0, 0], None),
            ([0, 0, 0], None),
            // At a low rate it takes longer to collect enough changes.
            ([0, 10, 0], Some(6)),
        ] {
            let (mut leadership, mut made) = (Leadership::default(), ChangeCounts::from([(OTHER, 5_000)]));
            let moved = lead(&mut leadership, begin, 30, &mut made, rates);
            assert_eq!(moved, after, "{rates:?}");
        }
    }

    #[test]
    fn a_new_leader_keeps_its_minimum_tenure() {
        let (mut leadership, mut made, begin) = (Leadership::default(), ChangeCounts::new(), Instant::now());
        assert_eq!(lead(&mut leadership, begin, 1, &mut made, [0, 100, 0]), None);
        leadership.ended();
        let later = begin + Duration::from_secs(60);
        assert_eq!(lead(&mut leadership, later, 30, &mut made, [0, 100, 0]), Some(2));
    }
}
