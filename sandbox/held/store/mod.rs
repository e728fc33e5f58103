//! [`HeldStore`]: the held changes of all runs of a volume, in a folder for each run.
//!
//! A run's *record* lists its changes. While it has an overlay, that has the latest state, and is read into the list before
//! the list is used. Of all changes with one target, the latest counts. So a run that goes on with an earlier
//! one's rebase hides that one's files, and undoing it shows them again.

mod follow_git;
mod redo;
mod report;
mod revert;
mod review;
mod running;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_history::rules::path::names;
use nexus_hostfs::parts::{OrError, unless_absent};
use nexus_kernel::Result;
use nexus_kernel::util::atomic_file::SyncScope;
use nexus_kernel::util::cold::{ColdCollect, ColdSort};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::review::{Action, Outcome, Selection, Which};
use self::steps::Revision;
use super::blobs::Blobs;
use super::change::{Change, ChangeSet, Paths, State, bytes, raw};
use super::origin::Origin;
use super::overlay::claims::Claims;
use super::overlay::{Overlay, SCRATCH};
use super::path_fs::PathFs;
use super::repository::Tips;
use super::{committed, json};

/// The held changes of a volume's runs.
pub struct HeldStore(Mutex<Store>);

struct Store {
    dir: PathBuf,
    /// By run. They are read at the first use.
    records: BTreeMap<u64, Record>,
    is_read: bool,
    overlays: HashMap<u64, Arc<Overlay>>,
    /// What each run is still to be told about earlier ones.
    notices: HashMap<u64, Vec<String>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    origin: Origin,
    /// Oldest first.
    changes: Vec<Change>,
    /// The changes of earlier runs that its overlay was filled with.
    inherited: Vec<Change>,
    /// On a branch, the accepted changes as they apply to its files. In the list, they have the project's as their base.
    accepted: Vec<Change>,
    /// The list at each checkpoint at which it differs from the one before.
    points: BTreeMap<u32, Vec<Change>>,
    /// What each undo has replaced in the list, by its id.
    undos: BTreeMap<i64, Vec<redo::Replaced>>,
    /// Oldest first.
    revisions: Vec<Revision>,
    /// The owner has accepted all that it held.
    is_accepted: bool,
    /// The paths of its changes that have been [flagged](crate::committed) in git's index. An undo can bring a flag back, so
    /// they stay listed.
    flagged: Vec<nexus_services::RawPath>,
    /// Its overlay is complete, and may be newer than the list.
    has_overlay: bool,
    /// The number of overlays that it has had.
    overlay_count: usize,
    /// The tips at its start, until all that it may have committed has been examined.
    tips: Option<Tips>,
    /// The commit of `HEAD` at its start, or when it was last settled.
    checked_out: Option<String>,
    provenance_file: Option<nexus_services::RawPath>,
}

/// Where a change is listed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    run: u64,
    index: usize,
}

impl Record {
    /// Takes what its overlay has now.
    fn update(&mut self, current: &[Change]) {
        let present = ChangeSet::new(current);
        let (kept, ended): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.inherited).into_iter().partition(|change| present.has(change));
        self.inherited = kept;
        let inherited = ChangeSet::new(&self.inherited);
        let before: Vec<_> = self.changes.extract_if(.., |change| change.state == State::Held).collect();
        let before = ChangeSet::new(&before);
        self.changes.extend(ended.into_iter().map(Change::ended));
        self.changes.extend(
            current
                .iter()
                .filter(|change| !inherited.has(change))
                .map(|change| before.find(change).unwrap_or(change).clone()),
        );
        self.is_accepted &= !self.changes.iter().any(Change::is_pending);
    }

    fn digests(&self) -> BTreeSet<&str> {
        self.changes
            .iter()
            .chain(self.undos.values().flatten().flat_map(|one| one.before.iter().chain(&one.after)))
            .chain(&self.accepted)
            .chain(self.points.values().flatten())
            .chain(self.revisions.iter().flat_map(|revision| revision.before.iter().chain(&revision.after)))
            .flat_map(Change::blobs)
            .map(|blob| &*blob.digest)
            .collect()
    }
}

/// Whether it is the lock file of a git that was killed.
fn is_stale_lock(change: &Change) -> bool {
    change.base().is_none() && change.path().ends_with(b".lock") && names(change.path()).any(|name| name == b".git")
}

impl HeldStore {
    /// For the volume in a data directory. Nothing is read yet.
    pub fn new(data: &Path) -> Arc<HeldStore> {
        let dir = data.canonicalize().unwrap_or_else(|_| data.to_owned()).join("held");
        Arc::new(HeldStore(Mutex::new(Store {
            dir,
            records: BTreeMap::new(),
            is_read: false,
            overlays: HashMap::new(),
            notices: HashMap::new(),
        })))
    }

