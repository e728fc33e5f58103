//! The life of a run's overlay: it is filled at the start, and *settled* at each checkpoint and at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nexus_history::rules::git::commits::Commits;
use nexus_history::rules::git::index::INDEX;
use nexus_history::rules::git::refs;
use nexus_history::rules::path::{ancestors, below, join, names};
use nexus_history::rules::{Files, Subtree};
use nexus_kernel::util::atomic_file::SyncScope;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::{Invalidation, Layer};
use nexus_kernel::{Error, Result};
use nexus_services::RawPath;
use nexus_services::holding::{Effect, Holder, ViewGuard};

use super::report::{self, LeftOut, News, Report};
use super::{HeldStore, Origin, Position, Record, Store, follow_git, is_stale_lock, json};
use crate::apply::{Applier, sort_for_applying};
use crate::change::Paths;
use crate::change::{Change, ChangeSet, Original, State};
use crate::config::is_config_path;
use crate::layer::HoldingLayer;
use crate::overlay::{Announced, CachedName, Loaded, Overlay, OverlayChange, Project};
use crate::repository::{Repository, Tips};
use crate::safe::Review;
use crate::safe::provenance::{HEAD, Provenance, Trust};
use crate::safe::settings::is_inert;

struct NewOverlay {
    store: Arc<HeldStore>,
    origin: Origin,
}

impl Holder for NewOverlay {
    fn layer(&self, guard: ViewGuard) -> Result<Box<dyn Layer>> {
        let mut origin = self.origin.clone();
        if let Some(path) = &mut origin.in_volume {
            *path = RawPath(guard.root_path.clone());
        }
        let overlay = self.store.lock()?.open(Project::new(origin, guard))?;
        if self.origin.branch.is_none() {
            follow_git::follow(Arc::downgrade(&self.store), Arc::downgrade(&overlay))?;
        }
        Ok(Box::new(HoldingLayer(overlay)))
    }
}

/// What settling has done and found.
#[derive(Default)]
struct Settled {
    /// The names that have changed in the real files.
    applied: Vec<CachedName>,
    /// The held paths that new commits on local branches change.
    committed: BTreeSet<Vec<u8>>,
    /// The refs have been read, so the provenance is complete.
    is_examined: bool,
}

impl HeldStore {
    /// Returns what gives the view of a run its overlay. That also fills in [`Origin::in_volume`].
    pub fn holder(self: &Arc<Self>, origin: Origin) -> Box<dyn Holder> {
        Box::new(NewOverlay { store: self.clone(), origin })
    }

