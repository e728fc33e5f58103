//! Searches a branch for paths that lead out of it: in symbolic links, in git's pointer files, and in any text.
//!
//! Branching must take the same time for any tree, so the search has a budget, and goes best first. Tools keep their
//! paths in files that are one of a kind, near the top or in a hidden directory, while sources and data come in crowds.
//! An entry's *cost* is therefore its directory's, plus one, plus the logarithm of the number of its like in that
//! directory. `.venv/lib/python3/site-packages/app.pth` thus comes before one of a thousand `src/*.c`.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

use memchr::memmem::Finder;
use nexus_control::{RawPath, Reference, References};
use nexus_git_syntax::{Pointer, config_value};
use nexus_kernel::model::{Dentry, FileKind};
use nexus_kernel::{FileId, NexusFs, Result};

/// The budget: entries that are visited, names that are listed, bytes that are read, and time, which a slow store needs.
const MAX_VISITS: usize = 2000;
const MAX_NAMES: usize = 20_000;
const MAX_BYTES: usize = 16 << 20;
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most that one directory and one file take of the budget.
const MAX_DIRECTORY_NAMES: usize = 4096;
const MAX_FILE_BYTES: usize = 256 << 10;
/// As for git, a file is binary if it has a NUL this near its start.
const BINARY_PROBE_BYTES: usize = 8000;
/// What a repository only remembers, and never follows.
const GIT_HISTORY: [&str; 4] = ["objects", "logs", "refs", "FETCH_HEAD"];

/// An entry that waits for its visit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pending {
    cost: u32,
    path: PathBuf,
    file: FileId,
}

struct Search<'a> {
    fs: &'a NexusFs,
    dirs: Vec<Finder<'a>>,
    pending: BinaryHeap<Reverse<Pending>>,
    names_left: usize,
    bytes_left: usize,
    result: References,
}

/// Searches the tree at `top` for links that leave it, and for text that names one of `dirs`. A text is reported once,
/// for the first of them that it names.
pub(super) fn find(fs: &NexusFs, top: FileId, dirs: &[RawPath]) -> References {
    let deadline = Instant::now() + TIMEOUT;
    let mut search = Search {
        fs,
        dirs: dirs.iter().map(|dir| Finder::new(dir.0.as_os_str().as_bytes())).collect(),
        pending: BinaryHeap::from([Reverse(Pending { cost: 0, path: PathBuf::new(), file: top })]),
        names_left: MAX_NAMES,
        bytes_left: MAX_BYTES,
        result: References::default(),
    };
    for _ in (0..MAX_VISITS).take_while(|_| Instant::now() < deadline) {
        let Some(Reverse(next)) = search.pending.pop() else { break };
        if let Err(error) = search.visit(&next) {
            tracing::debug!("cannot search {:?} for references: {error}", next.path);
            search.result.is_partial = true;
        }
    }
    search.result.is_partial |= !search.pending.is_empty();
    search.result
}

impl Search<'_> {
    fn visit(&mut self, entry: &Pending) -> Result<()> {
        let inode = self.fs.getattr(entry.file)?.inode;
        match inode.kind {
            FileKind::Directory => self.list(entry)?,
            FileKind::Symlink => {
                let target = self.fs.readlink(entry.file)?;
                self.note_if_outside(entry, &target);
            }
            FileKind::Regular if inode.size > 0 => self.read(entry, inode.size)?,
            _ => {}
        }
        Ok(())
    }

    fn list(&mut self, dir: &Pending) -> Result<()> {
        let limit = self.names_left.clamp(1, MAX_DIRECTORY_NAMES);
        let entries = self.fs.local_entries(dir.file, 0, limit)?;
        self.names_left = self.names_left.saturating_sub(entries.len());
        self.result.is_partial |= entries.len() == limit;
        let mut crowds = HashMap::<_, u32>::new();
        for (_, entry) in &entries {
            *crowds.entry(crowd_of(entry)).or_default() += 1;
        }
        let is_repository = is_in_repository(&dir.path) && entries.iter().any(|(_, entry)| entry.name == "HEAD");
        for (_, entry) in &entries {
            if is_repository && entry.kind != FileKind::Symlink && GIT_HISTORY.iter().any(|name| entry.name == *name) {
                continue;
            }
            self.pending.push(Reverse(Pending {
                cost: dir.cost + 1 + crowds.get(&crowd_of(entry)).map_or(0, |count| count.ilog2()),
                path: dir.path.join(OsStr::from_bytes(&entry.name)),
                file: FileId::new(dir.file.zone(), entry.ino),
            }));
        }
        Ok(())
    }

    fn read(&mut self, entry: &Pending, size: u64) -> Result<()> {
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        let mut text = self.read_start(entry.file, size.min(BINARY_PROBE_BYTES))?;
        if text.contains(&0) {
            return Ok(());
        }
        if size > text.len() {
            text = self.read_start(entry.file, size.min(MAX_FILE_BYTES).min(self.bytes_left.max(text.len())))?;
            self.bytes_left = self.bytes_left.saturating_sub(text.len());
            self.result.is_partial |= size > text.len();
        }
        if let Some(target) = git_pointer(&entry.path, &text) {
            self.note_if_outside(entry, &target);
        } else if let Some(target) = self.dirs.iter().find_map(|dir| named_path(&text, dir)) {
            self.note(entry, target, false);
        }
        Ok(())
    }

    fn read_start(&self, file: FileId, len: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let len = self.fs.read_from(&*self.fs.router().zone(file.zone())?, file.ino(), 0, &mut bytes)?;
        bytes.truncate(len);
        Ok(bytes)
    }

    fn note_if_outside(&mut self, entry: &Pending, target: &[u8]) {
        if leaves_tree(&entry.path, Path::new(OsStr::from_bytes(target))) {
            // Many repositories link their hooks to a shared directory, which no commit changes.
            let is_hook = entry.path.iter().any(|name| name == "hooks");
            self.note(entry, target, is_in_repository(&entry.path) && !is_hook);
        }
    }

    fn note(&mut self, entry: &Pending, target: &[u8], is_git: bool) {
        let target = RawPath(OsStr::from_bytes(target).into());
        self.result.found.push(Reference { file: RawPath(entry.path.clone()), target, is_git });
    }
}

