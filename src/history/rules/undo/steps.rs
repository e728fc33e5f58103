//! Carries the steps of one path over to its current state, as `git revert` does with commits.
//!
//! For example, the agent changes line 2 of a file, the owner changes line 28, and the agent deletes the file. The newer
//! step brings the file back with both changes. The older one finds that the file is not as the agent left it, and so takes
//! out line 2 by a three-way merge. The merge of a branch is one step too, from what the branch found to what it has.

use nexus_kernel::model::FileKind;

use super::version::{Version, is_dir, is_same, is_unchanged};
use crate::rules::attributes::{is_privileged, merge_attributes};
use crate::rules::text::{MarkedText, has_markers, merge_with_markers};
use crate::{ConflictKind, Side};

/// A change to carry over to the current state of a path. `None` stands for no file.
#[derive(Clone)]
pub struct Step<V> {
    /// In an undo, what the run left.
    pub base: Option<V>,
    /// In an undo, what the run found.
    pub target: Option<V>,
    pub doubt: Option<Doubt>,
    /// Its place in the back end's record.
    pub sequence: u64,
    /// The part of the run, counted as for all other paths.
    pub point: u32,
    /// The file was written, and not replaced.
    pub is_in_place: bool,
    /// It takes back a revert (the undo of one step or of some hunks). That brings back a change of the agent's, which
    /// an older step then removes again.
    pub is_of_revert: bool,
}

/// Why a step may destroy the work of others although the path is as its base.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// It holds changes of others too.
    Mixed,
    /// The base is newer than the branch, which may have worked from an older version.
    LateBase,
    /// Others have renamed the file that it deletes.
    Renamed,
}

impl<V: Version> Step<V> {
    pub fn new(base: Option<V>, target: Option<V>) -> Step<V> {
        Step { base, target, doubt: None, sequence: 0, point: 0, is_in_place: false, is_of_revert: false }
    }

    pub fn is_change(&self) -> bool {
        self.doubt == Some(Doubt::Mixed) || !is_unchanged(self.base.as_ref(), self.target.as_ref())
    }
}

/// The state that the steps of a path start from.
pub fn base_of<V>(steps: &[Step<V>]) -> Option<&V> {
    steps.first()?.base.as_ref()
}

/// The state that the steps of a path lead to.
pub fn target_of<V>(steps: &[Step<V>]) -> Option<&V> {
    steps.last()?.target.as_ref()
}

/// How conflicts are settled.
#[derive(Clone, Copy, Default)]
pub struct Policy {
    pub prefer: Option<Side>,
    pub markers: bool,
    /// A step that conflicts is taken all the same, and that is no conflict.
    pub force: bool,
}

impl Policy {
    pub fn takes_theirs(self) -> bool {
        self.force || self.prefer == Some(Side::Theirs)
    }
}

/// What becomes of a path.
pub struct Outcome<V> {
    pub now: Option<V>,
    pub result: Option<V>,
    /// How many of its steps are part of the result. `usize::MAX` stands for all.
    pub taken: usize,
    pub conflict: Option<ConflictKind>,
    /// The policy has settled the conflict.
    pub is_resolved: bool,
    /// The result has parts of both sides.
    pub is_combined: bool,
    /// The text with its conflicts, if it has any. With the policy `markers`, it is the result.
    pub marked: Option<MarkedText>,
    /// The content of the target is not known any more.
    pub is_lost: bool,
    /// Nobody needs to hear of a conflict.
    pub is_quiet: bool,
    /// The path that has the file now.
    pub moved_from: Option<Vec<u8>>,
}

impl<V> Default for Outcome<V> {
    fn default() -> Outcome<V> {
        Outcome {
            now: None,
            result: None,
            taken: 0,
            conflict: None,
            is_resolved: false,
            is_combined: false,
            marked: None,
            is_lost: false,
            is_quiet: false,
            moved_from: None,
        }
    }
}

impl<V: Version> Outcome<V> {
    pub fn unchanged(now: Option<V>) -> Outcome<V> {
        Outcome { result: now.clone(), now, ..Outcome::default() }
    }

    pub fn is_change(&self) -> bool {
        !is_unchanged(self.now.as_ref(), self.result.as_ref())
    }

    /// Whether a conflict is left for the user.
    pub fn is_blocked(&self) -> bool {
        self.conflict.is_some() && !self.is_resolved && !self.is_quiet
    }

