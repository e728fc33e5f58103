//! What the reference expects of diff, merge and restore.
//!
//! It predicts a restore, and a merge whose sides changed unrelated paths. For any other merge it checks weaker
//! invariants and adopts the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nexus::snapshots::{DiffRequest, MergeOptions, MergeReport, PathFilter, RestoreReport, Selector};

use crate::action::{Action, Outcome, merge_options};
use crate::common::Random;
use crate::common::model::{Id, Kind, Model};
use crate::reference::{Image, Reference, Snapshot, difference, is_same_inode, is_within, subtree};
use crate::system::System;

/// A merge or restore that is about to be made.
pub struct Change {
    action: Action,
    /// The timeline that it changes.
    timeline: String,
    /// The directory that it changes, and its state, unless it has been removed.
    home: Option<(Id, Image)>,
    dry_run: Option<MergeReport>,
    refusal: Option<&'static str>,
}

impl Change {
    pub fn prepare(system: &System, reference: &Reference, action: &Action) -> Option<Change> {
        let (timeline, place) = place(system, reference, action)?;
        let home = place.dir.map(|dir| (system.id(&timeline, dir), system.read(dir)));
        let is_blocked = |model: &Model, path: &str| {
            model.paths().iter().any(|(other, id)| !model.is_dir(*id) && is_within(path, other))
        };
        let (mut dry_run, mut refusal) = (None, None);
        match (action, &home) {
            (Action::Merge { name, prefer }, Some(_)) => {
                let options = MergeOptions { dry_run: true, ..merge_options(*prefer) };
                dry_run = Some(system.volume.snapshots().merge(name, &options).unwrap());
            }
            (Action::Merge { .. }, None) => refusal = Some("has been deleted"),
            (_, None) => {
                let path = format!("/{}", place.path.display());
                refusal = is_blocked(&reference.timelines[&timeline].model, &path).then_some("directory");
            }
            (Action::Restore { path: Some(path), .. }, Some((_, live))) => {
                let parent = format!("/{}", path.rsplit_once('/').map_or("", |(parent, _)| parent));
                refusal = is_blocked(&live.model, &parent).then_some("no longer a directory");
            }
            _ => {}
        }
        Some(Change { action: action.clone(), timeline, home, dry_run, refusal })
    }

