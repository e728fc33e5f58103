//! Files whose content follows from their names, and the search for that content in buckets and data directories.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nexus_harness::close::close;
use nexus_harness::failure::{Check, During, fail};
use nexus_harness::random::Random;
use nexus_harness::tool::wait_until;

use crate::zones::{Node, TIMEOUT, expect};

/// The size of most files. It is more than two tiny objects.
pub const FILE_BYTES: usize = 600_000;
/// The size of the files of a series, of which several share an object.
pub const SMALL_BYTES: usize = 30_000;
/// The pause between the files of [`while_writing`], which bounds what a slow action leaves to be checked.
const PACE: Duration = Duration::from_millis(50);

/// A file of random bytes.
pub struct TestFile {
    pub name: String,
    len: usize,
}

impl TestFile {
    pub fn new(name: &str) -> TestFile {
        TestFile::sized(name, FILE_BYTES)
    }

    pub fn sized(name: &str, len: usize) -> TestFile {
        TestFile { name: name.to_owned(), len }
    }

    /// One of a series of small files.
    pub fn numbered(series: &str, number: usize) -> TestFile {
        TestFile::sized(&format!("{series}-{number}"), SMALL_BYTES)
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut hasher = DefaultHasher::new();
        self.name.hash(&mut hasher);
        Random::new(hasher.finish()).bytes(self.len)
    }

    /// Some bytes from its middle, by which a copy is recognised.
    pub fn sample(&self) -> Vec<u8> {
        self.bytes().into_iter().skip(self.len / 2).take(16).collect()
    }

    /// Writes and syncs it.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let mut file = File::create(dir.join(&self.name))?;
        file.write_all(&self.bytes())?;
        file.sync_all()?;
        close(file)
    }

    pub fn verify(&self, dir: &Path) -> Check {
        expect(&dir.join(&self.name), &self.bytes())
    }

    pub fn remove(&self, dir: &Path) -> Check {
        fs::remove_file(dir.join(&self.name)).during(&self.name)
    }
}

/// Writes a file of the usual size to a node's zone.
pub fn write(node: &Node, name: &str) -> Check<TestFile> {
    let file = TestFile::new(name);
    file.write(&node.zone).during(format!("writing {name}"))?;
    Ok(file)
}

/// Writes `count` small files to a node's zone.
pub fn write_series(node: &Node, series: &str, count: usize) -> Check<Vec<TestFile>> {
    let files: Vec<_> = (0..count).map(|number| TestFile::numbered(series, number)).collect();
    for file in &files {
        file.write(&node.zone).during(format!("writing {}", file.name))?;
    }
    Ok(files)
}

pub fn verify_all(node: &Node, files: &[TestFile]) -> Check {
    files.iter().try_for_each(|file| file.verify(&node.zone))
}

/// Writes a series of files to `dir` before, during and after `action`, and returns them. No write may fail.
pub fn while_writing(dir: &Path, series: &str, action: impl FnOnce() -> Check) -> Check<Vec<TestFile>> {
    let is_over = AtomicBool::new(false);
    let count = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| -> Check<Vec<TestFile>> {
            let mut files = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let file = TestFile::numbered(series, files.len());
                file.write(dir).during(format!("writing {}", file.name))?;
                files.push(file);
                count.store(files.len(), Ordering::Relaxed);
                std::thread::sleep(PACE);
            }
            Ok(files)
        });
        let await_more = || {
            let wanted = count.load(Ordering::Relaxed) + 3;
            wait_until("files are written", TIMEOUT, || {
                Ok(writer.is_finished() || count.load(Ordering::Relaxed) >= wanted)
            })
        };
        let acted = await_more().and_then(|()| action()).and_then(|()| await_more());
        is_over.store(true, Ordering::Relaxed);
        let Ok(written) = writer.join() else { fail!("the writer has panicked") };
        acted.and(written)
    })
}

/// The regular files below `dir`, which may change meanwhile.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else if path.is_file() {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// The total size of the files below `dir`.
pub fn bytes_below(dir: &Path) -> u64 {
    files_below(dir).iter().filter_map(|path| fs::metadata(path).ok()).map(|metadata| metadata.len()).sum()
}

/// The files below `dir` that contain `sample`.
pub fn find(dir: &Path, sample: &[u8]) -> Check<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in files_below(dir) {
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            read => read?,
        };
        if memchr::memmem::find(&bytes, sample).is_some() {
            found.push(path);
        }
    }
    Ok(found)
}

/// The node's segments, blobs and replicas that have a file's content. Its cache does not count.
pub fn local_copies(node: &Node, file: &TestFile) -> Check<Vec<PathBuf>> {
    let mut copies = Vec::new();
    for dir in ["segments", "staging", "blobs", "mirror"] {
        copies.extend(find(&node.mount.data().join(dir), &file.sample())?);
    }
    Ok(copies)
}

/// Waits until a node has freed its [`local_copies`] of an uploaded file.
pub fn await_freed(node: &Node, file: &TestFile) -> Check {
    let mut copies = Vec::new();
    wait_until(&format!("the local copies of {} are freed", file.name), TIMEOUT, || {
        copies = local_copies(node, file)?;
        Ok(copies.is_empty())
    })
    .during(format!("{copies:?}"))
}
