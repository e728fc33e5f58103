//! [`Unfinished`]: the saves in progress, and the failed calls that need cleaning up. Each has a file, to outlast the process.
//!
//! For example, a save through the handle 7 begins with the file `ID.7`, and removes it if it succeeds. If it fails,
//! the file is renamed to `ID.failed` and synced, and stays until [`Recovery`](super::Recovery) has kept the text. A
//! crash just before that removal keeps the text a second time, but does not lose it.

use std::collections::{HashMap, VecDeque};
use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use nexus_kernel::{Error, Ino, Result, Timestamp, model};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::late::{HeldRecord, Holds};
use super::old_text::COPY_BYTES;
use super::{OldText, SaveHost, UndecidedContent};

/// The most failed calls that wait to be cleaned up.
const MAX_FAILED: usize = 4096;
/// The file beside the zones' directories that reserves the space for a record, and its size.
const RESERVE: &str = "save-reserve";
const RESERVE_BYTES: u64 = COPY_BYTES + 4096;

/// A file whose creator does not know that it exists, or has failed to remove it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Leftover {
    pub parent: Ino,
    pub name: Bytes,
    pub ino: Ino,
    /// Its ctime while it is unchanged. `None` stands for the time of its creation.
    pub ctime: Option<Timestamp>,
}

#[derive(Serialize, Deserialize)]
enum Record {
    Save(OldText),
    Leftover(Leftover),
    Held(HeldRecord),
}

impl Record {
    /// Returns `None` unless the bytes are a whole record, followed by its checksum.
    fn from_file(bytes: &[u8]) -> Option<Record> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        if crc32c::crc32c(body).to_le_bytes() != *crc {
            return None;
        }
        model::decode("save", body).ok()
    }
}

/// The file of a [`Record`], if it could be written.
pub(super) struct RecordFile(Option<PathBuf>);

impl RecordFile {
    pub(super) fn remove(&self) {
        if let Some(path) = &self.0
            && let Err(error) = fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!("cannot remove {}: {error}", path.display());
        }
    }

    /// Makes the file survive a power failure, unless it is gone.
    pub(super) fn sync(&self) {
        // These are the file, its directory, and the parent in which `reserve_space` has created that directory.
        for path in self.0.iter().flat_map(|path| path.ancestors().take(3)) {
            if let Err(error) = File::open(path).and_then(|file| file.sync_all()) {
                return tracing::debug!("cannot sync {}: {error}", path.display());
            }
        }
    }
}

/// A save, from its truncation until its handle is released or its old text is kept.
pub(super) struct Save {
    pub text: OldText,
    pub handle: u64,
    pub began: Instant,
    pub file: RecordFile,
    pub is_synced: AtomicBool,
    pub is_truncating: AtomicBool,
    /// Its program was told to end during the truncation.
    pub is_signalled: AtomicBool,
    pub has_failed: AtomicBool,
}

impl Save {
    fn new(text: OldText, handle: u64, file: RecordFile) -> Arc<Save> {
        Arc::new(Save {
            text,
            handle,
            began: Instant::now(),
            file,
            is_synced: AtomicBool::new(false),
            is_truncating: AtomicBool::new(false),
            is_signalled: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
        })
    }
}

pub(super) enum Cleanup {
    /// Keeps the old text of a save. Unless `is_certain`, the file may still have it.
    Keep {
        save: Arc<Save>,
        cause: String,
        is_certain: bool,
    },
    Remove(Leftover),
}

/// A failed call, whose commands may still be applied.
pub(super) struct Failed {
    pub cleanup: Cleanup,
    /// Its commands have lower sequence numbers. It is 0 for a call of an earlier process.
    pub next_seq: u64,
    /// When an attempt to clean up first failed although there was a quorum.
    pub stuck_since: OnceLock<Instant>,
    file: RecordFile,
}

/// The unfinished saves of one zone on this node.
#[derive(Default)]
pub(crate) struct Unfinished {
    dir: Option<PathBuf>,
    pub host: OnceLock<Arc<dyn SaveHost>>,
    /// Notified when there is work for [`Recovery`](super::Recovery).
    pub wake: Arc<Notify>,
    pub undecided: Arc<UndecidedContent>,
    pub(super) active: Mutex<HashMap<Ino, Arc<Save>>>,
    /// The files that are about to be emptied, with the ctime of the version that was recorded.
    pub(super) expected_ctimes: Mutex<HashMap<Ino, Timestamp>>,
    pub(super) failed: Mutex<Vec<Arc<Failed>>>,
    /// The lock files that this node has created last.
    pub(super) lock_files: Mutex<VecDeque<Ino>>,
    /// The late texts that saves have displaced.
    pub(super) holds: Holds,
    /// Held while this member's pins change.
    pub(super) publishing: Mutex<()>,
}

impl Unfinished {
    /// Keeps the records in `dir`, if given.
    pub(crate) fn new(dir: Option<PathBuf>) -> Unfinished {
        let undecided = Arc::<UndecidedContent>::default();
        Unfinished { dir, wake: undecided.wake.clone(), undecided, ..Unfinished::default() }
    }

