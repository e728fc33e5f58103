//! [`Superseded`]: copies of a run's own versions that it has deleted or replaced within one interval.
//!
//! An undo needs none of them, so the journal does not know them, and they may go at any time. Each is a file whose name
//! says all about it: `PATH_HASH-POSITION-NUMBER-SIZE`.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::Result;
use nexus_kernel::util::cold::ColdSort;

use crate::disk::{OrError, Root, Status, copy_content, unless_absent};

const DIRECTORY: &str = "superseded";
/// The most that are kept of one path. The oldest go first.
const MAX_PER_PATH: usize = 10;
/// The most that one run keeps of all paths, and their greatest size.
const MAX_PER_RUN: usize = 10_000;
pub(super) const MAX_RUN_BYTES: u64 = 256 << 20;

pub(crate) struct Superseded {
    dir: PathBuf,
    /// Those that this process has made, oldest first. Some may be gone.
    all: VecDeque<Kept>,
    counts: HashMap<String, usize>,
    bytes: u64,
    last_number: u64,
}

struct Kept {
    path_hash: String,
    name: String,
    bytes: u64,
}

/// A copy that is still there.
pub(crate) struct SupersededVersion {
    /// The number of the journal's last entry when it was destroyed.
    pub position: u64,
    pub root: Arc<Root>,
    pub name: Vec<u8>,
    number: u64,
}

fn hash_of(path: &[u8]) -> String {
    format!("{:032x}", xxhash_rust::xxh3::xxh3_128(path))
}

/// The space that the copies of the run in `home` take.
pub fn superseded_bytes(home: &Path) -> u64 {
    let entries = std::fs::read_dir(home.join(DIRECTORY)).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|file| file.len()).sum()
}

/// Removes the copies of the run in `home`, which may be in progress.
pub fn evict_superseded(home: &Path) {
    let _ = std::fs::remove_dir_all(home.join(DIRECTORY));
}

impl Superseded {
    pub(super) fn new(home: &Path) -> Superseded {
        Superseded { dir: home.join(DIRECTORY), all: VecDeque::new(), counts: HashMap::new(), bytes: 0, last_number: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn add(&mut self, path: &[u8], position: u64, file: &File) -> Result<()> {
        let bytes = Status::of(file)?.inode.size;
        let path_hash = hash_of(path);
        self.last_number += 1;
        let name = format!("{path_hash}-{position}-{}-{bytes}", self.last_number);
        let target = self.dir.join(&name);
        let write = || {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).or_error()?;
            let copy = File::options().write(true).create_new(true).mode(0o600).open(&target).or_error()?;
            copy_content(file, &copy)?;
            copy.set_modified(file.metadata().and_then(|original| original.modified()).or_error()?).or_error()
        };
        write().inspect_err(|_| drop(std::fs::remove_file(&target)))?;
        let count = self.counts.entry(path_hash.clone()).or_default();
        *count += 1;
        if *count > MAX_PER_PATH
            && let Some(oldest) = self.all.iter().position(|kept| kept.path_hash == path_hash)
        {
            self.remove(oldest);
        }
        self.bytes += bytes;
        self.all.push_back(Kept { path_hash, name, bytes });
        while self.all.len() > MAX_PER_RUN || self.bytes > MAX_RUN_BYTES {
            self.remove(0);
        }
        Ok(())
    }

    fn remove(&mut self, at: usize) {
        let Some(Kept { path_hash, name, bytes }) = self.all.remove(at) else { return };
        let _ = std::fs::remove_file(self.dir.join(name));
        self.bytes -= bytes;
        if self.counts.entry(path_hash.clone()).and_modify(|count| *count -= 1).or_default() == &0 {
            self.counts.remove(&path_hash);
        }
    }

    pub(super) fn clear(&mut self) {
        while !self.all.is_empty() {
            self.remove(0);
        }
    }

    /// The copies of a path, oldest first. They are not synced, so one that a power cut has cut short is left out.
    pub(crate) fn of(&self, path: &[u8]) -> Result<Vec<SupersededVersion>> {
        let Some(dir) = unless_absent(self.dir.canonicalize().or_error())? else { return Ok(Vec::new()) };
        let root = Arc::new(Root::open(&dir)?);
        let path_hash = hash_of(path);
        let mut found = Vec::new();
        for entry in root.list(b"")? {
            let Some(rest) = str::from_utf8(&entry.name).ok().and_then(|name| name.strip_prefix(&path_hash)) else {
                continue;
            };
            let numbers: Vec<u64> = rest.split('-').filter_map(|number| number.parse().ok()).collect();
            if let [position, number, bytes] = numbers[..]
                && bytes == entry.status.inode.size
            {
                found.push(SupersededVersion { position, number, root: root.clone(), name: entry.name.to_vec() });
            }
        }
        found.cold_sort_by_key(|version| (version.position, version.number));
        Ok(found)
    }
}
