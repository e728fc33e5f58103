//! The file operations, which are applied alike to a member's directory and to the oracle.
//!
//! The tree has an *area* for each member: a top-level directory that no rename or link leaves. Anybody works anywhere,
//! except that during a fault only the affected member works in its area. Offline work therefore has no conflicts.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

use nexus_harness::close::close;
use nexus_harness::failure::Check;
use nexus_harness::random::Random;

use super::oracle::list;

/// The file in each area that events save and edit. Random work leaves it alone.
const NOTES: &str = "notes";
/// The upper bounds of the sizes of writes. They lie around the sizes of pages, tiny segments and fetched chunks.
const SIZES: [u64; 8] = [1, 100, 100, 5_000, 5_000, 70_000, 300_000, 1_200_000];

/// Linux sends a write as one request if it starts at a page boundary and has at most this many bytes, or if it stays
/// within one page.
const REQUEST_BYTES: u64 = 128 << 10;
const PAGE_BYTES: u64 = 4096;

/// Bytes that a seed stands for.
#[derive(Clone, Copy, Debug)]
pub struct Data {
    pub len: u64,
    seed: u32,
}

/// A file operation. Paths are relative to the zone's root.
#[derive(Clone, Debug)]
pub enum Work {
    /// Creates a file or replaces its content, as a shell's `>` does.
    Write(PathBuf, Data),
    /// Overwrites a range, which may lie beyond the end.
    WriteAt {
        path: PathBuf,
        offset: u64,
        data: Data,
    },
    Append(PathBuf, Data),
    Truncate(PathBuf, u64),
    /// Writes a temporary file, syncs it and renames it, as an editor does.
    Save(PathBuf, Data),
    /// Reads a file, and saves it with more bytes at its start.
    Edit(PathBuf, Data),
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Link {
        from: PathBuf,
        to: PathBuf,
    },
    Symlink {
        target: PathBuf,
        path: PathBuf,
    },
    Delete(PathBuf),
    /// Creates a directory with small files.
    SmallFiles {
        directory: PathBuf,
        count: u64,
        seed: u32,
    },
    DeleteTree(PathBuf),
}

pub fn area(member: usize) -> PathBuf {
    PathBuf::from(format!("area{member}"))
}

pub fn notes(member: usize) -> PathBuf {
    area(member).join(NOTES)
}

/// The file that a save of `path` writes first.
pub fn temporary(path: &Path) -> PathBuf {
    path.with_extension("tmp")
}

impl Data {
    pub fn new(random: &mut Random, len: u64) -> Data {
        Data { len, seed: random.next_u64() as u32 }
    }

    /// Draws a size too.
    pub fn draw(random: &mut Random) -> Data {
        let bound = random.pick(&SIZES);
        let len = random.below(bound);
        Data::new(random, len)
    }

    pub fn bytes(self) -> Vec<u8> {
        Random::new(self.seed.into()).bytes(self.len as usize)
    }
}

impl Work {
    /// Draws an operation that is valid in an area of the tree at `root`.
    pub fn draw(random: &mut Random, root: &Path, area: &Path) -> Check<Work> {
        let mut files = Vec::new();
        let mut directories = Vec::new();
        for (name, kind) in list(&root.join(area))? {
            if kind.is_dir() {
                directories.push(area.join(name));
            } else if kind.is_file() && name != NOTES {
                files.push(area.join(name));
            }
        }
        let new = area.join(format!("{:08x}", random.next_u64() as u32));
        let data = Data::draw(random);
        let Some(path) = choose(random, &files) else { return Ok(Work::Write(new, data)) };
        let offset = random.below(fs::metadata(root.join(&path))?.len() * 5 / 4 + 10);
        Ok(match (random.below(16), choose(random, &directories)) {
            (0, _) => Work::Write(path, data),
            (1 | 2, _) => Work::WriteAt { path, offset, data },
            (3, _) => Work::Append(path, data),
            (4, _) => Work::Truncate(path, offset),
            (5, _) => Work::Save(path, data),
            (6, _) => Work::Edit(path, data),
            (7, _) => Work::Rename { from: path, to: choose(random, &files).unwrap_or(new) },
            (8, _) => Work::Link { from: path, to: new },
            (9, _) => Work::Symlink { target: path, path: new },
            (10, _) => Work::Delete(path),
            (11, Some(directory)) => Work::Rename { from: directory, to: new },
            (12, Some(directory)) => Work::Rename { from: path, to: directory.join("0") },
            (13, Some(directory)) => Work::DeleteTree(directory),
            (13, None) => Work::SmallFiles { directory: new, count: 20, seed: data.seed },
            _ => Work::Write(new, data),
        })
    }

