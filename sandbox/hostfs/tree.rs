//! [`Tree`]: the files of a tracked directory, in place or on a branch.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use nexus_history::rules::git::work_tree::WorkTree;
use nexus_history::rules::path::{ancestors, file_name, join};
use nexus_history::rules::units::GIT;
use nexus_history::rules::{FileStat, Files, MAX_TEXT_BYTES};
use nexus_kernel::command::RenameMode;
use nexus_kernel::{Error, Result};
use rustix::fs::{OFlags, RenameFlags};

use crate::branch::Branch;
use crate::disk::{LINKED_GIT_DIR, Listed, Location, OrError, Root, Status, read_range};
use crate::scopes::Project;

/// The files that a run works on. Changes that go directly to it are not recorded.
#[derive(Clone)]
pub struct Tree {
    /// The canonical path of the directory.
    pub(crate) dir: Arc<Path>,
    /// The directory itself.
    pub(crate) host: Arc<Root>,
    pub(crate) branch: Option<Arc<Branch>>,
}

impl Tree {
    /// Opens a directory by its canonical path, to change it in place or through one of its branches.
    pub fn open(dir: &Path, branch: Option<Arc<Branch>>) -> Result<Tree> {
        Ok(Tree { dir: dir.into(), host: Arc::new(Root::open(dir)?), branch })
    }

    /// Opens a directory to change it in place, with the git directory `repository` at [`LINKED_GIT_DIR`](crate::LINKED_GIT_DIR).
    pub fn open_linked(dir: &Path, repository: &Path) -> Result<Tree> {
        Ok(Tree { dir: dir.into(), host: Arc::new(Root::open_linked(dir, repository)?), branch: None })
    }

    /// The directory itself.
    pub(crate) fn without_branch(&self) -> Tree {
        Tree { branch: None, ..self.clone() }
    }

    pub(crate) fn project(&self) -> Project {
        Project {
            dir: self.dir.clone(),
            repository: self.host.repository().map(Arc::from),
            files: Arc::new(self.clone()),
        }
    }

    /// Where changes go.
    pub(crate) fn writable(&self) -> &Root {
        self.branch.as_ref().map_or(&self.host, |branch| &branch.files).as_ref()
    }

    pub(crate) fn status(&self, path: &[u8]) -> Result<Option<Status>> {
        self.branch.as_ref().map_or_else(|| self.host.status(path), |branch| branch.status(path))
    }

    /// See [`Root::probe`].
    pub(crate) fn probe(&self, path: &[u8]) -> Result<Option<Status>> {
        self.branch.as_ref().map_or_else(|| self.host.probe(path), |branch| branch.probe(path))
    }

    /// Opens a file that is no directory, as [`Root::open_directly`] does, and examines it.
    pub(crate) fn open_directly(&self, path: &[u8], flags: OFlags) -> Result<(File, Status)> {
        if let Some(branch) = &self.branch {
            return branch.open_directly(path, flags);
        }
        let file = self.host.open_directly(path, flags)?;
        let status = Status::of(&file)?;
        Ok((file, status))
    }

    pub(crate) fn list(&self, path: &[u8]) -> Result<Vec<Listed>> {
        self.branch.as_ref().map_or_else(|| self.host.list(path), |branch| branch.list(path))
    }

    /// Returns the paths of all that is below a directory, from that directory.
    pub(crate) fn descendants(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let mut found = Vec::new();
        let mut pending = vec![Vec::new()];
        while let Some(rest) = pending.pop() {
            for entry in self.list(&join(dir, &rest))? {
                let path = join(&rest, &entry.name);
                pending.extend(entry.status.is_dir().then(|| path.clone()));
                found.push(path);
            }
        }
        Ok(found)
    }

    /// Finds a file for reading.
    pub(crate) fn locate<'a>(&self, path: &'a [u8]) -> Result<Location<'a>> {
        self.branch.as_ref().map_or_else(|| self.host.inspect(path), |branch| branch.locate(path))
    }

    /// Finds a file to change it.
    pub(crate) fn for_change<'a>(&self, path: &'a [u8]) -> Result<Location<'a>> {
        self.branch.as_ref().map_or_else(|| self.host.locate(path), |branch| branch.for_change(path))
    }

    /// Returns where to create a file.
    pub(crate) fn for_create<'a>(&self, path: &'a [u8]) -> Result<Location<'a>> {
        self.branch.as_ref().map_or_else(|| self.host.locate(path), |branch| branch.for_create(path))
    }

    pub(crate) fn remove(&self, path: &[u8], is_dir: bool) -> Result<()> {
        self.branch
            .as_ref()
            .map_or_else(|| self.host.locate(path)?.remove(is_dir), |branch| branch.remove(path, is_dir))
    }

    pub(crate) fn rename(&self, from: &[u8], to: &[u8], mode: RenameMode) -> Result<()> {
        if let Some(branch) = &self.branch {
            match (mode, branch.status(to)?) {
                (RenameMode::NoReplace, Some(_)) => return Err(Error::Exists),
                (RenameMode::Exchange, None) => return Err(Error::NotFound),
                _ => branch.prepare_rename(from, to, mode == RenameMode::Exchange)?,
            }
        }
        let flags = match mode {
            RenameMode::Replace => RenameFlags::empty(),
            RenameMode::NoReplace => RenameFlags::NOREPLACE,
            RenameMode::Exchange => RenameFlags::EXCHANGE,
        };
        let from = self.writable().locate(from)?;
        let to = self.writable().locate(to)?;
        rustix::fs::renameat_with(&from.dir, from.name, &to.dir, to.name, flags)
            .or_error()
            .map(|()| crate::disk::note_move())
    }
}

impl Tree {
    /// Returns the git directory that has the index of the top directory, if that is a working tree.
    pub(crate) fn own_git_dir(&self) -> Vec<u8> {
        if self.host.repository().is_none() {
            return GIT.to_vec();
        }
        let link = self.content(GIT, MAX_TEXT_BYTES).ok().flatten().unwrap_or_default();
        let of_worktree = [LINKED_GIT_DIR, b"/worktrees/", file_name(link.trim_ascii_end())].concat();
        if self.is_dir(&of_worktree) == Ok(true) { of_worktree } else { LINKED_GIT_DIR.to_vec() }
    }

    /// Returns the working tree that has a path, if its top and its git directory are in the tree.
    pub(crate) fn work_tree_of(&self, path: &[u8]) -> Option<WorkTree> {
        let innermost = ancestors(path).find(|(dir, _)| self.exists(&join(dir, GIT)) == Ok(true))?;
        match innermost {
            (b"", _) => Some(WorkTree { top: Vec::new(), git_dir: self.own_git_dir() }),
            _ => WorkTree::around(self, path),
        }
    }

    /// Returns the value of git's `HEAD`, if the directory has a repository.
    pub fn git_head(&self) -> Option<Vec<u8>> {
        WorkTree { top: Vec::new(), git_dir: self.own_git_dir() }.head(self)
    }
}

impl Files for Tree {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        Ok(self.status(path)?.map(|status| status.inode.into()))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        if !self.is_dir(dir)? {
            return Ok(Vec::new());
        }
        Ok(self.list(dir)?.into_iter().map(|entry| entry.name.to_vec()).collect())
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        read_range(&self.locate(path)?.open_regular()?, offset, len)
    }
}