    /// Sets who is told when a run's names change other than by its own calls.
    pub fn set_listener(&self, run: u64, listener: impl Fn(&Invalidation<'_>) + Send + Sync + 'static) {
        if let Some(overlay) = self.0.lock().overlays.get(&run) {
            let _ = overlay.listener.set(Box::new(listener));
        }
    }

    /// Sets who is told when a client's cached view of a run is outdated.
    pub fn set_client_listener(&self, run: u64, listener: impl Fn(OverlayChange) + Send + Sync + 'static) {
        if let Some(overlay) = self.0.lock().overlays.get(&run) {
            let _ = overlay.client_listener.set(Box::new(listener));
        }
    }

    /// Keeps a run's overlay from applying anything further by itself.
    pub fn stop_applying(&self, run: u64) {
        if let Some(overlay) = self.0.lock().overlays.get(&run) {
            overlay.may_apply.store(false, Ordering::SeqCst);
        }
    }

    /// Says, once, which changes of earlier runs a new one does not see.
    pub fn take_notices(&self, run: u64) -> Vec<String> {
        self.0.lock().notices.remove(&run).unwrap_or_default()
    }

    /// Says, once for each, which changes a run in progress has begun to hold by the time that it was last settled.
    pub fn take_news(&self, run: u64) -> Result<News> {
        let store = self.lock()?;
        let Some(overlay) = store.overlays.get(&run) else { return Ok(News::default()) };
        let origin = &overlay.project.origin;
        let changes = store.record(run)?.changes.iter();
        let held: Vec<_> =
            changes.filter(|change| change.is_pending() && !origin.is_masked(change.path())).cloned().collect();
        let flagged = overlay.flagged.lock().clone();
        let mut announced = overlay.announced.lock();
        let known = ChangeSet::new(&announced.changes);
        let new: Vec<_> = held.iter().filter(|change| !known.has(change)).collect();
        let news = News::about(origin, &new, &flagged - &announced.flagged);
        *announced = Announced { changes: held, flagged };
        Ok(news)
    }

    /// Applies a run's safe changes, unless it is writing to one. With a number, an undo can return to this point.
    pub fn settle(&self, run: u64, checkpoint: Option<u32>) -> Result<()> {
        self.lock()?.settle_running(run, checkpoint)
    }

    /// Applies a run's safe changes, and keeps the rest. Its view must still be open. A second call returns `None`.
    pub fn finish(&self, run: u64) -> Result<Option<Report>> {
        let mut store = self.0.lock();
        let Some(overlay) = store.overlays.get(&run).cloned() else { return Ok(None) };
        let _turn = overlay.lock();
        overlay.has_ended.store(true, Ordering::SeqCst);
        let mut record = store.record(run)?.clone();
        let earlier: Vec<_> =
            store.pending(&record.origin).into_iter().filter(|position| position.run != run).collect();
        let settled = store.settle(&overlay, &mut record)?;
        if settled.is_examined {
            record.tips = None;
        }
        store.close(record)?;
        // After a failure above, the overlay is read again when its changes are asked for.
        store.overlays.remove(&run);
        store.notices.remove(&run);
        let mut report = store.report(&overlay.project.origin, &earlier, &settled.committed)?;
        let project = &overlay.project;
        let own = store.records.get(&run).map_or(&[][..], |record| &record.changes);
        let settings = own.iter().filter(|change| change.is_pending() && is_agent_setting(project, change));
        report.notices.extend(report::about_settings(&project.origin, settings));
        // Only runs use the index of a branch, and a merge would take a flag there for staged work.
        let flagged = store.flagged(&project.origin);
        let is_committed = |change: &Change| {
            project.origin.branch.is_none()
                && (settled.committed.contains(change.path()) || flagged.contains(change.path()))
        };
        report.notices.extend(report::about_flags(&project.origin, store.flag_for(&overlay, &is_committed)));
        for path in overlay.secrets.lock().staged_without_secrets(&overlay.project) {
            report.notices.push(format!(
                "git now tracks {} without its secrets: untrack and ignore it, or your next checkout erases them, and `git commit -a` records them",
                printable(&overlay.project.origin.shown(&path))
            ));
        }
        report.withheld = overlay.withheld.lock().iter().map(|path| overlay.project.origin.shown(path)).collect();
        Ok(Some(report))
    }

    /// Returns the first path that a run cannot simply read and change, if it has an overlay. `paths` start at the project,
    /// and are those of a directory and of all in it, parents first.
    pub fn first_guarded(&self, run: u64, paths: &[&[u8]]) -> Result<Option<Vec<u8>>> {
        let Some(overlay) = self.0.lock().overlays.get(&run).cloned() else { return Ok(None) };
        overlay.first_guarded(paths)
    }

    /// Whether a run's patterns or git's guard apply at an absolute path, if it has an overlay.
    pub fn is_guarded(&self, run: u64, path: &RawPath) -> Option<bool> {
        let overlay = self.0.lock().overlays.get(&run).cloned()?;
        let path = overlay.project.origin.inner(&path.0)?;
        let rules = overlay.project.rules_at(&path).ok()?;
        // Lifting a configuration of git shows its credentials, and its changes are still held.
        let is_protected = rules.is_guarded() || rules.git().is_read_only();
        let has_guarded_entries = overlay.project.rules_at(&join(&path, b"-")).ok()?.is_guarded();
        Some(
            rules.is_inspected()
                || !rules.is_readable()
                || (is_protected || has_guarded_entries) && !is_config_path(&path),
        )
    }
}

/// The project's repository and its tips. Without a repository, there are none.
pub(super) fn read_tips(project: &Project) -> Result<(Option<Repository>, Tips)> {
    let repository = Repository::around(&project.real, &project.origin, &project.origin.project());
    let tips = repository.as_ref().map(|found| found.tips(&project.real)).transpose()?.unwrap_or_default();
    Ok((repository, tips))
}

/// Whether a run must not see a change of an earlier one.
fn is_inactive(project: &Project, change: &Change) -> Result<bool> {
    let rules = project.rules_at(change.path())?;
    if let Some(key) = change.key() {
        return Ok(rules.on_write() != Effect::Held || !is_inert(key));
    }
    let is_in_git = rules.git().is_in_git_directory();
    let is_hook = ancestors(change.path()).any(|(_, rest)| names(rest).next() == Some(b"hooks"))
        && !change.adds_directory()
        && !change.path().ends_with(b".sample");
    let is_link = change.result().is_some_and(|result| result.is_symlink());
    // A file in a lifted place would be applied as soon as the run touched it.
    let is_lifted = rules.on_removal() == Effect::Made && !change.is_removal() && change.original != Original::Secret;
    Ok(rules.is_for_one_run()
        || rules.on_write() == Effect::Refused
        || is_lifted
        || is_in_git && (is_hook || is_link || is_config_path(change.path()) && !change.is_removal()))
}

/// Whether it changes a working file that later runs do not see.
fn is_agent_setting(project: &Project, change: &Change) -> bool {
    project.rules_at(change.path()).is_ok_and(|rules| rules.is_for_one_run() && !rules.git().is_in_git_directory())
}

/// Whether it is the state of a rebase that somebody has left for a branch. `git rebase --abort` would drop their commits.
fn is_abandoned_rebase(project: &Project, change: &Change) -> bool {
    let is_on_branch = |dir| {
        let head = refs::read_head(&Subtree { files: &project.real, dir });
        matches!(head, Ok(Some(head)) if refs::target(&head).is_some())
    };
    !change.is_removal()
        && ancestors(change.path()).any(|(dir, rest)| names(rest).next() == Some(b"rebase-merge") && is_on_branch(dir))
}

impl Store {
    /// Worktrees share their refs, so they share this file too.
    fn provenance_file(&self, origin: &Origin, repository: Option<&Repository>) -> PathBuf {
        let git_dir =
            repository.map_or_else(|| origin.directory.0.join(".git"), |found| origin.absolute(&found.common_dir));
        self.provenance_of(&origin.canonical(&git_dir))
    }

