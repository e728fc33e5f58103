//! Recognises repositories. Like a database with its journals, a repository is a *unit*: its files make sense only
//! together.

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use super::tree::{Entry, Tree};
use super::view::View;

/// The names of the directories in which other version control systems keep a repository.
const OTHER_REPOSITORIES: [&[u8]; 3] = [b".hg", b".jj", b".svn"];

/// The program that a repository belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepositoryKind {
    Git,
    Other,
}

/// A repository's own directory, such as `.git`.
#[derive(Clone)]
pub struct Repository {
    pub dir: Entry,
    pub kind: RepositoryKind,
}

/// Returns the kind of repository that a directory is, by its name or, for a bare one, by its content.
pub fn repository_kind(tree: &Tree, dir: &Entry) -> Result<Option<RepositoryKind>> {
    if !dir.is_dir() {
        return Ok(None);
    }
    if OTHER_REPOSITORIES.contains(&&*dir.slot.name) {
        return Ok(Some(RepositoryKind::Other));
    }
    Ok((dir.slot.name == b".git"[..] || has_git_layout(&tree.view, dir.ino)?).then_some(RepositoryKind::Git))
}

/// Returns the outermost repository that an entry is, or is in.
pub fn repository_of(tree: &Tree, entry: &Entry) -> Result<Option<Repository>> {
    let mut found = None;
    let mut at = entry.clone();
    loop {
        if let Some(kind) = repository_kind(tree, &at)? {
            found = Some(Repository { dir: at.clone(), kind });
        }
        if at.path.is_empty() {
            return Ok(found);
        }
        at = tree.parent(&at)?;
    }
}

/// Returns whether a directory passes git's own test for a repository: it has `HEAD`, `objects` and `refs`.
pub fn has_git_layout(view: &View, dir: Ino) -> Result<bool> {
    let kind_of = |name: &[u8]| view.find(dir, name).map(|found| found.map(|file| file.inode.kind));
    Ok(kind_of(b"HEAD")?.is_some_and(|kind| kind != FileKind::Directory)
        && kind_of(b"objects")? == Some(FileKind::Directory)
        && kind_of(b"refs")? == Some(FileKind::Directory))
}
