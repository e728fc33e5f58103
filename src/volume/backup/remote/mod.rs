//! [`Backups`]: backs up a volume's metadata to one of its stores, so that the volume survives the loss of this
//! machine.
//!
//! Invariants:
//!
//! - A backup is one consistent state of the metadata, and is stored only after all the content that it refers to. The
//!   exception is content that an added store has not accepted for a minute, since such a store may be offline for
//!   weeks.
//! - A backup pins the content of its state until that is uploaded. On a slow link backups get rarer, but stay complete.
//! - Content is not deleted while a kept backup refers to it (`SegmentStore::retain`).
//! - The first backup of a chain is full. Each later one holds the changes since its predecessor.
//! - The services' database in a backup is no newer than the metadata. Its grants name inodes, and after a restore the
//!   numbers of newer ones would go to other files.
//! - The replicated zones in a backup are no older than the metadata, so each of its mount points has its zone.
//!
//! One backup takes these steps, in `make_once`, `back_up_metastore` and `store`:
//!
//! 1. Note which blobs are dead already, and copy the services' database.
//! 2. Pin all content, and take the state of the metadata, and then those of the zones.
//! 3. Write them to a temporary file, and release the pins of the content that they do not need.
//! 4. Wait until the rest is uploaded.
//! 5. Store the file, with the list of the backups that stay.
//! 6. Delete the blobs of step 1, and the earlier backups, as far as no kept backup needs them.
//!
//! For example, a file is written, and is deleted during step 4. The pin still gets its content uploaded, so the backup
//! is complete. The blob was not dead in step 1, so it stays in step 6, and a later backup retires it.
//!
//! After an error before step 5 has succeeded, nothing is deleted, and the next backup includes the same changes. A crash
//! loses the list of changes, so the next backup is full. If the crash follows step 5, the history is behind the store,
//! and catches up before that backup.

pub(crate) mod checks;
pub(crate) mod checksums;
pub(crate) mod database;
pub(crate) mod full_store;
pub(crate) mod history;
pub(crate) mod keeping;
mod live_blobs;
mod parts;
pub(super) mod schedule;
pub(crate) mod scrub;
pub(crate) mod sections;
mod uploads;
pub(crate) mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_content::{Reclaimer, SegmentStore, ZoneSet};
use nexus_kernel::model::BlobState;
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{BlobId, ContentStore, Error, Result, StoreId, Timestamp, Zone};
use nexus_zone::LocalZone;
use nexus_zone::backup::{Changes, Header};
use parking_lot::{Mutex, MutexGuard};

pub(crate) use parts::{Parts, STORE_FILE, UNCLAIMED_FILE, backup_store};

use self::checksums::ChecksumBackup;
use self::database::{DatabaseBackup, Delta};
use self::history::{History, KEEP_FILE, Keep};
use self::live_blobs::{BlobChanges, LiveBlobs};
use self::uploads::Lag;
use self::zones::{CopyTimes, SharedZones, ZoneSections};
use super::chain_state::{Chain, last_number, record_last_number, record_time, recorded_time, save_state};
use super::chains::{ChainChecker, Dependencies, Depth};
use super::clock::{BackupClock, Moment, from_ms};
use super::index::Index;
use super::repository::{BackupRepository, append_section, write_file};
use super::retention::{Kept, NextIds, Retention};
use crate::config::{ByteSize, last_mount};
use crate::volume::data_dir::{FormatGate, Layout};
use crate::volume::engine::Engine;
use crate::volume::service_stores::ServiceStores;

