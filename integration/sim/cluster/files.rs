//! What programs do with files, as the system calls that they make.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use nexus::{File, Fs, OpenOptions};
use nexus_kernel::RequestContext;
use nexus_kernel::fs::LockRequest;
use nexus_kernel::vfs::{OpenFlags, Position};

/// What `cp` writes at a time.
const WRITE_BYTES: usize = 128 << 10;
/// How the name of an editor's temporary file ends.
pub(crate) const TEMPORARY_SUFFIX: &str = ".tmp";

/// The content of files, by path.
pub(crate) type Tree = BTreeMap<String, Bytes>;

/// How a program replaces the text of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Method {
    Truncate,
    Rename,
}

/// How a program saves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Save {
    pub method: Method,
    /// Whether it calls fsync, on the file and on its directory.
    pub syncs: bool,
    /// How long it takes between opening the file and writing.
    pub pause: Duration,
}

impl Save {
    /// As a shell's `>` does.
    pub(crate) const PLAIN: Save = Save { method: Method::Truncate, syncs: false, pause: Duration::ZERO };
    pub(crate) const SYNCED: Save = Save { syncs: true, ..Save::PLAIN };

    pub(crate) fn write(self, fs: &Fs, path: &str, text: &[u8]) -> io::Result<()> {
        let written = match self.method {
            Method::Truncate => path.to_owned(),
            Method::Rename => format!("{path}.{:x}{TEMPORARY_SUFFIX}", nexus_sim_os::now().as_micros()),
        };
        let mut file = File::create(fs, &written)?;
        std::thread::sleep(self.pause);
        for piece in text.chunks(WRITE_BYTES) {
            file.write_all(piece)?;
        }
        if self.syncs {
            file.sync_all()?;
        }
        file.close()?;
        if self.method == Method::Rename {
            fs.rename(&written, path)?;
        }
        if self.syncs { sync_parent(fs, path) } else { Ok(()) }
    }
}

/// Makes the name of a file, or its absence, durable.
pub(crate) fn sync_parent(fs: &Fs, path: &str) -> io::Result<()> {
    let directory = fs.subtree(Path::new(path).parent().unwrap_or(Path::new("/")))?;
    let id = directory.metadata(".")?.file_id();
    let (calls, context) = (fs.file_system(), &RequestContext::ROOT);
    let handle = calls.opendir(context, id).map_err(io::Error::other)?;
    let synced = calls.fsyncdir(context, id, handle);
    synced.and(calls.releasedir(context, id, handle)).map_err(io::Error::other)
}

/// Appends with `O_APPEND`.
pub(crate) fn append(fs: &Fs, path: &str, text: &str, syncs: bool) -> io::Result<()> {
    let mut file = OpenOptions::new().append(true).open(fs, path)?;
    file.write_all(text.as_bytes())?;
    if syncs {
        file.sync_all()?;
    }
    file.close()
}

/// Adds a row as a database does: under an exclusive lock it finds the end of the file, writes there, and syncs.
pub(crate) fn add_row(fs: &Fs, path: &str, row: &str, pause: Duration) -> io::Result<()> {
    // Keeps the file's id valid.
    let reference = File::open(fs, path)?;
    let id = reference.metadata()?.file_id();
    let (calls, context) = (fs.file_system(), &RequestContext::ROOT);
    let handle = calls.open(context, id, OpenFlags::READ_WRITE).map_err(io::Error::other)?.handle;
    let lock = LockRequest { owner: 1, flock: true, pid: 1, exclusive: true, start: 0, end: u64::MAX };
    let transaction = || {
        calls.lock(context, id, handle, &lock, true)?;
        let end = calls.getattr(context, id, Some(handle))?.inode.size;
        tracing::info!("has locked {path}, which ends at {end}");
        std::thread::sleep(pause);
        calls.write(context, id, handle, Position::At(end), row.as_bytes())?;
        calls.fsync(context, id, handle, false)
    };
    let result = transaction();
    let closed = calls.flush(context, id, handle, lock.owner);
    result.and(closed).and(calls.release(context, id, handle)).map_err(io::Error::other)
}

/// Reads a file, or returns `None` if it does not exist.
pub(crate) fn read_if_exists(fs: &Fs, path: &str) -> io::Result<Option<Bytes>> {
    match fs.read(path) {
        Ok(bytes) => Ok(Some(bytes.into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{path}: {error}"))),
    }
}

/// Reads all files below a directory. Their paths start there.
pub(crate) fn read_tree(fs: &Fs, top: &str) -> io::Result<Tree> {
    let mut tree = Tree::new();
    for entry in fs.read_dir(top)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = format!("{top}/{name}");
        if entry.file_type().is_dir() {
            tree.extend(read_tree(fs, &path)?.into_iter().map(|(below, bytes)| (format!("{name}/{below}"), bytes)));
        } else if let Some(bytes) = read_if_exists(fs, &path)? {
            tree.insert(name, bytes);
        }
    }
    Ok(tree)
}

/// Bytes that do not compress, and differ for each seed.
pub(crate) fn random_bytes(seed: u64, size: usize) -> Bytes {
    let mut bytes = vec![0; size];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes.into()
}
