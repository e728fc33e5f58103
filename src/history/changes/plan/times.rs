//! Gives the current time to the files that builds have to notice.

use std::collections::BTreeSet;
use std::sync::Arc;

use nexus_kernel::command::Patch;
use nexus_kernel::{Ino, Result, Timestamp};

use super::Sides;
use super::draft::{Draft, Node, Occupant};
use super::inodes::{Content, Inodes, PlannedInode};
use crate::changes::tree::{Entry, Slot};
use crate::rules::ignore::IgnoreRules;
use crate::rules::outputs::BuildOutputs;

const NANOS_PER_SEC: u64 = 1_000_000_000;

/// Touches the files that a move, or that of a directory above them, puts where other content was. To a build, that is a
/// change of the file at the path, as when an undo takes back `mv src src.old; cp -r src.old src` and an edit.
pub(super) fn touch_substitutes(sides: &Sides<'_>, draft: &Draft<'_>, inodes: &mut Inodes) -> Result<()> {
    let reused = draft.removed.iter().filter(|(slot, _)| draft.added.contains_key(slot));
    let mut pending: Vec<(Slot, Entry)> = reused.map(|(slot, old)| (slot.clone(), old.clone())).collect();
    while let Some((slot, old)) = pending.pop() {
        let new = match draft.added.get(&slot) {
            Some(Node::Moved(entry)) => entry.clone(),
            Some(Node::NewDir(ino, _)) => {
                pending.extend(children(sides, &old, *ino)?);
                continue;
            }
            Some(Node::Inode(ino)) => {
                if let Some(planned) = inodes.planned.get_mut(ino).filter(|planned| !planned.touch) {
                    planned.touch =
                        !sides.ours.version(&old).has_same_content(sides.theirs.version(&planned.theirs))?;
                }
                continue;
            }
            Some(Node::Copy(_)) => continue,
            None => match draft.occupant(&slot)? {
                Some(Occupant::Ours(entry)) => entry,
                Some(Occupant::Added { .. }) | None => continue,
            },
        };
        if new.is_dir() {
            pending.extend(children(sides, &old, new.ino)?);
        } else if !new.inode.protection().is_set()
            && !sides.ours.version(&old).has_same_content(sides.ours.version(&new))?
        {
            inodes.expect.entry(new.ino).or_insert(new.inode.ctime);
            let unchanged =
                PlannedInode { inode: new.inode, theirs: new, xattrs: None, content: Content::Same, touch: true };
            inodes.planned.entry(unchanged.theirs.ino).or_insert_with(|| Box::new(unchanged)).touch = true;
        }
    }
    Ok(())
}

/// Gives the build output that an undo restores its old time, instead of the current one.
pub(super) fn keep_times_of_outputs(sides: &Sides<'_>, inodes: &mut Inodes) {
    let files = Arc::new(sides.theirs.view.clone());
    let ignore = IgnoreRules::new(Arc::new(sides.ours.view.clone()), files.clone(), None);
    let mut outputs = BuildOutputs::new(files, ignore);
    for planned in inodes.planned.values_mut() {
        if planned.touch && !planned.inode.is_dir() && outputs.contains(&planned.theirs.path) {
            planned.touch = false;
            planned.inode.mtime = planned.theirs.inode.mtime;
        }
    }
}

/// Returns the entries of `old`, each with the slot of its name in the directory that takes the place of `old`.
fn children(sides: &Sides<'_>, old: &Entry, substitute: Ino) -> Result<Vec<(Slot, Entry)>> {
    let entries = if old.is_dir() { sides.ours.list(old)? } else { Vec::new() };
    Ok(entries.into_iter().map(|entry| (Slot { parent: substitute, name: entry.slot.name.clone() }, entry)).collect())
}

/// Sets the time of a patch, and of the inodes that it touches. Files keep the order of their times in theirs, a
/// nanosecond apart, so that build output that was out of date there does not look fresh. Merged text is the newest.
pub(super) fn stamp(inodes: &Inodes, patch: &mut Patch, now: Timestamp) {
    let touched = inodes.planned.values().filter(|planned| planned.touch);
    let times: BTreeSet<Timestamp> = touched.map(|planned| planned.theirs.inode.mtime).collect();
    let times = Vec::from_iter(times);
    patch.now = now;
    for (inode, planned) in patch.inodes.iter_mut().zip(inodes.planned.values()).filter(|(_, planned)| planned.touch) {
        let rank = match planned.content {
            _ if planned.inode.is_dir() => 0,
            Content::Merged { .. } => times.len(),
            _ => times.partition_point(|time| *time < planned.theirs.inode.mtime),
        };
        let nanos = u64::from(now.nsec) + rank as u64;
        let sec = now.sec.saturating_add_unsigned(nanos / NANOS_PER_SEC);
        inode.attributes.mtime = Timestamp { sec, nsec: (nanos % NANOS_PER_SEC) as u32 };
    }
}
