//! Sorts the agent's changes of one interval by the unit that they belong to, and holds back those that the planner
//! must not apply file by file.
//!
//! A *unit* is a set of files that are valid only together: a repository, or a database with its journals. For example,
//! the agent writes to `app.db`, and the owner's next transaction goes to `app.db-wal`. Only the agent has touched
//! `app.db`, but its old version would not fit that log, so the whole database is kept.

use std::collections::{BTreeMap, HashMap};

use nexus_kernel::{Ino, Result};

use super::intervals::Authors;
use super::{Footprint, entries};
use crate::changes::delta::{Change, Pair};
use crate::changes::matcher::Matchers;
use crate::changes::path;
use crate::changes::tree::{Entry, Tree};
use crate::changes::unit::{Repository, RepositoryKind, repository_kind};
use crate::changes::view::{FoundFile, View};
use crate::rules::git::layout::{Part, Reversal, Treatment};
use crate::rules::git::refs;
use crate::rules::git::reftable::{Sections, Stack};
use crate::rules::units::{database_files, is_shared_memory, stem};

/// A directory of git's with a `HEAD`, as the agent found and left it.
#[derive(Clone)]
pub(crate) struct GitDirs {
    pub found: Option<Entry>,
    pub left: Option<Entry>,
}

/// Files by their paths.
type Files = BTreeMap<Vec<u8>, FoundFile>;

/// A directory on all three sides.
struct Directories {
    found: Option<Entry>,
    left: Option<Entry>,
    now: Option<Entry>,
}

/// The trees of one interval, and what is known of their units.
pub(crate) struct Units<'a> {
    pub found: &'a Tree,
    pub left: &'a Tree,
    pub now: &'a Tree,
    pub left_to_found: &'a Matchers<'a>,
    pub left_to_now: &'a Matchers<'a>,
    pub authors: &'a Authors,
    /// The directory when the run began, and everything that others have touched since.
    pub start: &'a Tree,
    pub others: &'a Footprint<'a>,
    /// The git directories that the agent has changed, by path.
    pub git_dirs: BTreeMap<Vec<u8>, GitDirs>,
    /// The innermost repository that each directory is or is in, by its path and inode.
    pub repositories: HashMap<(Vec<u8>, Ino), Option<Repository>>,
    /// Whether each unit can be reverted, by its path.
    pub revertible: HashMap<Vec<u8>, bool>,
}

