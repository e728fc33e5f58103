//! [`Leadership`]: it goes to the member whose programs make most of a zone's changes. Each of them takes one
//! journey less there: the leader hands its own commands to nobody else.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nexus_kernel::{Error, Result};

use super::ZoneNode;
use super::joined::JoinedZone;
use super::witness::no_files;
use crate::cluster::raft::MemberId;

/// How long a member leads at least, so that two that take turns at their work do not hand it to and fro.
const TERM: Duration = Duration::from_secs(2);
/// How long changes are counted at least, and how many, before it is looked who made them.
const PERIOD: Duration = Duration::from_millis(250);
const ENOUGH: u64 = 64;

/// How long another member may take to take over.
const HAND_ON: Duration = Duration::from_secs(10);
/// The same, where this node ends in any case.
const ENDING: Duration = Duration::from_secs(1);

/// Changes that each member has made since the zone was opened here.
pub type Made = BTreeMap<MemberId, u64>;

/// What a leader has seen of who makes the changes.
#[derive(Default)]
pub struct Leadership {
    /// Since when this member leads, as it has noticed.
    since: Option<Instant>,
    /// When counting began, and what there was by then.
    counted: Option<(Instant, Made)>,
}

impl Leadership {
    /// Another member leads.
    pub fn ended(&mut self) {
        *self = Leadership::default();
    }

    /// The member that should lead instead of `me`: one that has made three quarters of all changes lately.
    pub fn due(&mut self, me: MemberId, made: Made, now: Instant) -> Option<MemberId> {
        let since = *self.since.get_or_insert(now);
        let Some((began, before)) = &self.counted else {
            self.counted = Some((now, made));
            return None;
        };
        let fresh = |(id, count): (&MemberId, &u64)| (count - before.get(id).copied().unwrap_or(0).min(*count), *id);
        let total: u64 = made.iter().map(fresh).map(|(count, _)| count).sum();
        if now.duration_since(*began) < PERIOD || total < ENOUGH {
            return None;
        }
        let (most, member) = made.iter().map(fresh).max()?;
        self.counted = Some((now, made));
        (member != me && 4 * most >= 3 * total && now.duration_since(since) >= TERM).then_some(member)
    }
}

impl ZoneNode {
    /// Has another member lead a zone that this node leads.
    pub fn transfer(&self, joined: &JoinedZone, to: MemberId) -> Result<()> {
        let group = joined.zone().group();
        let leader = group.status().leader;
        if joined.is_another_witness(to) {
            return Err(no_files("another member must lead"));
        }
        if leader == Some(to) {
            return Ok(());
        }
        if leader != Some(joined.member()) {
            return Err(Error::Unavailable(
                "this node is not the leader: run the command on the member that leads in `nexus-fuse zone status`"
                    .into(),
            ));
        }
        self.handle.block_on(async {
            group.transfer(to).await?;
            match group.other_leader(leader, HAND_ON).await {
                Some(_) => Ok(()),
                None => Err(Error::Unavailable("that member has not taken over; is it there?".into())),
            }
        })
    }

    /// Has any other member lead that votes and has the files, if this node does.
    pub(super) fn hand_on(&self, joined: &JoinedZone) -> Result<()> {
        match self.handle.block_on(joined.zone().succession().hand_on(HAND_ON)) {
            true => Ok(()),
            false => Err(Error::Unavailable("no other member has taken over as leader; try again".into())),
        }
    }

    /// Has others lead all that this node leads, as far as somebody is there: it is about to end.
    pub(super) fn hand_on_all(&self) {
        let zones = self.zones();
        self.handle.block_on(join_all(zones.iter().map(|joined| joined.zone().succession().hand_on(ENDING))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: MemberId = MemberId(1);
    const OTHER: MemberId = MemberId(2);

    /// Asks every 100 ms for some seconds, during which each makes so many changes a second.
    fn lead(leadership: &mut Leadership, from: Instant, seconds: u64, made: &mut Made, rates: [u64; 3]) -> Option<u64> {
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
    fn it_goes_to_who_makes_nearly_all_changes_for_a_while() {
        let begin = Instant::now();
        for (rates, after) in [
            ([0, 100, 0], Some(2)),
            ([20, 100, 0], Some(2)),
            ([100, 100, 0], None),
            ([100, 100, 100], None),
            ([100, 0, 0], None),
            ([0, 0, 0], None),
            // It takes longer until there are enough to tell.
            ([0, 10, 0], Some(6)),
        ] {
            let (mut leadership, mut made) = (Leadership::default(), Made::from([(OTHER, 5_000)]));
            let moved = lead(&mut leadership, begin, 30, &mut made, rates);
            assert_eq!(moved, after, "{rates:?}");
        }
    }

    #[test]
    fn a_new_leader_leads_for_its_term() {
        let (mut leadership, mut made, begin) = (Leadership::default(), Made::new(), Instant::now());
        assert_eq!(lead(&mut leadership, begin, 1, &mut made, [0, 100, 0]), None);
        leadership.ended();
        let later = begin + Duration::from_secs(60);
        assert_eq!(lead(&mut leadership, later, 30, &mut made, [0, 100, 0]), Some(2));
    }
}
