//! [`Store`]: the saved content of one run or branch, as one file for each blob.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_history::rules::MemoryFiles;
use nexus_history::rules::path::join;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::Blob;
use super::copies::{Copies, SHARED_MODE, Sample, is_shared};
use super::superseded::{MAX_RUN_BYTES, Superseded};
use crate::disk::{Location, OrError, Root, Status, Syncer, copy_content, has_same_bytes, read_range};

/// A larger file is copied without a lock, so that other changes go on.
pub(crate) const LARGE_BYTES: u64 = 8 << 20;
const DIRECTORY: &str = "blobs";
/// Ends the names of the blobs that a build can make again.
const BUILD_SUFFIX: &str = ".build";
const PACK_PREFIX: &[u8] = b"pack-";

/// Limits the space of all stores.
pub trait Budget: Send + Sync {
    /// Accounts for more saved content, or returns `false` if there is no room for it.
    fn take(&self, bytes: u64) -> bool;
    /// Accounts for content that has been removed.
    fn give_back(&self, bytes: u64);
    /// Accounts for more saved content only if no run has to expire for that.
    fn take_spare(&self, bytes: u64) -> bool {
        self.take(bytes)
    }
    /// Accounts for a copy of a superseded version, if nothing has to go for that. Such copies go first when room is needed.
    fn take_for_superseded(&self, _bytes: u64) -> bool {
        false
    }
    /// The size beyond which one store takes no copies that it can do without.
    fn share_bytes(&self) -> u64 {
        u64::MAX
    }
}

/// What may be given up to save a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    /// Only saved build output.
    Spare,
    /// The oldest runs too.
    Needed,
}

pub(crate) struct Store {
    dir: PathBuf,
    pub root: Arc<Root>,
    budget: Arc<dyn Budget>,
    used_bytes: AtomicU64,
    build_output: Mutex<HashSet<Blob>>,
    has_lost_build_output: AtomicBool,
    last_partial: AtomicU64,
    copies: Mutex<Copies>,
    unsynced: Mutex<Unsynced>,
    pub superseded: Mutex<Superseded>,
    #[cfg(test)]
    pub simulates_full_disk: AtomicBool,
}

/// The blobs that were saved since the last sync.
#[derive(Default)]
struct Unsynced {
    names: Vec<Vec<u8>>,
    /// How many of them [`Store::take_new_names`] has returned.
    taken: usize,
}

/// The space that some saved files take. Several names of a shared copy count once.
fn space_of(saved: impl IntoIterator<Item = Status>) -> u64 {
    let mut seen = HashSet::new();
    let mut bytes = 0;
    for status in saved {
        if !is_shared(&status) || seen.insert(status.number) {
            bytes += status.inode.allocated;
        }
    }
    bytes
}

/// The space that a saved file gives up with one of its names.
fn freed_by_removal(saved: &Status) -> u64 {
    if is_shared(saved) && saved.inode.nlink > 1 { 0 } else { saved.inode.allocated }
}

/// Removes the saved build output of the finished run that is stored in `home`, and returns the space that it took.
pub fn evict_build_output(home: &Path) -> u64 {
    let root = home.join(DIRECTORY).canonicalize().or_error().and_then(|dir| Root::open(&dir));
    root.map_or(0, |root| remove_build_output(&root))
}

fn remove_build_output(root: &Root) -> u64 {
    let mut removed = Vec::new();
    for entry in root.list(b"").unwrap_or_default() {
        if entry.name.ends_with(BUILD_SUFFIX.as_bytes())
            && root.locate(&entry.name).and_then(|it| it.remove(false)).is_ok()
        {
            removed.push(entry.status);
        }
    }
    space_of(removed)
}