    /// Turns the operation into a like series, each of which is one change, so that no backup can have a part of it.
    pub fn in_single_changes(&self, root: &Path) -> io::Result<Vec<Work>> {
        let mut changes = Vec::new();
        match self {
            Work::Write(path, data) => {
                changes.push(Work::Write(path.clone(), Data { len: 0, seed: 0 }));
                changes.extend(requests(path, 0, *data));
            }
            Work::WriteAt { path, offset, data } => changes = requests(path, *offset, *data),
            Work::Append(path, data) => changes = requests(path, fs::metadata(root.join(path))?.len(), *data),
            Work::Save(path, data) | Work::Edit(path, data) => {
                changes = Work::Write(temporary(path), *data).in_single_changes(root)?;
                changes.push(Work::Rename { from: temporary(path), to: path.clone() });
            }
            Work::SmallFiles { directory, count, seed } => {
                changes.push(Work::SmallFiles { directory: directory.clone(), count: 0, seed: 0 });
                let mut random = Random::new((*seed).into());
                for number in 0..*count {
                    let file = Work::Write(directory.join(number.to_string()), Data::new(&mut random, 30 * number));
                    changes.extend(file.in_single_changes(root)?);
                }
            }
            Work::DeleteTree(directory) => {
                changes.extend(list(&root.join(directory))?.keys().map(|name| Work::Delete(directory.join(name))));
                changes.push(self.clone());
            }
            Work::Truncate(..) | Work::Rename { .. } | Work::Link { .. } | Work::Symlink { .. } | Work::Delete(_) => {
                changes.push(self.clone());
            }
        }
        Ok(changes)
    }

    /// Applies the operation to the tree at `root`. An error of close(2) counts too.
    pub fn apply(&self, root: &Path) -> io::Result<()> {
        match self {
            Work::Write(path, data) => write(File::create(root.join(path))?, &data.bytes()),
            Work::WriteAt { path, offset, data } => {
                let file = OpenOptions::new().write(true).open(root.join(path))?;
                file.write_all_at(&data.bytes(), *offset)?;
                close(file)
            }
            Work::Append(path, data) => write(OpenOptions::new().append(true).open(root.join(path))?, &data.bytes()),
            Work::Truncate(path, len) => OpenOptions::new().write(true).open(root.join(path))?.set_len(*len),
            Work::Save(path, data) => save(&root.join(path), &data.bytes()),
            Work::Edit(path, data) => save(&root.join(path), &[data.bytes(), fs::read(root.join(path))?].concat()),
            Work::Rename { from, to } => fs::rename(root.join(from), root.join(to)),
            Work::Link { from, to } => fs::hard_link(root.join(from), root.join(to)),
            Work::Symlink { target, path } => symlink(target, root.join(path)),
            Work::Delete(path) => fs::remove_file(root.join(path)),
            Work::SmallFiles { directory, count, seed } => {
                fs::create_dir(root.join(directory))?;
                let mut random = Random::new((*seed).into());
                for number in 0..*count {
                    let len = random.below(600) as usize;
                    write(File::create(root.join(directory).join(number.to_string()))?, &random.bytes(len))?;
                }
                Ok(())
            }
            Work::DeleteTree(directory) => fs::remove_dir_all(root.join(directory)),
        }
    }
}

/// Writes of as many bytes as `data` has, each of which is one request.
fn requests(path: &Path, mut offset: u64, data: Data) -> Vec<Work> {
    let mut random = Random::new(data.seed.into());
    let mut writes = Vec::new();
    let end = offset + data.len;
    while offset < end {
        let most = if offset.is_multiple_of(PAGE_BYTES) { REQUEST_BYTES } else { PAGE_BYTES - offset % PAGE_BYTES };
        let data = Data::new(&mut random, most.min(end - offset));
        writes.push(Work::WriteAt { path: path.to_owned(), offset, data });
        offset += data.len;
    }
    writes
}

fn choose(random: &mut Random, paths: &[PathBuf]) -> Option<PathBuf> {
    paths.get(random.below(paths.len() as u64) as usize).cloned()
}

fn write(mut file: File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)?;
    close(file)
}

/// Replaces a file as an editor does. Whatever fails, `path` has the old bytes or the new ones.
pub fn save(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(temporary(path))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    close(file)?;
    fs::rename(temporary(path), path)
}
