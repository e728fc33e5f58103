//! Finds the commits that only a branch has.

use std::cmp::Ordering;
use std::collections::HashSet;

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use super::refs;
use crate::volume::snapshots::changes::path;
use crate::volume::snapshots::changes::unit::has_git_layout;
use crate::volume::snapshots::changes::view::View;

/// A pack's index starts with a signature, a version, and the number of ids up to each value of their first byte.
const INDEX_SIGNATURE: &[u8] = b"\xfftOc\0\0\0\x02";
const INDEX_HEADER_BYTES: u64 = 8 + 256 * 4;
/// The file that changes with every ref of a repository in the reftable format.
const REFTABLE_LIST: &[u8] = b"reftable/tables.list";
const MAX_REFTABLE_LIST_BYTES: u64 = 1 << 20;

/// The versions of a tree.
pub struct Versions<'a> {
    pub branch: &'a View,
    /// The snapshot that the branch started from.
    pub start: &'a View,
    /// The directory that it merges into, unless that has been deleted.
    pub parent: Option<&'a View>,
}

/// Returns the paths of the refs whose commits only the branch has, in the repository `git_dir` and those of its
/// submodules.
pub fn unmerged_refs(versions: &Versions<'_>, git_dir: &[u8]) -> Result<Vec<Vec<u8>>> {
    let branch = versions.branch;
    let mut found = Vec::new();
    let mut pending = vec![git_dir.to_vec()];
    while let Some(path) = pending.pop() {
        let Some(dir) = branch.resolve(&path)? else { continue };
        if has_git_layout(branch, dir)? {
            found.extend(in_repository(versions, &path, dir)?.iter().map(|name| path::join(&path, name)));
            pending.push(path::join(&path, b"modules"));
        } else if path != git_dir {
            let dirs = branch.list(dir)?.into_iter().filter(|entry| entry.kind == FileKind::Directory);
            pending.extend(dirs.map(|entry| path::join(&path, &entry.name)));
        }
    }
    Ok(found)
}

fn in_repository(versions: &Versions<'_>, path: &[u8], dir: Ino) -> Result<Vec<Vec<u8>>> {
    let mut others = Vec::new();
    for view in [versions.start].into_iter().chain(versions.parent) {
        others.extend(view.resolve(path)?.map(|dir| (view, dir)));
    }
    let all = refs::read(versions.branch, dir)?;
    // What a remote-tracking ref points to is on that remote.
    let remote = all.iter().filter(|(name, _)| name.starts_with(b"refs/remotes/"));
    let mut elsewhere: HashSet<Vec<u8>> = remote.map(|(_, id)| id.clone()).collect();
    let mut reftable = versions.branch.read_small(dir, REFTABLE_LIST, MAX_REFTABLE_LIST_BYTES)?;
    for (view, dir) in &others {
        elsewhere.extend(refs::read(view, *dir)?.into_values());
        if view.read_small(*dir, REFTABLE_LIST, MAX_REFTABLE_LIST_BYTES)? == reftable {
            reftable = None;
        }
    }
    // The refs in a reftable are not read, so any change to it counts.
    let mut names = Vec::from_iter(reftable.map(|_| b"reftable".to_vec()));
    for (name, id) in all.iter().filter(|(_, id)| refs::target(id).is_none() && !elsewhere.contains(*id)) {
        let has_commit = |found, (view, dir): &(&View, Ino)| Ok(found || has_object(view, *dir, id)?) as Result<bool>;
        if !others.iter().try_fold(false, has_commit)? {
            names.push(name.clone());
        }
    }
    Ok(names)
}

/// Returns whether a repository has an object, loose or packed. `id` is in hexadecimal.
fn has_object(view: &View, git_dir: Ino, id: &[u8]) -> Result<bool> {
    let byte = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    let (Some(raw), Some((first, rest))) =
        (id.chunks(2).map(byte).collect::<Option<Vec<u8>>>(), id.split_at_checked(2))
    else {
        return Ok(false);
    };
    if view.find(git_dir, &[b"objects/", first, b"/", rest].concat())?.is_some() {
        return Ok(true);
    }
    let Some(packs) = view.find(git_dir, b"objects/pack")? else { return Ok(false) };
    for entry in view.list(packs.ino)? {
        if entry.kind == FileKind::Regular && entry.name.ends_with(b".idx") && is_in_pack(view, entry.ino, &raw)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Searches the sorted ids of a pack's index (see gitformat-pack(5)).
fn is_in_pack(view: &View, index: Ino, id: &[u8]) -> Result<bool> {
    let header = view.read(index, 0, INDEX_HEADER_BYTES)?;
    let Some(count) = header.last_chunk().filter(|_| header.starts_with(INDEX_SIGNATURE)) else { return Ok(false) };
    let mut range = 0..u64::from(u32::from_be_bytes(*count));
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        match view.read(index, INDEX_HEADER_BYTES + middle * id.len() as u64, id.len() as u64)?.as_slice().cmp(id) {
            Ordering::Less => range.start = middle + 1,
            Ordering::Equal => return Ok(true),
            Ordering::Greater => range.end = middle,
        }
    }
    Ok(false)
}