impl Store {
    /// Opens or creates the store in the directory of a run or branch.
    pub(crate) fn open(home: &Path, budget: Arc<dyn Budget>) -> Result<Store> {
        let dir = home.join(DIRECTORY);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).or_error()?;
        let root = Arc::new(Root::open(&dir.canonicalize().or_error()?)?);
        let entries = root.list(b"")?;
        let of_build = |name: &[u8]| str::from_utf8(name).ok()?.strip_suffix(BUILD_SUFFIX)?.parse().ok().map(Blob);
        Ok(Store {
            used_bytes: AtomicU64::new(space_of(entries.iter().map(|entry| entry.status))),
            build_output: Mutex::new(entries.iter().filter_map(|entry| of_build(&entry.name)).collect()),
            has_lost_build_output: AtomicBool::new(false),
            last_partial: AtomicU64::new(0),
            copies: Mutex::default(),
            unsynced: Mutex::default(),
            superseded: Mutex::new(Superseded::new(home)),
            #[cfg(test)]
            simulates_full_disk: AtomicBool::new(false),
            dir,
            root,
            budget,
        })
    }

    /// The space that the saved content takes.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// The free space on its disk.
    pub(crate) fn free_bytes(&self) -> u64 {
        #[cfg(test)]
        if self.simulates_full_disk.load(Ordering::Relaxed) {
            return 0;
        }
        self.root.free_bytes()
    }

    /// Whether build output has been evicted, or was not saved, for lack of room.
    pub(crate) fn has_lost_build_output(&self) -> bool {
        self.has_lost_build_output.load(Ordering::Relaxed)
    }

    /// Lets a blob that has not been saved yet be the first to go.
    pub(crate) fn mark_as_build_output(&self, blob: Blob) {
        self.build_output.lock().insert(blob);
    }

    pub(crate) fn is_build_output(&self, blob: Blob) -> bool {
        self.build_output.lock().contains(&blob)
    }

    /// The name of a blob in [`Store::root`].
    pub(crate) fn name(&self, blob: Blob) -> Vec<u8> {
        format!("{}{}", blob.0, if self.is_build_output(blob) { BUILD_SUFFIX } else { "" }).into_bytes()
    }

    pub(crate) fn status(&self, blob: Blob) -> Option<Status> {
        self.root.status(&self.name(blob)).ok().flatten()
    }

    pub(crate) fn open_blob(&self, blob: Blob) -> Result<File> {
        self.root.inspect(&self.name(blob))?.open_regular()
    }

    /// Saves a file by giving it another name. Returns `false` if that takes a copy.
    pub(crate) fn link(&self, blob: Blob, file: &Location<'_>, status: &Status) -> Result<bool> {
        if is_shared(status) {
            return Ok(false);
        }
        let name = self.name(blob);
        let saved = self.root.locate(&name)?;
        self.charged(&name, status.inode.allocated, Room::Needed, || match file.link_to(&saved) {
            Err(Error::CrossZone | Error::NotPermitted | Error::TooManyLinks | Error::NotSupported | Error::Exists) => {
                Ok(false)
            }
            linked => linked.map(|()| true),
        })
    }

    /// Saves a copy, in place of what the blob has had. It takes no space if the store has made an equal one.
    pub(crate) fn copy(&self, blob: Blob, file: &File, room: Room) -> Result<()> {
        let inode = Status::of(file)?.inode;
        self.copies.lock().remove(blob);
        // Whatever prevents sharing, a copy will do.
        let sample = Sample::of(file, inode.size, self.is_build_output(blob)).unwrap_or(None);
        let candidates = sample.map(|sample| self.copies.lock().candidates(sample));
        for earlier in candidates.unwrap_or_default() {
            if self.share_if_equal(earlier, blob, file) == Ok(true) {
                return Ok(());
            }
        }
        self.write(&self.name(blob), inode.allocated, room, |copy| copy_content(file, copy))?;
        if let Some(sample) = sample {
            self.copies.lock().add(blob, sample);
        }
        Ok(())
    }

    fn share_if_equal(&self, earlier: Blob, blob: Blob, file: &File) -> Result<bool> {
        let compared = self.open_blob(earlier)?;
        if !has_same_bytes(&compared, file)? {
            return Ok(false);
        }
        // A large file is compared while other changes go on, so the earlier blob may be another file by now.
        let mut copies = self.copies.lock();
        let earlier_name = self.name(earlier);
        let copy = self.root.locate(&earlier_name)?;
        if !copies.is_candidate(earlier) || copy.status()?.number != Status::of(&compared)?.number {
            return Ok(false);
        }
        let name = self.name(blob);
        copy.set_mode(SHARED_MODE)?;
        copy.link_to(&copy.sibling(&name)?)?;
        copies.duplicates.insert(blob);
        self.unsynced.lock().names.push(name);
        Ok(true)
    }

    /// Whether a blob has taken no space, because an equal one was there.
    pub(crate) fn is_duplicate(&self, blob: Blob) -> bool {
        self.copies.lock().duplicates.contains(&blob)
    }

    /// Shares none of the present copies with later blobs, because an undo may make them live files.
    pub(crate) fn stop_sharing(&self) {
        self.copies.lock().forget_candidates();
    }

    /// Keeps a copy of a run's own version that is about to be destroyed, if there is room to spare.
    pub(crate) fn keep_superseded(
        &self,
        path: &[u8],
        position: u64,
        size_bytes: u64,
        open: impl FnOnce() -> Result<File>,
    ) -> Result<()> {
        if self.free_bytes() < 2 * MAX_RUN_BYTES || !self.budget.take_for_superseded(size_bytes) {
            return Ok(());
        }
        self.superseded.lock().add(path, position, &open()?)
    }

    /// Keeps superseded versions from filling the disk for a version that a change needs.
    fn evict_superseded_for(&self, bytes: u64) {
        let mut superseded = self.superseded.lock();
        if !superseded.is_empty() && self.free_bytes() < MAX_RUN_BYTES.saturating_add(bytes) {
            superseded.clear();
        }
    }

    /// Durably saves a file of a git pack.
    pub(crate) fn add_pack_file(&self, name: &str, content: &[u8]) -> Result<()> {
        self.write(name.as_bytes(), content.len() as u64, Room::Needed, |mut file| {
            file.write_all(content).and_then(|()| file.sync_all()).or_error()
        })
    }

    /// Returns the saved packs as a git directory.
    pub(crate) fn packs(&self) -> Result<MemoryFiles> {
        let mut files = MemoryFiles::default();
        for entry in self.root.list(b"")?.into_iter().filter(|entry| entry.name.starts_with(PACK_PREFIX)) {
            let content = read_range(&self.root.locate(&entry.name)?.open_regular()?, 0, u64::MAX)?;
            files.0.insert(join(b"objects/pack", &entry.name), content);
        }
        Ok(files)
    }

    fn write(&self, name: &[u8], bytes: u64, room: Room, fill: impl FnOnce(&File) -> Result<()>) -> Result<()> {
        let partial = format!("partial-{}", self.last_partial.fetch_add(1, Ordering::Relaxed));
        let partial = self.root.locate(partial.as_bytes())?;
        let write = || {
            fill(&partial.open(OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC, 0o600)?)?;
            let saved = partial.sibling(name)?;
            let replaced_bytes = saved.status().map_or(0, |old| freed_by_removal(&old));
            partial.move_to(&saved)?;
            self.refund(replaced_bytes);
            Ok(true)
        };
        self.charged(name, bytes, room, write).map(drop).inspect_err(|_| drop(partial.remove(false)))
    }

    pub(crate) fn remove(&self, blob: Blob) {
        if let Some(removed) = self.unlink(blob) {
            self.refund(freed_by_removal(&removed));
        }
    }

    /// Removes blobs that have become live files. Those that were shared have lost the mode that says so.
    pub(crate) fn release(&self, blobs: &BTreeSet<Blob>) {
        let mut seen = HashSet::new();
        for blob in blobs {
            if let Some(removed) = self.unlink(*blob)
                && seen.insert(removed.number)
            {
                self.refund(removed.inode.allocated);
            }
        }
    }

    fn unlink(&self, blob: Blob) -> Option<Status> {
        self.copies.lock().remove(blob);
        let status = self.status(blob)?;
        self.root.locate(&self.name(blob)).and_then(|file| file.remove(false)).ok()?;
        Some(status)
    }

    /// The size beyond which it takes no copies that it can do without.
    pub(crate) fn share_bytes(&self) -> u64 {
        self.budget.share_bytes()
    }

    /// Whether this much more would leave it within its share of the space.
    pub(crate) fn is_within_share(&self, bytes: u64) -> bool {
        self.used_bytes().saturating_add(bytes) <= self.budget.share_bytes()
    }

    /// The names of the blobs that were saved since the last call or sync.
    pub(crate) fn take_new_names(&self) -> Vec<Vec<u8>> {
        let mut unsynced = self.unsynced.lock();
        let new = unsynced.names.get(unsynced.taken..).unwrap_or_default().to_vec();
        unsynced.taken = unsynced.names.len();
        new
    }

    /// Has the next sync cover all blobs. Whoever had the store open before may have left some that are not durable.
    pub(crate) fn mark_all_unsynced(&self) -> Result<()> {
        let entries = self.root.list(b"")?;
        self.unsynced.lock().names.extend(entries.iter().map(|entry| entry.name.to_vec()));
        Ok(())
    }

    /// Makes the blobs that were saved or marked since the last sync durable, and all names.
    pub(crate) fn sync(&self, syncer: &Syncer) -> Result<()> {
        let mut unsynced = self.unsynced.lock();
        unsynced.names.cold_sort();
        unsynced.names.dedup();
        syncer.sync(&self.root, &unsynced.names)?;
        *unsynced = Unsynced::default();
        // Its directory, that of its run, that of all runs, and the data directory may all be new.
        self.dir.ancestors().take(4).try_for_each(|dir| File::open(dir)?.sync_all()).or_error()
    }

    fn charged(&self, name: &[u8], bytes: u64, room: Room, save: impl FnOnce() -> Result<bool>) -> Result<bool> {
        self.evict_superseded_for(bytes);
        if !self.budget.take_spare(bytes) {
            if name.ends_with(BUILD_SUFFIX.as_bytes()) {
                self.has_lost_build_output.store(true, Ordering::Relaxed);
                return Err(Error::QuotaExceeded);
            }
            self.evict_own_build_output();
            let has_room = if room == Room::Needed { self.budget.take(bytes) } else { self.budget.take_spare(bytes) };
            if !has_room {
                return Err(Error::QuotaExceeded);
            }
        }
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let saved = save();
        if saved == Ok(true) {
            self.unsynced.lock().names.push(name.to_vec());
        } else {
            self.refund(bytes);
        }
        saved
    }

    fn evict_own_build_output(&self) {
        if !std::mem::take(&mut *self.build_output.lock()).is_empty() {
            let freed_bytes = remove_build_output(&self.root);
            self.has_lost_build_output.fetch_or(freed_bytes > 0, Ordering::Relaxed);
            self.refund(freed_bytes);
        }
    }

    fn refund(&self, bytes: u64) {
        let subtract = |used: u64| Some(used.saturating_sub(bytes));
        let before = self.used_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract).unwrap_or(0);
        self.budget.give_back(bytes.min(before));
    }
}
