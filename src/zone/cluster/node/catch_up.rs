//! Waits until a new member has a vote and the zone's state, for as long as it makes progress.

use std::time::{Duration, Instant};

use nexus_kernel::util::progress::{self, Progress};
use nexus_kernel::{ReadSet, Zone};

use super::JoinedZone;
use crate::cluster::raft::Role;

/// How long a new member waits while nothing arrives and nothing is applied.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a new member has not caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NotCaughtUp {
    /// No member has ever connected to it.
    Unreached,
    /// Nothing has happened for [`STALL_TIMEOUT`].
    Stalled,
    /// The zone has stopped on this node, or the node was removed from it.
    Stopped,
}

/// How far a new member is.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Position {
    snapshot_bytes: u64,
    /// The number of entries that its log has had, and of those that it has applied.
    logged: u64,
    applied: u64,
}

/// Decides when to give up.
struct Watchdog {
    reached_within: Duration,
    is_reached: bool,
    position: Position,
    advanced: Instant,
}

impl Watchdog {
    fn new(reached_within: Duration, now: Instant) -> Watchdog {
        Watchdog { reached_within, is_reached: false, position: Position::default(), advanced: now }
    }

    fn observe(&mut self, position: Position, knows_leader: bool, now: Instant) -> Result<(), NotCaughtUp> {
        if position != self.position {
            self.position = position;
            self.advanced = now;
        }
        // A member forgets its leader during an election, which says nothing about its own address.
        self.is_reached |= knows_leader || position != Position::default();
        let idle = now.duration_since(self.advanced);
        if !self.is_reached && idle >= self.reached_within {
            Err(NotCaughtUp::Unreached)
        } else if idle >= STALL_TIMEOUT {
            Err(NotCaughtUp::Stalled)
        } else {
            Ok(())
        }
    }
}

/// Waits, and reports the progress to this thread's operation. It goes on if that is cancelled, because the member would
/// be left without its mount point.
pub(super) fn wait(joined: &JoinedZone, reached_within: Duration) -> Result<(), NotCaughtUp> {
    let zone = joined.zone();
    let mut watchdog = Watchdog::new(reached_within, Instant::now());
    // The end of the log when the vote came, which may be long before the earlier entries are applied.
    let mut voted_at = None;
    loop {
        let status = zone.group().status();
        if status.role == Role::Stopped || zone.is_closing() || joined.is_removed() {
            return Err(NotCaughtUp::Stopped);
        }
        let position = Position {
            snapshot_bytes: joined.joining().snapshot_bytes(),
            logged: status.last.map_or(0, |last| last + 1),
            applied: zone.replica().applied(),
        };
        if joined.has_vote() {
            let wanted = *voted_at.get_or_insert(position.logged);
            // The read barrier would wait too, but report nothing meanwhile.
            if position.applied >= wanted.min(position.logged) && zone.read_barrier(ReadSet::Anything).is_ok() {
                return Ok(());
            }
        }
        progress::report(Progress::CatchingUp {
            snapshot_bytes: position.snapshot_bytes,
            logged: position.logged,
            applied: position.applied,
        });
        watchdog.observe(position, status.leader.is_some(), Instant::now())?;
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REACHED_WITHIN: Duration = Duration::from_secs(30);

    #[test]
    fn a_join_waits_for_as_long_as_it_makes_progress() {
        let mut now = Instant::now();
        let mut watchdog = Watchdog::new(REACHED_WITHIN, now);
        let mut position = Position::default();
        for step in 0..300 {
            now += STALL_TIMEOUT / 2;
            match step / 100 {
                0 => position.snapshot_bytes += 1,
                1 => position.logged += 1,
                _ => position.applied += 1,
            }
            assert_eq!(watchdog.observe(position, false, now), Ok(()));
        }
        assert_eq!(watchdog.observe(position, true, now + STALL_TIMEOUT), Err(NotCaughtUp::Stalled));
    }

    #[test]
    fn only_a_node_that_no_member_has_reached_is_abandoned() {
        let start = Instant::now();
        let late = start + REACHED_WITHIN;
        let mut unreached = Watchdog::new(REACHED_WITHIN, start);
        assert_eq!(unreached.observe(Position::default(), false, late), Err(NotCaughtUp::Unreached));
        let mut reached = Watchdog::new(REACHED_WITHIN, start);
        assert_eq!(reached.observe(Position::default(), true, start), Ok(()));
        assert_eq!(reached.observe(Position::default(), false, late), Ok(()));
    }
}
