//! Recognises *units*: repositories, and databases with their journals. The files of a unit make sense only together.
//!
//! `version` compares the versions of one, and `in_use` protects the databases that programs have open.

mod in_use;
mod version;

use std::collections::HashMap;

use nexus_kernel::{Ino, Result};

pub(crate) use self::in_use::check_open_databases;
#[cfg(feature = "cluster")]
pub(crate) use self::in_use::lock_holders;
pub(crate) use self::version::UnitVersion;
use super::tree::{Entry, Tree};
use crate::rules::units;
pub(crate) use crate::rules::units::{RepositoryKind, UnitKind};

/// A repository's own directory, such as `.git`.
#[derive(Clone)]
pub(crate) struct Repository {
    pub dir: Entry,
    pub kind: RepositoryKind,
}

/// Returns the kind of repository that a directory is, by its name or, for a bare one, by its content.
pub(super) fn repository_kind(tree: &Tree, dir: &Entry) -> Result<Option<RepositoryKind>> {
    if !dir.is_dir() {
        return Ok(None);
    }
    units::repository_kind(&dir.slot.name, &tree.view.at(Some(dir.ino)))
}

/// Returns the outermost repository that an entry is, or is in.
pub(super) fn repository_of(tree: &Tree, entry: &Entry) -> Result<Option<Repository>> {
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

/// Finds the outermost repositories of many entries of one side of a merge, and examines each directory once.
pub(crate) struct Repositories<'a> {
    tree: &'a Tree,
    /// All sides. A bare repository counts although one of them has lost its `HEAD`.
    sides: [&'a Tree; 3],
    dirs: HashMap<Ino, Option<Repository>>,
}

impl<'a> Repositories<'a> {
    pub(super) fn new(tree: &'a Tree, sides: [&'a Tree; 3]) -> Repositories<'a> {
        Repositories { tree, sides, dirs: HashMap::new() }
    }

    /// Returns the outermost repository that an entry is, or is in.
    pub(super) fn of(&mut self, entry: &Entry) -> Result<Option<Repository>> {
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
