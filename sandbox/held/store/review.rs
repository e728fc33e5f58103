//! What the owner does with held changes: show, accept, discard and undo them.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_history::ChangeStatus;
use nexus_history::rules::Files;
use nexus_history::rules::git::layout::Part;
use nexus_history::rules::path::{ancestors, names};
use nexus_hostfs::parts::{self, File, Root, Source};
use nexus_hostfs::{Diff, Span, Tree};
use nexus_kernel::model::FileKind;
use nexus_kernel::util::cold::{ColdCollect, ColdSort};
use nexus_kernel::{Error, Result};

use super::report::describe;
use super::{HeldStore, Origin, Position, Record, Store};
use crate::apply::{Applier, Obstacle, sort_for_applying};
use crate::blobs::Blobs;
use crate::change::{Change, ChangeSet, Content, Edit, Original, State, Version, bytes};
use crate::overlay::SCRATCH;
use crate::path_fs::{self, PathFs};

/// Some held changes.
pub struct Selection<'a> {
    /// Whose they are.
    pub which: Which<'a>,
    /// Absolute paths. Without any, all.
    pub paths: &'a [PathBuf],
    /// Whether the caller may know of a run's change at an absolute path.
    pub is_allowed: &'a dyn Fn(&Origin, &Path) -> bool,
}

/// Whose changes are meant.
#[derive(Clone, Copy)]
pub enum Which<'a> {
    /// Those that wait for `accept`, of the runs that a function chooses.
    Pending(&'a dyn Fn(&Origin) -> bool),
    /// All of one run after a checkpoint, also those that were undone or replaced.
    Run {
        /// Its number.
        run: u64,
        /// The checkpoint, or 0.
        since: u32,
    },
}

/// What to do with some changes.
#[derive(Clone, Copy)]
pub struct Action<'a> {
    /// Opens a directory of the volume for its owner.
    pub open: &'a dyn Fn(&Path) -> Result<PathFs>,
    /// Replace what has changed since.
    pub force: bool,
    /// Only say what would happen.
    pub dry_run: bool,
    /// If it is an undo, the id by which [`HeldStore::redo`] takes it back.
    pub undo_id: Option<i64>,
}

/// What has become of one change.
pub struct Outcome {
    /// The run that made it.
    pub run: u64,
    /// Its absolute path.
    pub path: PathBuf,
    /// Whether that starts at the volume's root.
    pub is_from_root: bool,
    /// The key, if it is a setting of git.
    pub key: Option<String>,
    /// What it does.
    pub status: ChangeStatus,
    /// Why it stays as it is, if it does.
    pub obstacle: Option<Obstacle>,
}

impl Outcome {
    pub(super) fn new(origin: &Origin, change: &Change, obstacle: Option<Obstacle>) -> Outcome {
        let status = match &change.edit {
            Edit::File { base: None, .. } => ChangeStatus::Added,
            Edit::File { new: None, .. } => ChangeStatus::Deleted,
            Edit::File { .. } | Edit::Setting { .. } => ChangeStatus::Modified,
        };
        Outcome {
            run: origin.run,
            path: origin.absolute(change.path()),
            is_from_root: origin.client.is_some(),
            key: change.key().map(ToString::to_string),
            status,
            obstacle,
        }
    }
}

/// Some edits of one target, oldest first, and the change that takes them all back.
struct Reversal {
    net: Change,
    edits: Vec<Change>,
}

fn in_order_of_undo(by_target: Vec<Vec<Change>>) -> Vec<Reversal> {
    let mut all = Vec::new();
    for edits in by_target {
        if let Some((first, last)) = edits.first().zip(edits.last()) {
            all.push(Reversal { net: first.reversed().after(last), edits });
        }
    }
    sort_for_applying(&mut all, |reversal| &reversal.net);
    all
}

fn is_at(paths: &[PathBuf], origin: &Origin, change: &Change) -> bool {
    paths.is_empty() || paths.iter().any(|path| origin.absolute(change.path()).starts_with(path))
}

/// Whether it is the state of a rebase or the like, which fits only the refs that it was made with.
fn is_operation(change: &Change) -> bool {
    ancestors(change.path())
        .any(|(dir, rest)| names(dir).any(|name| name == b".git") && Part::of(rest) == Part::Operation)
}

