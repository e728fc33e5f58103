//! [`Ledger`]: the numbered runs in a data directory, and the space that their saved versions take.
//!
//! Each run has a directory `runs/NUMBER`, with its [`RunStatus`] in `run.json`. A run whose status cannot be read is
//! not loaded, but keeps its number and all its files.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use nexus_control::{RunKind, RunState, RunStatus, SavedSpace};
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_hostfs::Budget;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::state_file;
use nexus_kernel::util::text::printable;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

use super::now_sec;

const RUNS: &str = "runs";
const STATUS: &str = "run.json";
const LIMIT: &str = "limit";
/// Takes space that an undo gets when the disk is full, for its own record.
const RESERVE: &str = "reserve";
const RESERVE_BYTES: u64 = 16 << 20;
const DEFAULT_LIMIT_BYTES: u64 = 20 << 30;

/// For how long after the start of a daemon the client of an unlisted run can go on with it, at least.
const RETURN_SEC: i64 = 3600;

type Statuses = Mutex<BTreeMap<u64, RunStatus>>;

pub(super) struct Ledger {
    dir: PathBuf,
    runs: LazyLock<Statuses, Box<dyn FnOnce() -> Statuses + Send>>,
    used_bytes: AtomicU64,
    /// At least the space of all superseded versions. They are no part of `used_bytes`, since they never cost a run its undo.
    superseded_bytes: AtomicU64,
    limit_bytes: AtomicU64,
    /// The finished runs that are known to have no saved build output.
    without_build_output: Mutex<HashSet<u64>>,
    /// Held during a diff, undo or merge in a tracked directory.
    reading: Mutex<()>,
    /// The runs whose records are being read, and which must not expire. Locked while other runs are evicted.
    pinned: Mutex<Vec<u64>>,
}

/// See [`Ledger::pin`].
pub(super) struct Reading<'a> {
    ledger: &'a Ledger,
    _turn: MutexGuard<'a, ()>,
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.ledger.pinned.lock().clear();
    }
}

/// A run whose status cannot be read.
pub(super) struct Unreadable {
    pub number: u64,
    pub cause: String,
}

impl Unreadable {
    pub(super) fn error(&self) -> CodedError {
        let Unreadable { number, cause } = self;
        error!(Damaged, "the record of run {number} could not be loaded ({cause})").hint(format!(
            "its files are kept: repair the record, or give the run up with `nexus-fuse runs --drop {number}`"
        ))
    }
}

fn expired(number: u64) -> RunStatus {
    RunStatus { number, state: RunState::Expired, ..RunStatus::default() }
}

/// A directory without a status is left from a start or removal that was interrupted.
fn read_status(dir: &Path, number: u64) -> io::Result<RunStatus> {
    let stored = state_file::read(&dir.join(number.to_string()).join(STATUS), |json| serde_json::from_slice(json))?;
    let mut run = stored.unwrap_or_else(|| expired(number));
    // Every field has a default, so any JSON object parses.
    if run.number != number {
        return Err(io::Error::other(format!("{}/{number}/{STATUS} is not the record of that run", printable(dir))));
    }
    // The client of an unlisted run may come back, or may be gone for good.
    if run.started == 0 && run.state == RunState::Running {
        run.state = RunState::Finished;
        run.expires = run.expires.max(now_sec() + RETURN_SEC);
    }
    // Release 0.2.0 named the branch only in the command.
    if run.kind == RunKind::Merge && run.merged_branch.is_none() && !run.command.ends_with(" --commits") {
        run.merged_branch = run.command.strip_prefix("merge ").map(str::to_owned);
    }
    Ok(run)
}

