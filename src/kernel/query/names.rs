//! Queries on the name index, which leads from an inode to its directory entries.

use bytes::Bytes;

use super::history::collect;
use crate::error::Result;
use crate::ids::Ino;
use crate::model::history_keys::{self, NAME};
use crate::model::{Dentry, FileKind, keys};
use crate::ports::metastore::{MetaRead, Table};

/// One name of an inode.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct InodeName {
    /// The directory.
    pub parent: Ino,
    /// The name in it.
    pub name: Bytes,
}

/// Returns the names of an inode that the index has and the directories confirm. Once the index is
/// [complete](crate::model::NameIndex::Complete), those are all of them.
pub fn names_of(state: &dyn MetaRead, ino: Ino) -> Result<Vec<InodeName>> {
    let mut names = Vec::new();
    let range = history_keys::range(NAME, &[ino.0]);
    for [_, parent, position] in collect(state, range, usize::MAX, |key, _| history_keys::numbers(key))? {
        let entry =
            state.get(Table::Dentry, &keys::pair(parent, position))?.as_ref().map(Dentry::decode).transpose()?;
        names.extend(
            entry.filter(|entry| entry.ino == ino).map(|entry| InodeName { parent: Ino(parent), name: entry.name }),
        );
    }
    Ok(names)
}

/// Returns one name of an inode, if the index has any. It trusts the index, so it is not for the view of a snapshot.
pub fn first_name(state: &dyn MetaRead, ino: Ino) -> Result<Option<InodeName>> {
    let mut found = collect(state, history_keys::range(NAME, &[ino.0]), 1, |key, name| {
        let [_, parent] = history_keys::numbers(key)?;
        Ok(InodeName { parent: Ino(parent), name: Bytes::copy_from_slice(name) })
    })?;
    Ok(found.pop())
}

/// Returns whether a directory passes git's own test for a repository: it has `HEAD`, `objects` and `refs`.
pub fn has_git_layout(state: &dyn MetaRead, dir: Ino) -> Result<bool> {
    let Some(info) = state.zone_info()? else { return Ok(false) };
    let kind_of = |name: &[u8]| -> Result<_> {
        Ok(crate::machine::find_dentry(state, info.hash_seed, dir, name)?.map(|(_, entry)| entry.kind))
    };
    Ok(kind_of(b"HEAD")?.is_some_and(|kind| kind != FileKind::Directory)
        && kind_of(b"objects")? == Some(FileKind::Directory)
        && kind_of(b"refs")? == Some(FileKind::Directory))
}
