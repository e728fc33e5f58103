//! Backups of a volume's metadata in the bucket that has its content, so that the loss of this machine is not the
//! loss of the volume: [`Backups`] makes them while it is in use, [`restore`] brings a volume back.
//!
//! What must hold:
//!
//! - A backup is one state of the metadata, and is stored only once all content that it refers to is; but for what an
//!   added store has not taken for a minute, as that may be away for weeks.
//! - Content that the newest backup refers to is not deleted before there is a newer one
//!   (`SegmentStore::retain`).
//! - Each backup but the first of a chain has what changed since the one before it.

mod parts;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nexus_content::{SegmentStore, Sent};
use nexus_kernel::model::{Blob, BlobState, decode};
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::{BlobId, ContentStore, Error, MetaRead, Result, StoreId, Table, Timestamp, Zone};
use nexus_zone::LocalZone;
use nexus_zone::backup::{Changes, Header};
use parking_lot::{Mutex, MutexGuard};

pub(crate) use parts::Parts;
pub use parts::UncachedStore;

use super::chain_state::{Chain, know_last, last_known, remember};
use super::repository::{BackupRepository, write_file};
use super::worker::{Stop, Worker};
use crate::volume::data_dir::Layout;

/// Small files of the data folder that a backup has, too.
const FILES: [&str; 3] = ["FORMAT", "stores", "attachments.json"];
/// States that are taken until one has all of its content in the store, where files come and go all the time.
const MOST_STATES: u32 = 10;
/// How long closing a volume waits for its last backup.
const CLOSING: Duration = Duration::from_secs(5);
/// Files of which a whole backup takes a moment.
const FEW: u64 = 50_000;
/// How long fsync waits for a backup at the most.
const FSYNC: Duration = Duration::from_secs(60);
/// How long a backup waits for an added store's content, before it and those after it are made without.
const OTHERS: Duration = Duration::from_secs(60);
/// How often it is looked whether content has arrived.
const LOOK: Duration = Duration::from_millis(100);
/// The store that has the backups, too.
const OWN: StoreId = StoreId(0);
/// What is said of an old copy of a data folder.
pub(crate) const USED_SINCE: &str = "the volume was used after this copy of its data folder was made, and going on with the \
    copy would delete what was written since. `nexus-fuse restore` brings back the newest backup, if the volume was made \
    with --store; `mount --accept-outdated` goes on with this copy, if no other was mounted since it was made";

/// Makes backups of an open volume.
pub struct Backups {
    parts: Parts,
    root: Arc<LocalZone>,
    content: Arc<SegmentStore>,
    /// Held by who makes one.
    chain: Mutex<Chain>,
    newest: Mutex<Option<Timestamp>>,
    /// No copy of the data folder has made newer ones...
    is_newest: AtomicBool,
    /// ...or one has.
    is_old: AtomicBool,
    /// How many states were taken, and the last of them that is stored.
    taken: AtomicU64,
    stored: AtomicU64,
    /// Callers that wait for one now, so that content is not waited for until it is sent by itself.
    urgent: AtomicUsize,
    /// Stores that do not have all of the content yet.
    late: Mutex<BTreeMap<StoreId, Late>>,
    /// Why the latest backup failed, if it did.
    failure: Mutex<Option<String>>,
}

/// A store that does not have all of the content yet.
#[derive(Clone, Copy)]
struct Late {
    since: Instant,
    /// It did not answer when it was to take it.
    is_silent: bool,
}

impl Late {
    fn now() -> Late {
        Late { since: Instant::now(), is_silent: false }
    }
}

impl Backups {
    /// For a volume whose collector has not begun.
    pub(crate) fn new(parts: Parts, root: Arc<LocalZone>, content: Arc<SegmentStore>) -> Backups {
        content.retain();
        let (chain, newest) = (parts.chain, parts.chain.newest.map(|(_, taken)| taken));
        let is_newest = AtomicBool::new(parts.is_newest);
        let (chain, newest, is_old) = (Mutex::new(chain), Mutex::new(newest), AtomicBool::new(false));
        let (taken, stored, urgent, late, failure) = Default::default();
        Backups { parts, root, content, chain, newest, is_newest, is_old, taken, stored, urgent, late, failure }
    }

