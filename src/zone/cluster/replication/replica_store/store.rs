//! The directory of all content replicas on a node, with a cache of open files.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::util::verified_read::{indexes, overlap};
use nexus_kernel::{BlobId, Error, Result, ZoneIndex};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::damage::{DamageLog, DamageReporter, FileFault, ReplicaCheck};
use super::file::ReplicaFile;

/// Maximum number of idle files that are kept open.
const MAX_OPEN_FILES: usize = 128;
/// Maximum number of in-memory index entries of those files.
const MAX_INDEX_ENTRIES: usize = 1 << 18;

/// A range of a blob with its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Part {
    /// The blob.
    pub blob: BlobId,
    /// The data's offset in the blob.
    pub offset: u64,
    /// The data.
    pub bytes: Bytes,
}

type Key = (ZoneIndex, BlobId);

/// This node's copies of other members' content.
pub struct ReplicaStore {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    is_read_only: bool,
    damage: Arc<DamageLog>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The zones that have a copy of each blob. Keyed by blob, because a read does not name a zone.
    known: BTreeMap<BlobId, SmallVec<ZoneIndex, 1>>,
    open: HashMap<Key, Arc<ReplicaFile>>,
    /// The open files, least recently used first.
    order: VecDeque<Key>,
    /// When this process last wrote to each copy.
    touched: HashMap<Key, Instant>,
    /// Ranges that are not served, because they may never have held the right bytes.
    distrusted: HashMap<Key, Ranges>,
    /// Zones whose directory needs an fsync for new files.
    new_names: BTreeSet<ZoneIndex>,
}

impl ReplicaStore {
    /// Loads the copies of `zones` from `root`, which is created on the first write.
    pub(crate) fn open(disk: Arc<dyn Disk>, root: PathBuf, zones: &[ZoneIndex]) -> Result<ReplicaStore> {
        let mut state = State::default();
        for zone in zones {
            let names = match disk.list(&root.join(zone.to_string())) {
                Err(Error::NotFound) => continue,
                other => other?,
            };
            // The previous process may have been killed before it synced the directory.
            state.new_names.insert(*zone);
            for blob in names.iter().filter_map(|(name, _)| blob_of(name)) {
                state.known.entry(blob).or_default().push(*zone);
            }
        }
        Ok(ReplicaStore { disk, root, is_read_only: false, damage: Arc::default(), state: Mutex::new(state) })
    }

    /// Loads the copies of `zones` to check them, which then changes none of them.
    pub fn open_to_check(disk: Arc<dyn Disk>, root: PathBuf, zones: &[ZoneIndex]) -> Result<ReplicaStore> {
        Ok(ReplicaStore { is_read_only: true, ..ReplicaStore::open(disk, root, zones)? })
    }

    fn dir(&self, zone: ZoneIndex) -> PathBuf {
        self.root.join(zone.to_string())
    }

    fn path(&self, (zone, blob): Key) -> PathBuf {
        self.dir(zone).join(format!("{:016x}.mir", blob.0))
    }

    /// Stores `parts`, and makes everything stored so far for the blobs in `durable` durable.
    pub(crate) fn put(&self, zone: ZoneIndex, parts: &[Part], durable: &[BlobId]) -> Result<()> {
        for part in parts {
            self.file((zone, part.blob), true)?.put(part.offset, &part.bytes)?;
        }
        let blobs: BTreeSet<BlobId> = durable.iter().copied().collect();
        for blob in &blobs {
            self.file((zone, *blob), false)?.sync()?;
        }
        if blobs.is_empty() { Ok(()) } else { self.sync_names(zone) }
    }

    /// Makes the names of a zone's new files durable.
    fn sync_names(&self, zone: ZoneIndex) -> Result<()> {
        // Hold the lock across the fsync, so that no other caller sees the flag cleared too early.
        let mut state = self.state.lock();
        if !self.is_read_only && state.new_names.contains(&zone) {
            self.disk.sync_dir(&self.dir(zone))?;
            state.new_names.remove(&zone);
        }
        Ok(())
    }