    /// Whether a run has had this repository inside its project, where nobody examines its commits.
    fn was_nested(&self, origin: &Origin, own_file: &Path) -> bool {
        let directory = origin.canonical(&origin.directory.0);
        let mut above = directory.ancestors().map(|dir| self.provenance_of(&dir.join(".git")));
        above.any(|file| file != own_file && file.exists())
    }

    fn provenance_of(&self, git_dir: &Path) -> PathBuf {
        self.dir.join(format!("{:032x}.json", xxhash_rust::xxh3::xxh3_128(git_dir.as_os_str().as_encoded_bytes())))
    }

    fn open(&mut self, project: Project) -> Result<Arc<Overlay>> {
        let origin = project.origin.clone();
        let run = origin.run;
        if self.overlays.contains_key(&run) {
            return Err(Error::Busy);
        }
        // With unreadable refs, no branch is trusted.
        let (repository, tips) = read_tips(&project).unwrap_or_default();
        self.create(&self.blobs(run).dir)?;
        let provenance = self.examine_other_runs(&project, repository.as_ref(), &tips)?;
        let provenance_file = Some(RawPath(self.provenance_file(&origin, repository.as_ref())));
        let new = Record { origin, checked_out: tips.get(HEAD).cloned(), provenance_file, ..Record::default() };
        let record = self.records.entry(run).or_insert(new);
        record.overlay_count += 1;
        record.tips.get_or_insert(tips);
        let session = project.origin.client.as_ref().and_then(|client| client.session);
        let restarts = session.unwrap_or(record.overlay_count - 1);
        let overlay = Arc::new(Overlay::new(project, &self.home(run), restarts)?);
        overlay.secrets.lock().written = provenance.written;
        let left_out = self.fill(&overlay)?;
        let mut notices = Vec::new();
        for (earlier, changes) in &left_out {
            notices.extend(changes.notices(&overlay.project.origin, *earlier));
        }
        let inactive = left_out.values().flat_map(|changes| &changes.inactive);
        let inactive = ChangeSet::new(inactive.filter(|change| is_agent_setting(&overlay.project, change)));
        self.overlays.insert(run, overlay.clone());
        // A client may cache the index by itself, so flags cannot be hidden from it.
        let stay =
            if overlay.project.origin.client.is_none() { self.flagged(&overlay.project.origin) } else { Paths::new() };
        let flagged = self.flag_for(&overlay, &|change| inactive.has(change) || stay.contains(change.path()));
        if !inactive.is_empty() || flagged.is_err() {
            notices.extend(report::about_flags(&overlay.project.origin, flagged));
        }
        overlay.announced.lock().flagged.clone_from(&overlay.flagged.lock());
        self.notices.insert(run, notices);
        Ok(overlay)
    }

