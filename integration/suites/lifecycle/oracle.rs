//! The oracle, a plain directory that gets the same file operations as the zone, and the comparison with it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::fs::{self, File, FileType};
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nexus_harness::failure::{Check, During};
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use rustix::fs::{Advice, fadvise};

/// What the zone should have.
pub struct Oracle {
    root: PathBuf,
    /// Copies of earlier states, which a member may still show during a fault.
    earlier: Vec<Scratch>,
    scratch: Scratch,
}

/// What is at a path.
#[derive(PartialEq, Eq)]
pub enum Entry {
    Missing,
    Directory,
    Symlink(PathBuf),
    File { bytes: Vec<u8>, mode: u32, links: u64 },
}

/// A path at which a member does not show what the oracle has.
pub struct Difference {
    /// Relative to the zone's root.
    pub path: PathBuf,
    pub found: io::Result<Entry>,
    expected: Entry,
}

impl Oracle {
    pub fn new(parent: &Path) -> Check<Oracle> {
        let scratch = Scratch::new(parent, "oracle")?;
        Ok(Oracle { root: scratch.subdir("current")?, earlier: Vec::new(), scratch })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Keeps a copy of the current state, until [`Oracle::forget`].
    pub fn remember(&mut self) -> Check {
        let copy = Scratch::new(self.scratch.path(), "earlier")?;
        Tool::new("cp").arg("-aT").arg(&self.root).arg(copy.path()).ok()?;
        self.earlier.push(copy);
        Ok(())
    }

    pub fn forget(&mut self) {
        self.earlier.clear();
    }

    /// Whether one of the remembered states had `entry` at `path`.
    pub fn has_had(&self, path: &Path, entry: &Entry) -> Check<bool> {
        for copy in &self.earlier {
            let path = copy.path().join(path);
            let kind = fs::symlink_metadata(&path).ok().map(|metadata| metadata.file_type());
            if read(&path, kind)? == *entry {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads all of `zone`, and passes each difference to `judge`, which can end the comparison.
    pub fn compare(&self, zone: &Path, mut judge: impl FnMut(Difference) -> Check<ControlFlow<()>>) -> Check {
        let mut directories = vec![PathBuf::new()];
        while let Some(directory) = directories.pop() {
            let shown = match list(&zone.join(&directory)) {
                Ok(shown) => shown,
                Err(error) => {
                    if judge(Difference { path: directory, found: Err(error), expected: Entry::Directory })?.is_break()
                    {
                        return Ok(());
                    }
                    continue;
                }
            };
            // A member that is behind can have a directory that the oracle has lost.
            let own = self.root.join(&directory);
            let wanted = if own.is_dir() { list(&own)? } else { BTreeMap::new() };
            for name in shown.keys().chain(wanted.keys().filter(|name| !shown.contains_key(*name))) {
                let path = directory.join(name);
                let expected = read(&self.root.join(&path), wanted.get(name).copied()).during("reading the oracle")?;
                let found = read_uncached(&zone.join(&path), shown.get(name).copied());
                if matches!(found, Ok(Entry::Directory)) {
                    directories.push(path.clone());
                }
                let is_same = found.as_ref().is_ok_and(|found| *found == expected);
                if !is_same && judge(Difference { path, found, expected })?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// The names in a directory, in order, with their types.
pub fn list(directory: &Path) -> io::Result<BTreeMap<OsString, FileType>> {
    let mut names = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        names.insert(entry.file_name(), entry.file_type()?);
    }
    Ok(names)
}

fn read(path: &Path, kind: Option<FileType>) -> io::Result<Entry> {
    match kind {
        None => Ok(Entry::Missing),
        Some(kind) if kind.is_dir() => Ok(Entry::Directory),
        Some(kind) if kind.is_symlink() => Ok(Entry::Symlink(fs::read_link(path)?)),
        Some(_) => read_file(File::open(path)?),
    }
}

/// Reads an entry, and makes the daemon supply a file's bytes again.
pub fn read_uncached(path: &Path, kind: Option<FileType>) -> io::Result<Entry> {
    if !kind.is_some_and(|kind| kind.is_file()) {
        return read(path, kind);
    }
    let file = File::open(path)?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    read_file(file)
}

/// The attributes come from the open file, because a zone lets `stat` of a path lag.
fn read_file(mut file: File) -> io::Result<Entry> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let metadata = file.metadata()?;
    Ok(Entry::File { bytes, mode: metadata.mode(), links: metadata.nlink() })
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Entry::Missing => f.write_str("nothing"),
            Entry::Directory => f.write_str("a directory"),
            Entry::Symlink(target) => write!(f, "a link to {}", target.display()),
            Entry::File { bytes, mode, links } => write!(f, "{} bytes (mode {mode:o}, links {links})", bytes.len()),
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = Path::new(".").join(&self.path);
        let found = match &self.found {
            Ok(found) => found,
            Err(error) => return write!(f, "{} cannot be read: {error}", path.display()),
        };
        write!(f, "{} has {found}, and the oracle {}", path.display(), self.expected)?;
        if let (Entry::File { bytes: found, .. }, Entry::File { bytes: expected, .. }) = (found, &self.expected) {
            let wrong: Vec<usize> =
                (0..found.len().min(expected.len())).filter(|at| found.get(*at) != expected.get(*at)).collect();
            let zeros = wrong.iter().filter(|at| found.get(**at) == Some(&0)).count();
            if let Some(first) = wrong.first() {
                write!(f, "; {} bytes are wrong from offset {first} on, of which {zeros} are zeros", wrong.len())?;
            }
        }
        Ok(())
    }
}