    /// When the state was taken that would be restored now.
    pub fn newest(&self) -> Option<Timestamp> {
        *self.newest.lock()
    }

    /// What keeps any from being made until somebody decides.
    pub fn problem(&self) -> Option<&'static str> {
        self.is_old.load(Ordering::Relaxed).then_some(USED_SINCE)
    }

    /// Why the latest backup failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Stores that have lacked content for longer than that. The next one waits for the volume's own store, and is made
    /// without what others lack.
    pub fn late(&self, longer: Duration) -> Vec<StoreId> {
        let late = self.late.lock();
        late.iter().filter(|(_, late)| late.since.elapsed() > longer).map(|(store, _)| *store).collect()
    }

    /// Makes one of the state as it is now, once its content is in the store; nothing if it has not changed. Waits
    /// until `stop` says so ([`Error::Interrupted`]).
    pub fn make(&self, stop: &Stop) -> Result<()> {
        let mut chain = self.turn(stop)?;
        self.make_next(&mut chain, stop)
    }

    /// Has the state as it is now in the store, or a later one; callers that come while one is made share the next.
    pub fn ensure(&self) -> Result<()> {
        let before = self.taken.load(Ordering::SeqCst);
        self.urgent.fetch_add(1, Ordering::SeqCst);
        let stop = Stop::after(FSYNC);
        let made = self.turn(&stop).and_then(|mut chain| {
            if self.stored.load(Ordering::SeqCst) > before { Ok(()) } else { self.make_next(&mut chain, &stop) }
        });
        self.urgent.fetch_sub(1, Ordering::SeqCst);
        made.map_err(|error| match error {
            Error::Interrupted => Error::Unavailable("the store is too slow to have the metadata now".to_owned()),
            error => error,
        })
    }

    /// Starts the thread that makes a backup at this interval, if anything has changed.
    pub(super) fn start(self: &Arc<Self>, interval: Duration) -> std::io::Result<Worker> {
        let this = self.clone();
        Worker::spawn("nexus-backup", move |stop| this.run(interval, stop))
    }

    fn run(&self, interval: Duration, stop: &Stop) {
        let mut seen = (None, None);
        while !stop.wait(interval) {
            let now = (self.root.stats().map(|stats| stats.last).ok(), self.files().ok());
            if now == seen && self.content.retained().is_empty() {
                continue;
            }
            match self.make(stop) {
                Ok(()) => seen = now,
                Err(Error::Interrupted) => return,
                Err(error) => {
                    // Once, as the store may be away for long.
                    if self.failure.lock().replace(error.to_string()).is_none() {
                        tracing::warn!("the metadata could not be backed up, which is tried again: {error}");
                    }
                }
            }
        }
    }

    fn make_next(&self, chain: &mut Chain, stop: &Stop) -> Result<()> {
        for state in 1..=MOST_STATES {
            let number = self.taken.fetch_add(1, Ordering::SeqCst) + 1;
            // No state that is taken from here on refers to these.
            let free = self.content.retained();
            self.root.checkpoint()?;
            if self.make_of_drained(chain, stop, state == MOST_STATES)? {
                self.stored.store(number, Ordering::SeqCst);
                *self.failure.lock() = None;
                self.content.release_retained(free);
                return Ok(());
            }
            if stop.wait(LOOK) {
                return Err(Error::Interrupted);
            }
        }
        Ok(())
    }

    /// Waits for whoever makes one now, and may wait for a store that is away.
    fn turn(&self, stop: &Stop) -> Result<MutexGuard<'_, Chain>> {
        loop {
            if let Some(chain) = self.chain.try_lock_for(LOOK) {
                return Ok(chain);
            }
            if stop.wait(Duration::ZERO) {
                return Err(Error::Interrupted);
            }
        }
    }

    /// Makes the last one of a volume that is closed, if that takes a moment, and notes where to go on.
    pub(crate) fn close(self: &Arc<Self>) -> Result<()> {
        let (done, end) = std::sync::mpsc::channel();
        let this = self.clone();
        // What a store that is silent keeps ends with the process.
        let spawned = std::thread::Builder::new().name("nexus-backup".to_owned()).spawn(move || {
            // Nobody may listen any more.
            let _ = done.send(this.make_last());
        });
        spawned.map_err(|error| Error::from_io("start a thread", &error))?;
        match end.recv_timeout(CLOSING) {
            Ok(made) => made,
            Err(_) => {
                tracing::warn!("the store is too slow to have the newest changes of the metadata now");
                Ok(())
            }
        }
    }

    fn make_last(&self) -> Result<()> {
        let mut chain = self.chain.lock();
        let is_short = chain.newest.is_some() || self.root.usage()?.inodes <= FEW;
        if is_short
            && self.content.unsealed_bytes(u64::MAX) == 0
            && let Err(error) = self.make_of_drained(&mut chain, &Stop::default(), true)
        {
            tracing::warn!("the newest changes of the metadata are not in the store: {error}");
        }
        let path = Layout::of(&self.parts.folder).backup;
        remember(&path, &*self.parts.recorder, *chain, &self.parts.recorder.changes())
    }

    /// `false` if content of the state that was taken will never be in the store. With `is_last` it is stored even so.
    fn make_of_drained(&self, chain: &mut Chain, stop: &Stop, is_last: bool) -> Result<bool> {
        if !self.is_newest.load(Ordering::Relaxed) {
            // The store was away when the volume was mounted.
            if is_old(&self.parts.folder, &self.parts.repository.numbers()?)? {
                self.is_old.store(true, Ordering::Relaxed);
                return Err(Error::Unavailable(USED_SINCE.to_owned()));
            }
            self.is_newest.store(true, Ordering::Relaxed);
        }
        let (changes, state) = self.parts.recorder.take()?;
        // After the state, so that no store is missing that has content of it.
        let made = self.files().and_then(|files| {
            if changes.is_empty() && chain.newest.is_some() && chain.files == mark_of(&files) {
                return Ok(true);
            }
            self.store(chain, files, &changes, state, stop, is_last)
        });
        if !matches!(made, Ok(true)) {
            self.parts.recorder.put_back(changes);
        }
        made
    }

    fn store(
        &self,
        chain: &mut Chain,
        files: Vec<(String, Vec<u8>)>,
        changes: &Changes,
        state: Arc<dyn MetaSnapshot>,
        stop: &Stop,
        is_last: bool,
    ) -> Result<bool> {
        let base = chain.base();
        let header =
            Header { volume: self.parts.volume, taken: self.root.now(), base, inodes: state.usage()?.inodes, files };
        let file = write_file(&Layout::of(&self.parts.folder).backup.with_extension("new"), &header, changes, &*state)?;
        let blobs = open_blobs(&*state)?;
        // As long as it is there, the metastore uses none of its space again, and a store may be away for long.
        drop(state);
        if !self.await_content(&blobs, stop, is_last)? {
            return Ok(false);
        }
        let (number, bytes) = self.put(chain, file)?;
        *chain = chain.with((number, header.taken), bytes, mark_of(&header.files), base.is_some());
        *self.newest.lock() = Some(header.taken);
        if base.is_none() && number > 1 {
            self.parts.repository.forget_before(number);
        }
        Ok(true)
    }

    /// Stores a backup under the next number that is free.
    fn put(&self, chain: &Chain, file: File) -> Result<(u64, u64)> {
        let last_known_at = Layout::of(&self.parts.folder).last_backup;
        let mut number = match chain.newest {
            Some((number, _)) => number + 1,
            None => self.parts.repository.numbers()?.last().copied().unwrap_or(0).max(last_known(&last_known_at)?) + 1,
        };
        loop {
            know_last(&last_known_at, number)?;
            let again = file.try_clone().map_err(|error| Error::from_io("write a backup of the metadata", &error))?;
            match self.parts.repository.put(number, again) {
                // An earlier try has arrived after all; whoever restores finds the newest, and what that builds on.
                Err(Error::Exists) => number += 1,
                stored => return stored.map(|bytes| (number, bytes)),
            }
        }
    }

    fn files(&self) -> Result<Vec<(String, Vec<u8>)>> {
        let mut files = Vec::new();
        for name in FILES {
            match std::fs::read(self.parts.folder.join(name)) {
                Ok(bytes) => files.push((name.to_owned(), bytes)),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(Error::from_io(format!("read {name}"), &error)),
            }
        }
        Ok(files)
    }

    /// Waits until these are in their stores; `false` if some never will be. Of the last state that is taken, the
    /// others are waited for all the same.
    fn await_content(&self, blobs: &[(BlobId, u64)], stop: &Stop, is_last: bool) -> Result<bool> {
        let (mut is_asked_for, mut passed_over) = (false, BTreeSet::new());
        for (blob, len) in blobs {
            let store = blob.store();
            while !passed_over.contains(&store) {
                let (sent, is_silent) = match self.content.sent(*blob, *len) {
                    // Of a volume that was restored, only the store knows.
                    Err(Error::Unavailable(_)) if store != OWN => (Sent::Waits, true),
                    sent => (sent?, false),
                };
                match sent {
                    Sent::Yes => break,
                    Sent::Waits if !is_asked_for && self.urgent.load(Ordering::SeqCst) > 0 => {
                        is_asked_for = true;
                        self.send(blobs)?;
                    }
                    Sent::Waits if self.is_in_use(*blob)? => {
                        if self.is_passed_over(store, is_silent) {
                            passed_over.insert(store);
                        } else if stop.wait(LOOK) {
                            return Err(Error::Interrupted);
                        }
                    }
                    // What no file has any more is not sent, also where it stays for a zone that is not open.
                    Sent::Waits | Sent::Never if is_last => break,
                    Sent::Waits | Sent::Never => return Ok(false),
                }
            }
        }
        self.late.lock().retain(|store, _| passed_over.contains(store));
        Ok(true)
    }

    /// Notes that a store lacks content; whether it is not to be waited for any more.
    fn is_passed_over(&self, store: StoreId, is_silent: bool) -> bool {
        let mut all = self.late.lock();
        let late = all.entry(store).or_insert_with(Late::now);
        late.is_silent |= is_silent;
        store != OWN && (late.is_silent || late.since.elapsed() >= OTHERS)
    }

    /// Sends what is not in its store yet, now, but for stores that are late anyway.
    fn send(&self, blobs: &[(BlobId, u64)]) -> Result<()> {
        let mut by_store: BTreeMap<StoreId, Vec<BlobId>> = BTreeMap::new();
        for (blob, _) in blobs {
            by_store.entry(blob.store()).or_default().push(*blob);
        }
        for (store, blobs) in by_store {
            if store != OWN && self.late.lock().contains_key(&store) {
                continue;
            }
            match self.content.upload(&blobs) {
                Err(Error::Unavailable(why)) if store != OWN => {
                    tracing::warn!("backups of the metadata go on without what was written for another store: {why}");
                    self.late.lock().insert(store, Late { is_silent: true, ..Late::now() });
                }
                sent => sent?,
            }
        }
        Ok(())
    }

    /// Whether files have content in a blob now.
    fn is_in_use(&self, blob: BlobId) -> Result<bool> {
        Ok(find_blob(&*self.root, blob)?.is_some_and(|blob| blob.live > 0))
    }
}

