//! [`DistantReaders`]: finds the members whose read leases would slow the writes of others.
//!
//! A commit waits for every lease holder, and otherwise only for the nearest quorum. So while others write, a member
//! beyond that quorum gets no new lease, and pays for its distance itself, with a ReadIndex request for each read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::cluster::latency::{SAMPLES, is_much_slower};
use crate::cluster::raft::log::entry::MemberId;

/// How long a member counts as writing after a proposal, and as present after a reply.
const RECENT: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Activity {
    /// The last [`SAMPLES`] round trips.
    round_trips: VecDeque<Duration>,
    present_until: Duration,
    writing_until: Duration,
}

impl Activity {
    fn round_trip(&self) -> Option<Duration> {
        self.round_trips.iter().min().copied()
    }
}

/// What a leader has observed of the members. Times are those of `steady_now`.
#[derive(Default)]
pub(crate) struct DistantReaders(BTreeMap<MemberId, Activity>);

impl DistantReaders {
    /// Records the reply to a request that was `sent` to a follower.
    pub(crate) fn note_reply(&mut self, member: MemberId, sent: Duration, now: Duration) {
        let activity = self.0.entry(member).or_default();
        if activity.round_trips.len() == SAMPLES {
            activity.round_trips.pop_front();
        }
        activity.round_trips.push_back(now.saturating_sub(sent));
        activity.present_until = now + RECENT;
    }

    /// Records that a member has proposed an entry.
    pub(crate) fn note_proposal(&mut self, member: MemberId, now: Duration) {
        self.0.entry(member).or_default().writing_until = now + RECENT;
    }

    /// The shortest of a member's recent round trips, or zero if none is known.
    pub(crate) fn round_trip(&self, member: MemberId) -> Duration {
        self.0.get(&member).and_then(Activity::round_trip).unwrap_or_default()
    }

    /// Whether another member is writing, and a quorum of `voters` responds much sooner than `reader`.
    pub(crate) fn would_slow_writers(&self, reader: MemberId, voters: &BTreeSet<MemberId>, now: Duration) -> bool {
        let Some(round_trip) = self.0.get(&reader).and_then(Activity::round_trip) else { return false };
        let mut has_writer = false;
        // The leader is the first.
        let mut nearer = 1;
        for (id, other) in self.0.iter().filter(|(id, _)| **id != reader) {
            has_writer |= now < other.writing_until;
            let is_nearer = other.round_trip().is_some_and(|other| is_much_slower(round_trip, other));
            if is_nearer && voters.contains(id) && now < other.present_until {
                nearer += 1;
            }
        }
        has_writer && 2 * nearer > voters.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const LEADER: MemberId = MemberId(0);
    const READER: MemberId = MemberId(1);

    /// Followers with these round trips, beginning with the reader.
    fn followers(round_trips_ms: &[u64], writer: MemberId) -> (DistantReaders, BTreeSet<MemberId>) {
        let mut readers = DistantReaders::default();
        for (id, ms) in (1..).zip(round_trips_ms) {
            readers.note_reply(MemberId(id), NOW - Duration::from_millis(*ms), NOW);
        }
        readers.note_proposal(writer, NOW);
        (readers, (0..=round_trips_ms.len() as u64).map(MemberId).collect())
    }

    #[test]
    fn only_a_reader_beyond_the_quorum_slows_other_writers() {
        let slows = |round_trips_ms: &[u64], writer| {
            let (readers, voters) = followers(round_trips_ms, writer);
            readers.would_slow_writers(READER, &voters, NOW)
        };
        assert!(slows(&[30, 1], LEADER) && slows(&[30, 1], MemberId(2)) && slows(&[30, 1, 1, 30], LEADER));
        assert!(!slows(&[30, 1], READER));
        for round_trips_ms in [&[30][..], &[1, 30], &[5, 1], &[120, 100], &[30, 1, 30, 30]] {
            assert!(!slows(round_trips_ms, LEADER), "{round_trips_ms:?}");
        }
    }

    #[test]
    fn old_writes_and_silent_members_do_not_count() {
        let later = NOW + RECENT;
        let (mut readers, voters) = followers(&[30, 1], LEADER);
        readers.note_reply(MemberId(2), later, later);
        assert!(!readers.would_slow_writers(READER, &voters, later));
        readers.note_proposal(LEADER, later + RECENT);
        assert!(!readers.would_slow_writers(READER, &voters, later + RECENT));
    }

    #[test]
    fn a_member_is_distant_only_if_all_its_recent_replies_were_late() {
        let (mut readers, voters) = followers(&[1, 1], LEADER);
        for _ in 0..SAMPLES {
            assert!(!readers.would_slow_writers(READER, &voters, NOW));
            readers.note_reply(READER, NOW - Duration::from_millis(50), NOW);
        }
        assert!(readers.would_slow_writers(READER, &voters, NOW));
    }
}
