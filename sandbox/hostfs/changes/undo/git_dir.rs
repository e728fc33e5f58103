//! Gives the rules for git the turns of a run, and writes their edits into the plan.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use nexus_history::ConflictKind;
use nexus_history::rules::git::checkouts::Checkouts;
use nexus_history::rules::git::index::INDEX;
use nexus_history::rules::git::layout::{Part, Reversal, Treatment, common_dir};
use nexus_history::rules::git::objects::{self, HashKind, Link, ObjectId, ObjectStore, Presence};
use nexus_history::rules::git::refs::{self, HEAD, PACKED_REFS};
use nexus_history::rules::git::reftable::{self, Sections, Stack};
use nexus_history::rules::git::revert::{Authorship, ChangedBy, GitOutcome, GitRevert};
use nexus_history::rules::path::{below, entries_below, is_within, join, lineage};
use nexus_history::rules::undo::{Policy, carry};
use nexus_history::rules::units::{self, RepositoryKind, Unit, UnitKind};
use nexus_history::rules::{Draft, FileStat, Files, Subtree};
use nexus_kernel::Result;

use super::turns::{self, Turn};
use super::whole;
use crate::changes::file::{File, is_dir, is_same};
use crate::changes::overlay::Overlay;
use crate::changes::plan::{Outcome, Plan};
use crate::changes::steps::{Step, base_of, target_of};
use crate::disk::split;
use crate::record::{Remainder, Store};
use crate::recorder::Recording;

/// A larger file of refs is not searched for pruned commits.
pub(super) const MAX_REFS_BYTES: u64 = 64 << 20;

/// A repository's own directory, or that of one of its submodules or further working trees.
struct GitDir {
    path: Vec<u8>,
    /// The paths that have steps and are in no inner git directory.
    paths: Vec<Vec<u8>>,
    /// The run has left a reftable that cannot be compared with the one that it found, because it has converted, deleted or
    /// damaged it. The tables are then reverted as files, all or none.
    has_replaced_reftable: bool,
}

/// Corrects the outcomes in a repository, and returns the refs that a later undo has to try again.
pub(super) fn revert(
    plan: &mut Plan<'_>,
    unit: &Unit,
    recording: &Recording<'_>,
    checkouts: &[Checkouts],
) -> Result<Vec<Remainder>> {
    let mut by_meaning = Vec::new();
    let mut new_dirs: Vec<Vec<u8>> = Vec::new();
    for dir in git_dirs(plan, unit)? {
        let steps = plan.changes.of(&dir.path);
        if new_dirs.iter().any(|outer| is_within(&dir.path, outer)) {
            continue;
        } else if !steps.is_empty() && !target_of(steps).is_some_and(File::is_dir) {
            whole::revert_directory(plan, &Unit { path: dir.path.clone(), ..unit.clone() })?;
            new_dirs.push(dir.path);
        } else if is_dir(&plan.at(&dir.path)?.result) {
            dir.revert_files(plan)?;
            by_meaning.push(dir);
        } else {
            dir.paths.iter().for_each(|path| plan.hold(path));
            plan.refuse(&dir.path, ConflictKind::ChangedAndDeleted)?;
        }
    }
    // All objects are back by now. Working trees come before their repository, which keeps the branches that they are on.
    let mut remainders = Vec::new();
    for dir in by_meaning.iter().rev() {
        if let Err(error) = dir.restore_pruned(plan, recording.store) {
            tracing::warn!("cannot bring back the commits that git has pruned: {error}");
        }
        remainders.extend(dir.revert_state(plan, &recording.record().remainders, checkouts)?);
    }
    Ok(remainders)
}

/// Returns the git directories of a unit that have steps, outer ones first.
fn git_dirs(plan: &Plan<'_>, unit: &Unit) -> Result<Vec<GitDir>> {
    let sides: [&dyn Files; 2] = [plan.tree, &plan.changes.targets(plan.tree)];
    let mut dirs = BTreeMap::from([(unit.path.clone(), Vec::new())]);
    for path in plan.paths_of(unit) {
        let mut innermost = &*unit.path;
        for dir in lineage(&path).into_iter().filter(|dir| dir.len() > unit.path.len()) {
            let inner = below(dir, innermost).unwrap_or_default();
            let is_module = || sides.iter().any(|side| matches!(units::repository_at(*side, dir), Ok(Some(_))));
            if dirs.contains_key(dir) || split(inner).0 == b"worktrees" || inner.starts_with(b"modules/") && is_module()
            {
                innermost = dir;
            }
        }
        dirs.entry(innermost.to_vec()).or_default().push(path.clone());
    }
    Ok(dirs.into_iter().map(|(path, paths)| GitDir::new(plan, path, paths)).collect())
}

