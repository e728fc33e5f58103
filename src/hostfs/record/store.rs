//! [`Store`]: the saved content of one run or branch, as one file for each blob.

use std::collections::HashSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_history::rules::MemoryFiles;
use nexus_history::rules::path::join;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::Blob;
use crate::disk::{Location, OrError, Root, Status, copy_content, read_range};

/// A larger file is copied without a lock, so that other changes go on.
pub const LARGE_BYTES: u64 = 8 << 20;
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
    #[doc(hidden)]
    fn take_spare(&self, bytes: u64) -> bool {
        self.take(bytes)
    }
    /// The size beyond which one store takes no copies that it can do without.
    #[doc(hidden)]
    fn share_bytes(&self) -> u64 {
        u64::MAX
    }
}

/// What may be given up to save a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Room {
    /// Only saved build output.
    Spare,
    /// The oldest runs too.
    Needed,
}

pub struct Store {
    dir: PathBuf,
    pub root: Arc<Root>,
    budget: Arc<dyn Budget>,
    used_bytes: AtomicU64,
    build_output: Mutex<HashSet<Blob>>,
    has_lost_build_output: AtomicBool,
    last_partial: AtomicU64,
}

/// Removes the saved build output of the finished run that is stored in `home`, and returns the space that it took.
pub fn evict_build_output(home: &Path) -> u64 {
    let root = home.join(DIRECTORY).canonicalize().or_error().and_then(|dir| Root::open(&dir));
    root.map_or(0, |root| remove_build_output(&root))
}

fn remove_build_output(root: &Root) -> u64 {
    let mut freed_bytes = 0;
    for entry in root.list(b"").unwrap_or_default() {
        if entry.name.ends_with(BUILD_SUFFIX.as_bytes())
            && root.locate(&entry.name).and_then(|it| it.remove(false)).is_ok()
        {
            freed_bytes += entry.status.inode.allocated;
        }
    }
    freed_bytes
}

impl Store {
    /// Opens or creates the store in the directory of a run or branch.
    pub fn open(home: &Path, budget: Arc<dyn Budget>) -> Result<Store> {
        let dir = home.join(DIRECTORY);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).or_error()?;
        let root = Arc::new(Root::open(&dir.canonicalize().or_error()?)?);
        let entries = root.list(b"")?;
        let of_build = |name: &[u8]| str::from_utf8(name).ok()?.strip_suffix(BUILD_SUFFIX)?.parse().ok().map(Blob);
        Ok(Store {
            used_bytes: AtomicU64::new(entries.iter().map(|entry| entry.status.inode.allocated).sum()),
            build_output: Mutex::new(entries.iter().filter_map(|entry| of_build(&entry.name)).collect()),
            has_lost_build_output: AtomicBool::new(false),
            last_partial: AtomicU64::new(0),
            dir,
            root,
            budget,
        })
    }

    /// The space that the saved content takes.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Whether build output has been evicted, or was not saved, for lack of room.
    pub fn has_lost_build_output(&self) -> bool {
        self.has_lost_build_output.load(Ordering::Relaxed)
    }

    /// Lets a blob that has not been saved yet be the first to go.
    pub fn mark_as_build_output(&self, blob: Blob) {
        self.build_output.lock().insert(blob);
    }

    pub fn is_build_output(&self, blob: Blob) -> bool {
        self.build_output.lock().contains(&blob)
    }

    /// The name of a blob in [`Store::root`].
    pub fn name(&self, blob: Blob) -> Vec<u8> {
        format!("{}{}", blob.0, if self.is_build_output(blob) { BUILD_SUFFIX } else { "" }).into_bytes()
    }

    pub fn status(&self, blob: Blob) -> Option<Status> {
        self.root.status(&self.name(blob)).ok().flatten()
    }

    pub fn open_blob(&self, blob: Blob) -> Result<File> {
        self.root.inspect(&self.name(blob))?.open_regular()
    }

    /// Saves a file by giving it another name. Returns `false` if that takes a copy.
    pub fn link(&self, blob: Blob, file: &Location<'_>, status: &Status) -> Result<bool> {
        let name = self.name(blob);
        let saved = self.root.locate(&name)?;
        self.charged(&name, status.inode.allocated, Room::Needed, || match file.link_to(&saved) {
            Err(Error::CrossZone | Error::NotPermitted | Error::TooManyLinks | Error::NotSupported | Error::Exists) => {
                Ok(false)
            }
            linked => linked.map(|()| true),
        })
    }

    /// Saves a copy, in place of what the blob has had.
    pub fn copy(&self, blob: Blob, file: &File, room: Room) -> Result<()> {
        self.write(&self.name(blob), Status::of(file)?.inode.allocated, room, |copy| copy_content(file, copy))
    }

    /// Durably saves a file of a git pack.
    pub fn add_pack_file(&self, name: &str, content: &[u8]) -> Result<()> {
        self.write(name.as_bytes(), content.len() as u64, Room::Needed, |mut file| {
            file.write_all(content).and_then(|()| file.sync_all()).or_error()
        })
    }

    /// Returns the saved packs as a git directory.
    pub fn packs(&self) -> Result<MemoryFiles> {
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
            let replaced_bytes = saved.status().map_or(0, |old| old.inode.allocated);
            partial.move_to(&saved)?;
            self.refund(replaced_bytes);
            Ok(true)
        };
        self.charged(name, bytes, room, write).map(drop).inspect_err(|_| drop(partial.remove(false)))
    }

    pub fn remove(&self, blob: Blob) {
        if let Some(status) = self.status(blob)
            && self.root.locate(&self.name(blob)).and_then(|file| file.remove(false)).is_ok()
        {
            self.refund(status.inode.allocated);
        }
    }

    /// Whether this much more would leave it within its share of the space.
    pub fn is_within_share(&self, bytes: u64) -> bool {
        self.used_bytes().saturating_add(bytes) <= self.budget.share_bytes()
    }

    /// Makes these blobs and all names durable.
    pub fn sync(&self, blobs: &[Blob]) -> Result<()> {
        for saved in blobs.iter().filter_map(|blob| self.open_blob(*blob).ok()) {
            saved.sync_all().or_error()?;
        }
        self.dir.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all()).or_error()
    }

    fn charged(&self, name: &[u8], bytes: u64, room: Room, save: impl FnOnce() -> Result<bool>) -> Result<bool> {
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
        if saved != Ok(true) {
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
        let before = self.used_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract).unwrap_or(0);
        self.budget.give_back(bytes.min(before));
    }
}
