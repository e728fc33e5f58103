//! [`Backups`]: backs up a volume's metadata to its default store, so that the volume survives the loss of this
//! machine.
//!
//! Invariants:
//!
//! - A backup is one consistent state of the metadata, and is stored only after all the content that it refers to. The
//!   exception is content that an added store has not accepted for a minute, since such a store may be offline for
//!   weeks.
//! - A backup pins the content of its state until that is uploaded. On a slow link backups get rarer, but stay complete.
//! - Content that the newest backup refers to is not deleted until there is a newer backup (`SegmentStore::retain`).
//! - The first backup of a chain is full. Each later one holds the changes since its predecessor.
//! - The services' database in a backup is no newer than the metadata. Its grants name inodes, and after a restore the
//!   numbers of newer ones would go to other files.
//! - The replicated zones in a backup are no older than the metadata, so each of its mount points has its zone.

pub(crate) mod checksums;
pub(crate) mod database;
mod parts;
mod scrub;
pub(crate) mod sections;
pub(crate) mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_content::{SegmentStore, Sent, ZoneSet};
use nexus_kernel::model::{Blob, BlobState, decode};
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::util::worker::{Stop, Worker};
use nexus_kernel::{BlobId, ContentStore, Error, MetaRead, Result, StoreId, Table, Timestamp, Zone};
use nexus_zone::LocalZone;
use nexus_zone::backup::{Changes, Header};
use parking_lot::{Mutex, MutexGuard};

pub(crate) use parts::Parts;
pub use parts::UncachedStore;

use self::checksums::ChecksumBackup;
use self::database::{DatabaseBackup, Delta};
use self::zones::{CopyTimes, SharedZones, ZoneSections};
use super::chain_state::{Chain, last_number, record_last_number, record_time, recorded_time, save_state};
use super::repository::{BackupRepository, append_section, write_file};
use crate::config::{ByteSize, last_mount};
use crate::volume::data_dir::Layout;
use crate::volume::engine::Engine;
use crate::volume::service_stores::ServiceStores;

/// The configuration files of the data directory that each backup includes.
const FILES: [&str; 8] = [
    "FORMAT",
    "stores",
    "attachments.json",
    "restored",
    "backup.kept",
    "record-store",
    last_mount::FILE,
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
/// The default store, which also holds the backups.
const DEFAULT_STORE_ID: StoreId = StoreId(0);
/// The message for an outdated copy of a data directory.
pub(crate) const OUTDATED_COPY: &str = "the volume was used after this copy of its data directory was made, and continuing with the \
    copy would delete what was written since. `nexus-fuse restore` brings back the newest backup, if the volume was made \
    with --store; `mount --accept-outdated` continues with this copy, if no other was mounted since it was made";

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
    /// Locked while a backup is being made.
    chain: Mutex<Chain>,
    newest: Mutex<Option<Timestamp>>,
    /// The store is known to hold no backup that is newer than this data directory.
    is_newest: AtomicBool,
    /// The store is known to hold such a backup: this data directory is an outdated copy.
    is_outdated: AtomicBool,
    /// The chain in the store is known to be damaged, so a full backup is due although nothing has changed.
    is_damaged: AtomicBool,
    /// The number of states taken so far, and the number of the last one that was stored.
    taken: AtomicU64,
    stored: AtomicU64,
    /// The number in the store of the newest backup that this process knows of, or 0.
    last_stored: AtomicU64,
    /// The number of fsync calls that wait for a backup. While there are any, content is uploaded at once.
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
    /// The end of the volume, when other members cannot be reached any more.
    Close,
}

/// What one backup holds.
struct Parcel {
    state: Arc<dyn MetaSnapshot>,
    files: Vec<(String, Vec<u8>)>,
    database: Option<Delta>,
    zones: ZoneSections,
}

/// The result of an attempt to make a backup.
enum Attempt {
    /// The store has it.
    Stored {
        /// Why a zone was held back, if one was.
        held_back: Option<Error>,
        /// What another zone lacks.
        incomplete: Option<Error>,
    },
    /// Its state refers to content that will never be uploaded.
    Discarded,
}

/// A store that content is waiting for.
#[derive(Clone, Copy)]
struct Lag {
    since: Instant,
    /// Whether the store failed to respond to an upload.
    is_unreachable: bool,
}

