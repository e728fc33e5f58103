//! Checks the files that snapshots and branches show.
//!
//! What they share with the live state has been checked there, so only saved values and overlay records are visited,
//! each in one snapshot that has it. The time is proportional to the history, not to the number of snapshots.

use std::collections::BTreeSet;

use nexus_kernel::model::Branch;
use nexus_kernel::model::history_keys::{self, SAVED};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::query::history::{SnapshotScope, SnapshotView};
use nexus_kernel::{Result, SnapshotId, Table};

use super::files::{Flaw, Tree};
use super::{Inspector, Problem, Snapshots, Subject, Timeline};
use crate::fsck::holders::{Damage, damage_of, scan_prefix, snapshot_title};

/// The number of an inode's saved versions whose entries or extents are all listed. A large directory that changes
/// between thousands of snapshots would otherwise be listed thousands of times. Its changed entries are always checked.
const LISTED_VERSIONS: usize = 8;

impl Inspector<'_, '_> {
    pub(super) fn snapshot_trees(&mut self, timeline: &Timeline<'_>, snapshots: &Snapshots) -> Result<()> {
        let (state, of_branch) = (timeline.state, timeline.branch.is_some());
        let mut scope = SnapshotScope::new(snapshots.values().map(|snapshot| snapshot.point), of_branch);
        let mut found = BTreeSet::new();
        let mut check = |id: SnapshotId, check: &mut dyn FnMut(&mut Tree<'_>) -> Result<()>| -> Result<()> {
            let Some(snapshot) = snapshots.get(&id) else { return Ok(()) };
            let flaws = self.examine(&SnapshotView::new(state, snapshot.point, of_branch), check)?;
            found.extend(flaws.into_iter().map(|flaw| (id, flaw)));
            Ok(())
        };
        for (id, snapshot) in snapshots {
            check(*id, &mut |tree| tree.top(snapshot.point.top))?;
        }
        for table in [Table::Inode, Table::Dentry].into_iter().filter(|_| !snapshots.is_empty()) {
            let (mut previous, mut versions) = ((Key::new(), SnapshotId(0)), 0);
            scan_prefix(state, &[SAVED, table as u8], |saved, _| {
                let Ok((_, key, epoch)) = history_keys::parse_saved(saved) else { return Ok(()) };
                let Some(ino) = history_keys::owner(table, key) else { return Ok(()) };
                let (last, mut after) = std::mem::replace(&mut previous, (Key::from(key), epoch));
                if *last != *key {
                    (after, versions) = (SnapshotId(0), 0);
                }
                if after >= epoch {
                    return Ok(());
                }
                let Ok(containing) = damage_of(scope.containing(state, ino, after, epoch))? else { return Ok(()) };
                let Some(&id) = containing.first() else { return Ok(()) };
                versions += 1;
                check(id, &mut |tree| match table {
                    Table::Inode => tree.saved_inode(ino, versions <= LISTED_VERSIONS),
                    _ => tree.saved_entry(key),
                })
            })?;
        }
        for (id, Flaw { text, fix }) in found {
            let text = format!("{}{}: {text}", timeline.prefix(), snapshot_title(state, self.host, id)?);
            (self.report)(Problem {
                subject: Subject::Snapshot(timeline.branch.map(|branch| branch.id), id),
                text,
                fix,
            });
        }
        Ok(())
    }

    pub(super) fn branch_tree(&mut self, timeline: &Timeline<'_>, branch: &Branch) -> Result<()> {
        let mut changed = BTreeSet::new();
        for table in [Table::Inode, Table::Dentry, Table::Extent] {
            scan_prefix(self.host, &history_keys::overlay(branch.id, table, &[]), |stored, record| {
                let owner = history_keys::parse_inner(stored).ok().and_then(|(_, key)| history_keys::owner(table, key));
                changed.extend(owner.filter(|_| !record.is_empty()));
                Ok(())
            })?;
        }
        let mut found = self.examine(timeline.state, &mut |tree| tree.top(branch.base.top))?;
        let mut rooted = BTreeSet::from([branch.base.top]);
        for ino in changed {
            found.extend(self.examine(timeline.state, &mut |tree| tree.branch_inode(ino, branch.base, &mut rooted))?);
        }
        for Flaw { text, fix } in found {
            (self.report)(Problem { subject: Subject::Branch(branch.id), text: timeline.prefix() + &text, fix });
        }
        Ok(())
    }

    /// Runs a check on a snapshot or branch. A record that cannot be decoded ends it with a flaw that has no fix.
    fn examine(&self, state: &dyn MetaRead, check: &mut dyn FnMut(&mut Tree<'_>) -> Result<()>) -> Result<Vec<Flaw>> {
        let Inspector { host, origin, has_index, seed, .. } = *self;
        let mut tree = Tree { state, host, origin, has_index, seed, flaws: Vec::new() };
        if let Err(Damage(text)) = damage_of(check(&mut tree))? {
            tree.flaws.push(Flaw { text, fix: Vec::new() });
        }
        Ok(tree.flaws)
    }
}