    fn lock(&self) -> Result<parking_lot::MutexGuard<'_, Store>> {
        let mut store = self.0.lock();
        if !store.is_read {
            store.read()?;
            store.is_read = true;
        }
        Ok(store)
    }

    /// Removes the records of some runs that have ended, with all that they hold.
    pub fn remove_where(&self, is_chosen: impl Fn(&Origin) -> bool) -> Result<()> {
        let mut store = self.lock()?;
        for run in Vec::from_iter(store.records.keys().copied()) {
            if !store.overlays.contains_key(&run) && is_chosen(&store.record(run)?.origin) {
                store.remove(run)?;
            }
        }
        Ok(())
    }

    /// Stops showing what was accepted from the local branches that are gone, whose names new ones may take.
    pub fn forget_accepted(&self, branch_exists: impl Fn(&str) -> bool) -> Result<()> {
        let mut store = self.lock()?;
        let is_outdated = |record: &&Record| {
            !record.accepted.is_empty()
                && record.origin.client.is_none()
                && !record.origin.branch.as_deref().is_some_and(&branch_exists)
        };
        for record in store.records.values().filter(is_outdated).cloned().collect::<Vec<_>>() {
            store.save(Record { accepted: Vec::new(), ..record })?;
        }
        Ok(())
    }

    /// Removes the records of the runs that can no longer be undone, unless they hold anything.
    pub fn remove_expired(&self, has_expired: impl Fn(u64) -> bool) -> Result<()> {
        let mut store = self.lock()?;
        for run in Vec::from_iter(store.records.keys().copied()) {
            if !has_expired(run) || store.overlays.contains_key(&run) {
                continue;
            }
            let Record { origin, tips, .. } = store.record(run)?.clone();
            let pending = store.pending(&origin);
            // A branch shows what was accepted for as long as it exists, or until a later run has ended that.
            let has_accepted = |record: &Record| !record.accepted.is_empty() && record.origin.is_like(&origin);
            if origin.branch.is_some() && store.records.values().any(has_accepted) {
                continue;
            }
            if tips.is_some() || pending.iter().any(|position| position.run == run) {
                continue;
            }
            // What it hides must not count again.
            let targets: BTreeSet<_> = store
                .record(run)?
                .changes
                .iter()
                .filter(|change| change.state != State::Undone)
                .map(Change::target)
                .cold_collect();
            let is_hidden = |run, index, change: &Change| {
                change.is_pending() && !pending.contains(&Position { run, index }) && targets.contains(&change.target())
            };
            let has_hidden = |record: &&Record| {
                record.origin.is_like(&origin)
                    && record
                        .changes
                        .iter()
                        .enumerate()
                        .any(|(index, change)| is_hidden(record.origin.run, index, change))
            };
            for mut record in store.records.values().filter(has_hidden).cloned().collect::<Vec<_>>() {
                for (index, change) in record.changes.iter_mut().enumerate() {
                    if is_hidden(record.origin.run, index, change) {
                        change.state = State::Discarded;
                    }
                }
                store.save(record)?;
            }
            store.remove(run)?;
        }
        Ok(())
    }
}

/// Removes a folder in which the overlay may still have a file open. NFS gives that a hidden name until it is closed, and
/// its folder then stays.
fn remove_in_use(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir).or_error() {
        Err(nexus_kernel::Error::NotFound | nexus_kernel::Error::NotEmpty | nexus_kernel::Error::Busy) => Ok(()),
        removed => removed,
    }
}

impl Store {
    fn home(&self, run: u64) -> PathBuf {
        self.dir.join(run.to_string())
    }

    fn blobs(&self, run: u64) -> Blobs {
        Blobs::of(&self.home(run))
    }

    fn record(&self, run: u64) -> Result<&Record> {
        self.records.get(&run).ok_or(nexus_kernel::Error::NotFound)
    }

    fn change(&self, Position { run, index }: Position) -> Result<&Change> {
        self.record(run)?.changes.get(index).ok_or(nexus_kernel::Error::NotFound)
    }

    /// Reads the records, and the overlays that the last daemon has left. Nothing of those is applied.
    fn read(&mut self) -> Result<()> {
        for entry in unless_absent(fs::read_dir(&self.dir).or_error())?.into_iter().flatten().flatten() {
            let Some(mut record) = json::read::<Record>(&entry.path().join(json::RECORD))? else {
                // This takes only the empty folders that `remove_in_use` has left.
                let _ = fs::remove_dir(entry.path().join(SCRATCH)).and_then(|()| fs::remove_dir(entry.path()));
                continue;
            };
            if record.has_overlay {
                let mut current = Claims::open(&entry.path())?.changes(&Blobs::of(&entry.path()))?;
                current.retain(|change| !is_stale_lock(change));
                record.update(&current);
                self.close(record)?;
            } else {
                self.records.insert(record.origin.run, record);
            }
        }
        Ok(())
    }

