//! Test doubles and helpers for this crate.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use fastrand::Rng;
use nexus_drivers::disk::SimDisk;
use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{ContentSync, JournalLimits, JournaledData};
use nexus_kernel::ports::disk::{Disk, DiskFile};
use nexus_kernel::{BlobId, Clock, Error, Result, Timestamp};
use parking_lot::{Condvar, Mutex};

/// A clock that advances one nanosecond per reading.
#[derive(Default)]
pub(crate) struct Ticks(pub AtomicU64);

impl Clock for Ticks {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_700_000_000, nsec: self.0.fetch_add(1, Ordering::Relaxed) as u32 }
    }
}

/// A content store with one blob in one file.
///
/// It supports data journaling. Unlike a real store, it writes restored images to the file at once, even if the WAL is
/// only opened for reading.
pub(crate) struct FileContent {
    file: Arc<dyn DiskFile>,
    end: AtomicU64,
    /// Ranges that are neither synced nor journaled.
    unsynced: Mutex<Vec<(u64, u64)>>,
    /// The bytes journaled so far.
    pub given: AtomicU64,
}

impl FileContent {
    const BLOB: BlobId = BlobId(7);

    fn path() -> PathBuf {
        PathBuf::from("/content")
    }

    /// Opens or creates the file.
    pub(crate) fn open(disk: &SimDisk) -> Arc<FileContent> {
        let file = match disk.create(&FileContent::path()) {
            Err(Error::Exists) => disk.open(&FileContent::path()).unwrap(),
            created => {
                disk.sync_dir(Path::new("/")).unwrap();
                created.unwrap()
            }
        };
        let end = AtomicU64::new(file.len().unwrap());
        Arc::new(FileContent { file, end, unsynced: Mutex::default(), given: AtomicU64::new(0) })
    }

    /// Appends bytes to the blob.
    pub(crate) fn write(&self, data: &[u8]) -> BlobSlice {
        let blob_offset = self.end.fetch_add(data.len() as u64, Ordering::Relaxed);
        self.file.write_at(data, blob_offset).unwrap();
        self.unsynced.lock().push((blob_offset, blob_offset + data.len() as u64));
        BlobSlice { len: data.len() as u64, blob: FileContent::BLOB, blob_offset, crc: crc32c::crc32c(data) }
    }
}

impl ContentSync for FileContent {
    fn sync(&self) -> Result<()> {
        let known = self.unsynced.lock().len();
        self.file.sync_data()?;
        self.unsynced.lock().drain(..known);
        Ok(())
    }