/// The configuration files of the data directory that each backup includes.
pub(crate) const FILES: &[&str] = &[
    "FORMAT",
    "stores",
    "attachments.json",
    "restored",
    "backup.kept",
    "record-store",
    last_mount::FILE,
    KEEP_FILE,
    STORE_FILE,
    UNCLAIMED_FILE,
    LOADED_SERVICES,
];
/// The list of loaded services, the only one of those files that is in a subdirectory.
pub(crate) const LOADED_SERVICES: &str = "services/loaded";
/// The maximum number of states that one backup tries. A state is discarded if it refers to content that was deleted
/// before its upload, which happens when a failed upload has released its pins.
const MAX_ATTEMPTS: u32 = 10;
/// How long closing the volume waits for the final backup.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Closing the volume makes a full backup only if it has at most this many inodes.
const QUICK_BACKUP_INODES: u64 = 50_000;
/// How long fsync waits for a backup.
const FSYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a backup waits for content to reach an added store. After that, it and later backups go ahead without.
const ADDED_STORE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a regular backup copies the content of other members of zones, and how long one that somebody waits for does.
const COPY_TIME: Duration = Duration::from_secs(30);
const BRIEF_COPY_TIME: Duration = Duration::from_secs(2);
/// How long a regular backup tries to copy content again.
const IMPROVE_TIME: Duration = Duration::from_secs(15);
/// How often a backup checks whether content has been uploaded.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The message for an outdated copy of a data directory.
pub(crate) const OUTDATED_COPY: &str = "the volume was used after this copy of its data directory was made, and continuing with the \
    copy would delete what was written since. `nexus-fuse restore` brings back the newest backup, if the volume was made \
    with --store; `mount --accept-outdated` continues with this copy, if no other was mounted since it was made";

/// What follows the name of a store that has another owner now.
pub(crate) const TAKEN_OVER: &str = "was taken over by another copy of this volume, as `restore` does. New changes stay on \
    this disk, and fsync fails. Take it back within 7 days with `nexus-fuse store claim`, or copy what the other side \
    lacks";

/// Makes the remote metadata backups of an open volume.
pub struct Backups {
    parts: Parts,
    root: Arc<LocalZone>,
    content: Arc<SegmentStore>,
    database: DatabaseBackup,
    checksums: ChecksumBackup,
    /// All zones that use the content.
    users: ZoneSet,
    shared: Option<Weak<dyn SharedZones>>,
    mover: Reclaimer,
    format: Arc<FormatGate>,
    clock: Arc<BackupClock>,
    /// Apart from its findings, it is changed only while the chain is locked.
    history: Mutex<History>,
    /// Changed only while the chain is locked.
    live_blobs: Mutex<LiveBlobs>,
    checker: ChainChecker,
    /// When the chains were last checked.
    checked: Mutex<Option<Timestamp>>,
    /// Whether the objects have been searched for removed keys. Locked during that search.
    are_keys_checked: Mutex<bool>,
    /// The findings have changed since the newest backup, which tells them to other machines.
    has_news: AtomicBool,
    /// The store is known to have its ballast, an object that is deleted to make room when the store is full.
    has_ballast: AtomicBool,
    /// Locked while a full store is being freed.
    freeing: Mutex<()>,
    times_freed: AtomicU64,
    /// The blob counter when the volume was opened.
    first_blob: u64,
    /// The starts of the kept chains when the others were last deleted.
    swept_chains: Mutex<Option<BTreeSet<u64>>>,
    /// Backups were dropped from the history, and the store still lists them.
    is_index_outdated: AtomicBool,
    /// The number of commands to which a backup that waits for uploads must give way.
    chain_waiters: AtomicUsize,
    /// Locked while a backup is being made.
    chain: Mutex<Chain>,
    newest: Mutex<Option<Timestamp>>,
    /// The store is known to hold no backup that is newer than this data directory.
    is_newest: AtomicBool,
    /// The store is known to hold such a backup: this data directory is an outdated copy.
    is_outdated: AtomicBool,
    /// The chain in the store is known to be damaged, so a full backup is due although nothing has changed.
    is_damaged: AtomicBool,
    /// The chain depends on a key that no longer encrypts, so a full backup is due too.
    has_old_key: AtomicBool,
    /// Counts the attempts of this process, each of which takes a state. These are not the numbers of backups.
    attempts_begun: AtomicU64,
    /// The last attempt whose state the store has.
    last_stored_attempt: AtomicU64,
    /// The number in the store of the newest backup that this process knows of, or 0.
    last_stored: AtomicU64,
    /// The number of callers that wait for a backup. While there are any, content is uploaded at once.
    urgent: AtomicUsize,
    /// The stores that content is waiting for.
    late: Mutex<BTreeMap<StoreId, Lag>>,
    /// Why the latest backup failed, if it did.
    failure: Mutex<Option<String>>,
}

/// Who is waiting for a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// An fsync, which needs only the metadata, and must not wait for a scan of the services' database.
    Fsync,
    /// The timer or a user.
    Regular,
    /// An explicit `gc`.
    Collect,
    /// The end of the volume, when other members cannot be reached any more.
    Close,
}