    /// A part of the error that it must fail with.
    pub fn refusal(&self) -> Option<&'static str> {
        self.refusal
    }

    /// A restore creates a removed directory in a step of its own.
    pub fn is_one_step(&self) -> bool {
        self.home.is_some()
    }

    /// Checks the result, and updates the reference. Returns the kind of change that it was.
    pub fn verify(self, system: &System, reference: &mut Reference, outcome: &Outcome) -> &'static str {
        let home = system.id(&self.timeline, place(system, reference, &self.action).unwrap().1.dir.unwrap());
        let result = system.read(system.file(&self.timeline, 0)).model;
        let event = match (&self.action, outcome) {
            (Action::Merge { name, .. }, Outcome::Merged(report)) => {
                assert_eq!(Some(outline(report)), self.dry_run.as_ref().map(outline), "the dry run differs");
                self.verify_merge(system, reference, name, report, &subtree(&result, home))
            }
            (Action::Restore { snapshot, path }, Outcome::Restored(report)) => {
                self.verify_restore(system, reference, (snapshot, path.as_deref()), report, home)
            }
            _ => unreachable!(),
        };
        // Outside the directory, only hard links to its files may change.
        let before = reference.model(&self.timeline);
        let inside: BTreeSet<Id> = self
            .home
            .iter()
            .flat_map(|(id, old)| old.records.keys().copied().filter(|id| *id != 0).chain([*id]))
            .collect();
        let after: BTreeMap<_, _> = result.paths().into_iter().collect();
        for (path, id) in before.paths().into_iter().filter(|(_, id)| !inside.contains(id)) {
            let is_kept = after.get(&path) == Some(&id) && is_same_inode((before, id), (&result, id));
            assert!(is_kept, "{path} is outside the directory, and has changed");
        }
        if event != "conflict" {
            *before = result;
        }
        event
    }

    fn verify_merge(
        &self,
        system: &System,
        reference: &mut Reference,
        name: &str,
        report: &MergeReport,
        result: &Model,
    ) -> &'static str {
        let (ours, theirs) = (&self.home.as_ref().unwrap().1.model, reference.model(name).clone());
        let predicted = reference.fork(name).base.as_ref().and_then(|base| merge_unrelated(base, ours, &theirs));
        if let Some(predicted) = &predicted {
            assert!(report.conflicts.is_empty() && report.resolved.is_empty(), "a needless conflict: {report:?}");
            if let Some(text) = difference(predicted, result) {
                panic!("the merge is wrong:\n{text}\n{report:?}");
            }
        }
        if !report.conflicts.is_empty() {
            return "conflict";
        }
        for (path, id) in result.paths() {
            // Only text is merged line by line.
            if let Kind::File(bytes) = &result.inodes[&id].kind
                && bytes.contains(&0)
            {
                let mut sources = ours.inodes.values().chain(theirs.inodes.values());
                let is_known = sources.any(|inode| matches!(&inode.kind, Kind::File(other) if other == bytes));
                assert!(is_known, "{path} has content that neither side had");
            }
        }
        let again = system.volume.snapshots().merge(name, &MergeOptions { dry_run: true, ..merge_options(None) });
        assert_eq!(again.unwrap(), MergeReport::default(), "something is left to merge after {report:?}");
        reference.fork(name).base = Some(theirs);
        if let (Some(undo), Some((_, old))) = (report.undo.clone(), &self.home) {
            reference.snapshots.push(Snapshot {
                name: undo,
                timeline: self.timeline.clone(),
                image: Arc::new(old.clone()),
            });
        }
        match predicted {
            _ if report.changes.is_empty() && report.resolved.is_empty() => "empty merge",
            Some(_) => "predicted merge",
            None if report.resolved.is_empty() => "merge of related changes",
            None => "merge with resolved conflicts",
        }
    }

    fn verify_restore(
        &self,
        system: &System,
        reference: &mut Reference,
        (name, path): (&str, Option<&str>),
        report: &RestoreReport,
        home: Id,
    ) -> &'static str {
        let (saved, result) = (reference.snapshot(name).image.clone(), system.read(system.file(&self.timeline, home)));
        let path = path.map_or(String::new(), |path| format!("/{path}"));
        let (wanted, found) = (by_path(&saved.model), by_path(&result.model));
        let part = |model: &Model, paths: &BTreeMap<String, Id>| {
            subtree(model, *paths.get(&path).expect("the path was not restored"))
        };
        if let Some(text) = difference(&part(&saved.model, &wanted), &part(&result.model, &found)) {
            panic!("the restore is wrong:\n{text}");
        }
        for (other, id) in wanted.iter().filter(|(other, id)| is_within(other, &path) && !saved.model.is_dir(**id)) {
            assert_eq!(saved.records[id].mtime, result.records[&found[other]].mtime, "the mtime of {other}");
        }
        if let Some((_, old)) = &self.home {
            // Other paths stay, unless they are hard links of what was restored.
            let old_paths = by_path(&old.model);
            let restored: BTreeSet<_> =
                old_paths.iter().filter(|(other, _)| is_within(other, &path)).map(|(_, id)| id).collect();
            for (other, id) in old_paths.iter().filter(|(_, id)| !restored.contains(id)) {
                let is_kept =
                    found.get(other).is_some_and(|new| is_same_inode((&old.model, *id), (&result.model, *new)));
                assert!(is_kept, "{other} was not to be restored, and has changed");
            }
        }
        let Some(undo) = report.undo.clone() else {
            assert!(self.home.as_ref().is_none_or(|(_, old)| old.difference(&result).is_none()), "there is no undo");
            return "empty restore";
        };
        let image = self
            .home
            .as_ref()
            .map_or_else(|| system.read(system.snapshot(&self.timeline, &undo)), |(_, old)| old.clone());
        reference.snapshots.push(Snapshot { name: undo, timeline: self.timeline.clone(), image: Arc::new(image) });
        if self.home.is_some() { "restore" } else { "restore of a removed directory" }
    }
}

/// Returns the timeline and the directory that a merge or restore changes.
fn place(system: &System, reference: &Reference, action: &Action) -> Option<(String, nexus::snapshots::Place)> {
    let manager = system.volume.snapshots();
    match action {
        Action::Merge { name, .. } => {
            let info = manager.branches().unwrap().into_iter().find(|info| info.name == *name).unwrap();
            Some((reference.timelines[name].fork.as_ref().unwrap().parent.clone(), info.parent.unwrap()))
        }
        Action::Restore { snapshot, .. } => {
            let info = manager.list(false).unwrap().into_iter().find(|info| info.name == *snapshot).unwrap();
            Some((reference.snapshot(snapshot).timeline.clone(), info.place))
        }
        _ => None,
    }
}

