//! Recognises *units*: repositories, and databases with their journals. The files of a unit make sense only together.
//!
//! `version` compares the versions of one, and `in_use` protects the databases that programs have open.

mod in_use;
mod version;

use std::collections::HashMap;

use nexus_kernel::{Ino, Result};

pub use self::in_use::check_open_databases;
#[cfg(feature = "cluster")]
pub use self::in_use::lock_holders;
pub use self::version::{UnitKind, UnitVersion};
use super::filter::Scope;
use super::tree::{Entry, Tree};
use super::view::View;
use crate::units::{self, GIT, OTHER_REPOSITORIES};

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
    Ok((dir.slot.name == GIT || has_git_layout(&tree.view, dir.ino)?).then_some(RepositoryKind::Git))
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
    Ok(!view.is_empty && units::has_git_layout(&*view.zone, dir)?)
}

/// Finds the outermost repositories of many entries of one side of a merge, and examines each directory once.
pub struct Repositories<'a> {
    tree: &'a Tree,
    /// All sides. A bare repository counts although one of them has lost its `HEAD`.
    sides: [&'a Tree; 3],
    dirs: HashMap<Ino, Option<Repository>>,
}

impl<'a> Repositories<'a> {
    pub fn new(tree: &'a Tree, sides: [&'a Tree; 3]) -> Repositories<'a> {
        Repositories { tree, sides, dirs: HashMap::new() }
    }

    /// Returns the outermost repository that an entry is, or is in.
    pub fn of(&mut self, entry: &Entry) -> Result<Option<Repository>> {
        let mut unknown = Vec::new();
        let mut at = if entry.is_dir() { entry.clone() } else { self.tree.parent(entry)? };
        let mut found = loop {
            if let Some(known) = self.dirs.get(&at.ino) {
                break known.clone();
            }
            unknown.push(at.clone());
            if at.path.is_empty() {
                break None;
            }
            at = self.tree.parent(&at)?;
        };
        for dir in unknown.into_iter().rev() {
            for side in self.sides {
                if found.is_none() {
                    found = repository_kind(side, &dir)?.map(|kind| Repository { dir: dir.clone(), kind });
                }
            }
            self.dirs.insert(dir.ino, found.clone());
        }
        Ok(found)
    }
}

/// Returns the scope of the entry at `path` in `dir`. It is the filter's, except that ignore rules do not reach into a
/// repository, and that a journal takes part if its database does.
pub fn scope(tree: &Tree, dir: &Entry, path: &[u8], name: &[u8], is_dir: bool) -> Result<Scope> {
    let own = tree.filter.scope(dir.scope, path, is_dir)?;
    if matches!(own, Scope::Ignored { .. }) && dir.scope.is_selected() && repository_of(tree, dir)?.is_some() {
        return Ok(dir.scope);
    }
    if is_dir || !units::is_journal(name) || matches!(own, Scope::Forced | Scope::Excluded | Scope::Mounted) {
        return Ok(own);
    }
    let follows_database = match tree.view.find(dir.ino, units::stem(name))? {
        Some(main) => !main.inode.is_dir() && units::may_be_database(units::stem(name), main.inode.size),
        // A database that the user names may have left only its journal on this side.
        None => own == Scope::Unselected,
    };
    if !follows_database {
        return Ok(own);
    }
    match tree.filter.scope(dir.scope, units::stem(path), false)? {
        Scope::Unselected => Ok(own),
        scope => Ok(scope),
    }
}