    /// Flags the held files that a run in progress has committed or pulled. Fails with `Exists` while git has locked its index.
    pub(super) fn flag_running(&mut self, run: u64) -> Result<()> {
        let Some(overlay) = self.overlays.get(&run).cloned() else { return Ok(()) };
        let Project { real, origin, .. } = &overlay.project;
        if origin.branch.is_some() || origin.client.is_some() || !overlay.has_held_working_files() {
            return Ok(());
        }
        let turn = overlay.lock();
        self.refresh(run)?;
        let Some(repository) = Repository::around(real, origin, &origin.project()) else { return Ok(()) };
        let common_dir = Subtree { files: real, dir: &repository.common_dir };
        let Ok(commits) = Commits::open(&common_dir) else { return Ok(()) };
        let then = self.record(run)?.tips.as_ref().and_then(|tips| tips.get(HEAD)).cloned();
        let now = repository.tips(real)?.remove(HEAD);
        let flagged = self.flagged(origin);
        // Otherwise a difference between the real file and `HEAD` is an edit of the owner's, which git must see.
        let is_committed = |change: &Change| {
            let Some(name) = below(change.path(), &repository.work_tree) else { return false };
            let [old, new] = [&then, &now].map(|commit| commits.at(commit.as_ref()?, name).ok()?);
            old != new || flagged.contains(change.path())
        };
        let index = join(&repository.git_dir, INDEX);
        let before = real.stat(&index)?;
        let cached = overlay.cached_names([index.as_slice()]);
        self.flag_for(&overlay, &is_committed)?;
        drop(turn);
        if real.stat(&index)? != before {
            overlay.invalidate(&cached);
        }
        Ok(())
    }

    /// Calls [`Store::flag_committed`] if the run may write to git's index.
    fn flag_for(&mut self, overlay: &Overlay, is_chosen: &dyn Fn(&Change) -> bool) -> Result<Paths> {
        let project @ Project { real, origin, .. } = &overlay.project;
        let is_read_only = origin.client.as_ref().is_some_and(|client| client.is_read_only);
        if is_read_only || !overlay.may_apply.load(Ordering::SeqCst) || project.guard.check_open().is_err() {
            return Ok(Paths::new());
        }
        let may_flag = |change: &Change| {
            let Some(repository) = Repository::around(real, origin, change.path()) else { return false };
            project.rules_at(&join(&repository.git_dir, b"index")).is_ok_and(|rules| rules.on_write() == Effect::Made)
        };
        self.flag_committed(real, origin, &|change| is_chosen(change) && may_flag(change))
    }

    /// Distrusts what the runs that are in progress or have crashed may have committed, before a new one trusts `tips`.
    fn examine_other_runs(
        &mut self,
        project: &Project,
        repository: Option<&Repository>,
        tips: &Tips,
    ) -> Result<Provenance> {
        let file = RawPath(self.provenance_file(&project.origin, repository));
        let stored: Provenance = json::read(&file.0)?.unwrap_or_default();
        let mut provenance = stored.clone();
        let mut crashed = Vec::new();
        for (run, record) in self.records.iter().filter(|(_, record)| record.provenance_file.as_ref() == Some(&file)) {
            let Some(before) = &record.tips else { continue };
            if let Some(repository) = repository {
                Trust { provenance: &mut provenance, before, checked_out: None, now: tips }
                    .examine_commits(project, repository);
            }
            // After a restart, the daemon opens the overlays of its runs again one by one.
            if !self.overlays.contains_key(run)
                && !self.records.contains_key(&project.origin.run)
                && record.origin.is_like(&project.origin)
            {
                crashed.push(Record { tips: None, ..record.clone() });
            }
        }
        if provenance != stored || !file.0.exists() {
            json::write(&file.0, &provenance, SyncScope::Full)?;
        }
        crashed.into_iter().try_for_each(|record| self.close(record))?;
        Ok(provenance)
    }

