//! [`Presence`]: notices when another member is gone, is back, or has other content than before.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cluster::node::Probe;
use crate::cluster::raft::MemberId;

/// How long a member must be unreachable until the others replace its copies. A restart takes less.
const GONE_AFTER: Duration = Duration::from_secs(30);

/// What the probes have shown of the other data members.
#[derive(Default)]
pub(crate) struct Presence(Mutex<State>);

#[derive(Default)]
struct State {
    members: BTreeMap<MemberId, Seen>,
    changes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Seen {
    Present { inventory_version: u64 },
    Silent { since: Instant },
    Gone,
}

impl Presence {
    /// Takes note of each data member's probe, if it has one. Returns whether a new census is due.
    pub(super) fn observe(&self, probes: &BTreeMap<MemberId, Option<&Probe>>, now: Instant) -> bool {
        let mut state = self.0.lock();
        state.members.retain(|id, _| probes.contains_key(id));
        let mut is_changed = false;
        for (id, probe) in probes {
            let before = state.members.get(id).copied();
            let after = match (probe, before) {
                (None, _) => continue,
                (Some(Probe::Reachable(health)), _) => Seen::Present { inventory_version: health.inventory_version },
                (_, None | Some(Seen::Present { .. })) => Seen::Silent { since: now },
                (_, Some(Seen::Silent { since })) if now.duration_since(since) < GONE_AFTER => continue,
                (_, Some(Seen::Silent { .. } | Seen::Gone)) => Seen::Gone,
            };
            is_changed |= before != Some(after) && !matches!(after, Seen::Silent { .. });
            state.members.insert(*id, after);
        }
        state.changes += u64::from(is_changed);
        is_changed
    }

    /// Counts the calls of [`Presence::observe`] that made a census due.
    pub(crate) fn changes(&self) -> u64 {
        self.0.lock().changes
    }

    /// Whether a member is unreachable, but does not count as gone yet.
    pub(crate) fn has_silent(&self) -> bool {
        self.0.lock().members.values().any(|seen| matches!(seen, Seen::Silent { .. }))
    }

    /// Whether a member has been unreachable for so long that its copies are to be replaced.
    pub(crate) fn is_gone(&self, id: MemberId) -> bool {
        self.0.lock().members.get(&id) == Some(&Seen::Gone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rpc::PeerHealth;

    #[test]
    fn a_census_is_due_when_a_member_is_gone_is_back_or_has_found_damage() {
        let presence = Presence::default();
        let start = Instant::now();
        let member = MemberId(2);
        let up = |inventory_version| Probe::Reachable(PeerHealth { inventory_version, ..PeerHealth::default() });
        let down = Probe::Unreachable("refused".to_owned());
        let is_due = |probe: &Probe, after| presence.observe(&[(member, Some(probe))].into(), start + after);
        assert!(is_due(&up(7), Duration::ZERO));
        assert!(!is_due(&up(7), Duration::ZERO));
        assert!(is_due(&up(8), Duration::ZERO));
        assert!(!is_due(&down, Duration::ZERO));
        assert!(!is_due(&down, GONE_AFTER / 2) && !presence.is_gone(member));
        assert!(is_due(&down, GONE_AFTER) && presence.is_gone(member));
        assert!(!is_due(&down, GONE_AFTER * 2));
        assert!(is_due(&up(8), GONE_AFTER * 2) && !presence.is_gone(member));
    }
}