impl HeldStore {
    /// Returns the changes as a diff, with a note that names those that are held.
    pub fn diff(&self, selection: &Selection<'_>) -> Result<Diff> {
        let mut store = self.lock()?;
        for run in store.runs_of(selection.which) {
            store.refresh(run)?;
        }
        let mut diff = Diff::default();
        let mut by_run = BTreeMap::<u64, Vec<&Change>>::new();
        for position in store.select(selection, false)? {
            by_run.entry(position.run).or_default().push(store.change(position)?);
        }
        for (run, changes) in by_run {
            store.add_to_diff(&mut diff, run, changes)?;
        }
        Ok(diff)
    }

    /// Returns what a part of a run has held, as [`HeldStore::diff`] does.
    pub fn diff_of_span(&self, run: u64, span: Span, paths: &[PathBuf]) -> Result<Diff> {
        let Span { since, until: Some(until) } = span else {
            return self.diff(&Selection {
                which: Which::Run { run, since: span.since },
                paths,
                is_allowed: &|_, _| true,
            });
        };
        let mut store = self.lock()?;
        store.refresh(run)?;
        let mut diff = Diff::default();
        let Ok(record) = store.record(run) else { return Ok(diff) };
        let mut changes = record.between(since, until);
        changes.retain(|change| is_at(paths, &record.origin, change));
        let pending: BTreeSet<_> =
            record.changes.iter().filter(|change| change.is_pending()).map(Change::target).cold_collect();
        for change in changes.iter_mut().filter(|change| !pending.contains(&change.target())) {
            change.state = State::Ended;
        }
        store.add_to_diff(&mut diff, run, changes.iter().collect())?;
        Ok(diff)
    }

    /// Writes changes to the real files. Fails with `Busy` while a run is writing to a held file.
    pub fn accept(&self, selection: &Selection<'_>, action: Action<'_>) -> Result<Vec<Outcome>> {
        self.lock()?.revise(selection.which, action, |store, records| {
            let mut chosen = Vec::new();
            for position in store.select(selection, true)? {
                chosen.push((position, store.change(position)?.clone()));
            }
            sort_for_applying(&mut chosen, |(_, change)| change);
            let mut outcomes = Vec::new();
            for of_run in chosen.chunk_by_mut(|(one, _), (other, _)| one.run == other.run) {
                let Some(record) = of_run.first().and_then(|(position, _)| records.get_mut(&position.run)) else {
                    continue;
                };
                let real = store.open_real(&record.origin, action)?;
                let mut applier = action.applier(&real, &record.origin);
                for (position, change) in of_run {
                    if change.state == State::Accepted || record.origin.branch.is_some() && is_operation(change) {
                        continue;
                    }
                    let obstacle = if change.is_removal() && change.original == Original::Committed && !action.force {
                        Some(Obstacle::RemovesSecret)
                    } else {
                        record.apply(&mut applier, change, &store.blobs(position.run)).err()
                    };
                    if obstacle.is_none()
                        && let Some(listed) = record.changes.get_mut(position.index)
                    {
                        *listed = Change { state: State::Accepted, ..change.clone() };
                    }
                    outcomes.push(Outcome::new(&record.origin, change, obstacle));
                }
                applier.finish()?;
                record.is_accepted =
                    !record.changes.iter().any(|change| change.is_pending() || change.state == State::Discarded);
            }
            Ok(outcomes)
        })
    }

    /// Drops changes. They can still be accepted by their run's number, while that is kept.
    pub fn discard(&self, selection: &Selection<'_>, action: Action<'_>) -> Result<Vec<Outcome>> {
        self.lock()?.revise(selection.which, action, |store, records| {
            let mut outcomes = Vec::new();
            for Position { run, index } in store.select(selection, false)? {
                if let Some(Record { origin, changes, .. }) = records.get_mut(&run)
                    && let Some(change) = changes.get_mut(index).filter(|change| change.is_pending())
                {
                    change.state = State::Discarded;
                    outcomes.push(Outcome::new(origin, change, None));
                }
            }
            Ok(outcomes)
        })
    }

