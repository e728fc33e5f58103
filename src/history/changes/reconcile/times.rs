//! Decides which files get the time of the merge. All others keep theirs, as they would on one disk.
//!
//! Kept times can mislead a build. Say Bob edits `main.c` offline at 10:00, and Alice builds `main.o` from the old one at
//! 11:00. After the merge, make would take her object for current. So an edit gets the time of the merge if the other side
//! has built anything since, and so does text that was merged from both sides.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use nexus_kernel::model::{FileKind, Inode};
use nexus_kernel::{Ino, Result, Timestamp};

use super::units::is_in_unit;
use super::{Content, Draft, PlannedInode, Sides};
use crate::changes::compare::if_readable;
use crate::changes::tree::{Entry, Tree};
use crate::rules::ignore::IgnoreRules;
use crate::rules::outputs::BuildOutputs;

/// What has changed in the zone while a member was away.
pub struct ZoneChanges {
    /// When the two sides were last known to be equal.
    pub since: Timestamp,
    /// At least all inodes that have changed.
    pub inodes: BTreeSet<Ino>,
}

/// The regular files that one side has changed.
struct Work {
    /// The latest first.
    files: Vec<Entry>,
    outputs: BuildOutputs,
}

impl Work {
    fn of(tree: &Tree, base: &Tree, changed: &BTreeSet<Ino>, since: Timestamp) -> Result<Work> {
        let mut files = Vec::new();
        for ino in changed {
            let is_written = |file: &Entry| file.inode.kind == FileKind::Regular && file.inode.mtime >= since;
            files.extend(tree.entries_of(*ino)?.into_iter().next().filter(is_written));
        }
        files.sort_by_key(|file| std::cmp::Reverse(file.inode.mtime));
        let view = Arc::new(tree.view.clone());
        let ignore = IgnoreRules::new(Arc::new(base.view.clone()), view.clone(), None);
        Ok(Work { files, outputs: BuildOutputs::new(view, ignore) })
    }

    /// When this side last wrote an ignored file, a program or an object file, if that was after `earliest`.
    fn last_build(&mut self, earliest: Timestamp) -> Option<Timestamp> {
        let mut later = self.files.iter().take_while(|file| file.inode.mtime > earliest);
        later.find(|file| self.outputs.is_ignored_or_compiled(&file.path, file.inode.mode)).map(|file| file.inode.mtime)
    }

    /// The edited sources that are older than a build of the other side.
    fn overtaken_by(&mut self, other: &mut Work, tree: &Tree, base: &Tree) -> Result<Vec<Entry>> {
        let mut edits = Vec::new();
        for file in self.files.iter().filter(|file| !has_set_time(&file.inode)) {
            let old = match base.view.inode(file.ino)? {
                Some(inode) => Some(inode),
                None => base.child_of(file.slot.parent, &file.slot.name)?.map(|old| old.inode),
            };
            if old.is_some_and(|old| old.mtime != file.inode.mtime) {
                edits.push(file.clone());
            }
        }
        let Some(built) = edits.last().and_then(|earliest| other.last_build(earliest.inode.mtime)) else {
            return Ok(Vec::new());
        };
        let mut overtaken = Vec::new();
        for file in edits.into_iter().filter(|file| file.inode.mtime < built) {
            if !self.outputs.is_ignored_or_compiled(&file.path, file.inode.mode)
                && !if_readable(is_in_unit(tree, &file), true)?
            {
                overtaken.push(file);
            }
        }
        Ok(overtaken)
    }
}

/// Whether a program has set a file's time: no write can have come before its creation or after its last change.
fn has_set_time(inode: &Inode) -> bool {
    inode.mtime < inode.btime || inode.mtime > inode.ctime
}

/// Gives the files that builds must notice the time `now`. They keep their order, a nanosecond apart, so that what was out
/// of date among them stays so. Merged text is the newest.
pub(super) fn stamp(
    sides: &Sides,
    draft: &mut Draft,
    changed: &BTreeSet<Ino>,
    theirs: &ZoneChanges,
    now: Timestamp,
) -> Result<()> {
    let Sides { base, local, shared } = sides;
    let mut my_work = Work::of(local, base, changed, theirs.since)?;
    if my_work.files.is_empty() && !draft.inodes.values().any(|planned| matches!(planned.content, Content::Text(_))) {
        return Ok(());
    }
    let mut their_work = Work::of(shared, base, &theirs.inodes, theirs.since)?;
    let mut by_time = BTreeMap::<Timestamp, Vec<Ino>>::new();
    let mut merged = Vec::new();

    let my_edits = my_work.overtaken_by(&mut their_work, local, base)?;
    let my_edits: HashMap<Ino, Timestamp> = my_edits.iter().map(|file| (file.ino, file.inode.mtime)).collect();
    for (ino, planned) in &draft.inodes {
        match &planned.content {
            Content::Local(file) => {
                if let Some(time) = my_edits.get(&file.ino) {
                    by_time.entry(*time).or_default().push(*ino);
                }
            }
            Content::Text(_) => merged.push(*ino),
            Content::Unchanged => {}
        }
    }

    let removed: HashSet<Ino> = draft.removed.values().copied().collect();
    let added: HashSet<Ino> = draft.added.values().copied().collect();
    for file in their_work.overtaken_by(&mut my_work, shared, base)? {
        if file.inode.protection().is_set() || removed.contains(&file.ino) && !added.contains(&file.ino) {
            continue;
        }
        draft.rely_on(&file);
        let unchanged = PlannedInode { is_new: false, inode: file.inode, xattrs: None, content: Content::Unchanged };
        if matches!(draft.inodes.entry(file.ino).or_insert(unchanged).content, Content::Unchanged) {
            by_time.entry(file.inode.mtime).or_default().push(file.ino);
        }
    }

    let mut time = now;
    for inos in by_time.into_values().chain([merged]) {
        for ino in inos {
            draft.inodes.entry(ino).and_modify(|planned| planned.inode.mtime = time);
        }
        time = match time.nsec + 1 {
            1_000_000_000 => Timestamp { sec: time.sec + 1, nsec: 0 },
            nsec => Timestamp { nsec, ..time },
        };
    }
    Ok(())
}