impl Lag {
    fn now() -> Lag {
        Lag { since: Instant::now(), is_unreachable: false }
    }
}

impl Backups {
    /// Must be called before the volume's GC starts.
    pub(super) fn new(
        parts: Parts,
        engine: &Engine,
        services: Arc<ServiceStores>,
        shared: Option<Weak<dyn SharedZones>>,
    ) -> Backups {
        engine.content.retain();
        if let Some(zones) = shared.as_ref().and_then(Weak::upgrade) {
            zones.connect(&parts.repository);
        }
        let last_stored = AtomicU64::new(parts.chain.newest.map_or(0, |(number, _)| number));
        let (chain, layout) = (parts.chain, Layout::of(&parts.dir));
        let newest = chain.newest.map(|(_, taken)| taken).or_else(|| recorded_time(&layout));
        let newest_number = chain.newest.map(|(number, _)| number);
        let checksums = ChecksumBackup::new(engine.content.clone(), &layout, newest_number);
        let database = DatabaseBackup::new(services, layout, newest_number);
        let is_newest = AtomicBool::new(parts.is_newest);
        let (chain, newest, is_outdated) = (Mutex::new(chain), Mutex::new(newest), AtomicBool::new(false));
        let (taken, stored, urgent, late, failure) = Default::default();
        Backups {
            parts,
            root: engine.root.clone(),
            content: engine.content.clone(),
            database,
            checksums,
            users: engine.zones.clone(),
            shared,
            chain,
            newest,
            is_newest,
            is_outdated,
            is_damaged: AtomicBool::new(false),
            taken,
            stored,
            last_stored,
            urgent,
            late,
            failure,
        }
    }

    /// The time of the state that a restore would recover now.
    pub fn newest(&self) -> Option<Timestamp> {
        *self.newest.lock()
    }