    /// Takes back what a part of a run has held, also if it has been accepted.
    pub fn undo(&self, run: u64, span: Span, paths: &[PathBuf], action: Action<'_>) -> Result<Vec<Outcome>> {
        let Span { since, until } = span;
        self.lock()?.revise(Which::Run { run, since }, action, |store, records| {
            let Some(record) = records.get_mut(&run) else { return Ok(Vec::new()) };
            if let Some(until) = until {
                let mut edits = Vec::from_iter(record.edits(since, until).into_values());
                edits.retain(|of_target| of_target.iter().all(|edit| is_at(paths, &record.origin, edit)));
                return store.revert(record, edits, action);
            }
            let point = record.at(since).to_vec();
            let Record { origin, changes, .. } = record;
            let wanted = ChangeSet::new(point.iter().filter(|change| change.state != State::Undone));
            let is_meant = |change: &Change| is_at(paths, origin, change);
            let is_undone = |change: &Change| change.state != State::Undone && !wanted.has(change) && is_meant(change);
            let mut outcomes = Vec::new();
            for ended in changes.extract_if(.., |change| change.state == State::Ended && is_undone(change)) {
                outcomes.push(Outcome::new(origin, &ended.reversed(), None));
            }
            let mut accepted = BTreeMap::<_, Vec<_>>::new();
            for change in changes.iter_mut().rev().filter(|change| is_undone(change)) {
                if change.state == State::Accepted {
                    accepted.entry(change.target()).or_default().insert(0, change);
                } else if change.is_pending() {
                    change.state = State::Undone;
                    outcomes.push(Outcome::new(origin, change, None));
                }
            }
            if !accepted.is_empty() {
                let real = store.open_real(origin, action)?;
                let mut applier = action.applier(&real, origin);
                let copies =
                    accepted.values().map(|entries| entries.iter().map(|entry| Change::clone(entry)).collect());
                for Reversal { net, edits } in in_order_of_undo(copies.collect()) {
                    let Some(last) = edits.last() else { continue };
                    let result = applier.take_back(last, &edits, &store.blobs(run));
                    outcomes.push(Outcome::new(origin, &net.reversed(), result.clone().err()));
                    let Ok(mut replaced) = result else { continue };
                    for entry in accepted.remove(&net.target()).into_iter().flatten().rev() {
                        // What a forced undo has replaced comes back with the next accept.
                        *entry = Change { state: State::Undone, ..replaced.take().unwrap_or_else(|| entry.clone()) };
                    }
                }
                applier.finish()?;
            }
            let present = ChangeSet::new(changes.iter().filter(|change| change.state != State::Undone));
            let missing: Vec<_> = point
                .iter()
                .filter(|change| change.is_pending() && !present.has(change) && is_meant(change))
                .cloned()
                .collect();
            outcomes.extend(missing.iter().map(|change| Outcome::new(origin, &change.reversed(), None)));
            changes.extend(missing);
            Ok(outcomes)
        })
    }

    /// Whether a real directory of a run has nothing but the absolute paths in `removed`.
    pub fn has_only(&self, run: u64, dir: &Path, removed: &BTreeSet<PathBuf>, action: Action<'_>) -> Result<bool> {
        let store = self.lock()?;
        let origin = &store.record(run)?.origin;
        let Some(dir) = origin.inner(dir) else { return Ok(false) };
        let entries = store.open_real(origin, action)?.paths_in(&dir)?;
        Ok(!entries.is_empty() && entries.iter().all(|entry| removed.contains(&origin.absolute(entry))))
    }

    /// Flags a project's committed held files again, after an undo may have restored an earlier index of git.
    pub fn restore_flags(&self, project: &Path, action: Action<'_>) -> Result<()> {
        let mut store = self.lock()?;
        let has_flags = |record: &&Record| {
            !record.flagged.is_empty() && record.origin.branch.is_none() && record.origin.directory.0 == project
        };
        let Some(origin) = store.records.values().rfind(has_flags).map(|record| record.origin.clone()) else {
            return Ok(());
        };
        store.update_flags(&origin, action)
    }

    /// Makes a run's overlay anew, after its real files or its rules have changed.
    pub fn renew(&self, run: u64, action: Action<'_>) -> Result<()> {
        self.lock()?.revise(Which::Run { run, since: 0 }, action, |_, _| Ok(()))
    }
}

