//! Combines the versions of a file, in place or in a new inode.

use std::collections::HashMap;
use std::sync::Arc;

use nexus_kernel::machine::lock_key;
use nexus_kernel::model::mode::{S_ISGID, S_ISUID};
use nexus_kernel::model::{FileKind, Inode, keys};
use nexus_kernel::query::history::read;
use nexus_kernel::{Ino, NexusFs, Result, Table, Zone};

use super::{Content, MergedText, PlannedInode, Planner};
use crate::changes::compare::{Attributes, Version, has_same_content, if_readable};
use crate::changes::plan::replace::must_replace;
use crate::changes::text;
use crate::changes::tree::Entry;
use crate::changes::unit::lock_holders;
use crate::changes::view::View;
use crate::rules::attributes::{XATTR_CAPABILITY, merge_attributes};

impl Planner<'_> {
    /// Plans to give the zone's file the local changes since `base`. Returns `false` if they conflict with its own.
    pub(super) fn combine(&mut self, base: &Entry, local: &Entry, shared: &Entry) -> Result<bool> {
        let sides = self.sides;
        let old = sides.base.version(base);
        let mine = sides.local.version(local);
        let theirs = sides.shared.version(shared);
        let is_same_kind = local.inode.kind == shared.inode.kind;
        if !is_same_kind || shared.inode.protection().is_set() || self.draft.inodes.contains_key(&shared.ino) {
            return Ok(false);
        }
        let my_attributes = mine.attributes()?;
        let their_attributes = theirs.attributes()?;
        let Some(attributes) = merge_attributes(&old.attributes()?, &their_attributes, &my_attributes) else {
            return Ok(false);
        };
        let content = if local.is_dir() || has_same_content(old, mine)? {
            Content::Unchanged
        } else if local.inode.kind == FileKind::Regular && has_same_content(old, theirs)? {
            Content::Local(local.clone())
        } else if has_same_content(mine, theirs)? {
            Content::Unchanged
        } else {
            let texts = || Ok(old.text()?.zip(theirs.text()?).zip(mine.text()?));
            match if_readable(texts(), None)?.and_then(|((old, theirs), mine)| text::merge(&old, &theirs, &mine)) {
                Some(bytes) => Content::Text(MergedText { bytes, replaced: shared.ino }),
                None => return Ok(false),
            }
        };
        let is_replaced = !matches!(content, Content::Unchanged) && self.needs_new_inode(base, local, shared)?;
        // Whoever holds a lock relies on the content that it has read, and may write what follows from that.
        if !matches!(content, Content::Unchanged) && !is_replaced && !self.rely_on_no_lock(shared.ino)? {
            return Ok(false);
        }
        // Privileges that one side granted must not reach the other side's content or owner.
        let is_privileged = local.inode.kind == FileKind::Regular
            && (attributes.mode & (S_ISUID | S_ISGID) != 0 || attributes.xattrs.contains_key(XATTR_CAPABILITY));
        let is_of_one_side = match content {
            Content::Unchanged => {
                attributes == their_attributes || attributes == my_attributes && has_same_content(mine, theirs)?
            }
            Content::Local(_) => attributes == my_attributes,
            Content::Text(_) => false,
        };
        if is_privileged && !is_of_one_side {
            return Ok(false);
        }
        let takes_time =
            matches!(content, Content::Local(_)) || !local.is_dir() && shared.inode.mtime == base.inode.mtime;
        let mtime = if takes_time { local.inode.mtime } else { shared.inode.mtime };
        if is_replaced || matches!(content, Content::Text(_)) {
            self.draft.displaced.push((local.clone(), false));
        }
        self.replaced.extend(is_replaced.then_some(shared.ino));
        self.draft.rely_on(shared);
        if !matches!(content, Content::Unchanged) || attributes != their_attributes || mtime != shared.inode.mtime {
            let Attributes { mode, uid, gid, xattrs } = attributes;
            let inode = Inode { mode, uid, gid, mtime, ..shared.inode };
            let xattrs = (xattrs != their_attributes.xattrs).then_some(xattrs);
            self.draft.inodes.insert(shared.ino, PlannedInode { is_new: false, inode, xattrs, content });
        }
        Ok(true)
    }

    /// Makes the patch fail if a file is locked before it. Returns `false` if another member holds a lock now.
    fn rely_on_no_lock(&mut self, ino: Ino) -> Result<bool> {
        let zone = &*self.sides.shared.view.zone;
        // Read first, so that a lock that is taken between the two reads fails the patch.
        let record = read(zone, |state| state.get(Table::Sys, &keys::sys(&lock_key(ino))))?;
        if lock_holders(zone, ino)?.iter().any(|member| *member != self.member) {
            return Ok(false);
        }
        self.draft.locks.insert(ino, record);
        Ok(true)
    }

    /// Returns whether new content must go into a new inode, so that programs that have the zone's file open keep it.
    fn needs_new_inode(&self, base: &Entry, local: &Entry, shared: &Entry) -> Result<bool> {
        // The local version tells what kind of file it is, since the zone's content may be on a member that is away.
        let is_replaced = local.ino != base.ino || shared.inode.mode & 0o111 != 0;
        if !must_replace(is_replaced, &local.slot.name, self.sides.local.version(local)) {
            return Ok(false);
        }
        for name in self.sides.shared.entries_of(shared.ino)? {
            if self.sides.shared.parent(&name)?.inode.protection().is_set() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Turns the updates of the files that need new inodes into those, and gives them all names that the old ones
    /// would have had.
    pub(super) fn replace_inodes(&mut self) -> Result<()> {
        let shared = &self.sides.shared;
        let mut successors = HashMap::new();
        for old in std::mem::take(&mut self.replaced) {
            let Some(update) = self.draft.inodes.remove(&old) else { continue };
            let new = shared.view.zone.allocate_ino()?;
            let inode = Inode { flags: update.inode.flags.inherited(), ..update.inode };
            let xattrs = update.xattrs.map_or_else(|| shared.view.xattrs(old), Ok)?;
            let planned = PlannedInode { is_new: true, inode, xattrs: Some(xattrs), content: update.content };
            self.draft.inodes.insert(new, planned);
            successors.insert(old, new);
            for name in shared.entries_of(old)? {
                if self.draft.removed.insert(name.slot.clone(), old).is_none() {
                    self.draft.added.insert(name.slot.clone(), old);
                }
            }
        }
        for ino in self.draft.added.values_mut() {
            *ino = successors.get(ino).copied().unwrap_or(*ino);
        }
        Ok(())
    }
}

/// Returns whether a program may be running from a file of `zone`.
pub fn is_program(fs: &Arc<NexusFs>, zone: Arc<dyn Zone>, ino: Ino) -> Result<bool> {
    let view = View::new(fs.clone(), zone, Ino::ROOT);
    let Some(inode) = view.inode(ino)?.filter(|inode| inode.kind == FileKind::Regular) else { return Ok(false) };
    let name = view.names(ino)?.pop().map(|name| name.name).unwrap_or_default();
    Ok(must_replace(false, &name, Version { view: &view, ino, inode: &inode }))
}