fn numbers(dir: &Path) -> io::Result<Vec<u64>> {
    Ok(state_file::list(dir)?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Leaves out what [`Ledger::unreadable`] reports.
fn read_all(dir: &Path) -> BTreeMap<u64, RunStatus> {
    let read = |number| Some((number, read_status(dir, number).ok()?));
    numbers(dir).unwrap_or_default().into_iter().filter_map(read).collect()
}

fn stored_limit(dir: &Path) -> io::Result<Option<u64>> {
    state_file::read(&dir.join(LIMIT), |json| serde_json::from_slice(json))
}

fn read_limit(dir: &Path) -> u64 {
    match stored_limit(dir) {
        Ok(limit_bytes) => limit_bytes.unwrap_or(DEFAULT_LIMIT_BYTES),
        Err(error) => {
            tracing::error!("no run makes room for later ones until the limit is set again: {error}");
            u64::MAX
        }
    }
}

/// Returns the space that the finished runs of a private volume take. It needs no daemon.
pub fn saved_space(data: &Path) -> SavedSpace {
    let dir = data.join(RUNS);
    let sizes: Vec<_> = read_all(&dir).into_values().map(|run| run.saved_bytes).filter(|bytes| *bytes > 0).collect();
    SavedSpace { used_bytes: sizes.iter().sum(), limit_bytes: read_limit(&dir), runs: sizes.len() as u64 }
}

fn free_bytes(dir: &Path) -> Option<u64> {
    rustix::fs::statvfs(dir).ok().map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Frees the reserve of a private volume if its disk is nearly full. It needs no daemon, which may not start otherwise.
pub fn release_reserve_if_full(data: &Path) {
    if free_bytes(data).is_some_and(|free_bytes| free_bytes < RESERVE_BYTES / 2) {
        let _ = fs::remove_file(data.join(RUNS).join(RESERVE));
    }
}

pub(super) fn no_such_run(number: u64) -> CodedError {
    error!(NotFound, "there is no run {number}").hint("`nexus-fuse runs` lists them")
}

pub(super) fn versions_gone(number: u64) -> CodedError {
    error!(
        NotFound,
        "the saved versions of run {number} are gone: they have expired, made room for later ones, or been dropped"
    )
}

/// Replaces a file with JSON.
pub(super) fn write_json(path: &Path, value: &impl Serialize, is_durable: bool) -> CodedResult<()> {
    // The directory of the run, and that of all runs, may be new.
    let sync = if is_durable { SyncScope::Ancestors(3) } else { SyncScope::Unsynced };
    let write = || -> io::Result<()> {
        AtomicFile::new(path).write(&serde_json::to_vec(value)?, sync)?;
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

impl Ledger {
    pub(super) fn new(data: &Path) -> Arc<Ledger> {
        let dir = data.join(RUNS);
        let to_read = dir.clone();
        Arc::new(Ledger {
            runs: LazyLock::new(Box::new(move || Mutex::new(read_all(&to_read)))),
            used_bytes: AtomicU64::new(0),
            superseded_bytes: AtomicU64::new(0),
            limit_bytes: AtomicU64::new(read_limit(&dir)),
            without_build_output: Mutex::default(),
            reading: Mutex::default(),
            pinned: Mutex::default(),
            dir,
        })
    }

    /// Waits for other readers, and then keeps some runs from expiring.
    pub(super) fn pin(&self, numbers: impl FnOnce() -> Vec<u64>) -> Reading<'_> {
        let _turn = self.reading.lock();
        *self.pinned.lock() = numbers();
        Reading { ledger: self, _turn }
    }

    /// Pins a run and those that it undoes. Fails if it has expired, in which case its record would look empty.
    pub(super) fn read(&self, number: u64) -> CodedResult<Reading<'_>> {
        let reading = self.pin(|| std::iter::successors(Some(number), |run| self.get(*run).ok()?.undoes).collect());
        if self.is_kept(number) { Ok(reading) } else { Err(versions_gone(number)) }
    }

    /// The directory of a run.
    pub(super) fn home(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    /// All runs, oldest first.
    pub(super) fn all(&self) -> Vec<RunStatus> {
        self.runs.lock().values().filter(|run| run.started > 0).cloned().collect()
    }

    pub(super) fn get(&self, number: u64) -> CodedResult<RunStatus> {
        self.load_again(number).map_err(|run| run.error())?;
        self.runs.lock().get(&number).filter(|run| run.started > 0).cloned().ok_or_else(|| no_such_run(number))
    }

    /// Loads a run that could not be read earlier.
    fn load_again(&self, number: u64) -> Result<(), Unreadable> {
        if !self.is_unreadable(number) {
            return Ok(());
        }
        let run = read_status(&self.dir, number).map_err(|error| Unreadable { number, cause: error.to_string() })?;
        if run.state == RunState::Running {
            return Err(Unreadable {
                number,
                cause: "it was interrupted, and the daemon's next start recovers it".into(),
            });
        }
        if let Entry::Vacant(place) = self.runs.lock().entry(number) {
            self.used_bytes.fetch_add(place.insert(run).saved_bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Loads the runs that have become readable, and returns the others.
    pub(super) fn unreadable(&self) -> CodedResult<Vec<Unreadable>> {
        let all = numbers(&self.dir).context("cannot list the runs")?;
        Ok(all.into_iter().filter_map(|number| self.load_again(number).err()).collect())
    }

    /// Whether a run is not loaded, and not known to be gone either.
    fn is_unreadable(&self, number: u64) -> bool {
        let runs = self.runs.lock();
        !runs.contains_key(&number) && !matches!(self.home(number).join(STATUS).try_exists(), Ok(false))
    }

    /// Gives a run its number, and stores it.
    pub(super) fn add(&self, mut run: RunStatus, is_durable: bool) -> CodedResult<RunStatus> {
        run.started = now_sec();
        self.add_unlisted(run, is_durable)
    }

    /// Returns a run that has no time of its start. Such a run is in no list.
    pub(super) fn get_unlisted(&self, number: u64) -> Option<RunStatus> {
        self.runs.lock().get(&number).filter(|run| run.started == 0).cloned()
    }

    /// The number of a sender's unlisted runs that have had no session.
    pub(super) fn count_unused(&self, lineage: &[String]) -> usize {
        self.runs
            .lock()
            .values()
            .filter(|run| run.started == 0 && run.generation == 0 && run.lineage == lineage)
            .count()
    }

    /// Whether a run, listed or not, has yet to expire.
    pub(super) fn is_kept(&self, number: u64) -> bool {
        self.is_unreadable(number) || self.runs.lock().get(&number).is_some_and(|run| run.state != RunState::Expired)
    }

    /// Gives a run its number, and stores it without setting the time of its start.
    pub(super) fn add_unlisted(&self, mut run: RunStatus, is_durable: bool) -> CodedResult<RunStatus> {
        let mut runs = self.runs.lock();
        run.number = runs.keys().last().map_or(1, |last| last + 1);
        while self.home(run.number).exists() {
            run.number += 1;
        }
        let home = self.home(run.number);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&home)
            .with_context(|| format!("cannot create {}", home.display()))?;
        write_json(&home.join(STATUS), &run, is_durable)?;
        runs.insert(run.number, run.clone());
        Ok(run)
    }

    pub(super) fn change(&self, number: u64, is_durable: bool, change: impl FnOnce(&mut RunStatus)) -> CodedResult<()> {
        let mut runs = self.runs.lock();
        let Some(run) = runs.get_mut(&number) else { return Ok(()) };
        change(run);
        write_json(&self.home(number).join(STATUS), run, is_durable)
    }

    /// Forgets a run that has not started after all.
    pub(super) fn remove(&self, number: u64) {
        let mut runs = self.runs.lock();
        runs.remove(&number);
        // Under the lock, or the run would look unreadable for a moment.
        let _ = fs::remove_file(self.home(number).join(STATUS));
        drop(runs);
        let _ = fs::remove_dir_all(self.home(number));
    }

    /// Removes the files of a run that cannot be read. Its number stays in use.
    pub(super) fn give_up(&self, number: u64) -> CodedResult<()> {
        let run = expired(number);
        write_json(&self.home(number).join(STATUS), &run, true)?;
        self.runs.lock().insert(number, run);
        self.expire(number);
        Ok(())
    }

    /// Removes the saved versions of a finished run.
    pub(super) fn expire(&self, number: u64) {
        let mut freed = 0;
        let expired = self.change(number, true, |run| {
            run.state = RunState::Expired;
            freed = std::mem::take(&mut run.saved_bytes);
        });
        expired.unwrap_or_else(|error| tracing::warn!("{error}"));
        for entry in
            fs::read_dir(self.home(number)).into_iter().flatten().flatten().filter(|entry| entry.file_name() != STATUS)
        {
            let _ = fs::remove_file(entry.path()).or_else(|_| fs::remove_dir_all(entry.path()));
        }
        self.give_back(freed);
    }

    /// Removes the runs whose time is up. The last one keeps its status, so that no number is used twice.
    pub(super) fn remove_expired(&self) {
        let Some(_unread) = self.reading.try_lock() else { return };
        let _no_eviction = self.pinned.lock();
        let now = now_sec();
        let runs = self.runs.lock();
        let last = runs.keys().last().copied();
        let due: Vec<_> =
            runs.values().filter(|run| run.state != RunState::Running && run.expires < now).cloned().collect();
        drop(runs);
        for run in due {
            if Some(run.number) != last {
                self.remove(run.number);
                self.give_back(run.saved_bytes);
            } else if run.state != RunState::Expired {
                self.expire(run.number);
            }
        }
    }

    /// Sets the used space to that of the finished runs. No run may be saving versions.
    pub(super) fn recount(&self) {
        self.used_bytes.store(self.runs.lock().values().map(|run| run.saved_bytes).sum(), Ordering::Relaxed);
        self.evict_superseded(0);
    }

    /// Whether `bytes` more fit beside all saved versions, the superseded ones too.
    fn has_free(&self, bytes: u64) -> bool {
        let used_bytes = self.used_bytes.load(Ordering::Relaxed) + self.superseded_bytes.load(Ordering::Relaxed);
        used_bytes.saturating_add(bytes) <= self.limit_bytes.load(Ordering::Relaxed)
    }

    /// Counts the superseded versions again, and drops those of the oldest runs until `bytes` more fit.
    fn evict_superseded(&self, bytes: u64) {
        let homes: Vec<_> = self.runs.lock().keys().map(|number| self.home(*number)).collect();
        let sizes: Vec<_> = homes.iter().map(|home| nexus_hostfs::superseded_bytes(home)).collect();
        let mut total_bytes = sizes.iter().sum();
        self.superseded_bytes.store(total_bytes, Ordering::Relaxed);
        for (home, size_bytes) in homes.iter().zip(sizes) {
            if size_bytes > 0 && !self.has_free(bytes) {
                nexus_hostfs::evict_superseded(home);
                total_bytes -= size_bytes;
                self.superseded_bytes.store(total_bytes, Ordering::Relaxed);
            }
        }
    }

    pub(super) fn space(&self) -> SavedSpace {
        let runs = self.runs.lock().values().filter(|run| run.saved_bytes > 0).count() as u64;
        SavedSpace {
            used_bytes: self.used_bytes.load(Ordering::Relaxed),
            limit_bytes: self.limit_bytes.load(Ordering::Relaxed),
            runs,
        }
    }

    /// The most that one run should save for the sake of steps that nobody has asked for.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.spare_disk_bytes().min(self.share_bytes())
    }

    fn share_bytes(&self) -> u64 {
        self.limit_bytes.load(Ordering::Relaxed) / 4
    }

    /// The part of the free disk space that steps may take.
    pub(super) fn spare_disk_bytes(&self) -> u64 {
        free_bytes(&self.dir).unwrap_or(u64::MAX) / 4
    }

    pub(super) fn check_limit(&self) -> CodedResult<()> {
        stored_limit(&self.dir)
            .map(drop)
            .context("saved versions have no limit until `nexus-fuse runs --expire-above` sets one")
    }

    pub(super) fn set_limit(&self, limit_bytes: u64) -> CodedResult<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).context("cannot store the limit")?;
        write_json(&self.dir.join(LIMIT), &limit_bytes, true)?;
        self.limit_bytes.store(limit_bytes, Ordering::Relaxed);
        self.make_room(0, Eviction::Runs, &mut Vec::new());
        Ok(())
    }

    /// Sets the reserve aside, as far as the disk has room to spare.
    pub(super) fn keep_reserve(&self) {
        let path = self.dir.join(RESERVE);
        if !path.metadata().is_ok_and(|reserve| reserve.len() == RESERVE_BYTES)
            && let Some(free_bytes) = free_bytes(&self.dir)
            && let Ok(file) = File::options().append(true).create(true).open(path)
        {
            let _ =
                rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, RESERVE_BYTES.min(free_bytes / 4));
        }
    }

    /// Makes room for ending a run. The other half stays for its undo, since something may still be filling the disk.
    pub(super) fn halve_reserve_if_full(&self) {
        if free_bytes(&self.dir).is_some_and(|free_bytes| free_bytes < RESERVE_BYTES / 2)
            && let Ok(file) = File::options().write(true).open(self.dir.join(RESERVE))
        {
            let _ = file.metadata().and_then(|reserve| file.set_len(reserve.len() / 2));
        }
    }

    /// Evicts superseded versions and saved build output, and then lets the oldest runs expire, until `bytes` more fit. If that would not be
    /// enough, no run expires. Each loss adds a notice.
    fn make_room(&self, bytes: u64, eviction: Eviction, notices: &mut Vec<String>) -> bool {
        if self.superseded_bytes.load(Ordering::Relaxed) > 0 && !self.has_free(bytes) {
            self.evict_superseded(bytes);
        }
        let excess = || {
            self.used_bytes
                .load(Ordering::Relaxed)
                .saturating_add(bytes)
                .saturating_sub(self.limit_bytes.load(Ordering::Relaxed))
        };
        if excess() == 0 {
            return true;
        }
        // What cannot make room must not keep all other runs from saving.
        let forced_bytes = self.runs.lock().values().filter(|run| run.is_forced).map(|run| run.saved_bytes).sum();
        let excess = || excess().saturating_sub(forced_bytes);
        if excess() == 0 {
            return true;
        }
        let pinned = self.pinned.lock();
        let spare = |is_wanted: &dyn Fn(u64) -> bool| -> Vec<RunStatus> {
            let is_spare = |run: &&RunStatus| {
                run.state != RunState::Running
                    && !run.is_forced
                    && run.saved_bytes > 0
                    && !pinned.contains(&run.number)
                    && is_wanted(run.number)
            };
            self.runs.lock().values().filter(is_spare).cloned().collect()
        };
        let name = |run: &RunStatus| format!("run {} in {}", run.number, printable(&run.directory.0));
        let mut without_build_output = self.without_build_output.lock();
        for run in spare(&|number| !without_build_output.contains(&number)).iter().take_while(|_| excess() > 0) {
            without_build_output.insert(run.number);
            let freed = nexus_hostfs::evict_build_output(&self.home(run.number)).min(run.saved_bytes);
            if freed > 0 {
                let _ = self.change(run.number, false, |run| run.saved_bytes = run.saved_bytes.saturating_sub(freed));
                self.give_back(freed);
                notices.push(format!(
                    "the saved build output of {} has made room; the rest can still be undone",
                    name(run)
                ));
            }
        }
        let runs = spare(&|_| eviction == Eviction::Runs);
        if runs.iter().map(|run| run.saved_bytes).sum::<u64>() >= excess() {
            for run in runs.iter().take_while(|_| excess() > 0) {
                self.expire(run.number);
                notices.push(format!(
                    "{} has expired early, and can no longer be undone: see `nexus-fuse runs --space`",
                    name(run)
                ));
            }
        }
        excess() == 0
    }

    fn give_back(&self, bytes: u64) {
        let _ =
            self.used_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, |used| Some(used.saturating_sub(bytes)));
    }
}

/// What may go to make room.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Eviction {
    BuildOutput,
    Runs,
}

