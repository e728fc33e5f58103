//! [`WorkTree`]: where a working tree and its git directory are, and what it has checked out.

use nexus_git_syntax::config_value;
use nexus_kernel::Result;

use super::layout::common_dir;
use super::refs::{self, HEAD};
use crate::rules::ignore::pointer_targets;
use crate::rules::units::GIT;
use crate::rules::{Files, MAX_TEXT_BYTES, Subtree, path};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WorkTree {
    pub top: Vec<u8>,
    pub git_dir: Vec<u8>,
}

fn read(files: &dyn Files, dir: &[u8], name: &[u8]) -> Option<Vec<u8>> {
    Some(files.content(&path::join(dir, name), MAX_TEXT_BYTES).ok()??.trim_ascii().to_vec())
}

impl WorkTree {
    /// The innermost working tree with a directory `.git` that has a path.
    pub fn around(files: &dyn Files, file: &[u8]) -> Option<WorkTree> {
        let mut places =
            path::ancestors(file).map(|(dir, _)| WorkTree { top: dir.to_vec(), git_dir: path::join(dir, GIT) });
        places
            .find(|place| files.exists(&place.git_dir) == Ok(true))
            .filter(|place| files.is_dir(&place.git_dir) == Ok(true))
    }

    /// The working tree of a repository, a submodule or a linked worktree, if it is among the files.
    pub fn of_git_dir(files: &dyn Files, git_dir: &[u8]) -> Option<WorkTree> {
        let mut pointers = if path::file_name(git_dir) == GIT {
            vec![git_dir.to_vec()]
        } else if let Some(pointer) = read(files, git_dir, b"gitdir") {
            pointer_targets(git_dir, &pointer)
        } else {
            let top = config_value(&read(files, git_dir, b"config")?, "core", "worktree")?;
            pointer_targets(git_dir, &path::join(&top, GIT))
        };
        // The shortest end of any path is `.git` itself, which may be that of the main working tree.
        pointers.retain(|pointer| pointer == git_dir || files.size_of(pointer).is_ok_and(|size| size.is_some()));
        let (top, _) = path::ancestors(pointers.last()?).next()?;
        Some(WorkTree { top: top.to_vec(), git_dir: git_dir.to_vec() })
    }

    /// The directory that has its objects and branches.
    pub(crate) fn objects_in<'a>(&'a self, files: &'a dyn Files) -> Subtree<'a> {
        Subtree { files, dir: common_dir(&self.git_dir) }
    }

    /// The value of `HEAD`: a commit, or `ref: NAME`.
    pub fn head(&self, files: &dyn Files) -> Option<Vec<u8>> {
        refs::read_head(&Subtree { files, dir: &self.git_dir }).ok()?
    }

    /// The reflog of `HEAD`.
    pub(crate) fn head_log(&self, files: &dyn Files) -> Result<Vec<u8>> {
        refs::read_log(&Subtree { files, dir: &self.git_dir }, HEAD)
    }

    pub(crate) fn head_commit(&self, files: &dyn Files) -> Option<String> {
        let mut all = refs::read(&self.objects_in(files)).ok()?;
        all.insert(HEAD.to_vec(), self.head(files)?);
        Some(refs::resolve(&all, HEAD)?.escape_ascii().to_string())
    }
}