/// What one backup holds.
struct Parcel {
    state: Arc<dyn MetaSnapshot>,
    files: Vec<(String, Vec<u8>)>,
    database: Option<Delta>,
    zones: ZoneSections,
    now: Moment,
    occasion: Occasion,
    /// Whether anything differs from the previous backup. If not, this one only records that others have expired.
    is_changed: bool,
}

/// A backup that the store has accepted.
struct StoredBackup {
    number: u64,
    bytes: u64,
    /// The backups that it lists.
    retention: Retention,
}

/// The result of an attempt to make a backup.
enum Attempt {
    /// The store has the state, in a new backup or, if nothing has changed, in the previous one.
    Stored {
        /// Why a zone was held back, if one was.
        held_back: Option<Error>,
        /// What another zone lacks.
        incomplete: Option<Error>,
    },
    /// Nothing was stored, and another state must be taken. See [`Backups::store`].
    Discarded,
}

impl Backups {
    /// Must be called before the volume's GC starts.
    pub(super) fn new(
        parts: Parts,
        engine: &Engine,
        services: Arc<ServiceStores>,
        shared: Option<Weak<dyn SharedZones>>,
    ) -> Result<Backups> {
        if parts.dir.join(KEEP_FILE).exists() {
            engine.dir.format().allow_earlier_backups()?;
        }
        if Keep::read(&parts.dir).is_ok_and(|keep| keep.is_some_and(|keep| !keep.policy().tiers().is_empty())) {
            engine.dir.format().allow_tiers()?;
        }
        engine.content.retain();
        let mut history = History::load(&parts.dir);
        history.findings = checks::load_findings(&parts.dir);
        let clock = Arc::<BackupClock>::default();
        if let Some(moment) = history.moment {
            clock.resume(moment);
        }
        if let Some(zones) = shared.as_ref().and_then(Weak::upgrade) {
            zones.connect(&parts.repository, &clock);
        }
        let last_stored = AtomicU64::new(parts.chain.newest.map_or(0, |(number, _)| number));
        let chain = parts.chain;
        let layout = Layout::of(&parts.dir);
        let newest = chain.newest.map(|(_, taken)| taken).or_else(|| recorded_time(&layout));
        let newest_number = chain.newest.map(|(number, _)| number);
        let checksums = ChecksumBackup::new(engine.content.clone(), &layout, newest_number);
        let database = DatabaseBackup::new(services, layout, newest_number);
        let is_newest = AtomicBool::new(parts.store.is_newest);
        Ok(Backups {
            parts,
            mover: engine.rewriter(),
            format: engine.dir.format().clone(),
            clock,
            history: Mutex::new(history),
            live_blobs: Mutex::default(),
            checker: ChainChecker::default(),
            checked: Mutex::default(),
            are_keys_checked: Mutex::default(),
            has_news: AtomicBool::new(false),
            has_ballast: AtomicBool::new(false),
            freeing: Mutex::default(),
            times_freed: AtomicU64::new(0),
            first_blob: engine.content.blobs_made(),
            swept_chains: Mutex::default(),
            is_index_outdated: AtomicBool::new(false),
            chain_waiters: AtomicUsize::new(0),
            root: engine.root.clone(),
            content: engine.content.clone(),
            database,
            checksums,
            users: engine.zones.clone(),
            shared,
            chain: Mutex::new(chain),
            newest: Mutex::new(newest),
            is_newest,
            is_outdated: AtomicBool::new(false),
            is_damaged: AtomicBool::new(false),
            has_old_key: AtomicBool::new(false),
            attempts_begun: AtomicU64::new(0),
            last_stored_attempt: AtomicU64::new(0),
            last_stored,
            urgent: AtomicUsize::new(0),
            late: Mutex::default(),
            failure: Mutex::default(),
        })
    }

    /// The store that holds the backups.
    pub(crate) fn store_id(&self) -> StoreId {
        self.parts.store.id
    }

    /// The time of the state that a restore would recover now.
    fn newest(&self) -> Option<Timestamp> {
        *self.newest.lock()
    }