impl Record {
    /// Applies one of its changes, also if the real file has an earlier run's version from which this run went on.
    fn apply(
        &mut self,
        applier: &mut Applier<'_>,
        change: &mut Change,
        blobs: &Blobs,
    ) -> std::result::Result<(), Obstacle> {
        let as_held = change.clone();
        let mut result = applier.apply(change, blobs);
        let is_earlier = |other: &&Change| other.state == State::Ended && other.target() == as_held.target();
        if result == Err(Obstacle::Changed)
            && let Some(earlier) = self.changes.iter().rfind(is_earlier)
        {
            *change = change.after(earlier);
            result = applier.apply(change, blobs);
        }
        // An undone change can have the project's version as its base.
        let is_known = |other: &Change| other.target() == as_held.target() && other.listed == as_held.listed;
        if result.is_ok() && self.origin.branch.is_some() && !self.accepted.iter().any(is_known) {
            self.accepted.push(as_held);
        }
        result
    }
}

impl Action<'_> {
    pub(super) fn applier<'a>(&self, real: &'a PathFs, origin: &Origin) -> Applier<'a> {
        let mut applier = Applier::new(real, origin);
        applier.force = self.force;
        applier.dry_run = self.dry_run;
        applier
    }
}

impl Store {
    /// Takes back some edits of a run, which come grouped by target.
    fn revert(&self, record: &mut Record, edits: Vec<Vec<Change>>, action: Action<'_>) -> Result<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        if edits.is_empty() {
            return Ok(outcomes);
        }
        let real = self.open_real(&record.origin, action)?;
        let mut applier = action.applier(&real, &record.origin);
        let blobs = self.blobs(record.origin.run);
        for Reversal { net, edits } in in_order_of_undo(edits) {
            let reverted = record.revert(&edits, &mut applier, &blobs);
            if reverted != Ok(false) {
                outcomes.push(Outcome::new(&record.origin, &net.reversed(), reverted.err()));
            }
        }
        applier.finish().map(|()| outcomes)
    }

    fn add_to_diff(&self, diff: &mut Diff, run: u64, mut changes: Vec<&Change>) -> Result<()> {
        let origin = &self.record(run)?.origin;
        let blobs = Arc::new(Root::open(&self.blobs(run).dir)?);
        changes.cold_sort_by_key(|change| change.path());
        for of_path in
            changes.chunk_by(|one, other| one.path() == other.path() && one.key().is_some() && other.key().is_some())
        {
            diff.changes.extend(shown_change(origin, of_path, &blobs));
        }
        changes.retain(|change| change.is_pending());
        if !changes.is_empty() {
            diff.notes.push(format!(
                "held by run {run} until `nexus-fuse accept --run {run}`: {}",
                describe(origin, changes)
            ));
        }
        Ok(())
    }

    fn runs_of(&self, which: Which<'_>) -> Vec<u64> {
        let is_meant = |record: &&Record| match which {
            Which::Pending(is_chosen) => is_chosen(&record.origin),
            Which::Run { run, .. } => record.origin.run == run,
        };
        self.records.values().filter(is_meant).map(|record| record.origin.run).collect()
    }

    /// `with_parents` adds the new directories that lead to the paths.
    fn select(&self, selection: &Selection<'_>, with_parents: bool) -> Result<BTreeSet<Position>> {
        let mut found = BTreeSet::new();
        for run in self.runs_of(selection.which) {
            let record @ Record { origin, changes, .. } = self.record(run)?;
            let mut indexes = BTreeMap::new();
            let pending = self.pending(origin);
            let earlier =
                ChangeSet::new(if let Which::Run { since, .. } = selection.which { record.at(since) } else { &[] });
            for (index, change) in changes.iter().enumerate() {
                let is_meant = match selection.which {
                    Which::Pending(_) => pending.contains(&Position { run, index }),
                    Which::Run { .. } => change.state != State::Ended && !earlier.has(change),
                };
                let is_parent = || {
                    change.adds_directory()
                        && selection.paths.iter().any(|path| path.starts_with(origin.absolute(change.path())))
                };
                if is_meant
                    && (is_at(selection.paths, origin, change) || with_parents && is_parent())
                    && (selection.is_allowed)(origin, &origin.absolute(change.path()))
                {
                    indexes.insert(change.target(), index);
                }
            }
            found.extend(indexes.into_values().map(|index| Position { run, index }));
        }
        Ok(found)
    }

    pub(super) fn open_real(&self, origin: &Origin, action: Action<'_>) -> Result<PathFs> {
        let tree = match (&origin.in_volume, &origin.repository) {
            (Some(path), _) => return (action.open)(&path.0),
            (None, Some(repository)) => Tree::open_linked(&origin.top.0, &repository.0)?,
            (None, None) => Tree::open(&origin.top.0, None)?,
        };
        Ok(PathFs::new(path_fs::serve(tree, &self.dir.join(SCRATCH))?, nexus_kernel::FileId::ROOT))
    }

    /// Has `edit` change copies of some records, and stores them. Their overlays stand still meanwhile, and then follow.
    pub(super) fn revise<T>(
        &mut self,
        which: Which<'_>,
        action: Action<'_>,
        edit: impl FnOnce(&Store, &mut BTreeMap<u64, Record>) -> Result<T>,
    ) -> Result<T> {
        let runs = self.runs_of(which);
        let overlays: Vec<_> = runs.iter().filter_map(|run| self.overlays.get(run).cloned()).collect();
        let turns: Vec<_> = overlays.iter().map(|overlay| overlay.lock_without_writers()).collect();
        if !action.dry_run && overlays.iter().any(|overlay| !overlay.writers.lock().is_empty()) {
            return Err(Error::Busy);
        }
        let mut records = BTreeMap::new();
        for run in runs {
            self.refresh(run)?;
            records.insert(run, self.record(run)?.clone());
        }
        let result = edit(self, &mut records);
        // It has the files that were replaced, which may have secrets.
        let _ = std::fs::remove_dir_all(self.dir.join(SCRATCH));
        if action.dry_run {
            return result;
        }
        if let Some(id) = action.undo_id {
            for (run, record) in &mut records {
                record.remember_undo(id, &self.record(*run)?.changes);
            }
        }
        // Also after a failure, since a part may have been applied. Earlier runs come first, since later ones inherit.
        let mut outdated = Vec::new();
        let mut origins = Vec::<Origin>::new();
        for (run, mut record) in records {
            record.add_revision(&self.record(run)?.changes);
            if record.origin.branch.is_none() && !origins.iter().any(|other| other.is_like(&record.origin)) {
                origins.push(record.origin.clone());
            }
            match self.overlays.get(&run).cloned() {
                Some(overlay) => outdated.push(self.refill(&overlay, record)?),
                None => self.save(record)?,
            }
        }
        drop(turns);
        overlays.iter().zip(&outdated).for_each(|(overlay, names)| overlay.invalidate(names));
        for origin in origins {
            self.update_flags(&origin, action)?;
        }
        result
    }

    /// Sets or clears the flags of the files that have had one in git's index.
    fn update_flags(&mut self, origin: &Origin, action: Action<'_>) -> Result<()> {
        let flagged = self.flagged(origin);
        if !flagged.is_empty() {
            let real = self.open_real(origin, action)?;
            self.flag_committed(&real, origin, &|change| flagged.contains(change.path())).map_err(|error| {
                Error::Io(format!("git's index still has held files as skip-worktree ({error}): repeat the command"))
            })?;
        }
        Ok(())
    }
}