/// Whether nobody but the run has changed a path since the run first did.
fn is_untouched(plan: &Plan<'_>, path: &[u8]) -> bool {
    let mut state = plan.outcomes.get(path).and_then(|outcome| outcome.now.as_ref());
    for step in plan.changes.of(path) {
        if step.doubt.is_some()
            || !is_same(state, step.base.as_ref())
            || !step.target.as_ref().is_none_or(File::is_complete)
        {
            return false;
        }
        state = step.target.as_ref();
    }
    true
}

impl GitDir {
    fn new(plan: &Plan<'_>, path: Vec<u8>, paths: Vec<Vec<u8>>) -> GitDir {
        let dir = GitDir { path, paths, has_replaced_reftable: false };
        let list = join(&dir.path, reftable::LIST);
        let is_readable =
            |state| Stack::read(&Subtree { files: &Overlay::of(&state, None), dir: &dir.path }, Sections::Refs).is_ok();
        let has_replaced_reftable = turns::split(plan.changes, &dir.ref_files())
            .iter()
            .any(|turn| turn.0.contains_key(&*list) && !(is_readable(turn.found()) && is_readable(turn.left())));
        GitDir { has_replaced_reftable, ..dir }
    }

    fn inner<'p>(&self, path: &'p [u8]) -> &'p [u8] {
        below(path, &self.path).unwrap_or_default()
    }

    fn paths_of(&self, part: Part) -> Vec<Vec<u8>> {
        self.paths.iter().filter(|path| Part::of(self.inner(path)) == part).cloned().collect()
    }

    /// The directory that has its objects.
    fn main(&self) -> &[u8] {
        common_dir(&self.path)
    }

    /// The files with refs that are reverted by their meaning.
    fn ref_files(&self) -> Vec<Vec<u8>> {
        let mut files = self.paths_of(Part::Ref);
        if !self.has_replaced_reftable {
            files.extend(self.paths_of(Part::Reftable));
        }
        files
    }

    /// Whether others have committed, or checked something out, since the run began.
    fn has_head_moved(&self, plan: &Plan<'_>) -> bool {
        let is_touched = |name: &[u8]| !is_untouched(plan, &join(&self.path, name));
        if !is_touched(reftable::LIST) {
            return is_touched(HEAD) || is_touched(refs::HEAD_LOG);
        }
        // Any ref changes the list, so only the log of `HEAD` can tell.
        let files = self.ref_files();
        let left = turns::split(plan.changes, &files).last().map(Turn::left).unwrap_or_default();
        let log_in = |files: &dyn Files| refs::read_log(&Subtree { files, dir: &self.path }, HEAD);
        log_in(&Overlay::of(&left, None)) != log_in(plan.tree)
    }

    /// Plans all but the refs and the index.
    fn revert_files(&self, plan: &mut Plan<'_>) -> Result<()> {
        let was_deleted = plan.at(&self.path)?.now.is_none();
        let has_head_moved = !plan.policy.force && !was_deleted && self.has_head_moved(plan);
        for path in &self.paths {
            let steps = plan.changes.of(path);
            let part = Part::of(self.inner(path));
            let outcome = plan.at(path)?;
            let reversal = match (base_of(steps), target_of(steps)) {
                _ if part == Part::Derived && was_deleted => continue,
                _ if part == Part::Reftable && self.has_replaced_reftable => continue,
                (Some(left), Some(found)) if left.is_dir() && found.is_dir() => continue,
                // Git only touches an object that it would write again.
                (Some(_), Some(_)) if outcome.now.is_none() || !steps.iter().any(Step::is_change) => Reversal::SetTime,
                (Some(_), Some(_)) => Reversal::Rewrite,
                (None, Some(found)) if found.is_dir() => Reversal::AddDirectory,
                (None, Some(_)) => Reversal::AddFile,
                (_, None) => Reversal::Remove,
            };
            // A lock that is another file belongs to a git that is running now.
            let is_foreign_lock =
                part == Part::Lock && outcome.now.as_ref().map(File::stat) != base_of(steps).map(File::stat);
            match Treatment::of(self.inner(path), reversal, has_head_moved) {
                Treatment::Revert => {}
                Treatment::RevertQuietly if outcome.is_clean() && !is_foreign_lock => outcome.is_quiet = true,
                Treatment::Keep if outcome.is_change() => plan.refuse(path, ConflictKind::BothChanged)?,
                Treatment::RevertQuietly | Treatment::Keep | Treatment::Skip => outcome.pass(),
            }
            let removed = steps.iter().filter(|step| step.is_change()).filter_map(|step| step.target.as_ref());
            if part == Part::Object
                && plan.at(path)?.result.is_none()
                && let Some(found) = removed.rev().find(|found| found.size().is_some() && found.is_complete())
            {
                plan.put(path, |_| found.clone())?;
            }
        }
        if self.has_replaced_reftable {
            let kind = UnitKind::Repository(RepositoryKind::Other);
            whole::revert_directory(plan, &Unit { kind, path: join(&self.path, b"reftable") })?;
        }
        Ok(())
    }

    /// Adds the commits that the run dropped and that git has pruned since, as far as their history is complete.
    fn restore_pruned(&self, plan: &mut Plan<'_>, store: &Store) -> objects::Result<()> {
        let result = plan.result();
        let repository = Subtree { files: &result, dir: self.main() };
        let mut ids = BTreeSet::new();
        for path in self.paths.iter().filter(|path| refs::holds_own_tips(self.inner(path))) {
            for step in plan.changes.of(path).iter().filter(|step| step.is_change()) {
                let text = step.target.as_ref().and_then(|found| found.bytes(MAX_REFS_BYTES));
                ids.extend(refs::own_tips_in(self.inner(path), &text.unwrap_or_default()));
            }
        }
        for turn in turns::split(plan.changes, &self.ref_files()) {
            let found = turn.found();
            let git_dir = Subtree { files: &Overlay::of(&found, None), dir: &self.path };
            if let Ok(stack) = Stack::read(&git_dir, Sections::RefsAndLogs) {
                ids.extend(refs::own_tips_of(&stack));
            }
        }
        let files = {
            let presence = Presence::in_repository(&repository);
            ids.retain(|id| presence.lacks(id));
            if ids.is_empty() {
                return Ok(());
            }
            let hash = HashKind::of(&repository)?;
            let packs = store.packs()?;
            let saved = ObjectStore::open(&packs, hash)?;
            let present = ObjectStore::open(&repository, hash)?;
            let mut missing = BTreeMap::new();
            for id in ids.iter().filter_map(|id| ObjectId::from_hex(hash, id)) {
                let tip = Vec::from_iter(saved.kind_of(&id)?.map(|kind| Link { id, kind }));
                missing.extend(
                    objects::missing_from(&saved, &present, tip).into_iter().flatten().map(|link| (link.id, link)),
                );
            }
            objects::pack_in_memory(&saved, &Vec::from_iter(missing.into_values()))?
        };
        for (name, content) in files {
            plan.put(&join(self.main(), format!("objects/pack/{name}").as_bytes()), |like| {
                File::of_bytes(content, like)
            })?;
        }
        Ok(())
    }

    /// Plans the refs and the index.
    fn revert_state(
        &self,
        plan: &mut Plan<'_>,
        earlier: &[Remainder],
        checkouts: &[Checkouts],
    ) -> Result<Option<Remainder>> {
        let ref_files = self.ref_files();
        let index = join(&self.path, INDEX);
        let outcome = match self.apply_rules(plan, &ref_files, earlier, checkouts) {
            Ok(outcome) => outcome,
            Err(error) => {
                let Some(problem) = refs::describe_unreadable(&error) else { return Err(error) };
                self.take_ref_outcomes(plan);
                plan.hold(&index);
                plan.note(&self.path, problem.into());
                return plan.report(&self.path, ConflictKind::BothChanged).map(|()| None);
            }
        };
        // Where the bytes that the run found mean the same, they come back exactly.
        let exact = |plan: &Plan<'_>, path: &[u8]| -> Result<Outcome> {
            Ok(Outcome {
                is_quiet: true,
                ..carry(File::now(plan.tree, path)?, plan.changes.of(path), Policy::default())
            })
        };
        if !outcome.keeps_index && is_untouched(plan, &index) {
            plan.outcomes.insert(index.clone(), exact(plan, &index)?);
        }
        let kept: Vec<_> = outcome.kept().filter(|name| *name != INDEX).collect();
        if kept.is_empty() && ref_files.iter().all(|path| is_untouched(plan, path)) {
            let refs_of = |plan: &Plan<'_>| refs::read(&Subtree { files: &plan.result(), dir: &self.path });
            let wanted = refs_of(plan);
            let by_meaning = self.take_ref_outcomes(plan);
            for path in &ref_files {
                plan.outcomes.insert(path.clone(), exact(plan, path)?);
            }
            if refs_of(plan) != wanted {
                plan.outcomes.extend(by_meaning);
            }
        }
        for name in outcome.kept() {
            let path = join(&self.path, name);
            plan.report(&path, ConflictKind::BothChanged)?;
            plan.at(&path)?.taken = 0;
        }
        if kept.is_empty() {
            return Ok(None);
        }
        let sequences = || ref_files.iter().flat_map(|path| plan.changes.of(path)).map(|step| step.sequence);
        let Some((first, last)) = sequences().min().zip(sequences().max()) else {
            return Ok(None);
        };
        // A turn makes sense only whole, so all stay on record.
        for path in &ref_files {
            plan.at(path)?.taken = 0;
        }
        let refs = kept.iter().map(|name| join(&self.path, name)).collect();
        Ok(Some(Remainder { git_dir: self.path.clone(), sequences: first..=last, refs }))
    }

    fn take_ref_outcomes(&self, plan: &mut Plan<'_>) -> BTreeMap<Vec<u8>, Outcome> {
        let paths = entries_below(&plan.outcomes, &self.path).map(|(path, _)| path.clone());
        let parts: &[Part] = if self.has_replaced_reftable { &[Part::Ref] } else { &[Part::Ref, Part::Reftable] };
        let paths: Vec<_> = paths.filter(|path| parts.contains(&Part::of(self.inner(path)))).collect();
        paths.iter().filter_map(|path| plan.outcomes.remove_entry(path)).collect()
    }

    fn apply_rules(
        &self,
        plan: &mut Plan<'_>,
        ref_files: &[Vec<u8>],
        earlier: &[Remainder],
        checkouts: &[Checkouts],
    ) -> Result<GitOutcome> {
        let changes = plan.changes;
        let force = plan.policy.force;
        let plan = RefCell::new(plan);
        let now = PlannedDir { plan: &plan, dir: &self.path };
        let main = PlannedDir { plan: &plan, dir: self.main() };
        let objects = Presence::in_repository(&main);
        let packed_refs = join(&self.path, PACKED_REFS);
        let index = [join(&self.path, INDEX)];
        let mut outcome = GitOutcome::default();
        for turn in turns::split(changes, ref_files).iter().chain(&turns::split(changes, &index)).rev() {
            let is_of_index = index.iter().any(|index| turn.0.contains_key(&**index));
            let [mut found, mut left] = [turn.found(), turn.left()];
            // Release 0.2.0 recorded it only when it had changed.
            if let Some(before) = changes.of(&packed_refs).iter().find(|step| step.sequence < turn.sequence()) {
                for side in [&mut found, &mut left] {
                    side.entry(packed_refs.clone()).or_insert_with(|| before.base.clone().filter(File::is_complete));
                }
            }
            let remainder =
                earlier.iter().rfind(|it| it.git_dir == self.path && it.sequences.contains(&turn.sequence()));
            let rules = GitRevert {
                found: &Subtree { files: &Overlay::of(&found, None), dir: &self.path },
                left: &Subtree { files: &Overlay::of(&left, None), dir: &self.path },
                now: &now,
                objects: &objects,
                authors: &|name| Ok(authorship(turn, &join(&self.path, name))),
                force,
                path: &self.path,
                named: match remainder {
                    Some(remainder) if !is_of_index => remainder.refs.as_slice(),
                    _ => &[],
                },
                checkouts,
            };
            if is_of_index { rules.revert_index(&mut outcome)? } else { rules.revert_refs(&mut outcome)? }
        }
        for note in outcome.finish(&now)? {
            plan.borrow_mut().note(&self.path, note);
        }
        Ok(outcome)
    }
}

