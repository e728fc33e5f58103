//! [`UnitVersion`]: the files that a unit has on one side, and which of their differences are changes.

use std::collections::BTreeMap;

use nexus_kernel::Result;

use crate::changes::compare::{if_readable, is_same};
use crate::changes::filter::Scope;
use crate::changes::path;
use crate::changes::tree::{Entry, Tree};
use crate::rules::units::{self, UnitKind};

/// A unit on one side. It has no files if that side lacks it.
pub(crate) struct UnitVersion<'a> {
    tree: &'a Tree,
    kind: UnitKind,
    /// A repository's entries by their paths from its directory, or a database's by their names.
    pub files: BTreeMap<Vec<u8>, Entry>,
}

/// A path at which two versions of a unit differ.
pub(crate) struct Difference {
    pub key: Vec<u8>,
    /// It is only in a cache, and so is no change.
    pub is_cache: bool,
}

impl<'a> UnitVersion<'a> {
    /// Reads the version that consists of `members`: a repository's directory, or the files of a database.
    pub(crate) fn read(tree: &'a Tree, kind: UnitKind, members: &[Entry]) -> Result<UnitVersion<'a>> {
        let mut files = BTreeMap::new();
        for member in members {
            if kind == UnitKind::Database {
                files.insert(member.slot.name.to_vec(), member.clone());
                continue;
            }
            for entry in tree.subtree(member)?.into_iter().filter(|entry| entry.scope != Scope::Mounted) {
                files.insert(path::below(&entry.path, &member.path).unwrap_or_default().to_vec(), entry);
            }
        }
        Ok(UnitVersion { tree, kind, files })
    }

    /// Returns where two versions differ in type, content or attributes, parents first.
    pub(crate) fn differences(&self, other: &UnitVersion<'_>) -> Result<Vec<Difference>> {
        let mut keys = Vec::from_iter(other.files.keys().filter(|key| !self.files.contains_key(*key)));
        for (key, mine) in &self.files {
            match other.files.get(key) {
                Some(theirs) if is_same(self.tree.version(mine), other.tree.version(theirs))? => {}
                _ => keys.push(key),
            }
        }
        keys.sort();
        keys.into_iter().map(|key| Ok(Difference { key: key.clone(), is_cache: self.is_cache(other, key)? })).collect()
    }

    /// Returns whether two versions differ at most in caches.
    pub(crate) fn agrees_with(&self, other: &UnitVersion<'_>) -> Result<bool> {
        Ok(self.differences(other)?.iter().all(|difference| difference.is_cache))
    }

    /// Returns whether the difference between the two versions at `key` means nothing.
    fn is_cache(&self, other: &UnitVersion<'_>, key: &[u8]) -> Result<bool> {
        let [mine, theirs] =
            [self, other].map(|side| side.tree.view.at(side.files.get(key).map(|file| file.slot.parent)));
        if_readable(units::is_cache(self.kind, key, [&mine, &theirs]), false)
    }
}