    /// Takes over what an earlier process has left. Its saves have failed, unless this process has taken over its open
    /// files too, which `has_handles` says.
    pub(crate) fn load(&self, has_handles: bool) -> Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let unreadable = |error| Error::from_io(format_args!("read {}", dir.display()), &error);
        self.reserve_space();
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(unreadable)?,
        };
        self.wake.notify_one();
        for entry in entries {
            let path = entry.map_err(unreadable)?.path();
            let bytes = fs::read(&path).map_err(unreadable)?;
            let Some(record) = Record::from_file(&bytes) else {
                tracing::warn!(
                    "{} is incomplete; it may have part of a file's text from before a crash",
                    path.display()
                );
                continue;
            };
            // The extension is the handle of a save in progress, and `failed` or `held` for the other records.
            let handle = path.extension().and_then(|handle| handle.to_str()?.parse().ok());
            let file = RecordFile(Some(path));
            let cleanup = match (record, handle) {
                (Record::Save(text), Some(handle)) if has_handles => {
                    self.activate(Save::new(text, handle, file));
                    continue;
                }
                (Record::Save(text), _) => Cleanup::Keep {
                    save: Save::new(text, 0, RecordFile(None)),
                    cause: "a save had not finished when this node stopped".into(),
                    is_certain: false,
                },
                (Record::Leftover(leftover), _) => Cleanup::Remove(leftover),
                (Record::Held(record), _) => {
                    self.holds.restore(record, file);
                    continue;
                }
            };
            self.failed.lock().push(Arc::new(Failed { cleanup, next_seq: 0, stuck_since: OnceLock::new(), file }));
        }
        Ok(())
    }

    /// The file of the zone's [`Marks`](super::Marks).
    pub(crate) fn marks_path(&self) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.with_file_name("late-text"))
    }

    fn reserve_path(&self) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.parent()?.with_file_name(RESERVE))
    }

    /// Prepares for a save on a full disk, if the disk is not full already.
    pub(super) fn reserve_space(&self) {
        let (Some(dir), Some(path)) = (&self.dir, self.reserve_path()) else { return };
        // If it cannot be created, the first write says so.
        let _ = DirBuilder::new().mode(0o700).create(dir);
        if !path.exists()
            && rustix::fs::statvfs(dir)
                .is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= 8 * RESERVE_BYTES)
            && let Ok(mut file) = File::create_new(&path)
            && file.write_all(&vec![0; RESERVE_BYTES as usize]).is_err()
        {
            let _ = fs::remove_file(&path);
        }
    }

    /// Writes a record on a full disk, by overwriting the blocks that the reserve has already.
    fn write_into_reserve(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        fs::rename(self.reserve_path().ok_or(io::ErrorKind::NotFound)?, path)?;
        let mut file = File::options().write(true).open(path)?;
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)
    }

    fn new_path(&self, extension: &str) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join(format!("{:016x}.{extension}", RandomState::new().hash_one(()))))
    }

    /// Writes a record. If even the reserve is used up, it stays in memory only, because a truncation must still work.
    fn write(&self, record: &Record, extension: &str) -> RecordFile {
        let file = RecordFile(self.new_path(extension));
        let (Some(path), Ok(body)) = (&file.0, model::encode(record)) else { return file };
        let bytes = [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat();
        if let Err(error) = fs::write(path, &bytes)
            && self.write_into_reserve(path, &bytes).is_err()
        {
            tracing::warn!("cannot write {}: {error}", path.display());
            file.remove();
        }
        file
    }

    pub(super) fn write_held(&self, record: HeldRecord) -> RecordFile {
        self.write(&Record::Held(record), "held")
    }

    /// Starts a save through `handle`, which ends any earlier one of the file.
    pub(super) fn begin(&self, text: OldText, handle: u64) -> Arc<Save> {
        let file = self.write(&Record::Save(text.clone()), &handle.to_string());
        let save = Save::new(text, handle, file);
        self.activate(save.clone());
        save
    }

    fn activate(&self, save: Arc<Save>) {
        let earlier = self.active.lock().insert(save.text.ino, save);
        if let Some(earlier) = earlier {
            earlier.file.remove();
        }
        self.wake.notify_one();
    }

    /// Forgets a save in progress.
    pub(super) fn end(&self, save: &Arc<Save>) {
        self.active.lock().retain(|_, other| !Arc::ptr_eq(save, other));
        save.file.remove();
        self.wake.notify_one();
    }

    /// Durably schedules the cleanup after a failed call.
    pub(super) fn schedule(&self, cleanup: Cleanup, next_seq: u64) {
        if self.failed.lock().len() >= MAX_FAILED {
            return tracing::error!("too many calls in a zone have failed, so the last one is not cleaned up");
        }
        let file = match &cleanup {
            Cleanup::Keep { save, .. } => match (&save.file.0, self.new_path("failed")) {
                // A rename needs no space.
                (Some(from), Some(to)) if fs::rename(from, &to).is_ok() => RecordFile(Some(to)),
                _ => self.write(&Record::Save(save.text.clone()), "failed"),
            },
            Cleanup::Remove(leftover) => self.write(&Record::Leftover(leftover.clone()), "failed"),
        };
        file.sync();
        self.failed.lock().push(Arc::new(Failed { cleanup, next_seq, stuck_since: OnceLock::new(), file }));
        self.wake.notify_one();
    }

    /// Forgets a failed call that has been cleaned up.
    pub(super) fn finish(&self, failed: &Arc<Failed>) {
        failed.file.remove();
        self.failed.lock().retain(|other| !Arc::ptr_eq(failed, other));
    }

    /// The saves whose old text may still be needed.
    pub(super) fn saves(&self) -> Vec<Arc<Save>> {
        let mut saves: Vec<_> = self.active.lock().values().cloned().collect();
        for failed in self.failed.lock().iter() {
            if let Cleanup::Keep { save, .. } = &failed.cleanup {
                saves.push(save.clone());
            }
        }
        saves
    }

    /// The number of failed saves whose old text is not kept yet.
    pub(crate) fn waiting_texts(&self) -> usize {
        self.failed.lock().iter().filter(|failed| matches!(failed.cleanup, Cleanup::Keep { .. })).count()
    }
}