    /// A problem that blocks all backups until the user acts.
    pub(crate) fn problem(&self) -> Option<&'static str> {
        self.is_outdated.load(Ordering::Relaxed).then_some(OUTDATED_COPY)
    }

    /// Why the latest backup failed, if it did.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// The stores that content has been waiting for for over `longer`. Backups keep waiting for the default store, but
    /// go ahead without the content of added stores.
    pub(crate) fn late(&self, longer: Duration) -> Vec<StoreId> {
        let late = self.late.lock();
        late.iter().filter(|(_, late)| late.since.elapsed() > longer).map(|(store, _)| *store).collect()
    }

    /// Backs up the current state once its content is uploaded; does nothing if the state is unchanged. Fails with
    /// [`Error::Interrupted`] when `stop` fires.
    pub(super) fn make(&self, stop: &Stop) -> Result<()> {
        let mut chain = self.lock_chain(stop)?;
        self.make_next(&mut chain, stop, Occasion::Regular)
    }

    /// Runs `make` for a caller that waits. Meanwhile a backup uploads its content at once, and does not wait for
    /// segments to fill.
    pub(super) fn hurry(&self, make: impl FnOnce() -> Result<()>) -> Result<()> {
        self.urgent.fetch_add(1, Ordering::SeqCst);
        let made = make();
        self.urgent.fetch_sub(1, Ordering::SeqCst);
        made
    }

    /// Ensures that the store has a backup of the current state or a later one. Callers that arrive during a backup
    /// share the next one.
    pub(super) fn ensure(&self) -> Result<()> {
        self.ensure_within(FSYNC_TIMEOUT)
    }

    /// Uploads all pending content and backs it up, before the machine shuts down. It returns by `timeout` in any case.
    pub(super) fn finish(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let this = self.clone();
        let result = run_with_timeout(timeout, move || this.ensure_within(timeout));
        result.unwrap_or_else(|| Err(Error::Unavailable(format!("the uploads took over {} s", timeout.as_secs()))))
    }

    fn ensure_within(&self, timeout: Duration) -> Result<()> {
        let before = self.attempts_begun.load(Ordering::SeqCst);
        let stop = Stop::after(timeout);
        let made = self.hurry(|| {
            let mut chain = self.lock_chain(&stop)?;
            // While this caller waited for the lock, another has stored a state that was taken after this call began.
            if self.last_stored_attempt.load(Ordering::SeqCst) > before {
                return Ok(());
            }
            self.make_next(&mut chain, &stop, Occasion::Fsync)
        });
        made.map_err(|error| match error {
            Error::Interrupted => Error::Unavailable("timed out backing up the metadata to the store".to_owned()),
            error => error,
        })
    }

    /// Makes a backup, and frees a full store if that is in its way.
    fn make_next(&self, chain: &mut Chain, stop: &Stop, occasion: Occasion) -> Result<()> {
        loop {
            let made = self.make_once(chain, stop, occasion);
            if made.is_ok() || stop.is_due() {
                return made;
            }
            // Another try is worthwhile only if a full store has been freed.
            if !self.free_full_store(chain, occasion)? {
                return made;
            }
        }
    }

    /// Makes sure that the next backup builds on nothing that is missing, or that has an old key.
    fn prepare(&self, chain: &mut Chain) -> Result<()> {
        self.compare_with_store()?;
        if self.checked.lock().is_none() {
            self.check_chains(Depth::Listing)?;
        }
        if self.has_old_key.swap(false, Ordering::Relaxed) {
            *chain = Chain::default();
        }
        Ok(())
    }

    /// Takes states until one is stored, and then deletes what no kept backup needs.
    fn make_once(&self, chain: &mut Chain, stop: &Stop, occasion: Occasion) -> Result<()> {
        self.prepare(chain)?;
        // Bytes are left only if `stop` has fired.
        if self.move_local_content(stop)? > 0 {
            return Err(Error::Interrupted);
        }
        for _ in 0..MAX_ATTEMPTS {
            let attempt_number = self.attempts_begun.fetch_add(1, Ordering::SeqCst) + 1;
            // No state taken from now on refers to these blobs.
            let dead = self.content.retained();
            // The database comes before the metadata, so that its grants name no inode that the backup lacks.
            let (delta, left_out) = self.capture_database(chain, occasion);
            // Which blobs the state needs is known only after it is taken, so all are pinned before that.
            let pins = self.content.backup_pins().begin();
            // A backup reads only the metastore, which gets the recent changes with a checkpoint.
            self.root.checkpoint()?;
            let attempt = self.back_up_metastore(chain, delta, stop, occasion)?;
            drop(pins);
            if let Attempt::Stored { held_back, incomplete } = attempt {
                if self.is_damaged.load(Ordering::Relaxed) {
                    // This backup builds on a damaged one. A zone that is held back has no state outside that chain.
                    if let Some(cause) = held_back {
                        let error =
                            Error::Unavailable(format!("the backup is damaged, and cannot be replaced: {cause}"));
                        *self.failure.lock() = Some(error.to_string());
                        return Err(error);
                    }
                    // A zone's backup may have met the damage, which no check has recorded then.
                    if self.newest_loss().is_none() {
                        self.check_chains(Depth::NewestChain)?;
                    }
                    // Without a chain the next backup is full, and storing it clears `is_damaged`.
                    *chain = Chain::default();
                    return self.make_once(chain, stop, occasion);
                }
                self.last_stored_attempt.store(attempt_number, Ordering::SeqCst);
                // An fsync leaves this to the timer.
                if occasion != Occasion::Fsync {
                    // A zone that is held back stays as an earlier backup has it, and so may still need the dead blobs.
                    self.release(held_back.is_none().then_some(dead))?;
                    self.keep_ballast();
                }
                if let Some(error) = left_out.or(held_back).or(incomplete) {
                    if self.failure.lock().replace(error.to_string()).is_none() {
                        tracing::warn!("the backup is incomplete (retrying): {error}");
                    }
                    // An fsync needs only the volume's own metadata, which is stored.
                    return if occasion == Occasion::Fsync { Ok(()) } else { Err(error) };
                }
                *self.failure.lock() = None;
                return Ok(());
            }
            if !stop.sleep(POLL_INTERVAL) {
                return Err(Error::Interrupted);
            }
        }
        Err(Error::Unavailable("files keep being replaced while uploads fail, so the previous backup stays".to_owned()))
    }

    fn shared(&self) -> Option<Arc<dyn SharedZones>> {
        self.shared.as_ref()?.upgrade()
    }

    /// Copies what the next backup needs of the services' database. If that fails, the metadata is backed up without it,
    /// and the error is returned for reporting.
    fn capture_database(&self, chain: &Chain, occasion: Occasion) -> (Option<Delta>, Option<Error>) {
        let is_full = chain.base().is_none();
        if occasion == Occasion::Fsync && !is_full {
            return (None, None);
        }
        match self.database.capture(is_full) {
            Ok(delta) => (delta, None),
            Err(error) => (None, Some(Error::Io(format!("the backup lacks the database of the services: {error}")))),
        }
    }

    /// Locks the chain. The wait can be cancelled, because the holder may be waiting for an unreachable store.
    fn lock_chain(&self, stop: &Stop) -> Result<MutexGuard<'_, Chain>> {
        loop {
            if let Some(chain) = self.chain.try_lock_for(POLL_INTERVAL) {
                return Ok(chain);
            }
            if stop.is_due() {
                return Err(Error::Interrupted);
            }
        }
    }

    /// Makes a final backup of the closed volume if that is quick, and saves the chain state.
    pub(crate) fn close(self: &Arc<Self>) -> Result<()> {
        let this = self.clone();
        run_with_timeout(CLOSE_TIMEOUT, move || this.make_last()).unwrap_or_else(|| {
            self.warn_of_old_backup("the store did not respond in time");
            Ok(())
        })
    }

    fn warn_of_old_backup(&self, cause: &str) {
        let missing = match self.age_s() {
            Some(age_s) => format!("lack any changes of the last {} s", age_s.max(1)),
            None => "find nothing".to_owned(),
        };
        tracing::warn!(
            "there is no final metadata backup ({cause}), so a restore would {missing}: keep {}, and mount it again",
            self.parts.dir.display()
        );
    }

    fn make_last(&self) -> Result<()> {
        let mut chain = self.chain.lock();
        if chain.newest.is_none() && self.root.usage()?.inodes > QUICK_BACKUP_INODES {
            self.warn_of_old_backup("a full one would take too long");
        } else if let Err(error) = self.prepare(&mut chain) {
            self.warn_of_old_backup(&error.to_string());
        } else {
            let (delta, left_out) = self.capture_database(&chain, Occasion::Regular);
            // The collector has stopped, so waiting for an upload is of no use.
            match self.back_up_metastore(&mut chain, delta, &Stop::after(Duration::ZERO), Occasion::Close) {
                Ok(Attempt::Stored { held_back, incomplete }) => {
                    // Unlike in `make_once`, the dead blobs can be listed last, because none has died since the state.
                    if !self.is_damaged.load(Ordering::Relaxed)
                        && let Err(error) = self.release(held_back.is_none().then(|| self.content.retained()))
                    {
                        tracing::warn!("cannot save the list of the kept backups: {error}");
                    }
                    if let Some(error) = left_out.or(held_back).or(incomplete) {
                        tracing::warn!("the final metadata backup is incomplete: {error}");
                    }
                }
                Ok(Attempt::Discarded) | Err(Error::Interrupted) => {
                    let pending = ByteSize(self.content.unsealed_bytes(u64::MAX));
                    self.warn_of_old_backup(&format!("{pending} are not uploaded"));
                }
                Err(error) => self.warn_of_old_backup(&error.to_string()),
            }
        }
        // The saved state must not let the next mount build on a damaged chain.
        if self.is_damaged.load(Ordering::Relaxed) {
            tracing::error!("the backup in the store is damaged: mount the volume and run `nexus-fuse flush`");
            *chain = Chain::default();
        }
        if let Some((number, _)) = chain.newest {
            self.database.save(number)?;
            self.checksums.save(number)?;
        }
        let path = Layout::of(&self.parts.dir).backup;
        save_state(&path, &*self.parts.recorder, *chain, &self.parts.recorder.changes())
    }

    /// Backs up what the metastore holds.
    fn back_up_metastore(
        &self,
        chain: &mut Chain,
        database: Option<Delta>,
        stop: &Stop,
        occasion: Occasion,
    ) -> Result<Attempt> {
        let (changes, state) = self.parts.recorder.take()?;
        let has_news = self.has_news.swap(false, Ordering::Relaxed);
        let now = self.read_clock();
        let make = || {
            // The zones come after the metadata, so that each of its mount points has its zone.
            let mut zones = self.capture_zones(chain, occasion)?;
            // After a takeover, the history has to learn of every blob again.
            let everything = Changes::all();
            let compared = if chain.base().is_none() { &everything } else { &changes };
            let blobs = self.live_blobs.lock().changes(&*state, compared, &|id| self.is_local(id))?;
            zones.blobs.extend(blobs.unfinished.clone());
            if zones.blobs.iter().any(|(id, _)| self.is_local(*id)) {
                let problem = "some content could not be moved out of the data directory: see the log";
                zones.incomplete.get_or_insert(Error::Io(problem.to_owned()));
            }
            self.is_damaged.fetch_or(zones.is_chain_damaged, Ordering::Relaxed);
            let stored = Attempt::Stored { held_back: zones.held_back.clone(), incomplete: zones.incomplete.clone() };
            // Read last, so that the list of stores names every store that the states refer to.
            let files = self.files()?;
            let is_changed = zones.is_changed
                || has_news
                || !changes.is_empty()
                || database.as_ref().is_some_and(|delta| delta.is_changed)
                || chain.newest.is_none()
                || chain.files != hash_files(&files)
                || self.history.lock().retention.backups.is_empty();
            if is_changed || self.lists_expired_backups(occasion) {
                let parcel = Parcel { state, files, database, zones, now, occasion, is_changed };
                if !self.store(chain, parcel, &changes, &blobs, stop)? {
                    return Ok(Attempt::Discarded);
                }
                if let Some(shared) = self.shared() {
                    shared.confirm(&self.parts.repository);
                }
            }
            self.live_blobs.lock().apply(blobs);
            Ok(stored)
        };
        let made = make();
        // No stored backup has what was taken above, so the next one must include it.
        if !matches!(made, Ok(Attempt::Stored { .. })) {
            self.parts.recorder.put_back(changes);
            self.has_news.fetch_or(has_news, Ordering::Relaxed);
        }
        made
    }

    fn capture_zones(&self, chain: &Chain, occasion: Occasion) -> Result<ZoneSections> {
        let times = match occasion {
            Occasion::Regular | Occasion::Collect => CopyTimes { new: COPY_TIME, improve: Some(IMPROVE_TIME) },
            Occasion::Fsync => CopyTimes { new: BRIEF_COPY_TIME, improve: None },
            Occasion::Close => CopyTimes { new: Duration::ZERO, improve: None },
        };
        let Some(zones) = self.shared() else { return Ok(ZoneSections::default()) };
        let is_full = chain.base().is_none();
        zones.capture(is_full, &self.parts.repository, times)
    }

    /// Stores the parcel once its content is uploaded. Returns `false`, and stores nothing, if some of that content never
    /// will be, or if the volume's format had to be raised first.
    fn store(
        &self,
        chain: &mut Chain,
        parcel: Parcel,
        changes: &Changes,
        own_blobs: &BlobChanges,
        stop: &Stop,
    ) -> Result<bool> {
        let Parcel { state, files, database, zones, now, occasion, is_changed } = parcel;
        let is_full = chain.base().is_none();
        // A zone that is held back has its last state in the old chain. So even a backup of all keys needs a base then.
        let base = if is_full && zones.held_back.is_some() {
            self.parts.repository.numbers()?.last().copied()
        } else {
            chain.base()
        };
        let usage = state.usage()?;
        let files_hash = hash_files(&files);
        let mut header =
            Header { volume: self.parts.volume, taken: from_ms(now.time_ms), base, inodes: usage.inodes, files };
        if Index::follows(&header) {
            self.dependencies().add_to(&mut header)?;
        }
        let next_ids = NextIds { blob: self.content.blobs_made(), copy: zones.next_copy };
        let everything = Changes::all();
        let path = Layout::of(&self.parts.dir).backup.with_extension("new");
        let file = write_file(&path, &header, if is_full { &everything } else { changes }, &*state)?;
        let open = zones.blobs.iter().filter(|(id, blob)| blob.state == BlobState::Open && !self.is_local(*id));
        let blobs: Vec<_> = open.map(|(id, blob)| (*id, blob.len)).collect();
        self.content.backup_pins().narrow(blobs.iter().map(|(blob, _)| *blob).collect());
        // The read transaction keeps the metastore from reusing space, and the wait below may be long.
        drop(state);
        if let Some(delta) = &database {
            append_section(&file, &delta.section)?;
        }
        if let Some(sections) = &zones.file {
            append_section(&file, sections)?;
        }
        if !self.await_content(&blobs, stop)? {
            return Ok(false);
        }
        // Only now do all blobs of the state have their checksums.
        let covered = self.checksums.append(&file, is_full)?;
        let mut seen = own_blobs.live.clone();
        seen.extend(zones.blobs.iter().map(|(id, _)| *id));
        let is_needed = |id: &BlobId| seen.contains(id) || self.live_blobs.lock().has(own_blobs, *id);
        let lacks_database = database.is_none() && self.database.is_missing();
        let is_complete = !lacks_database
            && zones.incomplete.is_none()
            && self.late.lock().is_empty()
            && !self.content.missing().iter().any(is_needed);
        if !is_complete && !Index::follows(&header) {
            // The last complete backup must stay beside this one, which only the newer format allows. The header is
            // already written with the old one, so the caller has to take another state.
            self.raise_format()?;
            return Ok(false);
        }
        // A backup that only records an expiry is not listed among the kept ones.
        let has_entry = is_changed || is_full;
        let keep = if Index::follows(&header) { self.keep(occasion) } else { Keep::NEWEST };
        let plan = |number, stored_bytes| {
            let history = self.history.lock();
            let entry = Kept {
                number,
                chain_start: if base.is_some() { history.chain_start() } else { number },
                time_ms: now.time_ms,
                replaced_ms: None,
                next_ids,
                is_complete,
                live_bytes: usage.allocated + zones.live_bytes,
                stored_bytes,
            };
            history.plan(has_entry.then_some(entry), &keep, now.elapsed_ms)
        };
        let StoredBackup { number, bytes, retention } = self.put(chain, &header, file, &plan)?;
        let mut history = self.history.lock();
        history.record(number, retention, &own_blobs.died, zones.held_back.is_none().then_some(&seen));
        if base.is_none() && !history.findings.losses.is_empty() {
            self.save_findings(&history.findings);
        }
        history.is_last_transient = has_entry && occasion == Occasion::Fsync;
        drop(history);
        self.is_index_outdated.store(false, Ordering::Relaxed);
        self.checksums.record(covered);
        *chain = chain.with((number, header.taken), bytes, files_hash, !is_full);
        // Only a backup without a base ends the dependence on a damaged chain.
        if base.is_none() {
            self.is_damaged.store(false, Ordering::Relaxed);
        }
        self.last_stored.store(number, Ordering::SeqCst);
        self.database.record(database, is_full);
        *self.newest.lock() = Some(header.taken);
        record_time(&Layout::of(&self.parts.dir), Some(header.taken));
        Ok(true)
    }

    /// What the next backup tells other machines about the earlier ones.
    fn dependencies(&self) -> Dependencies {
        let history = self.history.lock();
        Dependencies { spans: history.spans(), losses: history.findings.losses.clone() }
    }

    /// Stores a backup under the next free number. `plan` gives the backups that stay, from its number and size.
    fn put(
        &self,
        chain: &Chain,
        header: &Header,
        file: File,
        plan: &dyn Fn(u64, u64) -> Retention,
    ) -> Result<StoredBackup> {
        let failed = |error| Error::from_io("write a backup of the metadata", &error);
        let len = file.metadata().map_err(failed)?.len();
        let last_number_path = Layout::of(&self.parts.dir).last_backup;
        let mut number = match chain.newest {
            Some((number, _)) => number + 1,
            None => {
                self.parts.repository.numbers()?.last().copied().unwrap_or(0).max(last_number(&last_number_path)?) + 1
            }
        };
        loop {
            // The number is recorded first. After a crash, a higher one in the store would make this data directory
            // look like an outdated copy.
            record_last_number(&last_number_path, number)?;
            let retention = plan(number, len);
            if Index::follows(header) {
                let section = Index::of(&retention, &self.parts.store.origin).to_section()?;
                // The index names this backup's number, so each attempt replaces that of the one before.
                file.set_len(len).and_then(|()| file.write_all_at(&section, len)).map_err(failed)?;
            }
            let again = file.try_clone().map_err(failed)?;
            match self.parts.repository.put(number, again) {
                // An earlier request that reported an error has stored its backup after all. That is harmless: this one
                // includes the same changes, and its header names its own base.
                Err(Error::Exists) => number += 1,
                stored => return stored.map(|bytes| StoredBackup { number, bytes, retention }),
            }
        }
    }

    fn files(&self) -> Result<Vec<(String, Vec<u8>)>> {
        let mut files = Vec::new();
        for name in FILES.iter().copied() {
            match std::fs::read(self.parts.dir.join(name)) {
                Ok(bytes) => files.push((name.to_owned(), bytes)),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(Error::from_io(format!("read {name}"), &error)),
            }
        }
        Ok(files)
    }
}

