//! Takes what git has *checked out* out of the steps of a path, if the commits stay.
//!
//! A step may hold both a checkout and the agent's own edit. So the checkout's change is merged into the step's target,
//! as a rebase would do. If the agent pulls line 8 and then edits line 2, the step leads from "2 and 8" to "neither".
//! With the pull merged in, it leads to "8". A step that is nothing but the checkout then changes nothing.

use nexus_kernel::model::FileKind;

use super::steps::Step;
use super::version::Version;
use crate::rules::git::checkouts::{Committed, Update};
use crate::rules::text::merge_with_markers;

/// What a step leads to once an update is left in place. `None` stands for no file.
type NewTarget<V> = Option<V>;

impl Committed {
    /// Whether a version of the working file is what the commit has at its path.
    fn is<V: Version>(&self, version: Option<&V>) -> bool {
        match (self, version) {
            (Committed::Nothing, version) => version.is_none(),
            (Committed::Directory, Some(version)) => version.is_dir(),
            (Committed::File(bytes), Some(version)) => version.bytes(bytes.len() as u64).as_ref() == Some(bytes),
            (_, None) => false,
        }
    }

    fn text(&self) -> Option<&[u8]> {
        match self {
            Committed::File(bytes) if !bytes.contains(&0) => Some(bytes),
            _ => None,
        }
    }
}

/// Returns a text with the change from `old` to `new` merged in, unless they conflict.
fn carry_over(old: &Committed, new: &Committed, text: &[u8]) -> Option<Vec<u8>> {
    let merged = merge_with_markers(old.text()?, text, new.text()?);
    merged.conflicts.is_empty().then_some(merged.text)
}

impl Update {
    /// Returns a text with this update merged in, unless they conflict.
    fn merge_into(&self, text: &[u8]) -> Option<Vec<u8>> {
        carry_over(&self.before, &self.after, text)
    }

    /// Chooses among some numbered steps, newest first, the one that has brought this update. Returns its number and its
    /// new target. The better evidence comes first, since a step that has written some of the update's lines fits it in part.
    fn best_fit<V: Version>(&self, steps: &[(usize, &Step<V>)]) -> Option<(usize, NewTarget<V>)> {
        let oldest = |fit: &dyn Fn(&Step<V>) -> Option<NewTarget<V>>| {
            steps.iter().rev().find_map(|(at, step)| Some((*at, fit(step)?)))
        };
        oldest(&|step| self.target_in(step).filter(|_| self.is_new_in(step)))
            .or_else(|| oldest(&|step| self.target_from_start(step)))
            .or_else(|| oldest(&|step| self.target_in(step)))
            // Almost any step fits this way, and an older one usually lies before the commits.
            .or_else(|| steps.iter().find_map(|(at, step)| Some((*at, self.target_among_commits(step)?))))
    }

    /// Whether a step has found nothing of this update in place.
    fn is_new_in<V: Version>(&self, step: &Step<V>) -> bool {
        let found = step.target.as_ref().and_then(V::text);
        // Taking the update out of a text changes nothing if the text has none of it.
        let lacks_update = |found: Vec<u8>| carry_over(&self.after, &self.before, &found) == Some(found);
        self.before.is(step.target.as_ref()) || found.is_some_and(lacks_update)
    }

    /// If a step has visibly brought this update, returns the target that leaves it in place.
    fn target_in<V: Version>(&self, step: &Step<V>) -> Option<NewTarget<V>> {
        let is_result = self.after.is(step.base.as_ref());
        // With a filter such as Git LFS, the bytes differ from the commit's, so only git's index identifies the file.
        let is_filtered = !is_result && step.base.as_ref().is_some_and(|left| Some(left.stat()) == self.indexed);
        // The step is nothing but the checkout, so it is made to lead to where it starts.
        if is_result && self.before.is(step.target.as_ref()) || is_filtered && self.is_certain {
            return Some(step.base.clone());
        }
        let left = step.base.as_ref()?.text()?;
        let found = step.target.as_ref()?;
        let old = found.text()?;
        let new = self.merge_into(&old)?;
        // The update changes what the step found, but not what it left, so it arrived during the step.
        (new != old && self.merge_into(&left)? == left).then(|| Some(found.with_bytes(new)))
    }

    /// Like [`Update::target_in`], if the step has also committed an edit of the update's lines before it, or has changed them
    /// again. The target keeps what was uncommitted when the step began.
    fn target_among_commits<V: Version>(&self, step: &Step<V>) -> Option<NewTarget<V>> {
        let found = step.target.as_ref().filter(|_| self.is_certain && step.point == self.point)?;
        let old = found.text()?;
        let mut starts = std::iter::once(&self.before).chain(&self.earlier);
        let new = starts.find_map(|start| carry_over(start, &self.after, &old))?;
        (new != old).then(|| Some(found.with_bytes(new)))
    }

    /// If a step began where this update did, returns the target that leaves the update in place. The agent has gone on to
    /// change the same lines, or a file that is no text.
    fn target_from_start<V: Version>(&self, step: &Step<V>) -> Option<NewTarget<V>> {
        if !self.is_certain || !self.before.is(step.target.as_ref()) {
            return None;
        }
        match &self.after {
            Committed::Nothing => Some(None),
            Committed::Directory => None,
            Committed::File(bytes) => {
                let like = step.target.iter().chain(&step.base).find(|file| file.kind() == FileKind::Regular)?;
                Some(Some(like.with_bytes(bytes.clone())))
            }
        }
    }
}

/// Drops the updates that leave a version and come back to it within one step. If the agent commits an edit, switches to
/// another branch and returns, the return must not count as having brought that edit.
fn without_round_trips<'a, V>(steps: &[Step<V>], mut updates: &'a [Update]) -> Vec<&'a Update> {
    let mut rest = Vec::new();
    while let Some((last, earlier)) = updates.split_last() {
        let is_one_step = steps.iter().filter(|step| step.point == last.point).count() <= 1;
        let start = earlier.iter().rposition(|one| is_one_step && one.point == last.point && one.before == last.after);
        updates = match start {
            // The round trip consists of the updates from `start` to `last`.
            Some(start) => earlier.get(..start).unwrap_or(earlier),
            None => {
                rest.push(last);
                earlier
            }
        };
    }
    rest.reverse();
    rest
}

/// Changes the steps of a path, which come newest first, so that they leave some updates in place. Those come oldest first.
/// Returns whether any step has changed.
///
/// An update that fits no step counts as written, as when `git checkout -f` has overwritten somebody's edit of its lines.
pub fn keep_updates<V: Version>(steps: &mut [Step<V>], updates: &[Update]) -> bool {
    let mut is_any_kept = false;
    // No update lies in an earlier step than the update before it.
    let mut remaining = steps.len();
    for update in without_round_trips(steps, updates) {
        let is_candidate = |(_, step): &(usize, &Step<V>)| !step.is_of_revert && step.point <= update.point;
        let candidates = Vec::from_iter(steps.iter().enumerate().take(remaining).filter(is_candidate));
        // Git writes the reflog last, so the files may belong to an earlier point.
        let mut by_point = candidates.chunk_by(|(_, one), (_, next)| one.point == next.point);
        if let Some((at, target)) = by_point.find_map(|of_point| update.best_fit(of_point))
            && let Some(step) = steps.get_mut(at)
        {
            step.target = target;
            remaining = at + 1;
            is_any_kept = true;
        }
    }
    is_any_kept
}