    /// Fills an empty overlay with what is pending: the run's own changes, and those of the runs that have ended.
    fn fill(&mut self, overlay: &Overlay) -> Result<BTreeMap<u64, LeftOut>> {
        let origin = &overlay.project.origin;
        let mut record = self.record(origin.run)?.clone();
        let mut positions = self.pending(origin);
        positions.retain(|position| position.run != origin.run && !self.overlays.contains_key(&position.run));
        positions.extend(
            record
                .changes
                .iter()
                .enumerate()
                .filter(|(_, change)| change.is_pending())
                .map(|(index, _)| Position { run: origin.run, index }),
        );
        if origin.branch.is_some() {
            positions.extend(self.latest(origin, |change| change.state == State::Accepted));
        }
        let mut positions = Vec::from_iter(positions);
        positions.cold_sort_by_key(|position| self.change(*position).map(Change::path).ok());
        record.inherited.clear();
        let mut by_run = BTreeMap::<u64, LeftOut>::new();
        for position in positions {
            let left_out = by_run.entry(position.run).or_default();
            let change = self.change(position)?.clone();
            if change.state == State::Accepted {
                record.inherited.extend(self.load_accepted(overlay, position.run, &change));
                continue;
            }
            let load = || {
                overlay
                    .load(&change)
                    .inspect_err(|error| {
                        tracing::warn!("cannot show a change that run {} holds: {error}", position.run)
                    })
                    .unwrap_or(Loaded::Displaced)
            };
            if position.run == origin.run {
                let state = if load() == Loaded::Shown { State::Held } else { State::Displaced };
                if let Some(own) = record.changes.get_mut(position.index) {
                    own.state = state;
                }
                continue;
            }
            let is_in_place = change.key().is_none()
                && overlay.project.real.version(change.path(), None).is_ok_and(|real| real.as_ref() == change.result());
            if !is_in_place && origin.is_masked(change.path()) {
                left_out.masked.push(change);
                continue;
            }
            if !is_in_place && is_inactive(&overlay.project, &change).unwrap_or(true) {
                left_out.inactive.push(change);
                continue;
            }
            if !is_in_place && is_abandoned_rebase(&overlay.project, &change) {
                left_out.displaced.push(change);
                continue;
            }
            for blob in change.blobs() {
                // Loading fails if one that it needs is missing.
                let _ = overlay.blobs.take(&self.blobs(position.run), blob);
            }
            match if is_in_place { Loaded::InPlace } else { load() } {
                Loaded::Shown => record.inherited.push(change),
                Loaded::InPlace => record.changes.push(change.ended()),
                Loaded::Displaced => left_out.displaced.push(change),
            }
        }
        // What a power cut took from the overlay would count as ended by the run.
        if !record.inherited.is_empty() || record.changes.iter().any(Change::is_pending) {
            nexus_hostfs::parts::Root::open(&self.home(origin.run))?.sync_all()?;
        }
        record.has_overlay = true;
        self.save(record)?;
        if let Some(room) = &overlay.room {
            room.reset(self.held_bytes(origin));
        }
        Ok(by_run)
    }

    /// Shows a change that `accept` has written to the project, but not to its branch, whose next commit would revert
    /// it. Returns it as it is shown, unless the branch's own file has changed.
    fn load_accepted(&self, overlay: &Overlay, run: u64, listed: &Change) -> Option<Change> {
        let change = self.records.get(&run)?.accepted.iter().rfind(|change| change.target() == listed.target())?;
        let project = &overlay.project;
        if project.origin.is_masked(change.path())
            || project.rules_at(change.path()).ok()?.on_write() == Effect::Refused
        {
            return None;
        }
        for blob in change.blobs() {
            let _ = overlay.blobs.take(&self.blobs(run), blob);
        }
        let loaded = overlay.load(change);
        let loaded = loaded.inspect_err(|error| tracing::warn!("cannot show an accepted change of run {run}: {error}"));
        (loaded == Ok(Loaded::Shown)).then(|| change.clone())
    }

    /// Stores a run's list, and makes its overlay anew from that. The caller has the overlay's lock.
    pub(super) fn refill(&mut self, overlay: &Overlay, record: Record) -> Result<Vec<CachedName>> {
        let mut paths = overlay.claims.read().paths_within(b"");
        self.save(Record { has_overlay: false, ..record })?;
        let cleared = overlay.claims.write().clear();
        overlay.project.guard.forget_directories();
        if let Err(error) = cleared.and_then(|()| self.fill(overlay)) {
            // The list is complete and the overlay is not, so the run must not go on with that.
            overlay.has_ended.store(true, Ordering::SeqCst);
            self.overlays.remove(&overlay.project.origin.run);
            return Err(error);
        }
        paths.extend(overlay.claims.read().paths_within(b""));
        Ok(overlay.cached_names(paths.iter().map(Vec::as_slice)))
    }

    /// Brings the list of a run up to date with its overlay, if it has one.
    pub(super) fn refresh(&mut self, run: u64) -> Result<()> {
        if let Some(overlay) = self.overlays.get(&run)
            && let Some(record) = self.records.get_mut(&run)
        {
            let _turn = overlay.lock();
            record.update(&overlay.claims.read().changes(&overlay.blobs)?);
        }
        Ok(())
    }