impl Units<'_> {
    /// Returns the change, or in a repository the removal and the addition that a rename of a file consists of. Git
    /// renames a lock file to give it its meaning, and a boundary often falls just before that.
    pub(super) fn split(&mut self, change: Change) -> Result<Vec<Change>> {
        if let Change::Paired(Pair { old, new, moved: true, .. }) = &change
            && !old.is_dir()
            && self.repository_of(self.left, old)?.is_some()
        {
            return Ok(vec![Change::Deleted(old.clone()), Change::Added(new.clone())]);
        }
        Ok(vec![change])
    }

    /// Decides about a change that the agent had a part in.
    pub(super) fn treat(&mut self, change: &Change) -> Result<Treatment> {
        let entry = entries(change).0.unwrap_or(change.entry());
        let tree = if matches!(change, Change::Added(_)) { self.found } else { self.left };
        let Some(Repository { dir: top, kind }) = self.repository_of(tree, entry)? else {
            return self.treat_database(tree, entry);
        };
        let dirs = self.counterparts(tree, &top)?;
        let rest = entry.path.get(top.path.len()..).unwrap_or_default();
        let rest = rest.strip_prefix(b"/").unwrap_or(rest);
        if kind == RepositoryKind::Other {
            return self.treat_whole(&top.path, &dirs, &[b""]);
        }
        // Without a `HEAD` at its start, the repository was created in this interval.
        if dirs.found.as_ref().map_or(Ok(None), |dir| self.found.lookup(dir, b"HEAD"))?.is_none() && dirs.left.is_some()
        {
            let is_made_by_agent =
                dirs.found.iter().chain(&dirs.left).any(|dir| self.authors.agent.created.contains(&dir.ino));
            if is_made_by_agent {
                // Others have used it, and need all of it. Only its top directory is reported.
                return Ok(if rest.is_empty() { Treatment::Keep } else { Treatment::Skip });
            }
        }
        self.git_dirs.insert(top.path.clone(), GitDirs { found: dirs.found.clone(), left: dirs.left.clone() });
        let part = Part::of(rest);
        if part == Part::Reftable && !self.keeps_reftable(&dirs)? {
            return self.treat_whole(&path::join(&top.path, b"reftable"), &dirs, &[b"reftable"]);
        }
        // A lock with another inode belongs to a git that is running now.
        if part == Part::Lock && !self.now.entries_of(entry.ino)?.iter().any(|now| now.slot.name == entry.slot.name) {
            return Ok(Treatment::Skip);
        }
        let reversal = match change {
            Change::Deleted(_) => Reversal::Remove,
            Change::Added(dir) if dir.is_dir() => Reversal::AddDirectory,
            Change::Added(_) => Reversal::AddFile,
            Change::Paired(pair) if pair.modified || pair.moved => Reversal::Rewrite,
            Change::Paired(_) => Reversal::SetTime,
        };
        Ok(Treatment::of(rest, reversal, part == Part::Operation && self.has_head_moved(&dirs)?))
    }

    /// Whether a repository has a reftable on all sides. Otherwise somebody has converted or deleted it, and the tables are
    /// reverted as files.
    fn keeps_reftable(&self, dirs: &Directories) -> Result<bool> {
        for (tree, dir) in [(self.found, &dirs.found), (self.left, &dirs.left), (self.now, &dirs.now)] {
            let Some(dir) = dir else { return Ok(false) };
            // Tables that the agent has damaged cannot be compared by their meaning.
            if Stack::read(&tree.view.at(Some(dir.ino)), Sections::Refs).is_err() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the paths that a forced undo takes whole from the start of the interval, for a change that conflicts.
    pub(super) fn forced_paths(&mut self, change: &Change) -> Result<Vec<Vec<u8>>> {
        let (left, found) = entries(change);
        let entry = change.entry();
        let tree = if found.is_some() { self.found } else { self.left };
        if let Some(Repository { dir, kind }) = self.repository_of(tree, entry)? {
            let reftable = path::join(&dir.path, b"reftable");
            if kind == RepositoryKind::Other || found.is_none() && dir.path == entry.path {
                return Ok(vec![dir.path.clone()]);
            } else if path::is_within(&entry.path, &reftable) {
                return Ok(vec![reftable]);
            }
        }
        // A directory that stays holds the files of others, which the agent never touched.
        let files = left.into_iter().chain(found).filter(|entry| !entry.is_dir());
        Ok(files.flat_map(|file| database_files(&file.path)).collect())
    }

    /// Returns whether others have committed, or checked something out, since the agent left a repository.
    fn has_head_moved(&self, dirs: &Directories) -> Result<bool> {
        let (Some(left), Some(now)) = (&dirs.left, &dirs.now) else { return Ok(false) };
        let head_of = |tree: &Tree, dir: &Entry| {
            let git_dir = tree.view.at(Some(dir.ino));
            Some([refs::read_head(&git_dir).ok()?.unwrap_or_default(), refs::read_log(&git_dir, refs::HEAD).ok()?])
        };
        Ok(head_of(self.left, left).is_none_or(|then| Some(then) != head_of(self.now, now)))
    }

    /// Returns whether the files that the agent left and those of the result so far have the same paths and content.
    fn agree(&self, left: &Files, now: &Files) -> Result<bool> {
        if !left.keys().eq(now.keys()) {
            return Ok(false);
        }
        for (old, new) in left.values().zip(now.values()) {
            if !self.left.view.version(old).has_same_content(self.now.view.version(new))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn treat_database(&mut self, tree: &Tree, entry: &Entry) -> Result<Treatment> {
        if entry.is_dir() {
            return Ok(Treatment::Revert);
        }
        let parent = tree.parent(entry)?;
        let dirs = self.counterparts(tree, &parent)?;
        let database = stem(&entry.slot.name);
        let names: Vec<_> = database_files(&entry.slot.name).collect();
        let mut has_journal = false;
        for (tree, dir) in [(self.found, &dirs.found), (self.left, &dirs.left), (self.now, &dirs.now)] {
            // The first name is that of the main file.
            for name in names.iter().skip(1) {
                has_journal |= dir.as_ref().map_or(Ok(None), |dir| tree.view.lookup(dir.ino, name))?.is_some();
            }
        }
        // Without a journal on any side, it is an ordinary file.
        if !has_journal {
            return Ok(Treatment::Revert);
        }
        let members: Vec<_> = names.iter().map(Vec::as_slice).filter(|name| !is_shared_memory(name)).collect();
        Ok(match self.treat_whole(&path::join(&parent.path, database), &dirs, &members)? {
            Treatment::Revert if is_shared_memory(&entry.slot.name) => Treatment::RevertQuietly,
            Treatment::Keep if is_shared_memory(&entry.slot.name) => Treatment::Skip,
            treatment => treatment,
        })
    }

    /// Reverts a unit only if it is as the agent left it, and others had no part in that. `members` are its paths from
    /// the directories.
    fn treat_whole(&mut self, unit: &[u8], dirs: &Directories, members: &[&[u8]]) -> Result<Treatment> {
        if !self.revertible.contains_key(unit) {
            let left = files(&self.left.view, dirs.left.as_ref(), members)?;
            let now = files(&self.now.view, dirs.now.as_ref(), members)?;
            let is_revertible =
                !left.values().any(|file| self.authors.others_later.contains(&file.ino)) && self.agree(&left, &now)?;
            self.revertible.insert(unit.to_vec(), is_revertible);
        }
        Ok(if self.revertible.get(unit) == Some(&true) { Treatment::Revert } else { Treatment::Keep })
    }

    /// Returns what corresponds to a directory of `tree` on each side.
    fn counterparts(&self, tree: &Tree, dir: &Entry) -> Result<Directories> {
        let (found, left) = if std::ptr::eq(tree, self.found) {
            (Some(dir.clone()), self.left_to_found.old_of(dir)?)
        } else {
            (self.left_to_found.new_of(dir)?, Some(dir.clone()))
        };
        let now = match &left {
            Some(left) => self.left_to_now.new_of(left)?,
            None => self.now.dir_at(&dir.path)?,
        };
        Ok(Directories { found, left, now })
    }

    /// Returns the innermost repository that an entry is or is in. One that the agent made for itself is just files.
    fn repository_of(&mut self, tree: &Tree, entry: &Entry) -> Result<Option<Repository>> {
        let mut at = if entry.is_dir() { entry.clone() } else { tree.parent(entry)? };
        let mut below = Vec::new();
        let found = loop {
            let key = (at.path.clone(), at.ino);
            if let Some(known) = self.repositories.get(&key) {
                break known.clone();
            }
            below.push(key);
            if let Some(kind) = self.kind_of(tree, &at)? {
                let is_old = self.start.dir(at.ino)?.is_some() || self.start.dir_at(&at.path)?.is_some();
                let Directories { found, left, now } = self.counterparts(tree, &at)?;
                if is_old || [found, left, now].iter().flatten().any(|dir| self.others.has_path_below(&dir.path)) {
                    break Some(Repository { dir: at, kind });
                }
                break None;
            }
            if at.path.is_empty() {
                break None;
            }
            at = tree.parent(&at)?;
        };
        self.repositories.extend(below.into_iter().map(|key| (key, found.clone())));
        Ok(found)
    }

    fn kind_of(&self, tree: &Tree, dir: &Entry) -> Result<Option<RepositoryKind>> {
        if let Some(main) = main_repository(tree, dir)? {
            return repository_kind(tree, &main);
        }
        // The agent may have deleted what a bare repository is recognised by.
        let earlier = self.found.dir(dir.ino)?.map_or(Ok(None), |dir| repository_kind(self.found, &dir))?;
        Ok(repository_kind(tree, dir)?.or(earlier))
    }
}

/// If a directory is `worktrees/NAME` of a git repository, returns the repository, which has its objects.
pub(super) fn main_repository(tree: &Tree, dir: &Entry) -> Result<Option<Entry>> {
    if path::ancestors(&dir.path).next().and_then(|(parent, _)| path::names(parent).last()) != Some(b"worktrees") {
        return Ok(None);
    }
    let main = tree.parent(&tree.parent(dir)?)?;
    Ok((repository_kind(tree, &main)? == Some(RepositoryKind::Git)).then_some(main))
}

/// Returns the files at and below `members` that have content, by their paths from `dir`.
fn files(view: &View, dir: Option<&Entry>, members: &[&[u8]]) -> Result<Files> {
    let mut found = BTreeMap::new();
    let Some(dir) = dir else { return Ok(found) };
    let mut pending: Vec<_> = members.iter().map(|member| member.to_vec()).collect();
    while let Some(path) = pending.pop() {
        match view.find(dir.ino, &path)? {
            Some(file) if file.inode.is_dir() => {
                pending.extend(view.list(file.ino)?.iter().map(|entry| path::join(&path, &entry.name)));
            }
            Some(file) if file.inode.size > 0 => drop(found.insert(path, file)),
            _ => {}
        }
    }
    Ok(found)
}