/// Returns `None` if `work` takes longer than `timeout`. Its thread is then left to end with the process.
pub(in crate::volume) fn run_with_timeout(
    timeout: Duration,
    work: impl FnOnce() -> Result<()> + Send + 'static,
) -> Option<Result<()>> {
    let (sender, receiver) = std::sync::mpsc::channel();
    // The receiver may have timed out.
    match std::thread::Builder::new().name("nexus-backup".to_owned()).spawn(move || drop(sender.send(work()))) {
        Ok(_) => receiver.recv_timeout(timeout).ok(),
        Err(error) => Some(Err(Error::from_io("start a thread", &error))),
    }
}

/// Hashes the configuration files. If another build hashes them differently, the only cost is one extra backup.
fn hash_files(files: &[(String, Vec<u8>)]) -> u64 {
    let mut hasher = DefaultHasher::new();
    files.hash(&mut hasher);
    hasher.finish()
}

/// Whether `numbers` includes a backup that is newer than the data directory.
pub(crate) fn is_outdated(dir: &Path, numbers: &[u64]) -> Result<bool> {
    let known = last_number(&Layout::of(dir).last_backup)?;
    Ok(numbers.last().is_some_and(|last| *last > known))
}

/// Deletes a volume's backups in the background. Called when backups are turned off, since the content that they refer
/// to is no longer retained.
pub(crate) fn delete_in_background(repository: BackupRepository) {
    let forget = move || {
        let forgotten = repository.numbers().and_then(|numbers| {
            if !numbers.is_empty() {
                tracing::info!("deleting the metadata backups from the store, because backups are turned off");
            }
            repository.delete(&numbers)?;
            repository.delete(&repository.copies()?)
        });
        if let Err(error) = forgotten {
            tracing::warn!("cannot delete the old metadata backups: {error}");
        }
    };
    if let Err(error) = std::thread::Builder::new().name("nexus-backup".to_owned()).spawn(forget) {
        tracing::warn!("cannot delete the old metadata backups: {error}");
    }
}

#[cfg(test)]
#[cfg(feature = "cloud")]
mod tests;
