//! Decides whether new content is written into a file or replaces it, and gives replaced files their new inodes.

use std::collections::{BTreeMap, HashMap};

use nexus_kernel::model::Inode;
use nexus_kernel::{Ino, Result};

use super::draft::{Draft, Node};
use super::inodes::{Inodes, PlannedInode};
use super::{Sides, is_followed};
use crate::changes::compare::Version;
use crate::changes::tree::Slot;
use crate::rules::attributes::may_be_running;

/// Returns whether a live file that gets other content must become a new inode, which leaves the old content to the
/// programs that have it open. Otherwise it is written in place, and they see the result.
///
/// `source_replaced` says that the side with the new content has another inode under the name than its base has. A file
/// that may be running is always replaced, because Linux and shells load code as they reach it.
pub(crate) fn must_replace(source_replaced: bool, name: &[u8], live: Version<'_>) -> bool {
    source_replaced || may_be_running(name, live.inode.mode, |len| live.view.read(live.ino, 0, len))
}

/// Moves the planned updates of our inodes in `replaced` to new inodes. All names that take part follow, so hard links
/// are kept.
pub(super) fn renew(sides: &Sides<'_>, replaced: &[Ino], draft: &mut Draft<'_>, inodes: &mut Inodes) -> Result<()> {
    let mut placeholders = HashMap::new();
    for &ino in replaced {
        let Some(planned) = inodes.planned.remove(&ino) else { continue };
        let xattrs = Some(planned.xattrs.map_or_else(|| sides.ours.view.xattrs(ino), Ok)?);
        let inode = Inode { btime: planned.theirs.inode.btime, ..planned.inode };
        let placeholder = draft.placeholder();
        inodes.planned.insert(placeholder, Box::new(PlannedInode { inode, xattrs, ..*planned }));
        inodes.successors.insert(ino, placeholder);
        placeholders.insert(ino, placeholder);
        for name in sides.ours.entries_of(ino)? {
            if !draft.is_removed(&name) && is_followed(name.scope) {
                draft.replace(&name, name.slot.clone(), placeholder);
            }
        }
    }
    relink(&mut draft.added, &placeholders);
    Ok(())
}

/// Makes the added names of replaced inodes refer to their successors.
fn relink(added: &mut BTreeMap<Slot, Node>, successors: &HashMap<Ino, Ino>) {
    for node in added.values_mut() {
        let ino = match node {
            Node::Moved(entry) => entry.ino,
            Node::Inode(ino) => *ino,
            Node::Copy(_) | Node::NewDir(..) => continue,
        };
        if let Some(successor) = successors.get(&ino) {
            *node = Node::Inode(*successor);
        }
    }
}