/// A version whose content is not known counts as somebody else's too, so that it is left alone.
fn authorship(turn: &Turn<'_>, path: &[u8]) -> Authorship {
    let Some(step) = turn.0.get(path).filter(|step| step.is_change()) else { return Authorship::default() };
    let others = step.doubt.is_some() || !step.base.iter().chain(&step.target).all(File::is_complete);
    let by = ChangedBy { agent: true, others };
    Authorship { found: by, left: by }
}

/// A directory of a plan's result.
pub(crate) struct PlannedDir<'a, 'p, 't> {
    pub plan: &'a RefCell<&'p mut Plan<'t>>,
    pub dir: &'a [u8],
}

impl Files for PlannedDir<'_, '_, '_> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        self.plan.borrow().result().stat(&join(self.dir, path))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        self.plan.borrow().result().names_in(&join(self.dir, dir))
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        self.plan.borrow().result().read_at(&join(self.dir, path), offset, len)
    }
}

impl Draft for PlannedDir<'_, '_, '_> {
    fn put(&self, path: &[u8], content: &[u8]) -> Result<bool> {
        self.plan.borrow_mut().put(&join(self.dir, path), |like| File::of_bytes(content.to_vec(), like))
    }

    fn remove(&self, path: &[u8]) -> Result<bool> {
        let is_removable = self.exists(path)? && self.names_in(path)?.is_empty();
        if is_removable {
            self.plan.borrow_mut().at(&join(self.dir, path))?.set(None);
        }
        Ok(is_removable)
    }
}