fn outline(report: &MergeReport) -> String {
    let changes: Vec<_> = report.changes.iter().map(|change| (change.status, &change.path, &change.old_path)).collect();
    format!("{changes:?} {:?} {:?}", report.conflicts, report.resolved)
}

fn by_path(model: &Model) -> BTreeMap<String, Id> {
    model.paths().into_iter().collect()
}

/// Returns the paths that lead to another inode or to a changed one, and all those inodes.
fn changed(base: &Model, side: &Model) -> (BTreeSet<String>, BTreeSet<Id>) {
    let (old, new) = (by_path(base), by_path(side));
    let is_changed =
        |path: &&String| old.get(*path) != new.get(*path) || !is_same_inode((base, old[*path]), (side, new[*path]));
    let paths: BTreeSet<_> = old.keys().chain(new.keys()).filter(is_changed).cloned().collect();
    let inodes = paths.iter().flat_map(|path| old.get(path).into_iter().chain(new.get(path))).copied().collect();
    (paths, inodes)
}

/// Returns the result of a merge, if no path or inode that one side changed is related to one that the other did.
fn merge_unrelated(base: &Model, ours: &Model, theirs: &Model) -> Option<Model> {
    let ((our_paths, our_inodes), (their_paths, their_inodes)) = (changed(base, ours), changed(base, theirs));
    let is_related = |a: &String| their_paths.iter().any(|b| is_within(a, b) || is_within(b, a));
    if our_paths.iter().any(is_related) || !our_inodes.is_disjoint(&their_inodes) {
        return None;
    }
    let mut paths = by_path(ours);
    paths.retain(|path, _| !their_paths.contains(path));
    paths.extend(theirs.paths().into_iter().filter(|(path, _)| their_paths.contains(path)));
    let mut merged = Model::new();
    for (path, id) in &paths {
        let mut inode = if their_paths.contains(path) { theirs } else { ours }.inodes[id].clone();
        if let Kind::Dir(names) = &mut inode.kind {
            names.clear();
        }
        merged.inodes.insert(*id, inode);
        if let Some((parent, name)) = path.rsplit_once('/') {
            merged.dir_mut(paths[parent]).insert(name.to_owned(), *id);
        }
    }
    Some(merged)
}

/// Checks that diffs mention every path that differs: for each branch, and for two random snapshots.
pub fn check_diffs(system: &System, reference: &Reference, random: &mut Random) {
    let branches = reference
        .timelines
        .iter()
        .filter_map(|(name, timeline)| Some((name, None, timeline.fork.as_ref()?.base.as_ref()?, &timeline.model)));
    let pair = random.one_of(&reference.snapshots).zip(random.one_of(&reference.snapshots));
    let pair = pair.map(|(from, to)| (&from.name, Some(to.name.as_str()), &from.image.model, &to.image.model));
    for (from, to, old, new) in branches.chain(pair) {
        let request =
            DiffRequest { from: from.as_str().into(), to: to.map(Selector::from), filter: PathFilter::default() };
        let diff = system.volume.snapshots().diff(&request).unwrap();
        diff.write_patch(&mut std::io::sink()).unwrap();
        let (old_paths, new_paths) = (by_path(old), by_path(new));
        let named = diff.changes.iter().flat_map(|change| change.old_path.iter().chain([&change.path]));
        let named: Vec<_> = named.map(|path| format!("/{}", path.display())).collect();
        for (path, id) in old_paths
            .iter()
            .filter(|(_, id)| !old.is_dir(**id))
            .chain(new_paths.iter().filter(|(_, id)| !new.is_dir(**id)))
        {
            let is_same =
                old_paths.get(path).zip(new_paths.get(path)).is_some_and(|(a, b)| is_same_inode((old, *a), (new, *b)));
            let is_named = named.iter().any(|name| is_within(path, name));
            assert!(is_same || is_named, "the diff of {from} to {to:?} omits {path} (inode {id}): {:?}", diff.changes);
        }
        assert!(
            diff.changes.is_empty() || !changed(old, new).0.is_empty(),
            "the diff of {from} to {to:?} is not empty: {:?}",
            diff.changes
        );
    }
}
