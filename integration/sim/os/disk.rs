//! [`Disk`]: a host's tmpfs, and what a power loss would take from it.
//!
//! The files are real. For each one that was written since its last sync, the disk keeps the synced length and the synced
//! content of every overwritten page. A power loss puts any subset of those pages back, and cuts the file anywhere after
//! its synced length. Names and truncations are durable at once: `SimDisk` tests the syncs of directories.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use fastrand::Rng;

use crate::linux;

pub(crate) const PAGE_BYTES: u64 = 4096;

pub(crate) struct Disk {
    pub directory: PathBuf,
    /// Linux's device number, which differs between runs.
    pub device: u64,
    pub size_bytes: u64,
    /// By inode. tmpfs never reuses an inode number.
    unsynced: BTreeMap<u64, Unsynced>,
    /// The time of each file's last write, since the Unix epoch.
    modified: BTreeMap<u64, Duration>,
}

struct Unsynced {
    synced_bytes: u64,
    /// The synced content of the overwritten pages, by offset.
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Disk {
    pub(crate) fn mount(directory: PathBuf, size_bytes: u64) -> io::Result<Disk> {
        fs::create_dir(&directory)?;
        linux::mount_tmpfs(&directory, size_bytes)?;
        Ok(Disk {
            device: fs::metadata(&directory)?.dev(),
            directory,
            size_bytes,
            unsynced: BTreeMap::new(),
            modified: BTreeMap::new(),
        })
    }

    /// Leaves only `free_bytes`, as if another program had taken the rest. `None` gives that space back.
    pub(crate) fn limit_free_space(&self, free_bytes: Option<u64>) -> io::Result<()> {
        let size_bytes = match free_bytes {
            // A size of zero would mean no limit.
            Some(free_bytes) => (linux::used_bytes(&self.directory)? + free_bytes).clamp(PAGE_BYTES, self.size_bytes),
            None => self.size_bytes,
        };
        linux::resize_tmpfs(&self.directory, size_bytes)
    }

    pub(crate) fn modified(&self, inode: u64) -> Option<Duration> {
        self.modified.get(&inode).copied()
    }

    /// Records that a range of an open file is about to change, at the time `wall_time`.
    pub(crate) fn before_change(&mut self, fd: i32, file: &libc::stat, range: Range<u64>, wall_time: Duration) {
        self.modified.insert(file.st_ino, wall_time);
        let synced = Unsynced { synced_bytes: file.st_size as u64, pages: BTreeMap::new() };
        let unsynced = self.unsynced.entry(file.st_ino).or_insert(synced);
        let first_page = range.start / PAGE_BYTES * PAGE_BYTES;
        for offset in (first_page..range.end.min(unsynced.synced_bytes)).step_by(PAGE_BYTES as usize) {
            if unsynced.pages.contains_key(&offset) {
                continue;
            }
            let mut page = vec![0; PAGE_BYTES.min(unsynced.synced_bytes - offset) as usize];
            // An overwrite through a descriptor that cannot read counts as durable.
            if linux::read_at(fd, &mut page, offset).is_ok() {
                unsynced.pages.insert(offset, page);
            }
        }
    }

    pub(crate) fn truncated(&mut self, inode: u64, size_bytes: u64) {
        if let Some(unsynced) = self.unsynced.get_mut(&inode) {
            unsynced.synced_bytes = unsynced.synced_bytes.min(size_bytes);
            unsynced.pages.split_off(&size_bytes);
        }
    }

    /// Makes a file durable, or with `None` all files.
    pub(crate) fn sync(&mut self, inode: Option<u64>) {
        match inode {
            Some(inode) => drop(self.unsynced.remove(&inode)),
            None => self.unsynced.clear(),
        }
    }

    pub(crate) fn lose_power(&mut self, random: &mut Rng) -> io::Result<()> {
        let mut paths = BTreeMap::new();
        find_files(&self.directory, &mut paths)?;
        for (inode, unsynced) in std::mem::take(&mut self.unsynced) {
            if let Some(path) = paths.get(&inode) {
                unsynced.damage(path, random)?;
            }
        }
        Ok(())
    }
}

impl Unsynced {
    fn damage(&self, path: &Path, random: &mut Rng) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(path)?;
        let lost_share = [0.0, 0.5, 1.0, 1.0][random.usize(..4)];
        let mut size_bytes = file.metadata()?.len();
        if size_bytes > self.synced_bytes && random.f64() < lost_share {
            let cut = if lost_share < 1.0 { random.u64(self.synced_bytes..size_bytes) } else { 0 };
            size_bytes = (cut / PAGE_BYTES * PAGE_BYTES).max(self.synced_bytes);
        }
        file.set_len(size_bytes)?;
        for (offset, page) in &self.pages {
            if random.f64() < lost_share {
                let synced = &page[..page.len().min((self.synced_bytes - offset) as usize)];
                match file.write_all_at(synced, *offset) {
                    // The page was a hole, and the write that was to fill it has failed in the same way.
                    Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
                    other => other?,
                }
            }
        }
        Ok(())
    }
}

/// Adds the files below a directory, by inode.
fn find_files(directory: &Path, paths: &mut BTreeMap<u64, PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            find_files(&entry.path(), paths)?;
        } else {
            paths.insert(metadata.ino(), entry.path());
        }
    }
    Ok(())
}
