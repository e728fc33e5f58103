//! Tracks how much of this node's content has fewer copies than the zone requires, also between repair passes.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::raft::MemberId;

/// Where copies can go, and how many the zone requires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Target {
    /// The other members that keep copies.
    pub data_members: BTreeSet<MemberId>,
    /// Copies required on other members.
    pub copies: usize,
}

impl Target {
    /// Whether content that was fully copied under `self` is still fully copied under `now`.
    fn satisfies(&self, now: &Target) -> bool {
        self.data_members.is_subset(&now.data_members) && self.copies.min(self.data_members.len()) >= now.copies
    }
}

/// The count of under-replicated bytes.
#[derive(Default)]
pub(crate) struct Shortfall {
    state: Mutex<State>,
    /// Wakes the repair task.
    pub recheck: Notify,
}

#[derive(Default)]
struct State {
    /// The target of the last repair pass. `None` on a new member, which has written nothing yet.
    checked: Option<Target>,
    /// Bytes that the last pass could not copy.
    left: u64,
    /// Bytes written with too few copies since that pass began.
    written: u64,
    /// Bytes with too few copies that no other member reports, because their writer is gone.
    inherited: u64,
}

impl Shortfall {
    /// Under-replicated bytes that this node wrote. `None` if all of them have to count: the zone has too few
    /// members, or no pass has verified the copies since the target changed.
    pub(crate) fn own_bytes(&self, now: &Target) -> Option<u64> {
        if now.copies == 0 {
            return Some(0);
        }
        if now.data_members.len() < now.copies {
            return None;
        }
        let state = self.state.lock();
        if state.checked.as_ref().is_some_and(|checked| !checked.satisfies(now)) {
            self.recheck.notify_one();
            return None;
        }
        Some(state.left + state.written)
    }

    /// Bytes with too few copies that no other member reports, because their writer is gone.
    pub(crate) fn inherited_bytes(&self) -> u64 {
        self.state.lock().inherited
    }

    /// Records a write that got too few copies.
    pub(super) fn add(&self, bytes: u64) {
        self.state.lock().written += bytes;
    }

    /// Sets the target that existing content is assumed to meet until the next pass.
    pub(crate) fn assume(&self, target: Target) {
        self.state.lock().checked = Some(target);
    }

    /// Whether content was written or last checked under a lower replica count.
    pub(super) fn has_count_risen(&self, now: &Target) -> bool {
        self.state.lock().checked.as_ref().is_some_and(|checked| checked.copies < now.copies)
    }

    /// Starts a repair pass. The result goes to [`Shortfall::finish_pass`].
    pub(super) fn begin_pass(&self) -> u64 {
        self.state.lock().written
    }

    /// Records the result of a pass. Writes since it began stay counted.
    pub(super) fn finish_pass(&self, began: u64, target: Target, left: u64, inherited: u64) {
        let mut state = self.state.lock();
        *state = State { checked: Some(target), left, written: state.written.saturating_sub(began), inherited };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(data_members: &[u64], copies: usize) -> Target {
        Target { data_members: data_members.iter().copied().map(MemberId).collect(), copies }
    }

    #[test]
    fn all_content_counts_until_a_pass_has_verified_a_stricter_target() {
        let shortfall = Shortfall::default();
        shortfall.assume(target(&[], 1));
        assert_eq!(shortfall.own_bytes(&target(&[], 0)), Some(0));
        assert_eq!(shortfall.own_bytes(&target(&[], 1)), None);
        assert_eq!(shortfall.own_bytes(&target(&[2], 1)), None, "the first member has joined");
        shortfall.finish_pass(shortfall.begin_pass(), target(&[2], 1), 0, 0);
        assert_eq!(shortfall.own_bytes(&target(&[2, 3], 1)), Some(0), "another member needs no copy");
        assert_eq!(shortfall.own_bytes(&target(&[2, 3], 2)), None, "more copies are required");
        assert_eq!(shortfall.own_bytes(&target(&[3], 1)), None, "the member with the copies has gone");
    }

    #[test]
    fn writes_during_a_pass_stay_counted() {
        let (shortfall, now) = (Shortfall::default(), target(&[2], 1));
        shortfall.add(100);
        assert_eq!(shortfall.own_bytes(&now), Some(100));
        let pass = shortfall.begin_pass();
        shortfall.add(7);
        shortfall.finish_pass(pass, now.clone(), 30, 0);
        assert_eq!(shortfall.own_bytes(&now), Some(37));
    }
}
