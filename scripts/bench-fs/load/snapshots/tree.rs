//! A large tree of empty files, and a hundred changes that are spread over it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use nexus_bench::{Context, Failure};

use crate::interrupt::Interrupt;
use crate::worker::group::WorkerGroup;
use crate::worker::{Task, populated_path};

/// The number of top directories. A separate process fills each.
const TOPS: u64 = 4;
/// The number of changes.
pub const CHANGES: u64 = 100;

/// The plan of a tree.
#[derive(Clone, Copy)]
pub struct Tree {
    /// A multiple of [`CHANGES`], and at least twice as many.
    pub files: u64,
}

/// A change to one file.
pub struct Change {
    kind: Kind,
    path: String,
}

#[derive(Clone, Copy)]
enum Kind {
    Added,
    Deleted,
    Modified,
    Renamed,
}

impl Tree {
    /// The top directories of the tree in `root`.
    pub fn tops(root: &Path) -> Vec<PathBuf> {
        (0..TOPS).map(|top| root.join(format!("p{top}"))).collect()
    }

    /// Creates the tree in `root`.
    pub fn populate(self, root: &Path, interrupt: &Interrupt) -> Result<(), Failure> {
        let tops = Tree::tops(root);
        tops.iter()
            .try_for_each(fs::create_dir_all)
            .during(|| format!("creating directories in {}", root.display()))?;
        WorkerGroup::spawn(interrupt, &tops, Task::Populate, self.files / TOPS, 0)?.time().map(drop)
    }

    /// Fails unless `root` holds as many files as the tree.
    pub fn verify(self, root: &Path) -> Result<(), Failure> {
        let found: io::Result<u64> = Tree::tops(root).iter().map(|top| count_files(top)).sum();
        match found.during(|| format!("listing {}", root.display()))? {
            found if found == self.files => Ok(()),
            found => Err(Failure::new(format!("{} has {found} files, expected {}", root.display(), self.files))),
        }
    }

    /// 70 edits, and 10 each of additions, deletions and renames, at equal distances.
    pub fn changes(self) -> Vec<Change> {
        self.some_changes(CHANGES)
    }

    /// `count` changes in the proportions of [`Tree::changes`].
    pub fn some_changes(self, count: u64) -> Vec<Change> {
        let change = |i| {
            let kind = match i % 10 {
                0 => Kind::Added,
                3 => Kind::Deleted,
                6 => Kind::Renamed,
                _ => Kind::Modified,
            };
            Change { kind, path: self.path(i * (self.files / count)) }
        };
        (0..count).map(change).collect()
    }

    /// A file that none of the changes touches.
    pub fn unchanged_path(self) -> String {
        self.path(1)
    }

    fn path(self, file: u64) -> String {
        let each = self.files / TOPS;
        format!("p{}/{}", file / each, populated_path(file % each))
    }
}

impl Change {
    /// Puts the files in `root` into the state before the change.
    pub fn reset(&self, root: &Path) -> Result<(), Failure> {
        let removed = match fs::remove_file(root.join(self.new_path())) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        };
        removed
            .and_then(|()| fs::write(root.join(&self.path), self.text("old")))
            .during(|| format!("resetting {}", self.path))
    }

    /// Makes the change in `root`.
    pub fn apply(&self, root: &Path) -> Result<(), Failure> {
        let (path, new_path) = (root.join(&self.path), root.join(self.new_path()));
        let applied = match self.kind {
            Kind::Added => fs::write(new_path, self.text("added")),
            Kind::Deleted => fs::remove_file(path),
            Kind::Modified => fs::write(path, self.text("edited")),
            Kind::Renamed => fs::rename(path, new_path),
        };
        applied.during(|| format!("changing {}", self.path))
    }

    /// Fails unless the files in `root` are in the state after the change.
    pub fn verify(&self, root: &Path) -> Result<(), Failure> {
        let expected = match self.kind {
            Kind::Added => [Some("old"), Some("added")],
            Kind::Deleted => [None, None],
            Kind::Modified => [Some("edited"), None],
            Kind::Renamed => [None, Some("old")],
        };
        for (path, word) in [self.path.clone(), self.new_path()].into_iter().zip(expected) {
            let found = match fs::read_to_string(root.join(&path)) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                found => Some(found.during(|| format!("reading {path}"))?),
            };
            if found != word.map(|word| self.text(word)) {
                return Err(Failure::new(format!("{path} is not in the state after the change")));
            }
        }
        Ok(())
    }

    /// Its line in the output of `diff --name-status`.
    fn status_line(&self) -> String {
        match self.kind {
            Kind::Added => format!("A\t{}", self.new_path()),
            Kind::Deleted => format!("D\t{}", self.path),
            Kind::Modified => format!("M\t{}", self.path),
            Kind::Renamed => format!("R\t{}\t{}", self.path, self.new_path()),
        }
    }

    fn new_path(&self) -> String {
        format!("{}.new", self.path)
    }

    fn text(&self, word: &str) -> String {
        format!("{}\n{word}\nend\n", self.path)
    }
}

/// Fails unless `listing`, the output of `diff --name-status`, has exactly these changes.
pub fn verify_listing(changes: &[Change], listing: &str) -> Result<(), Failure> {
    let expected: BTreeSet<String> = changes.iter().map(Change::status_line).collect();
    let found: BTreeSet<String> = listing.lines().map(str::to_owned).collect();
    match expected.symmetric_difference(&found).next() {
        None => Ok(()),
        Some(line) if found.contains(line) => Err(Failure::new(format!("diff lists {line:?}, which is unexpected"))),
        Some(line) => Err(Failure::new(format!("diff does not list {line:?}"))),
    }
}

/// Counts the non-directories below a directory.
pub fn count_files(directory: &Path) -> io::Result<u64> {
    let count = |entry: fs::DirEntry| if entry.file_type()?.is_dir() { count_files(&entry.path()) } else { Ok(1) };
    fs::read_dir(directory)?.map(|entry| count(entry?)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_verified_only_after_it_is_applied_and_can_be_repeated() {
        let root = tempfile::tempdir().unwrap();
        let (root, tree) = (root.path(), Tree { files: 200 });
        for change in tree.changes() {
            assert_ne!(change.path, tree.unchanged_path());
            fs::create_dir_all(root.join(&change.path).parent().unwrap()).unwrap();
            for _ in 0..2 {
                change.reset(root).unwrap();
                assert!(change.verify(root).is_err());
                change.apply(root).unwrap();
                change.verify(root).unwrap();
            }
        }
    }

    #[test]
    fn a_listing_with_a_missing_or_an_extra_line_is_rejected() {
        let changes = Tree { files: 1_000_000 }.changes();
        let lines: Vec<String> = changes.iter().map(Change::status_line).collect();
        assert_eq!(lines[99], "M\tp3/d002400/f240000");
        verify_listing(&changes, &lines.join("\n")).unwrap();
        assert!(verify_listing(&changes, &lines[1..].join("\n")).is_err());
        assert!(verify_listing(&changes[1..], &lines.join("\n")).is_err());
    }
}
