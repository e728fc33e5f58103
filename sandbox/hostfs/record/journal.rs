//! [`Journal`]: the append-only file of a run or branch.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use nexus_kernel::{Error, Result, Timestamp};

use super::{Entry, Record};
use crate::disk::{OrError, Status};

const FILE: &str = "journal";
const MAGIC: &[u8] = b"nexus journal 2\n";
/// Format 1 has fewer kinds of entries, and is otherwise the same.
const MAGIC_1: &[u8] = b"nexus journal 1\n";
/// What a part of the file that has not reached the disk looks like.
const GAP: &[u8] = &[0; 16];
/// While changes go on, the file's modification time is renewed this often.
const RENEWAL: Duration = Duration::from_millis(10);
/// Further changes are left out of [`Journal::touched`].
pub(crate) const MAX_TOUCHED: usize = 100_000;

/// A path whose change has begun or ended.
pub(crate) struct Touched {
    pub path: Vec<u8>,
    pub is_open: bool,
}

/// A record and its file. Each entry is its length and its CRC-32C, as 32-bit little-endian numbers, and then postcard.
pub(crate) struct Journal {
    pub record: Record,
    /// The latest changes, if somebody follows them.
    pub touched: Option<Vec<Touched>>,
    file: File,
    len: u64,
    /// The time up to which the previous process may have changed files.
    pub last_alive: Timestamp,
    renewed: Instant,
    is_format_1: bool,
}

impl Journal {
    /// Opens or creates the journal in a directory. A torn last entry is dropped.
    pub(crate) fn open(home: &Path) -> Result<Journal> {
        let opened = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(home.join(FILE));
        let mut file = opened.map_err(|error| Error::from_io(format!("open {}", home.join(FILE).display()), &error))?;
        let inode = Status::of(&file)?.inode;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).or_error()?;
        let mut record = Record::default();
        record.started = inode.btime;
        let len = match bytes.strip_prefix(MAGIC).or(bytes.strip_prefix(MAGIC_1)) {
            Some(mut rest) => {
                while let Some(entry) = take_entry(&mut rest) {
                    record.apply(entry);
                }
                if !is_torn(rest)? {
                    return Err(Error::Io(format!("{} is damaged", home.join(FILE).display())));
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
        let mut journal = Journal {
            record,
            touched: None,
            file,
            len: len.max(MAGIC.len()) as u64,
            last_alive: inode.mtime,
            renewed: Instant::now(),
            is_format_1: bytes.starts_with(MAGIC_1),
        };
        if !journal.record.redone.is_empty() {
            journal.replay()?;
        }
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        if journal.record.boot != boot {
            if !journal.record.unsynced.is_empty() {
                journal.append(Entry::PowerCut)?;
            }
            journal.append(Entry::Boot(boot))?;
        }
        Ok(journal)
    }

    /// Whether its run or branch has yet to start.
    pub(crate) fn is_new(&self) -> bool {
        !self.is_format_1 && !self.record.has_start && self.record.paths.is_empty() && self.record.undone.is_empty()
    }

    /// Adds an entry, which then survives the process but not yet a power cut.
    pub(crate) fn append(&mut self, entry: Entry) -> Result<()> {
        // Release 0.2.0 would take an entry that it does not know for a torn one, and cut the file there.
        if self.is_format_1 && !entry.is_of_format_1() {
            let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            OpenOptions::new().write(true).open(path).and_then(|mut file| file.write_all(MAGIC)).or_error()?;
            self.is_format_1 = false;
        }
        let frame = encode(&entry)?;
        self.file.write_all(&frame).or_error().inspect_err(|_| drop(self.file.set_len(self.len)))?;
        self.len += frame.len() as u64;
        self.renewed = Instant::now();
        if let Some(touched) = &mut self.touched
            && let Entry::Found { path, .. } | Entry::Resumed { path } | Entry::Left { path, .. } = &entry
            && touched.len() < MAX_TOUCHED
        {
            touched.push(Touched { path: path.clone(), is_open: !matches!(entry, Entry::Left { .. }) });
        }
        let is_redo = matches!(entry, Entry::Redone(_));
        self.record.apply(entry);
        if is_redo {
            self.file.sync_data().or_error()?;
            self.replay()?;
        }
        Ok(())
    }

    /// Reads the file again, since [`Entry::Redone`] cancels entries that come before it.
    fn replay(&mut self) -> Result<()> {
        let mut bytes = vec![0; self.len as usize - MAGIC.len()];
        self.file.read_exact_at(&mut bytes, MAGIC.len() as u64).or_error()?;
        let mut rest = bytes.as_slice();
        self.record.replay(std::iter::from_fn(|| take_entry(&mut rest)));
        Ok(())
    }

    /// Notes that the run is about to change a file. After a crash, any later change is known to be somebody else's.
    pub(crate) fn renew(&mut self) {
        if self.renewed.elapsed() > RENEWAL {
            self.renewed = Instant::now();
            let _ = self.file.set_modified(SystemTime::now());
        }
    }

    /// Records that the files are durable, and makes the journal so.
    pub(crate) fn sync(&mut self) -> Result<()> {
        self.append(Entry::Synced)?;
        self.file.sync_data().or_error()
    }
}

fn encode(entry: &Entry) -> Result<Vec<u8>> {
    let body = postcard::to_vec(entry).map_err(|error| Error::Io(format!("encode an entry: {error}")))?;
    Ok([&(body.len() as u32).to_le_bytes()[..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat())
}

/// Whether a crash explains the bytes after the last good entry. It cannot harm what a sync has covered, unless it has
/// interrupted that sync, which leaves zeros.
fn is_torn(rest: &[u8]) -> Result<bool> {
    let synced = encode(&Entry::Synced)?;
    let Some(at) = rest.windows(synced.len()).position(|window| window == synced) else { return Ok(true) };
    Ok(at + synced.len() == rest.len() && rest.windows(GAP.len()).any(|window| window == GAP))
}

fn take_entry(bytes: &mut &[u8]) -> Option<Entry> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let entry = postcard::from_bytes(body).ok()?;
    *bytes = rest;
    Some(entry)
}
