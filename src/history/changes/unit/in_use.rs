//! Refuses a patch that changes a database that a program has open.
//!
//! SQLite keeps pages and the index of its journal in memory. Written over another version, they corrupt it.

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashSet};

use nexus_kernel::command::Patch;
use nexus_kernel::machine::{locks_ended, locks_of};
use nexus_kernel::model::FileKind;
use nexus_kernel::query::history::read;
use nexus_kernel::{FileId, Ino, Result, Zone};

use crate::catalog::{Catalog, Timeline};
use crate::changes::compare::if_readable;
use crate::changes::operations::Attempt;
use crate::changes::path;
use crate::changes::view::View;
use crate::rules::units;

/// Fails if a patch adds, removes, renames or rewrites a file of a database that is open on this node, or locked on
/// another member.
pub(crate) fn check_open_databases(catalog: &Catalog, timeline: &Timeline, patch: &Patch) -> Attempt<()> {
    let fs = &catalog.engine.fs;
    let view = View::new(fs.clone(), timeline.zone.clone(), timeline.top);
    let front_end = catalog.front_end();
    let without_handles = LazyCell::new(|| HashSet::<FileId>::from_iter(front_end.open_files()));
    let is_open = |ino: Ino| -> Result<bool> {
        let file = FileId::new(timeline.index, ino);
        Ok(fs.is_open(file) || without_handles.contains(&file) || !lock_holders(&*view.zone, ino)?.is_empty())
    };
    let check = |dir: Ino, name: &[u8]| -> Attempt<()> {
        if !is_open_database(&view, dir, name, &is_open)? {
            return Ok(());
        }
        let names = fs.path_in_zone(FileId::new(timeline.index, dir))?;
        let dir = names.iter().fold(Vec::new(), |dir, name| path::join(&dir, name));
        Err(units::in_use_error(&path::reported(&path::join(&dir, units::stem(name)))).into())
    };
    for name in patch.unlink.iter().chain(patch.link.iter().filter(|name| units::is_journal(&name.name))) {
        check(name.parent, &name.name)?;
    }
    for rewritten in patch.inodes.iter().filter(|inode| !inode.is_new && inode.content.is_some()) {
        for name in view.names(rewritten.ino)? {
            check(name.parent, &name.name)?;
        }
    }
    Ok(())
}

/// Returns whether `name` in `dir` is or would be a file of a database that is open.
fn is_open_database(view: &View, dir: Ino, name: &[u8], is_open: &dyn Fn(Ino) -> Result<bool>) -> Result<bool> {
    let stem = units::stem(name);
    let Some(main) = view.find(dir, stem)? else { return Ok(false) };
    if main.inode.kind != FileKind::Regular || !units::may_be_database(stem, main.inode.size) || !is_open(main.ino)? {
        return Ok(false);
    }
    Ok(units::is_journal(name) || if_readable(units::is_database(&view.at(Some(dir)), stem), false)?)
}

/// Returns the members that hold locks on a file. SQLite holds one for as long as it has a database in WAL mode open.
pub(crate) fn lock_holders(zone: &dyn Zone, ino: Ino) -> Result<BTreeSet<u64>> {
    if !zone.is_replicated() {
        return Ok(BTreeSet::new());
    }
    read(zone, |state| {
        let mut members = BTreeSet::new();
        for lock in locks_of(state, ino)?.held {
            if !locks_ended(state, lock.owner.session)? {
                members.insert(lock.owner.session.member);
            }
        }
        Ok(members)
    })
}
