//! Carries the steps of one path over to its current state.

use nexus_history::plain::{MarkedText, merge_with_markers};
use nexus_history::{ConflictKind, Side};

use super::file::{File, is_same, is_unchanged};
use super::steps::Step;
use crate::record::Version;

/// How conflicts are settled.
#[derive(Clone, Copy, Default)]
pub struct Policy {
    pub prefer: Option<Side>,
    pub markers: bool,
}

/// What becomes of a path.
#[derive(Default)]
pub struct Outcome {
    pub now: Option<File>,
    pub result: Option<File>,
    /// How many of its steps are part of the result.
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
}

impl Outcome {
    pub fn unchanged(now: Option<File>) -> Outcome {
        Outcome { result: now.clone(), now, ..Outcome::default() }
    }

    pub fn is_change(&self) -> bool {
        !is_unchanged(self.now.as_ref(), self.result.as_ref())
    }

    /// Whether a conflict is left for the user.
    pub fn is_blocked(&self) -> bool {
        self.conflict.is_some() && !self.is_resolved
    }

    /// Leaves the path as it is, because of a conflict elsewhere.
    pub fn refuse(&mut self, kind: ConflictKind, policy: Policy) {
        let is_resolved = policy.prefer.is_some();
        *self = Outcome {
            conflict: Some(kind),
            is_resolved,
            marked: self.marked.take(),
            ..Outcome::unchanged(self.now.take())
        };
    }
}

/// Takes the steps in order, up to the first conflict.
pub fn carry(now: Option<File>, steps: &[Step], policy: Policy) -> Outcome {
    let mut outcome = Outcome::unchanged(now);
    for step in steps {
        if let Err(kind) = take(&mut outcome, step, policy) {
            outcome.conflict = Some(kind);
            outcome.is_resolved = policy.prefer.is_some();
            if policy.prefer == Some(Side::Theirs) {
                outcome.result = step.target.clone();
            }
            break;
        }
        outcome.taken += 1;
    }
    outcome
}

fn take(outcome: &mut Outcome, step: &Step, policy: Policy) -> Result<(), ConflictKind> {
    let Step { base, target, is_mixed } = step;
    if *is_mixed {
        return Err(ConflictKind::BothChanged);
    }
    if is_unchanged(base.as_ref(), target.as_ref()) {
        return Ok(());
    }
    let state = outcome.result.as_ref();
    let is_as_base = is_same(state, base.as_ref());
    let next = match (state, base, target) {
        (Some(state), Some(base), Some(target))
            if state.version.kind() == base.version.kind() && base.version.kind() == target.version.kind() =>
        {
            let state = state.clone();
            Some(combine(outcome, &state, base, target, policy).inspect(|_| outcome.is_combined |= !is_as_base)?)
        }
        // A directory's mode does not keep it from being removed.
        (Some(state), Some(base), _) if state.is_dir() && base.is_dir() => target.clone(),
        _ if is_as_base => target.clone(),
        _ if is_same(state, target.as_ref()) => return Ok(()),
        (Some(state), _, Some(target)) if state.is_dir() && target.is_dir() => return Ok(()),
        (Some(state), _, Some(target)) if state.is_dir() || target.is_dir() => {
            return Err(ConflictKind::FileAndDirectory);
        }
        (Some(state), None, Some(target)) if state.size().is_some() => {
            let state = state.clone();
            Some(combine(outcome, &state, &File::of_bytes(Vec::new(), &target.version), target, policy)?)
        }
        (Some(_), _, Some(_)) => return Err(ConflictKind::BothChanged),
        _ => return Err(ConflictKind::ChangedAndDeleted),
    };
    if next.as_ref().is_some_and(|next| !next.is_complete()) {
        outcome.is_lost = true;
        return Err(ConflictKind::ChangedAndDeleted);
    }
    outcome.result = next;
    Ok(())
}

/// Merges the attributes and the content of files of one kind.
fn combine(
    outcome: &mut Outcome,
    state: &File,
    base: &File,
    target: &File,
    policy: Policy,
) -> Result<File, ConflictKind> {
    fn pick<T: PartialEq + Clone>(state: &T, base: &T, target: &T) -> Result<T, ConflictKind> {
        match (state == base, target == base || target == state) {
            (true, _) => Ok(target.clone()),
            (_, true) => Ok(state.clone()),
            _ => Err(ConflictKind::BothChanged),
        }
    }
    let [ours, old, theirs] = [state, base, target].map(|file| &file.version);
    let attributes = Version {
        mode: pick(&ours.mode, &old.mode, &theirs.mode)?,
        uid: pick(&ours.uid, &old.uid, &theirs.uid)?,
        gid: pick(&ours.gid, &old.gid, &theirs.gid)?,
        xattrs: pick(&ours.xattrs, &old.xattrs, &theirs.xattrs)?,
        ..ours.clone()
    };
    let with_content = |file: &File| File {
        version: Version { content: file.version.content.clone(), mtime: file.version.mtime, ..attributes.clone() },
        source: file.source.clone(),
    };
    if base.is_unchanged_content(target) {
        return Ok(with_content(state));
    }
    if state.has_same_content(base) {
        return Ok(with_content(target));
    }
    if state.has_same_content(target) {
        return Ok(with_content(state));
    }
    let [Some(ours), Some(old), Some(theirs)] = [state, base, target].map(File::text) else {
        return Err(ConflictKind::BothChanged);
    };
    let merged = merge_with_markers(&old, &ours, &theirs);
    let result = File::of_bytes(merged.text.clone(), &attributes);
    if merged.conflicts.is_empty() {
        return Ok(result);
    }
    outcome.marked = Some(merged);
    if policy.markers { Ok(result) } else { Err(ConflictKind::BothChanged) }
}