/// One entry of a diff: for a file, or for all changed keys of a configuration. The other keys may have secrets.
fn shown_change(origin: &Origin, changes: &[&Change], blobs: &Arc<Root>) -> Option<nexus_hostfs::Change> {
    let first = changes.first()?;
    let like =
        |content, mode| parts::Version { content, mode, uid: 0, gid: 0, xattrs: Vec::new(), mtime: Default::default() };
    let file = |version: &Version| {
        let (content, source) = match &version.content {
            Content::File(blob) => (
                parts::Content::File(parts::Stored { size: blob.size_bytes, ..Default::default() }),
                Source::Saved { root: blobs.clone(), name: blob.digest.clone().into() },
            ),
            Content::Directory => (parts::Content::Directory, Source::None),
            Content::Symlink(target) => (parts::Content::Symlink(bytes(target).to_vec()), Source::None),
            Content::Special => (parts::Content::Special { kind: FileKind::Fifo, device: 0 }, Source::None),
        };
        File { version: like(content, version.mode), source, digest: None }
    };
    let mut sides = [first.base().map(file), first.result().map(file)];
    if first.key().is_some() {
        let [mut before, mut after] = [String::new(), String::new()];
        for change in changes {
            if let Edit::Setting { key, base, new } = &change.edit {
                before += &key.section_with(base);
                after += &key.section_with(new);
            }
        }
        sides = [before, after].map(|text| Some(File::of_bytes(text.into(), &like(parts::Content::Directory, 0o644))));
    }
    let [old, new] = sides;
    Some(nexus_hostfs::Change::new(origin.shown(first.path()).as_os_str().as_bytes(), old, new).for_review())
}