    fn create(&self, dir: &Path) -> Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).or_error()
    }

    /// Most runs hold nothing, and wait for no sync.
    fn save(&mut self, record: Record) -> Result<()> {
        let run = record.origin.run;
        let mut sync = SyncScope::Unsynced;
        if !record.changes.is_empty() {
            self.blobs(run).sync(&record.digests())?;
            sync = SyncScope::Ancestors(3);
        }
        json::write(&self.home(run).join(json::RECORD), &record, sync)?;
        self.records.insert(run, record);
        Ok(())
    }

    /// Stores the final list of a run, and removes its overlay.
    fn close(&mut self, mut record: Record) -> Result<()> {
        let run = record.origin.run;
        record.has_overlay = false;
        record.inherited.clear();
        self.save(record)?;
        Claims::open(&self.home(run))?.clear()?;
        let record = self.record(run)?;
        // The flags of the changes that have just been applied are still set, and only the record says whose they are.
        let is_needed = record.tips.is_some() || !record.changes.is_empty() || !record.flagged.is_empty();
        if !is_needed && record.points.values().all(Vec::is_empty) {
            return self.remove(run);
        }
        self.blobs(run).retain(&record.digests())?;
        remove_in_use(&self.home(run).join(SCRATCH))
    }

    fn remove(&mut self, run: u64) -> Result<()> {
        self.records.remove(&run);
        fs::remove_file(self.home(run).join(json::RECORD)).or_error()?;
        for entry in fs::read_dir(self.home(run)).or_error()?.flatten().filter(|entry| entry.path().is_dir()) {
            remove_in_use(&entry.path())?;
        }
        remove_in_use(&self.home(run))
    }

    /// The size of the files that are held in a client's workspace or by its principal, also of those that later runs have replaced.
    fn held_bytes(&self, origin: &Origin) -> u64 {
        let records = self.records.values().filter(|record| record.origin.has_client_like(origin));
        let held = records.flat_map(|record| &record.changes).filter(|change| change.is_pending());
        held.filter_map(|change| Some(change.result()?.blob()?.size_bytes)).sum()
    }

    /// The paths that have been flagged in git's index where a run works.
    fn flagged(&self, origin: &Origin) -> Paths {
        let records = self.records.values().filter(|record| record.origin.is_like(origin));
        records.flat_map(|record| &record.flagged).map(|path| bytes(path).to_vec()).collect()
    }

    /// Has git overlook the chosen held files that are committed, and no others. Returns their paths.
    fn flag_committed(&mut self, real: &PathFs, origin: &Origin, is_chosen: &dyn Fn(&Change) -> bool) -> Result<Paths> {
        let mut holders = BTreeMap::new();
        for position in self.pending(origin) {
            let change = self.change(position)?;
            // Git must see a file that the owner has edited since.
            if is_chosen(change)
                && change.key().is_none()
                && real.version(change.path(), None)?.as_ref() == change.base()
            {
                holders.insert(change.path().to_vec(), position.run);
            }
        }
        let overlays = self.overlays.values().filter(|overlay| overlay.project.origin.is_like(origin));
        let mut shown: Vec<_> = overlays.map(|overlay| overlay.flagged.lock()).collect();
        let flagged = committed::set_flags(real, origin, &holders.keys().cloned().collect(), &self.flagged(origin))?;
        for of_run in &mut shown {
            of_run.clone_from(&flagged);
        }
        drop(shown);
        let mut new = BTreeMap::<_, Vec<_>>::new();
        for (path, run) in holders {
            if flagged.contains(&path) && !self.record(run)?.flagged.contains(&raw(&path)) {
                new.entry(run).or_default().push(raw(&path));
            }
        }
        for (run, paths) in new {
            let mut record = self.record(run)?.clone();
            record.flagged.extend(paths);
            self.save(record)?;
        }
        Ok(flagged)
    }

    /// The changes that wait for `accept` where a run works.
    fn pending(&self, origin: &Origin) -> BTreeSet<Position> {
        self.latest(origin, Change::is_pending)
    }

    /// The chosen changes that are the latest of their targets where a run works.
    fn latest(&self, origin: &Origin, is_chosen: impl Fn(&Change) -> bool) -> BTreeSet<Position> {
        let mut all = Vec::new();
        for (run, record) in self.records.iter().filter(|(_, record)| record.origin.is_like(origin)) {
            all.extend(
                record.changes.iter().enumerate().map(|(index, change)| (Position { run: *run, index }, change)),
            );
        }
        all.cold_sort_by_key(|(_, change)| (change.listed, change.state == State::Ended));
        let mut latest = BTreeMap::new();
        for (position, change) in all {
            if is_chosen(change) {
                latest.insert(change.target(), position);
            } else if change.state != State::Undone {
                latest.remove(&change.target());
            }
        }
        latest.into_values().collect()
    }
}