    /// A problem that blocks all backups until the user acts.
    pub fn problem(&self) -> Option<&'static str> {
        self.is_outdated.load(Ordering::Relaxed).then_some(OUTDATED_COPY)
    }

    /// Why the latest backup failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// The stores that content has been waiting for for over `longer`. Backups keep waiting for the default store, but
    /// go ahead without the content of added stores.
    pub fn late(&self, longer: Duration) -> Vec<StoreId> {
        let late = self.late.lock();
        late.iter().filter(|(_, late)| late.since.elapsed() > longer).map(|(store, _)| *store).collect()
    }

    /// Backs up the current state once its content is uploaded; does nothing if the state is unchanged. Fails with
    /// [`Error::Interrupted`] when `stop` fires.
    pub fn make(&self, stop: &Stop) -> Result<()> {
        let mut chain = self.lock_chain(stop)?;
        self.make_next(&mut chain, stop, Occasion::Regular)
    }

    /// Ensures that the store has a backup of the current state or a later one. Callers that arrive during a backup
    /// share the next one.
    pub fn ensure(&self) -> Result<()> {
        self.ensure_within(FSYNC_TIMEOUT)
    }

    /// Uploads all pending content and backs it up, before the machine shuts down. It returns by `timeout` in any case.
    pub(super) fn finish(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let this = self.clone();
        let result = run_with_timeout(timeout, move || this.ensure_within(timeout));
        result.unwrap_or_else(|| Err(Error::Unavailable(format!("the uploads took over {} s", timeout.as_secs()))))
    }

    fn ensure_within(&self, timeout: Duration) -> Result<()> {
        let before = self.taken.load(Ordering::SeqCst);
        self.urgent.fetch_add(1, Ordering::SeqCst);
        let stop = Stop::after(timeout);
        let made = self.lock_chain(&stop).and_then(|mut chain| {
            if self.stored.load(Ordering::SeqCst) > before {
                Ok(())
            } else {
                self.make_next(&mut chain, &stop, Occasion::Fsync)
            }
        });
        self.urgent.fetch_sub(1, Ordering::SeqCst);
        made.map_err(|error| match error {
            Error::Interrupted => Error::Unavailable("timed out backing up the metadata to the store".to_owned()),
            error => error,
        })
    }

    /// Starts the thread that makes a backup at this interval, if anything has changed.
    pub(super) fn start(self: &Arc<Self>, interval: Duration) -> Result<Worker> {
        let this = self.clone();
        Worker::spawn_detachable("nexus-backup", move |stop| this.run(interval, stop))
    }

    fn run(&self, interval: Duration, stop: &Stop) {
        let mut seen = (None, None, None);
        while stop.sleep(interval) {
            let zones = self.shared().map(|zones| zones.position());
            let now = (self.root.stats().map(|stats| stats.last).ok(), self.files().ok(), zones);
            if now == seen
                && !self.is_damaged.load(Ordering::Relaxed)
                && self.not_kept(self.content.retained()).is_empty()
                && !self.database.may_have_changed()
            {
                continue;
            }
            match self.make(stop) {
                Ok(()) => seen = now,
                Err(Error::Interrupted) => return,
                Err(error) => {
                    // Log only the first failure, since an outage may be long.
                    if self.failure.lock().replace(error.to_string()).is_none() {
                        tracing::warn!("the metadata could not be backed up (retrying): {error}");
                    }
                }
            }
        }
    }

    fn make_next(&self, chain: &mut Chain, stop: &Stop, occasion: Occasion) -> Result<()> {
        for _ in 0..MAX_ATTEMPTS {
            let number = self.taken.fetch_add(1, Ordering::SeqCst) + 1;
            // No state taken from now on refers to these blobs.
            let free = self.content.retained();
            let (delta, left_out) = self.capture_database(chain, occasion);
            let pins = self.content.backup_pins().begin();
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
                    *chain = Chain::default();
                    return self.make_next(chain, stop, occasion);
                }
                self.stored.store(number, Ordering::SeqCst);
                if held_back.is_none() {
                    self.content.release_retained(self.not_kept(free));
                }
                if let Some(error) = left_out.or(held_back).or(incomplete) {
                    if self.failure.lock().replace(error.to_string()).is_none() {
                        tracing::warn!("the backup is incomplete (retrying): {error}");
                    }
                    return if occasion == Occasion::Regular { Err(error) } else { Ok(()) };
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

    /// Those of `blobs` that no kept backup of a zone needs.
    fn not_kept(&self, blobs: BTreeSet<BlobId>) -> BTreeSet<BlobId> {
        match self.shared() {
            Some(zones) => &blobs - &zones.kept_blobs(),
            None => blobs,
        }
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
        let missing = match self.newest() {
            Some(taken) => format!("lack any changes of the last {} s", (self.root.now().sec - taken.sec).max(1)),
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
        } else {
            let (delta, left_out) = self.capture_database(&chain, Occasion::Regular);
            // The collector has stopped, so waiting for an upload is of no use.
            match self.back_up_metastore(&mut chain, delta, &Stop::after(Duration::ZERO), Occasion::Close) {
                Ok(Attempt::Stored { held_back, incomplete }) => {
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
        if !self.is_newest.load(Ordering::Relaxed) {
            // The store was unreachable when the volume was opened.
            if is_outdated(&self.parts.dir, &self.parts.repository.numbers()?)? {
                self.is_outdated.store(true, Ordering::Relaxed);
                return Err(Error::Unavailable(OUTDATED_COPY.to_owned()));
            }
            self.is_newest.store(true, Ordering::Relaxed);
        }
        let (changes, state) = self.parts.recorder.take()?;
        let make = || {
            let zones = self.capture_zones(chain, occasion)?;
            self.is_damaged.fetch_or(zones.is_chain_damaged, Ordering::Relaxed);
            let stored = Attempt::Stored { held_back: zones.held_back.clone(), incomplete: zones.incomplete.clone() };
            // Read last, so that the list of stores names every store that the states refer to.
            let files = self.files()?;
            let is_changed =
                zones.is_changed || !changes.is_empty() || database.as_ref().is_some_and(|delta| delta.is_changed);
            if is_changed || chain.newest.is_none() || chain.files != hash_files(&files) {
                if !self.store(chain, Parcel { state, files, database, zones }, &changes, stop)? {
                    return Ok(Attempt::Discarded);
                }
                self.shared().inspect(|zones| zones.confirm(&self.parts.repository));
            }
            Ok(stored)
        };
        let made = make();
        if !matches!(made, Ok(Attempt::Stored { .. })) {
            self.parts.recorder.put_back(changes);
        }
        made
    }

    fn capture_zones(&self, chain: &Chain, occasion: Occasion) -> Result<ZoneSections> {
        let times = match occasion {
            Occasion::Regular => CopyTimes { new: COPY_TIME, improve: Some(IMPROVE_TIME) },
            Occasion::Fsync => CopyTimes { new: BRIEF_COPY_TIME, improve: None },
            Occasion::Close => CopyTimes { new: Duration::ZERO, improve: None },
        };
        let capture =
            |zones: Arc<dyn SharedZones>| zones.capture(chain.base().is_none(), &self.parts.repository, times);
        self.shared().map_or_else(|| Ok(ZoneSections::default()), capture)
    }

    /// Returns `false` if the parcel refers to content that will never be uploaded.
    fn store(&self, chain: &mut Chain, parcel: Parcel, changes: &Changes, stop: &Stop) -> Result<bool> {
        let Parcel { state, files, database, zones } = parcel;
        let is_full = chain.base().is_none();
        // The old chain goes on while it has the last state of a zone.
        let base = match is_full && zones.held_back.is_some() {
            true => self.parts.repository.numbers()?.last().copied(),
            false => chain.base(),
        };
        // An earlier process may have given that chain up as damaged.
        if is_full && base.is_some() && !self.is_chain_intact()? {
            self.is_damaged.store(true, Ordering::Relaxed);
        }
        let header =
            Header { volume: self.parts.volume, taken: self.root.now(), base, inodes: state.usage()?.inodes, files };
        let everything = Changes::all();
        let path = Layout::of(&self.parts.dir).backup.with_extension("new");
        let file = write_file(&path, &header, if is_full { &everything } else { changes }, &*state)?;
        let mut blobs = open_blobs(&*state)?;
        blobs.extend(zones.open_blobs);
        self.content.backup_pins().narrow(blobs.iter().map(|(blob, _)| *blob).collect());
        // The read transaction keeps the metastore from reusing space, and the wait below may be long.
        drop(state);
        let mut sections = database.iter().map(|delta| &delta.section).chain(&zones.file);
        sections.try_for_each(|section| append_section(&file, section))?;
        if !self.await_content(&blobs, stop)? {
            return Ok(false);
        }
        // Only now do all blobs of the state have their checksums.
        let covered = self.checksums.append(&file, is_full)?;
        let (number, bytes) = self.put(chain, file)?;
        self.checksums.record(covered);
        *chain = chain.with((number, header.taken), bytes, hash_files(&header.files), !is_full);
        self.is_damaged.fetch_and(base.is_some(), Ordering::Relaxed);
        self.last_stored.store(number, Ordering::SeqCst);
        self.database.record(database, is_full);
        *self.newest.lock() = Some(header.taken);
        record_time(&Layout::of(&self.parts.dir), Some(header.taken));
        if base.is_none() && number > 1 {
            self.parts.repository.delete_before(number);
        }
        Ok(true)
    }

    /// Stores a backup under the next free number. Returns the number and the size.
    fn put(&self, chain: &Chain, file: File) -> Result<(u64, u64)> {
        let last_number_path = Layout::of(&self.parts.dir).last_backup;
        let mut number = match chain.newest {
            Some((number, _)) => number + 1,
            None => {
                self.parts.repository.numbers()?.last().copied().unwrap_or(0).max(last_number(&last_number_path)?) + 1
            }
        };
        loop {
            record_last_number(&last_number_path, number)?;
            let again = file.try_clone().map_err(|error| Error::from_io("write a backup of the metadata", &error))?;
            match self.parts.repository.put(number, again) {
                // An earlier attempt succeeded after all. That is harmless: a restore follows the chain of the newest
                // backup.
                Err(Error::Exists) => number += 1,
                stored => return stored.map(|bytes| (number, bytes)),
            }
        }
    }

    fn files(&self) -> Result<Vec<(String, Vec<u8>)>> {
        let mut files = Vec::new();
        for name in FILES {
            match std::fs::read(self.parts.dir.join(name)) {
                Ok(bytes) => files.push((name.to_owned(), bytes)),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(Error::from_io(format!("read {name}"), &error)),
            }
        }
        Ok(files)
    }

    /// Waits until `blobs` are in their stores. Returns `false` if one was deleted before its upload.
    fn await_content(&self, blobs: &[(BlobId, u64)], stop: &Stop) -> Result<bool> {
        let (mut has_requested_upload, mut skipped) = (false, BTreeSet::new());
        for (blob, len) in blobs {
            let store = blob.store();
            while !skipped.contains(&store) {
                // Before `sent`, because an upload in between seals the record.
                let was_wanted = self.is_wanted(*blob);
                let (sent, is_unreachable) = match self.content.sent(*blob, *len) {
                    // In a restored volume, only the store knows whether it has the blob.
                    Err(Error::Unavailable(_)) if store != DEFAULT_STORE_ID => (Sent::Waits, true),
                    sent => (sent?, false),
                };
                match sent {
                    Sent::Yes => break,
                    Sent::Waits if !has_requested_upload && self.urgent.load(Ordering::SeqCst) > 0 => {
                        has_requested_upload = true;
                        self.send(blobs)?;
                    }
                    Sent::Waits if was_wanted? => {
                        if self.should_skip(store, is_unreachable) {
                            skipped.insert(store);
                        } else if !stop.sleep(POLL_INTERVAL) {
                            return Err(Error::Interrupted);
                        }
                    }
                    // The live files have lost it too, so no later state would be more complete.
                    Sent::Never if self.is_wanted(*blob)? => break,
                    // Files that keep being replaced in a store that is offline must not hold up all others.
                    Sent::Waits | Sent::Never
                        if store != DEFAULT_STORE_ID && self.should_skip(store, is_unreachable) =>
                    {
                        skipped.insert(store);
                    }
                    // A blob that no file uses is not uploaded, even if it is held for a zone that failed to open.
                    Sent::Waits | Sent::Never => return Ok(false),
                }
            }
        }
        self.late.lock().retain(|store, _| skipped.contains(store));
        Ok(true)
    }

    /// Records that content is waiting for a store. Returns whether the backup should go ahead without it.
    fn should_skip(&self, store: StoreId, is_unreachable: bool) -> bool {
        let mut all = self.late.lock();
        let late = all.entry(store).or_insert_with(Lag::now);
        late.is_unreachable |= is_unreachable;
        store != DEFAULT_STORE_ID && (late.is_unreachable || late.since.elapsed() >= ADDED_STORE_TIMEOUT)
    }

    /// Uploads the blobs now, except to added stores that are already lagging.
    fn send(&self, blobs: &[(BlobId, u64)]) -> Result<()> {
        let mut by_store: BTreeMap<StoreId, Vec<BlobId>> = BTreeMap::new();
        for (blob, _) in blobs {
            by_store.entry(blob.store()).or_default().push(*blob);
        }
        for (store, blobs) in by_store {
            if store != DEFAULT_STORE_ID && self.late.lock().contains_key(&store) {
                continue;
            }
            match self.content.upload(&blobs) {
                Err(Error::Unavailable(why)) if store != DEFAULT_STORE_ID => {
                    tracing::warn!("metadata backups continue without the content for an added store: {why}");
                    self.late.lock().insert(store, Lag { is_unreachable: true, ..Lag::now() });
                }
                sent => sent?,
            }
        }
        Ok(())
    }

    /// Whether the collector would upload a blob: a file has content in it, or it was pinned in time.
    fn is_wanted(&self, id: BlobId) -> Result<bool> {
        let is_pinned = self.content.backup_pins().needs(id);
        for zone in self.users.all() {
            if find_blob(&*zone, id)?.is_some_and(|blob| blob.live > 0 || is_pinned && blob.state == BlobState::Open) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns `None` if `work` takes longer than `timeout`. Its thread is then left to end with the process.
fn run_with_timeout(timeout: Duration, work: impl FnOnce() -> Result<()> + Send + 'static) -> Option<Result<()>> {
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

/// The open blobs that files have content in, with their lengths. These may not be uploaded yet.
fn open_blobs(state: &dyn MetaRead) -> Result<Vec<(BlobId, u64)>> {
    let mut found = Vec::new();
    state.try_scan(Table::Blob, &[], &[0xff; 9], &mut |key, value| {
        let blob: Blob = decode("blob", value)?;
        if let (BlobState::Open, Ok(id)) = (blob.state, key.try_into())
            && blob.live > 0
        {
            found.push((BlobId(u64::from_be_bytes(id)), blob.len));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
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