/// The space of one run, which is told what has made room for it.
pub(super) struct RunBudget {
    pub ledger: Arc<Ledger>,
    pub number: u64,
}

impl RunBudget {
    fn take_after(&self, bytes: u64, eviction: Eviction) -> bool {
        let mut notices = Vec::new();
        let has_room = bytes == 0 || self.ledger.make_room(bytes, eviction, &mut notices);
        if has_room {
            self.ledger.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        if !notices.is_empty() {
            let _ = self.ledger.change(self.number, false, |run| run.notices.extend(notices));
        }
        has_room
    }
}

impl Budget for RunBudget {
    fn take(&self, bytes: u64) -> bool {
        self.take_after(bytes, Eviction::Runs)
    }

    fn take_spare(&self, bytes: u64) -> bool {
        self.take_after(bytes, Eviction::BuildOutput)
    }

    fn take_for_superseded(&self, bytes: u64) -> bool {
        let ledger = &self.ledger;
        if ledger.superseded_bytes.load(Ordering::Relaxed) > 0 && !ledger.has_free(bytes) {
            ledger.evict_superseded(bytes);
        }
        let has_room = ledger.has_free(bytes);
        if has_room {
            ledger.superseded_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        has_room
    }

    fn share_bytes(&self) -> u64 {
        self.ledger.share_bytes()
    }

    fn give_back(&self, bytes: u64) {
        self.ledger.give_back(bytes);
    }
}

/// Never refuses, since an undo or merge must not fail halfway. With a ledger, that counts the space.
pub(super) struct Unlimited(pub Option<Arc<Ledger>>);

impl Budget for Unlimited {
    fn take(&self, bytes: u64) -> bool {
        self.0.iter().for_each(|ledger| _ = ledger.used_bytes.fetch_add(bytes, Ordering::Relaxed));
        true
    }

