//! [`Journal`]: the append-only file of a run or branch, and the [`Record`] that its entries add up to.

use std::collections::{BTreeMap, HashSet};
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use nexus_kernel::{Error, Result, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Blob, Version};
use crate::disk::{OrError, Status};

const FILE: &str = "journal";
const MAGIC: &[u8] = b"nexus journal 1\n";
/// While changes go on, the file's modification time is renewed this often.
const RENEWAL: Duration = Duration::from_millis(10);

/// One fact. The order of the variants is part of the format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Entry {
    /// The following entries were written during this boot of the machine.
    Boot(String),
    /// A change of the path begins, and the path is not as the run left it. `None` stands for no file.
    Found { path: Vec<u8>, version: Option<Version> },
    /// A further change begins.
    Resumed { path: Vec<u8> },
    /// The change is complete.
    Left { path: Vec<u8>, version: Option<Version> },
    /// Others have changed the path too, and their changes cannot be told from the run's.
    Mixed { path: Vec<u8> },
    /// The next checkpoint begins.
    Checkpoint,
    /// All earlier entries, and the files that they describe, are durable.
    Synced,
    /// The machine went down since the last `Synced`.
    PowerCut,
    /// Only this many of the path's intervals are left, because the others were undone.
    Forgotten { path: Vec<u8>, remaining: usize },
    /// A branch no longer shows the host's file at the path.
    Whiteout { path: Vec<u8> },
}

/// A time in which nobody but the run has changed a path.
#[derive(Clone, Debug)]
pub struct Interval {
    /// The checkpoint after which it began. The start of the run is 0.
    pub checkpoint: u32,
    pub found: Option<Version>,
    /// While the interval is open, the last version that is known.
    pub left: Option<Version>,
    /// A change may be in progress.
    pub is_open: bool,
    pub is_mixed: bool,
    /// A power cut may have lost a part of it.
    pub is_uncertain: bool,
}

/// All that a journal says.
#[derive(Default)]
pub struct Record {
    /// The intervals of each path, oldest first.
    pub paths: BTreeMap<Vec<u8>, Vec<Interval>>,
    pub whiteouts: HashSet<Vec<u8>>,
    pub checkpoint: u32,
    /// The paths that have changed since the last sync.
    pub unsynced: HashSet<Vec<u8>>,
    pub had_power_cut: bool,
    boot: String,
    last_blob: u64,
}

impl Record {
    pub fn last(&self, path: &[u8]) -> Option<&Interval> {
        self.paths.get(path)?.last()
    }

    pub fn last_mut(&mut self, path: &[u8]) -> Option<&mut Interval> {
        self.paths.get_mut(path)?.last_mut()
    }

    pub fn new_blob(&mut self) -> Blob {
        self.last_blob += 1;
        Blob(self.last_blob)
    }

    fn apply(&mut self, entry: Entry) {
        if let Entry::Found { path, version } | Entry::Left { path, version } = &entry {
            let blob = version.as_ref().and_then(Version::stored).map_or(0, |stored| stored.blob.0);
            self.last_blob = self.last_blob.max(blob);
            self.unsynced.insert(path.clone());
        }
        match entry {
            Entry::Boot(boot) => self.boot = boot,
            Entry::Found { path, version } => self.paths.entry(path).or_default().push(Interval {
                checkpoint: self.checkpoint,
                left: version.clone(),
                found: version,
                is_open: true,
                is_mixed: false,
                is_uncertain: false,
            }),
            Entry::Resumed { path } => self.last_mut(&path).into_iter().for_each(|last| last.is_open = true),
            Entry::Left { path, version } => {
                if let Some(last) = self.last_mut(&path) {
                    last.left = version;
                    last.is_open = false;
                }
            }
            Entry::Mixed { path } => {
                if let Some(last) = self.last_mut(&path) {
                    last.is_mixed = true;
                    last.is_open = false;
                }
            }
            Entry::Checkpoint => self.checkpoint += 1,
            Entry::Synced => self.unsynced.clear(),
            Entry::PowerCut => {
                self.had_power_cut = true;
                for path in std::mem::take(&mut self.unsynced) {
                    self.last_mut(&path).into_iter().for_each(|last| last.is_uncertain = true);
                }
            }
            Entry::Forgotten { path, remaining: 0 } => drop(self.paths.remove(&path)),
            Entry::Forgotten { path, remaining } => {
                self.paths.get_mut(&path).into_iter().for_each(|intervals| intervals.truncate(remaining));
            }
            Entry::Whiteout { path } => drop(self.whiteouts.insert(path)),
        }
    }
}

/// A record and its file. Each entry is its length and its CRC-32C, as 32-bit little-endian numbers, and then postcard.
pub struct Journal {
    pub record: Record,
    file: File,
    len: u64,
    /// The time up to which the previous process may have changed files.
    pub last_alive: Timestamp,
    renewed: Instant,
}

impl Journal {
    /// Opens or creates the journal in a directory. A torn last entry is dropped.
    pub fn open(home: &Path) -> Result<Journal> {
        let mut file =
            OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(home.join(FILE)).or_error()?;
        let last_alive = Status::of(&file)?.inode.mtime;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).or_error()?;
        let mut record = Record::default();
        let len = match bytes.strip_prefix(MAGIC) {
            Some(mut rest) => {
                while let Some(entry) = take_entry(&mut rest) {
                    record.apply(entry);
                }
                bytes.len() - rest.len()
            }
            None if MAGIC.starts_with(&bytes) || bytes.iter().all(|byte| *byte == 0) => 0,
            None => return Err(Error::UnknownVersion(format!("{} has an unknown format", home.join(FILE).display()))),
        };
        if len < bytes.len() {
            file.set_len(len as u64).or_error()?;
        }
        if len == 0 {
            file.write_all(MAGIC).or_error()?;
        }
        let mut journal =
            Journal { record, file, len: len.max(MAGIC.len()) as u64, last_alive, renewed: Instant::now() };
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        if journal.record.boot != boot {
            if !journal.record.unsynced.is_empty() {
                journal.append(Entry::PowerCut)?;
            }
            journal.append(Entry::Boot(boot))?;
        }
        Ok(journal)
    }

    /// Adds an entry, which then survives the process but not yet a power cut.
    pub fn append(&mut self, entry: Entry) -> Result<()> {
        let body = postcard::to_allocvec(&entry).map_err(|error| Error::Io(format!("encode an entry: {error}")))?;
        let frame = [&(body.len() as u32).to_le_bytes()[..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat();
        self.file.write_all(&frame).or_error().inspect_err(|_| drop(self.file.set_len(self.len)))?;
        self.len += frame.len() as u64;
        self.renewed = Instant::now();
        self.record.apply(entry);
        Ok(())
    }

    /// Notes that the run is about to change a file. After a crash, any later change is known to be somebody else's.
    pub fn renew(&mut self) {
        if self.renewed.elapsed() > RENEWAL {
            self.renewed = Instant::now();
            let _ = self.file.set_modified(SystemTime::now());
        }
    }

    /// Records that the files are durable, and makes the journal so.
    pub fn sync(&mut self) -> Result<()> {
        self.append(Entry::Synced)?;
        self.file.sync_data().or_error()
    }
}

fn take_entry(bytes: &mut &[u8]) -> Option<Entry> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    let entry = postcard::from_bytes(body).ok().filter(|_| crc32c::crc32c(body) == u32::from_le_bytes(*checksum))?;
    *bytes = rest;
    Some(entry)
}
