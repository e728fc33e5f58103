//! [`Store`]: the saved content of one run or branch, as one file for each blob.

use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::{Error, Result};
use rustix::fs::OFlags;

use super::Blob;
use crate::disk::{Location, OrError, Root, Status, copy_content, unless_absent};

const DIRECTORY: &str = "blobs";
/// The name of a copy until it is complete.
const PARTIAL: &[u8] = b"partial";

/// Limits the space of all stores.
pub trait Budget: Send + Sync {
    /// Accounts for more saved content, or returns `false` if there is no room for it.
    fn take(&self, bytes: u64) -> bool;
    /// Accounts for content that has been removed.
    fn give_back(&self, bytes: u64);
}

pub struct Store {
    dir: PathBuf,
    root: Root,
    budget: Arc<dyn Budget>,
    used_bytes: AtomicU64,
}

fn name(blob: Blob) -> String {
    blob.0.to_string()
}

impl Store {
    /// Opens or creates the store in the directory of a run or branch.
    pub fn open(home: &Path, budget: Arc<dyn Budget>) -> Result<Store> {
        let dir = home.join(DIRECTORY);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).or_error()?;
        let root = Root::open(&dir.canonicalize().or_error()?)?;
        let used_bytes = root.list(b"")?.iter().map(|entry| entry.status.inode.allocated).sum();
        Ok(Store { dir, root, budget, used_bytes: AtomicU64::new(used_bytes) })
    }

    /// The space that the saved content takes.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    pub fn path(&self, blob: Blob) -> PathBuf {
        self.dir.join(name(blob))
    }

    pub fn status(&self, blob: Blob) -> Option<Status> {
        self.root.status(name(blob).as_bytes()).ok().flatten()
    }

    /// Saves a file that is about to lose its name, by giving it another. Returns `false` if that takes a copy.
    pub fn link(&self, blob: Blob, file: &Location<'_>, status: &Status) -> Result<bool> {
        let name = name(blob);
        let saved = self.root.locate(name.as_bytes())?;
        self.charged(status.inode.allocated, || match file.link_to(&saved) {
            Err(Error::CrossZone | Error::NotPermitted | Error::TooManyLinks | Error::NotSupported | Error::Exists) => {
                Ok(false)
            }
            linked => linked.map(|()| true),
        })
    }

    /// Saves a copy, in place of what the blob has had.
    pub fn copy(&self, blob: Blob, file: &File) -> Result<()> {
        let status = Status::of(file)?;
        let replaced = self.status(blob).map_or(0, |old| old.inode.allocated);
        let partial = self.root.locate(PARTIAL)?;
        let write = || {
            let copy = partial.open(OFlags::WRONLY | OFlags::CREATE, 0o600)?;
            copy_content(file, &copy)?;
            partial.move_to(&partial.sibling(name(blob).as_bytes())?).map(|()| true)
        };
        self.charged(status.inode.allocated, write).inspect_err(|_| drop(partial.remove(false)))?;
        self.refund(replaced);
        Ok(())
    }

    /// Replaces a blob that was saved by a link with a copy, before the file changes through another name or handle.
    pub fn unshare(&self, blob: Blob) -> Result<()> {
        let saved = unless_absent(self.root.locate(name(blob).as_bytes())?.open_regular())?;
        saved.map_or(Ok(()), |saved| self.copy(blob, &saved))
    }

    pub fn remove(&self, blob: Blob) {
        if let Some(status) = self.status(blob)
            && std::fs::remove_file(self.path(blob)).is_ok()
        {
            self.refund(status.inode.allocated);
        }
    }

    /// Makes these blobs and all names durable.
    pub fn sync(&self, blobs: &[Blob]) -> Result<()> {
        for saved in blobs.iter().filter_map(|blob| File::open(self.path(*blob)).ok()) {
            saved.sync_all().or_error()?;
        }
        self.dir.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all()).or_error()
    }

    pub fn sync_file_system(&self) -> Result<()> {
        self.root.sync_all()
    }

    fn charged(&self, bytes: u64, save: impl FnOnce() -> Result<bool>) -> Result<bool> {
        if !self.budget.take(bytes) {
            return Err(Error::QuotaExceeded);
        }
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let saved = save();
        if saved != Ok(true) {
            self.refund(bytes);
        }
        saved
    }

    fn refund(&self, bytes: u64) {
        let subtract = |used: u64| Some(used.saturating_sub(bytes));
        let before = self.used_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract).unwrap_or(0);
        self.budget.give_back(bytes.min(before));
    }
}