    pub(super) fn settle_running(&mut self, run: u64, checkpoint: Option<u32>) -> Result<()> {
        let Some(overlay) = self.overlays.get(&run).cloned() else { return Ok(()) };
        let turn = overlay.lock_without_writers();
        let mut record = self.record(run)?.clone();
        let mut outdated = Vec::new();
        if overlay.writers.lock().is_empty() {
            outdated = self.settle(&overlay, &mut record)?.applied;
        } else {
            record.update(&overlay.claims.read().changes(&overlay.blobs)?);
        }
        if let Some(checkpoint) = checkpoint {
            record.add_point(checkpoint);
        }
        if outdated.is_empty() {
            self.save(record)?;
            drop(turn);
        } else {
            outdated.extend(self.refill(&overlay, record)?);
            drop(turn);
            overlay.invalidate(&outdated);
        }
        // A step must begin even if git is at work. The thread that follows git then tries again, and reports a failure.
        if self.flag_running(run).is_err() {
            overlay.git_changed.raise();
        }
        Ok(())
    }

    /// Applies the safe changes of an overlay, and lists the others. The caller has its lock.
    fn settle(&self, overlay: &Overlay, record: &mut Record) -> Result<Settled> {
        let project = &overlay.project;
        let mut current = overlay.claims.read().changes(&overlay.blobs)?;
        if overlay.has_ended.load(Ordering::SeqCst) {
            current.retain(|change| !is_stale_lock(change));
        }
        let mut settled = Settled::default();
        // A run that has been fenced changes nothing any more.
        if project.guard.check_open().is_ok() && overlay.may_apply.load(Ordering::SeqCst) {
            let (repository, now) = read_tips(project).unwrap_or_default();
            let file = self.provenance_file(&project.origin, repository.as_ref());
            let stored: Provenance = json::read(&file)?.unwrap_or_default();
            let mut provenance = stored.clone();
            // The last release may never come if the run has ended.
            let open: Vec<_> = overlay.secrets.lock().writing.values().copied().collect();
            open.into_iter().for_each(|file| overlay.note_written(file));
            provenance.written.extend(overlay.secrets.lock().written.iter().cloned());
            let before = record.tips.clone().unwrap_or_default();
            let mut trust = Trust {
                provenance: &mut provenance,
                before: &before,
                checked_out: record.checked_out.as_ref(),
                now: &now,
            };
            if let Some(repository) = &repository {
                settled.committed = trust.examine_commits(project, repository);
            }
            let checkouts = if self.was_nested(&project.origin, &file) { None } else { Some(&mut trust) };
            let safe =
                Review::new(project, &overlay.blobs, &current).choose(&ChangeSet::new(&record.inherited), checkouts);
            settled.applied = apply_safe(overlay, &mut current, &safe)?;
            // The project's repository may be one that has only now been put in place.
            let (found, now) =
                if repository.is_some() { (repository, now.clone()) } else { read_tips(project).unwrap_or_default() };
            if let Some(found) = &found
                && trust.now.is_empty()
            {
                settled.committed = Trust { now: &now, ..trust }.examine_commits(project, found);
            }
            if provenance != stored {
                json::write(&file, &provenance, SyncScope::Full)?;
            }
            settled.is_examined = found.is_some() || before.is_empty();
            record.checked_out = now.get(HEAD).cloned();
        }
        record.update(&current);
        Ok(settled)
    }
}

/// Applies the changes with these indexes, and takes them out of the list. One that cannot be applied stays held.
fn apply_safe(overlay: &Overlay, changes: &mut Vec<Change>, safe: &BTreeSet<usize>) -> Result<Vec<CachedName>> {
    let project = &overlay.project;
    let mut chosen: Vec<_> =
        changes.iter_mut().enumerate().filter(|(index, _)| safe.contains(index)).map(|(_, change)| change).collect();
    let cached = overlay.cached_names(chosen.iter().map(|change| change.path()));
    sort_for_applying(&mut chosen, |change| change);
    let mut applier = Applier::new(&project.real, &project.origin);
    for change in chosen {
        if applier.apply(change, &overlay.blobs).is_ok() {
            change.state = State::Accepted;
            if let Ok(rules) = project.rules_at(change.path()) {
                project.guard.record(&rules, "applied");
            }
        }
    }
    changes.retain(Change::is_pending);
    applier.finish().map(|()| cached)
}