/// Tells small files from others; where another version tells them otherwise, there is one more backup.
fn mark_of(files: &[(String, Vec<u8>)]) -> u64 {
    let mut hasher = DefaultHasher::new();
    files.hash(&mut hasher);
    hasher.finish()
}

/// Blobs that files have content in and that may not be in a store yet, with their bytes.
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

/// Whether backups are there that the data folder does not know of.
pub(crate) fn is_old(folder: &Path, numbers: &[u64]) -> Result<bool> {
    let known = last_known(&Layout::of(folder).last_backup)?;
    Ok(numbers.last().is_some_and(|last| *last > known))
}

/// Removes the backups of a volume that is to have none: what they refer to is not kept any more. Nobody waits for it.
pub(crate) fn forget_all(repository: BackupRepository) {
    let forget = move || {
        let forgotten = repository.numbers().and_then(|numbers| {
            if !numbers.is_empty() {
                tracing::info!("the backups of the metadata are removed from the store, as there are to be none");
            }
            repository.delete(&numbers)
        });
        if let Err(error) = forgotten {
            tracing::warn!("old backups of the metadata are still in the store: {error}");
        }
    };
    if let Err(error) = std::thread::Builder::new().name("nexus-backup".to_owned()).spawn(forget) {
        tracing::warn!("old backups of the metadata are still in the store: {error}");
    }
}

#[cfg(all(test, feature = "cloud"))]
mod tests;