    /// Whether the result took neither a conflict nor a merge with the changes of others.
    pub fn is_clean(&self) -> bool {
        self.conflict.is_none() && !self.is_combined
    }

    /// Gives the path this state, with which its steps are done.
    pub fn set(&mut self, result: Option<V>) {
        *self = Outcome { now: self.now.take(), result, taken: usize::MAX, ..Outcome::default() };
    }

    /// Leaves the path as it is, with which its steps are done.
    pub fn pass(&mut self) {
        self.set(self.now.clone());
    }

    /// Leaves the path as it is, and its steps for later.
    pub fn hold(&mut self) {
        *self = Outcome { is_quiet: self.is_quiet, ..Outcome::unchanged(self.now.take()) };
    }

    pub fn report(&mut self, kind: ConflictKind, policy: Policy) {
        self.conflict = Some(kind);
        self.is_resolved = policy.prefer.is_some();
    }
}

/// Takes the steps in order, up to the first conflict. With `force`, it stops only at a target whose content is lost.
///
/// A *chain* is a series of steps with no change of others between them. It is first tried as one step, so that its
/// intermediate states cause no conflict. If the agent changes a line and changes it back, and the owner then edits
/// that line, each step would conflict, but the chain changes nothing.
pub fn carry<V: Version>(now: Option<V>, steps: &[Step<V>], policy: Policy) -> Outcome<V> {
    let mut outcome = Outcome::unchanged(now);
    // The end of the chain of steps that was last tried as one. If that has failed, its steps are taken one by one.
    let mut chain_end = 0;
    // The outcome before the first chain that takes back a revert. A conflict falls back to it.
    let mut before_revert = None;
    while let Some((step, later)) = steps.get(outcome.taken..).and_then(<[Step<V>]>::split_first) {
        if outcome.taken >= chain_end {
            let chain =
                steps.get(outcome.taken..).and_then(|rest| rest.chunk_by(is_unbroken).next()).unwrap_or_default();
            chain_end = outcome.taken + chain.len();
            if before_revert.is_none() && chain.iter().any(|one| one.is_of_revert) {
                let Outcome { taken, is_combined, .. } = outcome;
                before_revert =
                    Some(Outcome { result: outcome.result.clone(), taken, is_combined, ..Outcome::default() });
            }
            // A chain that ends without a file is taken step by step if more follow, to detect a replacement below.
            if let [_, .., last] = chain
                && (last.target.is_some() || chain_end == steps.len())
                && apply_step(&mut outcome, &Step { target: last.target.clone(), ..step.clone() }, policy).is_ok()
            {
                outcome.taken = chain_end;
                continue;
            }
        }
        // A file that goes and comes again has been replaced. As one step, that can be merged with an edit.
        let next = later.first().filter(|next| step.target.is_none() && next.base.is_none() && next.doubt.is_none());
        let step = &Step { target: next.unwrap_or(step).target.clone(), ..step.clone() };
        if let Err(kind) = apply_step(&mut outcome, step, policy) {
            outcome.is_lost = step.target.as_ref().is_some_and(|target| !target.is_complete());
            // No policy can take a target whose content is not known any more.
            if policy.takes_theirs() && !outcome.is_lost {
                outcome.result = step.target.clone();
                outcome.is_combined = false;
            }
            if !policy.force || outcome.is_lost {
                // The steps so far may have brought back a change that the user had reverted, so they are dropped too.
                if let Some(earlier) = before_revert {
                    outcome = Outcome { now: outcome.now, is_lost: outcome.is_lost, ..earlier };
                }
                outcome.report(kind, policy);
                break;
            }
        }
        outcome.taken += if next.is_some() { 2 } else { 1 };
    }
    outcome
}

/// Whether `next` starts where `step` ends, so that nobody else has changed the path between them.
fn is_unbroken<V: Version>(step: &Step<V>, next: &Step<V>) -> bool {
    step.doubt.or(next.doubt).is_none() && is_unchanged(step.target.as_ref(), next.base.as_ref())
}