/// Entries are alike if they have the same kind, are both hidden or both not, and as files have the same extension.
fn crowd_of(entry: &Dentry) -> (u8, bool, Option<&OsStr>) {
    let extension = Path::new(OsStr::from_bytes(&entry.name)).extension();
    (entry.kind as u8, entry.name.starts_with(b"."), extension.filter(|_| entry.kind == FileKind::Regular))
}

fn is_in_repository(path: &Path) -> bool {
    path.iter().any(|name| name.as_bytes().ends_with(b".git"))
}

/// Returns the path by which a file ties its repository to another directory, wherever that is.
fn git_pointer(file: &Path, text: &[u8]) -> Option<Vec<u8>> {
    if !is_in_repository(file) {
        return None;
    }
    match file.file_name()?.as_bytes() {
        name @ (b".git" | b"gitdir" | b"commondir") => Some(Pointer::parse(name, text)?.trimmed().to_vec()),
        b"config" | b"config.worktree" => {
            let path = config_value(text, "core", "worktree")?;
            // Otherwise the rest of the file is searched like any text.
            leaves_tree(file, Path::new(OsStr::from_bytes(&path))).then_some(path)
        }
        _ => None,
    }
}

/// Whether `target`, followed from the directory of `file`, leaves the tree that `file` is relative to.
fn leaves_tree(file: &Path, target: &Path) -> bool {
    let step = |depth: usize, part| match part {
        Component::Normal(_) => Some(depth + 1),
        Component::CurDir => Some(depth),
        Component::ParentDir => depth.checked_sub(1),
        Component::RootDir | Component::Prefix(_) => None,
    };
    target.components().try_fold(file.components().count().saturating_sub(1), step).is_none()
}

/// Returns the first path in a text that is `dir` or below it.
fn named_path<'a>(text: &'a [u8], dir: &Finder<'_>) -> Option<&'a [u8]> {
    let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"._-+@~".contains(byte);
    dir.find_iter(text).find_map(|start| {
        let (before, from) = text.split_at_checked(start)?;
        let after = from.get(dir.needle().len()..)?;
        // The word before must be no path, but may be an option such as `-I`.
        let word = before.rsplit(|byte| !is_in_name(byte)).next().unwrap_or_default();
        if !(word.is_empty() || word.starts_with(b"-")) || after.first().is_some_and(is_in_name) {
            return None;
        }
        let rest = after.iter().take_while(|byte| is_in_name(byte) || **byte == b'/').take(200).count();
        from.get(..dir.needle().len() + rest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_names_a_directory_only_as_a_whole_path() {
        for (text, expected) in [
            ("#!/mnt/app/.venv/bin/python\n", Some("/mnt/app/.venv/bin/python")),
            ("cc -I/mnt/app/include", Some("/mnt/app/include")),
            (r#"{"url": "file:///mnt/app"}"#, Some("/mnt/app")),
            ("/mnt/apple and DIR=/mnt/app", Some("/mnt/app")),
            ("/mnt/app-2 /srv/mnt/app", None),
        ] {
            assert_eq!(named_path(text.as_bytes(), &Finder::new("/mnt/app")), expected.map(str::as_bytes), "{text}");
        }
    }

    #[test]
    fn a_link_leaves_the_tree_if_it_is_absolute_or_climbs_above_the_top() {
        for (file, target, expected) in [
            ("a/link", "../b", false),
            ("a/link", "../../app/b", true),
            ("link", "/b", true),
            ("link", "./a/..", false),
        ] {
            assert_eq!(leaves_tree(Path::new(file), Path::new(target)), expected, "{file} {target}");
        }
    }
}
