//! Checks a patch against the names and inodes of a locked tree, so that no batch fails after the commit.
//!
//! It gives the errors that `machine::history::patch` would. That code cannot do the job, because it needs all changes
//! in memory and one read transaction. Snapshots and the job's mark are checked by the commit itself.

use std::collections::{HashMap, HashSet};

use super::Step;
use super::files::{File, Files, existing};
use crate::command::PatchName;
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::model::{Inode, InodeFlags, Name};
use crate::ports::zone::Zone;

/// Fails if the state machine would refuse the patch.
pub(super) fn check(zone: &dyn Zone, files: &Files<'_>, step: Step<'_>) -> Result<()> {
    for (ino, ctime) in &files.patch.expect {
        step()?;
        zone.inode(*ino)?.filter(|inode| inode.ctime == *ctime).ok_or(Error::Conflict)?;
    }
    check_names(zone, files, step)?;
    let mut entries = HashMap::<Ino, EntryCounts>::new();
    files.patch.unlink.iter().for_each(|name| entries.entry(name.parent).or_default().removed += 1);
    files.patch.link.iter().for_each(|name| entries.entry(name.parent).or_default().added += 1);
    for file in &files.all {
        step()?;
        check_file(zone, file, entries.get(&file.ino).copied().unwrap_or_default())?;
    }
    check_rooted(zone, files)
}

/// How many entries a directory loses and gains.
#[derive(Clone, Copy, Default)]
struct EntryCounts {
    removed: u64,
    added: u64,
}

fn check_names(zone: &dyn Zone, files: &Files<'_>, step: Step<'_>) -> Result<()> {
    let occupant = |name: &PatchName| -> Result<Option<Ino>> {
        Ok(zone.lookup(name.parent, Name::new(&name.name)?)?.map(|(_, entry)| entry.ino))
    };
    let mut freed = HashSet::new();
    for name in &files.patch.unlink {
        step()?;
        if occupant(name)? != Some(name.ino) || !freed.insert((name.parent, &name.name)) {
            return Err(Error::Conflict);
        }
        if changeable(zone, name.parent)?.protection().is_set() {
            return Err(Error::NotPermitted);
        }
    }
    let mut taken = HashSet::new();
    for name in &files.patch.link {
        step()?;
        let slot = (name.parent, &name.name);
        if occupant(name)?.is_some() && !freed.contains(&slot) || !taken.insert(slot) {
            return Err(Error::Conflict);
        }
        let dir = match files.get(name.parent).and_then(|dir| dir.change).filter(|change| change.is_new) {
            Some(new) => Inode { flags: InodeFlags::default(), ..new.attributes },
            None => changeable(zone, name.parent)?,
        };
        if !dir.is_dir() {
            return Err(Error::Conflict);
        }
        if dir.protection().immutable {
            return Err(Error::NotPermitted);
        }
    }
    Ok(())
}

fn check_file(zone: &dyn Zone, file: &File<'_>, entries: EntryCounts) -> Result<()> {
    if let Some(new) = file.change.filter(|change| change.is_new) {
        if zone.inode(file.ino)?.is_some() || new.attributes.is_dir() && file.links.len() > 1 {
            return Err(Error::Conflict);
        }
        return if file.links.is_empty() { Err(Error::Invalid) } else { Ok(()) };
    }
    let inode = changeable(zone, file.ino)?;
    if inode.protection().is_set() {
        return Err(Error::NotPermitted);
    }
    let changes_kind = file.change.is_some_and(|change| change.attributes.kind != inode.kind);
    let gets_second_name = file.links.len() > file.unlinks.len();
    let is_removed = file.links.len() < file.unlinks.len();
    let keeps_entries = entries.added > 0 || entries.removed < inode.size;
    let breaks_tree = inode.is_dir() && (gets_second_name || is_removed && keeps_entries);
    if changes_kind || breaks_tree { Err(Error::Conflict) } else { Ok(()) }
}

fn changeable(zone: &dyn Zone, ino: Ino) -> Result<Inode> {
    Some(existing(zone, ino)?).filter(|inode| !inode.flags.has(InodeFlags::MOUNT)).ok_or(Error::Conflict)
}

/// Fails if a directory would become its own ancestor.
fn check_rooted(zone: &dyn Zone, files: &Files<'_>) -> Result<()> {
    let mut rooted = HashSet::new();
    for mut dir in files.patch.link.iter().map(|name| name.parent) {
        let mut path = HashSet::new();
        while !rooted.contains(&dir) {
            if !path.insert(dir) {
                return Err(Error::Conflict);
            }
            match files.final_parent(zone, dir)? {
                parent if parent == dir && files.get(dir).is_none_or(|file| file.links.is_empty()) => break,
                parent => dir = parent,
            }
        }
        rooted.extend(path);
    }
    Ok(())
}