    /// Does what [`ReplicaStore::put`] does with parts that their writer vouches for. They replace distrusted ranges.
    pub(crate) fn put_confirmed(&self, zone: ZoneIndex, parts: &[Part], durable: &[BlobId]) -> Result<()> {
        for part in parts {
            let range = Ranges::of(part.offset..part.offset.saturating_add(part.bytes.len() as u64));
            let replaced = self.state.lock().distrusted.get(&(zone, part.blob)).map(|all| all.within(&range));
            // A file keeps the first bytes that it got for a range.
            if let Some(replaced) = replaced
                && !replaced.is_empty()
            {
                self.drop_ranges(zone, part.blob, &replaced)?;
                self.trust(zone, part.blob, &replaced);
            }
        }
        self.put(zone, parts, durable)
    }

    /// Returns whether any zone has a copy of any part of `blob`.
    pub fn knows(&self, blob: BlobId) -> bool {
        self.state.lock().known.get(&blob).is_some_and(|zones| !zones.is_empty())
    }

    /// Fills `buf` and returns `true` if some zone's copy has the whole range, and it passes its checksums.
    #[cfg(test)]
    pub(crate) fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<bool> {
        self.find(blob, offset, buf.len(), |file| file.read(offset, buf))
    }

    /// Reads and verifies a range from the copy held for `zone` only. For requests from that zone's members.
    pub(crate) fn read_for(&self, zone: ZoneIndex, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<bool> {
        match self.file_to_read((zone, blob), offset, buf.len()) {
            Err(Error::NotFound) => Ok(false),
            file => file?.read(offset, buf),
        }
    }

    /// Fills those parts of `buf` that some zone's copy has intact, and returns the ranges of the others.
    pub(crate) fn read_available(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<Vec<Range<u64>>> {
        let whole = offset..offset.saturating_add(buf.len() as u64);
        let mut missing = vec![whole];
        self.find(blob, offset, buf.len(), |file| {
            for range in std::mem::take(&mut missing) {
                let part = buf.get_mut(indexes(&range, offset)).ok_or(Error::Invalid)?;
                missing.extend(file.read_available(range.start, part)?);
            }
            Ok(missing.is_empty())
        })?;
        Ok(missing)
    }

    /// Verifies a range of the copy held for `zone`. What is damaged counts as absent from then on.
    pub fn scrub(&self, zone: ZoneIndex, blob: BlobId, range: Range<u64>) -> Result<ReplicaCheck> {
        let mut check = ReplicaCheck::default();
        if let Some(file) = self.existing_file((zone, blob))? {
            file.check_length()?;
            check.bytes = file.scrub(&range)?;
            check.damaged = file.damaged_ranges().iter().filter_map(|damaged| overlap(damaged, &range)).collect();
        }
        Ok(ReplicaCheck { fault: self.damage.take_fault(zone, blob), ..check })
    }

    /// Returns the ranges of a zone's copies that have been found damaged and have not been stored again.
    pub fn damaged(&self, zone: ZoneIndex) -> Result<BTreeMap<BlobId, Vec<Range<u64>>>> {
        let mut damaged = BTreeMap::new();
        for blob in self.damage.blobs(zone) {
            if let Some(file) = self.existing_file((zone, blob))? {
                damaged.insert(blob, file.damaged_ranges());
            }
        }
        damaged.retain(|_, ranges| !ranges.is_empty());
        Ok(damaged)
    }

    /// Returns a counter that grows whenever damage to a copy is found or repaired.
    pub fn damage_events(&self) -> u64 {
        self.damage.events()
    }

    /// Calls `read` on each zone's copy of `blob` until it returns `true`.
    fn find(
        &self,
        blob: BlobId,
        offset: u64,
        len: usize,
        mut read: impl FnMut(&ReplicaFile) -> Result<bool>,
    ) -> Result<bool> {
        let zones = self.state.lock().known.get(&blob).cloned().unwrap_or_default();
        for zone in zones {
            match self.file_to_read((zone, blob), offset, len) {
                Ok(file) if read(&file)? => return Ok(true),
                Ok(_) | Err(Error::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Returns the ranges of `blob` that are stored durably for `zone`, without those that are known to be damaged.
    pub fn ranges(&self, zone: ZoneIndex, blob: BlobId) -> Result<Ranges> {
        let Some(file) = self.existing_file((zone, blob))? else { return Ok(Ranges::default()) };
        let held = file.durable()?;
        self.sync_names(zone)?;
        match self.state.lock().distrusted.get(&(zone, blob)) {
            Some(distrusted) => Ok(held.without(distrusted)),
            None => Ok(held),
        }
    }

    /// Lists the blobs with a copy for `zone`, each with the time at which this process last wrote to it.
    pub fn blobs(&self, zone: ZoneIndex) -> Vec<(BlobId, Option<Instant>)> {
        let state = self.state.lock();
        let of_zone = state.known.iter().filter(|(_, zones)| zones.contains(&zone));
        of_zone.map(|(blob, _)| (*blob, state.touched.get(&(zone, *blob)).copied())).collect()
    }

    /// Returns the disk space that a zone's files take.
    pub(crate) fn bytes(&self, zone: ZoneIndex) -> u64 {
        self.file_sizes(zone).values().sum()
    }

    /// Returns the disk space that the file of each blob with a copy for `zone` takes.
    pub(crate) fn file_sizes(&self, zone: ZoneIndex) -> BTreeMap<BlobId, u64> {
        let size = |(name, len): (String, u64)| {
            let blob = blob_of(&name)?;
            let allocated = self.disk.open(&self.path((zone, blob))).and_then(|file| file.allocated_bytes());
            Some((blob, allocated.map_or(len, |allocated| allocated.min(len))))
        };
        self.disk.list(&self.dir(zone)).unwrap_or_default().into_iter().filter_map(size).collect()
    }

    /// Stops serving some ranges of a copy, until they are trusted or confirmed.
    pub(crate) fn distrust(&self, zone: ZoneIndex, blob: BlobId, ranges: &Ranges) {
        if !ranges.is_empty() {
            self.state.lock().distrusted.entry((zone, blob)).or_default().add_all(ranges);
        }
    }

    /// Serves some ranges of a copy again.
    pub(crate) fn trust(&self, zone: ZoneIndex, blob: BlobId, ranges: &Ranges) {
        let mut state = self.state.lock();
        let left = state.distrusted.remove(&(zone, blob)).unwrap_or_default().without(ranges);
        if !left.is_empty() {
            state.distrusted.insert((zone, blob), left);
        }
    }

    /// Returns the ranges of a zone's copies that are not served.
    pub(crate) fn distrusted(&self, zone: ZoneIndex) -> BTreeMap<BlobId, Ranges> {
        let state = self.state.lock();
        let of_zone = state.distrusted.iter().filter(|(key, _)| key.0 == zone);
        of_zone.map(|(key, ranges)| (key.1, ranges.clone())).collect()
    }

    /// Opens a copy's file to read a range. Fails with [`Error::NotFound`] if that range is not served.
    fn file_to_read(&self, key: Key, offset: u64, len: usize) -> Result<Arc<ReplicaFile>> {
        let range = offset..offset.saturating_add(len as u64);
        if self.state.lock().distrusted.get(&key).is_some_and(|distrusted| distrusted.overlap(range) > 0) {
            return Err(Error::NotFound);
        }
        self.file(key, false)
    }

    /// Stops holding some ranges of the copy of a blob, and frees their space. It needs no free space to speak of.
    pub(crate) fn drop_ranges(&self, zone: ZoneIndex, blob: BlobId, dropped: &Ranges) -> Result<()> {
        self.existing_file((zone, blob))?.map_or(Ok(()), |file| file.free(dropped))
    }

    /// Deletes the copy of a blob.
    pub fn remove(&self, zone: ZoneIndex, blob: BlobId) -> Result<()> {
        self.remove_one(&mut self.state.lock(), (zone, blob))
    }

    /// Deletes the copy of a blob unless it was written to after [`ReplicaStore::blobs`] returned `touched`. Returns
    /// whether it was deleted.
    pub(crate) fn remove_untouched(&self, zone: ZoneIndex, blob: BlobId, touched: Option<Instant>) -> Result<bool> {
        let mut state = self.state.lock();
        let is_unchanged = state.touched.get(&(zone, blob)).copied() == touched;
        if is_unchanged {
            self.remove_one(&mut state, (zone, blob))?;
        }
        Ok(is_unchanged)
    }

    fn remove_one(&self, state: &mut State, key: Key) -> Result<()> {
        state.forget(key);
        self.damage.forget(key.0, key.1);
        match self.disk.remove(&self.path(key)) {
            Err(Error::NotFound) => Ok(()),
            other => other,
        }
    }

    /// Deletes all copies of a zone.
    pub(crate) fn remove_zone(&self, zone: ZoneIndex) -> Result<()> {
        for (blob, _) in self.blobs(zone) {
            self.remove(zone, blob)?;
        }
        Ok(())
    }

    /// Opens a copy's file, unless there is none. An open file that somebody has deleted counts as none.
    fn existing_file(&self, key: Key) -> Result<Option<Arc<ReplicaFile>>> {
        let mut state = self.state.lock();
        if state.open.contains_key(&key) && matches!(self.disk.open(&self.path(key)), Err(Error::NotFound)) {
            self.note_deleted(&mut state, key);
        }
        drop(state);
        match self.file(key, false) {
            Err(Error::NotFound) => Ok(None),
            file => file.map(Some),
        }
    }

    fn note_deleted(&self, state: &mut State, key: Key) {
        state.forget(key);
        self.reporter(key).found(Some(FileFault::Deleted));
    }

    fn reporter(&self, (zone, blob): Key) -> DamageReporter {
        DamageReporter { log: self.damage.clone(), zone, blob }
    }

    /// Opens a copy's file, creating it if `create` is set.
    fn file(&self, key: Key, create: bool) -> Result<Arc<ReplicaFile>> {
        let mut state = self.state.lock();
        if create {
            state.touched.insert(key, Instant::now());
        }
        if let Some(file) = state.open.get(&key).cloned() {
            state.order.retain(|other| *other != key);
            state.order.push_back(key);
            return Ok(file);
        }
        let is_known = state.known.get(&key.1).is_some_and(|zones| zones.contains(&key.0));
        let path = self.path(key);
        let file = match (is_known, create) {
            (true, _) => match self.disk.open(&path) {
                Err(Error::NotFound) => {
                    self.note_deleted(&mut state, key);
                    drop(state);
                    return self.file(key, create);
                }
                file => file?,
            },
            (false, false) => return Err(Error::NotFound),
            (false, true) => self.create(&path)?,
        };
        let file = Arc::new(ReplicaFile::open(file, self.reporter(key), self.is_read_only)?);
        if !is_known {
            state.new_names.insert(key.0);
            state.known.entry(key.1).or_default().push(key.0);
        }
        state.open.insert(key, file.clone());
        state.order.push_back(key);
        state.shrink();
        Ok(file)
    }

    fn create(&self, path: &Path) -> Result<Arc<dyn nexus_kernel::ports::disk::DiskFile>> {
        if let Some(dir) = path.parent() {
            self.disk.create_dir_all(dir)?;
        }
        self.disk.create(path)
    }
}

/// Returns the blob whose copy has this file name.
fn blob_of(name: &str) -> Option<BlobId> {
    u64::from_str_radix(name.strip_suffix(".mir")?, 16).ok().map(BlobId)
}

impl State {
    fn forget(&mut self, key: Key) {
        self.open.remove(&key);
        self.order.retain(|other| *other != key);
        self.touched.remove(&key);
        self.distrusted.remove(&key);
        if let Some(zones) = self.known.get_mut(&key.1) {
            zones.retain(|zone| *zone != key.0);
            if zones.is_empty() {
                self.known.remove(&key.1);
            }
        }
    }

    /// Closes the least recently used files while a limit is exceeded. Files in use stay open, because two handles to
    /// one file would overwrite each other's records.
    fn shrink(&mut self) {
        let mut ranges: usize = self.open.values().map(|file| file.index_entries()).sum();
        let mut at = 0;
        while self.open.len() > MAX_OPEN_FILES || ranges > MAX_INDEX_ENTRIES && self.open.len() > 1 {
            let Some(key) = self.order.get(at).copied() else { return };
            match self.open.get(&key) {
                Some(file) if Arc::strong_count(file) > 1 => at += 1,
                Some(file) => {
                    ranges -= file.index_entries();
                    self.open.remove(&key);
                    self.order.remove(at);
                }
                None => {
                    self.order.remove(at);
                }
            }
        }
    }
}