    fn give_back(&self, bytes: u64) {
        self.0.iter().for_each(|ledger| ledger.give_back(bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finished_run() -> RunStatus {
        RunStatus {
            state: RunState::Finished,
            expires: i64::MAX,
            saved_bytes: DEFAULT_LIMIT_BYTES,
            ..RunStatus::default()
        }
    }

    #[test]
    fn a_run_with_an_unreadable_record_keeps_its_number_and_files() {
        let damages: [fn(&Path) -> io::Result<()>; 4] = [
            |path| fs::write(path, ""),
            |path| fs::write(path, "{}"),
            |path| fs::write(path, "{\"numb"),
            |path| fs::create_dir(path),
        ];
        for damage in damages {
            let data = tempfile::tempdir().unwrap();
            Ledger::new(data.path()).add(finished_run(), false).unwrap();
            let home = data.path().join("runs/1");
            fs::rename(home.join(STATUS), home.join("saved")).unwrap();
            damage(&home.join(STATUS)).unwrap();

            let ledger = Ledger::new(data.path());
            assert_eq!(ledger.add(finished_run(), false).unwrap().number, 2);
            ledger.remove_expired();
            assert!(ledger.is_kept(1) && home.join("saved").exists());
            assert!(ledger.get(1).unwrap_err().to_string().contains(STATUS));
        }
    }

    #[test]
    fn an_unreadable_limit_evicts_nothing() {
        let data = tempfile::tempdir().unwrap();
        Ledger::new(data.path()).add(finished_run(), false).unwrap();
        fs::write(data.path().join("runs/limit"), "?").unwrap();
        let ledger = Ledger::new(data.path());
        ledger.recount();
        assert!(RunBudget { ledger: ledger.clone(), number: 2 }.take(1));
        assert!(ledger.is_kept(1));
    }

    #[test]
    fn a_reader_keeps_only_its_own_run_from_making_room() {
        let data = tempfile::tempdir().unwrap();
        let ledger = Ledger::new(data.path());
        let finished = RunStatus { state: RunState::Finished, saved_bytes: 50, ..RunStatus::default() };
        let [read, other] = [(); 2].map(|()| ledger.add(finished.clone(), false).unwrap().number);
        ledger.recount();
        ledger.set_limit(100).unwrap();
        let budget = RunBudget { ledger: ledger.clone(), number: other + 1 };

        let reading = ledger.read(read).unwrap();
        assert!(budget.take(50));
        assert!(!budget.take(50));
        assert!(ledger.is_kept(read) && !ledger.is_kept(other));
        drop(reading);
        assert!(ledger.read(other).is_err());
        assert!(budget.take(50));
    }
}