/// Applies one step to `outcome.result`, which a conflict leaves as it is.
fn apply_step<V: Version>(outcome: &mut Outcome<V>, step: &Step<V>, policy: Policy) -> Result<(), ConflictKind> {
    if !step.is_change() {
        return Ok(());
    }
    let Step { base, target, .. } = step;
    let keeps_content = || base.as_ref().zip(target.as_ref()).is_some_and(|(old, new)| old.is_unchanged_content(new));
    let base = match step.doubt {
        Some(Doubt::Mixed) => return Err(ConflictKind::BothChanged),
        Some(Doubt::Renamed) => return Err(ConflictKind::ChangedAndDeleted),
        // Others had deleted the file before the branch wrote it.
        Some(Doubt::LateBase) if base.is_none() && outcome.result.is_none() && !is_dir(target) => {
            return Err(ConflictKind::ChangedAndDeleted);
        }
        // The true base is not known, so the two sides have nothing in common.
        Some(Doubt::LateBase) if outcome.result.is_some() && !keeps_content() => &None,
        Some(Doubt::LateBase) | None => base,
    };
    let state = outcome.result.as_ref();
    let is_as_base = is_same(state, base.as_ref());
    let next = match (state, base, target) {
        (Some(state), Some(base), Some(target)) if state.kind() == base.kind() && base.kind() == target.kind() => {
            let state = state.clone();
            let combined = combine(outcome, &state, base, target, policy)?;
            outcome.is_combined |= !is_as_base;
            Some(combined)
        }
        // A directory's mode does not keep it from being removed.
        (Some(state), Some(base), _) if state.is_dir() && base.is_dir() => target.clone(),
        _ if is_as_base => target.clone(),
        // The path already is what the step leads to.
        _ if is_same(state, target.as_ref()) => return Ok(()),
        (Some(state), _, Some(target)) if state.is_dir() && target.is_dir() => return Ok(()),
        (Some(state), _, Some(target)) if state.is_dir() || target.is_dir() => {
            return Err(ConflictKind::FileAndDirectory);
        }
        // Both sides have created the file, so they are merged with an empty file as their base.
        (Some(state), None, Some(target)) if [state, target].iter().all(|file| file.stat().size_bytes > 0) => {
            let state = state.clone();
            Some(combine(outcome, &state, &target.with_bytes(Vec::new()), target, policy)?)
        }
        (Some(_), _, Some(_)) => return Err(ConflictKind::BothChanged),
        _ => return Err(ConflictKind::ChangedAndDeleted),
    };
    // Too little is known of this version to create it.
    if next.as_ref().is_some_and(|next| !next.is_complete()) {
        return Err(ConflictKind::ChangedAndDeleted);
    }
    outcome.result = next;
    Ok(())
}

/// Merges the attributes and the content of files of one kind.
fn combine<V: Version>(
    outcome: &mut Outcome<V>,
    state: &V,
    base: &V,
    target: &V,
    policy: Policy,
) -> Result<V, ConflictKind> {
    let [ours, old, theirs] = [state, base, target].map(V::attributes);
    let attributes = merge_attributes(&old, &ours, &theirs).ok_or(ConflictKind::BothChanged)?;
    let is_privileged = state.kind() == FileKind::Regular && is_privileged(&attributes);
    let content = if base.is_unchanged_content(target) {
        state.clone()
    } else if state.has_same_content(base) {
        target.clone()
    } else if state.has_same_content(target) {
        state.clone()
    } else if is_privileged {
        return Err(ConflictKind::BothChanged);
    } else {
        state.with_bytes(merge_lines(outcome, [state, base, target], policy)?)
    };
    let result = content.with_attributes(attributes);
    // Privileges that one side granted must not reach the other side's content or owner.
    if is_privileged && ![state, target].into_iter().any(|side| is_same(Some(side), Some(&result))) {
        return Err(ConflictKind::BothChanged);
    }
    Ok(result)
}

/// Merges the texts `[ours, base, theirs]`. Stores a conflict in `outcome.marked`, whether or not it fails.
fn merge_lines<V: Version>(outcome: &mut Outcome<V>, sides: [&V; 3], policy: Policy) -> Result<Vec<u8>, ConflictKind> {
    let [Some(ours), Some(old), Some(theirs)] = sides.map(V::text) else { return Err(ConflictKind::BothChanged) };
    let merged = merge_with_markers(&old, &ours, &theirs);
    if merged.conflicts.is_empty() {
        return Ok(merged.text);
    }
    let text = outcome.marked.insert(merged).text.clone();
    // Markers within earlier ones could not be told apart.
    if policy.markers && !has_markers(&ours) { Ok(text) } else { Err(ConflictKind::BothChanged) }
}