    fn verify(&self, piece: &BlobSlice) -> Result<bool> {
        let mut bytes = vec![0; piece.len as usize];
        match self.file.read_at(&mut bytes, piece.blob_offset) {
            Ok(()) => Ok(crc32c::crc32c(&bytes) == piece.crc),
            Err(Error::Corrupt(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn journal(&self, limits: JournalLimits, keep: &mut dyn FnMut(JournaledData<'_>) -> Result<()>) -> Result<bool> {
        let mut unsynced = self.unsynced.lock();
        if unsynced.iter().map(|(start, end)| end - start).sum::<u64>() > limits.total {
            return Ok(false);
        }
        for (start, end) in &*unsynced {
            for offset in (*start..*end).step_by(limits.each) {
                let mut bytes = vec![0; limits.each.min((end - offset) as usize)];
                self.file.read_at(&mut bytes, offset)?;
                keep(JournaledData { blob: FileContent::BLOB, offset, bytes: &bytes })?;
                self.given.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            }
        }
        unsynced.clear();
        Ok(true)
    }

    fn replay(&self, image: JournaledData<'_>) -> Result<()> {
        assert_eq!(image.blob, FileContent::BLOB);
        self.file.write_at(image.bytes, image.offset)
    }
}

/// A content store whose syncs block at a gate.
#[derive(Default)]
pub(crate) struct GatedContent {
    gate: Gate,
}

impl GatedContent {
    pub(crate) fn gate(&self) -> &Gate {
        &self.gate
    }
}

impl ContentSync for GatedContent {
    fn sync(&self) -> Result<()> {
        self.gate.pass();
        Ok(())
    }

    fn verify(&self, _piece: &BlobSlice) -> Result<bool> {
        Ok(true)
    }
}

/// Blocks the threads that pass it while it is shut.
#[derive(Default)]
pub(crate) struct Gate {
    shut: AtomicBool,
    inside: Mutex<usize>,
    changed: Condvar,
}

impl Gate {
    pub(crate) fn shut(&self) {
        self.shut.store(true, Ordering::SeqCst);
    }

    pub(crate) fn open(&self) {
        let _inside = self.inside.lock();
        self.shut.store(false, Ordering::SeqCst);
        self.changed.notify_all();
    }

    /// Waits until a thread is at the gate.
    pub(crate) fn await_visitor(&self) {
        let mut inside = self.inside.lock();
        while *inside == 0 {
            self.changed.wait(&mut inside);
        }
    }

    pub(crate) fn pass(&self) {
        let mut inside = self.inside.lock();
        *inside += 1;
        self.changed.notify_all();
        while self.shut.load(Ordering::SeqCst) {
            self.changed.wait(&mut inside);
        }
        *inside -= 1;
    }
}

/// The contents of every file, for detecting modifications.
pub(crate) fn bytes_of(disk: &SimDisk) -> Vec<(PathBuf, Vec<u8>)> {
    let read = |(path, len): (PathBuf, u64)| {
        let mut bytes = vec![0; len as usize];
        disk.open(&path).unwrap().read_at(&mut bytes, 0).unwrap();
        (path, bytes)
    };
    disk.files().into_iter().map(read).collect()
}

/// Overwrites a range with zeros.
pub(crate) fn wipe(disk: &SimDisk, path: &Path, offset: u64, len: u64) {
    disk.open(path).unwrap().write_at(&vec![0; len as usize], offset).unwrap();
}

/// The settings of this crate's property tests.
pub(crate) fn proptest_config() -> proptest::test_runner::Config {
    proptest::test_runner::Config { cases: 128, failure_persistence: None, ..Default::default() }
}

/// The rounds of [`fuzz`] per parser in CI.
const FUZZ_ROUNDS: usize = 4_000;
/// The approximate number of fuzzed parsers, which share the time of a long run.
const FUZZ_TARGETS: u32 = 40;

/// Returns a mutation of `valid`, or occasionally random bytes.
fn mutate(random: &mut Rng, valid: &[u8]) -> Vec<u8> {
    if random.u64(..8) == 0 {
        return (0..random.u64(..300)).map(|_| random.u8(..)).collect();
    }
    let mut bytes = valid.to_vec();
    for _ in 0..=random.u64(..3) {
        let place = random.usize(..bytes.len().max(1));
        match random.u64(..5) {
            0 => bytes.truncate(place),
            1 => bytes.insert(place.min(bytes.len()), random.u8(..)),
            2 if place < bytes.len() => drop(bytes.remove(place)),
            3 => bytes.extend_from_within(place.min(bytes.len())..),
            _ if place < bytes.len() => bytes[place] ^= 1 << random.u64(..8),
            _ => {}
        }
    }
    bytes
}

/// Feeds a parser `valid` and then mutations of it: a fixed number, or for this parser's share of `NEXUS_FUZZ_SECONDS`.
/// `NEXUS_FUZZ_SEED` varies the seed. Returns how many inputs were accepted and how many were tried, which exposes a
/// parser that accepts too much.
pub(crate) fn fuzz(seed: u64, valid: &[u8], mut parse: impl FnMut(&[u8]) -> bool) -> (usize, usize) {
    let setting = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    assert!(parse(valid), "the valid input must be accepted");
    let mut random = Rng::with_seed(seed.wrapping_add(setting("NEXUS_FUZZ_SEED").unwrap_or(0) << 32));
    let until = setting("NEXUS_FUZZ_SECONDS")
        .map(|seconds| std::time::Instant::now() + std::time::Duration::from_secs(seconds) / FUZZ_TARGETS);
    let (mut accepted, mut rounds) = (0, 0);
    while rounds < FUZZ_ROUNDS || until.is_some_and(|until| std::time::Instant::now() < until) {
        accepted += usize::from(parse(&mutate(&mut random, valid)));
        rounds += 1;
    }
    assert!(accepted < rounds, "some mutation must be rejected");
    (accepted, rounds)
}
