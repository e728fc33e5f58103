//! Repairs snapshots and branches, after the live files.
//!
//! A snapshot or branch that shares a damaged record with the live files shares its correction too. It does not get the
//! names that the repair adds. Its own damage is corrected file by file, and only if that is impossible is it dropped.

mod draft;
mod pins;
mod records;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use nexus_kernel::model::history_keys::{self, HEAD, SNAPSHOT};
use nexus_kernel::model::{self, Branch, BranchRole, Dentry, HistoryHead, Inode, keys};
use nexus_kernel::ports::metastore::MetaRead;
use nexus_kernel::{BlobId, BranchId, Ino, Result, SnapshotId, Table};

use super::Repair;
use super::content::BlobLookup;
use crate::fsck::history::{Problem, Subject, Write, inspect};
use crate::fsck::holders::{branch_title, holders};
use draft::Draft;

/// The number of rounds of corrections. One can reveal the next, as when a removed entry leaves a count wrong. What is
/// still damaged after these is dropped.
const MAX_ROUNDS: u32 = 16;

/// The state of a repair of snapshots and branches.
struct HistoryRepair<'a> {
    draft: Draft<'a>,
    /// The zone's id.
    zone: [u8; 16],
    messages: Vec<String>,
    /// Whether a pin has been marked as lost.
    has_lost: bool,
}

/// Completes a repair of the live files with that of the history, the blob records and the zone's usage. Returns all
/// writes, and the snapshots and branches that have lost content.
pub(super) fn finish(
    repair: &mut Repair,
    state: &dyn MetaRead,
    lookup: &BlobLookup<'_>,
) -> Result<(Vec<Write>, BTreeSet<String>)> {
    let zone = state.zone_info()?.map(|info| info.id).unwrap_or_default();
    let mut history = HistoryRepair { draft: Draft::new(state), zone, messages: Vec::new(), has_lost: false };
    history.reconnect(None, 1)?;
    history.remove_unreadable()?;
    let live =
        repair.model.changes(state, &[Table::Inode, Table::Dentry, Table::Extent, Table::Symlink, Table::Xattr])?;
    live.iter().for_each(|write| history.draft.set(None, write.clone()));
    history.rebuild_all(true)?;
    history.save_for_snapshots(&live)?;
    let (original, live_messages) =
        ((repair.model.blobs.clone(), repair.model.refs.clone(), repair.model.usage), repair.messages.len());
    for round in 1.. {
        // Only the last round's blob records count.
        (repair.model.blobs, repair.model.refs, repair.model.usage) = original.clone();
        repair.messages.truncate(live_messages);
        let pinned = history.rebuild_pins(lookup)?;
        repair.blobs(&pinned, lookup)?;
        repair.usage(&pinned);
        for (id, blob) in &repair.model.blobs {
            if original.0.get(id) != Some(blob) || round > 1 {
                history.draft.set(None, (Table::Blob, keys::blob(*id), Some(model::encode(blob)?)));
            }
        }
        if !history.correct(round <= MAX_ROUNDS)? {
            break;
        }
    }
    history.recount_quotas()?;
    history.remove_stray_references(&repair.model.blobs.keys().copied().collect())?;
    let lossy = match history.has_lost {
        true => holders(&history.draft, &mut |part| part.blob == BlobId::LOST)?.into_values().flatten().collect(),
        false => BTreeSet::new(),
    };
    let mut writes = history.draft.into_writes()?;
    writes.retain(|(table, ..)| *table != Table::Blob);
    writes.extend(repair.model.changes(state, &[Table::Blob, Table::BlobRef, Table::Orphan, Table::Sys])?);
    repair.messages.extend(history.messages);
    Ok((writes, lossy))
}

impl HistoryRepair<'_> {
    /// Keeps the names that the repair of the live files adds out of the snapshots. The other inodes that it has touched
    /// are saved as they are now, so that they are checked in the snapshots too.
    fn save_for_snapshots(&mut self, live: &[Write]) -> Result<()> {
        let head =
            self.draft.record(None, &[HEAD])?.map(|head| model::decode::<HistoryHead>("head", &head)).transpose()?;
        let Some(head) = head.filter(|head| head.snapshots > 0 && !live.is_empty()) else { return Ok(()) };
        let base = self.draft.base;
        let entry = |value: Option<&bytes::Bytes>| value.and_then(|value| Dentry::decode(value).ok());
        let (mut touched, mut removed, mut added) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        for (table, key, new) in live {
            let Some(owner) = history_keys::owner(*table, key).filter(|ino| *ino < head.first_new_ino) else {
                continue;
            };
            touched.insert(owner);
            match (*table, base.get(*table, key)?, entry(new.as_ref())) {
                (Table::Dentry, None, Some(new)) => added.push((owner, key, new.ino)),
                (Table::Dentry, old, _) => removed.extend(entry(old.as_ref()).map(|old| (owner, old.ino))),
                _ => {}
            }
        }
        let mut unchanged = BTreeSet::<Ino>::new();
        // An entry that has only moved within its directory is a correction.
        for (dir, key, _) in added.into_iter().filter(|(dir, _, ino)| !removed.contains(&(*dir, *ino))) {
            self.save_once(head.epoch, (Table::Dentry, key.clone(), None))?;
            unchanged.insert(dir);
        }
        for ino in touched {
            let key = keys::ino(ino);
            let is_dir = |old: &bytes::Bytes| model::decode::<Inode>("inode", old).is_ok_and(|old| old.is_dir());
            let old = base.get(Table::Inode, &key)?.filter(|old| unchanged.contains(&ino) && is_dir(old));
            let value = old.or(self.draft.get(Table::Inode, &key)?);
            self.save_once(head.epoch, (Table::Inode, key, value))?;
        }
        self.messages.push("snapshots and branches that shared the damaged records now show the corrected ones".into());
        self.rebuild_all(false)
    }

    fn save_once(&mut self, epoch: SnapshotId, write: Write) -> Result<()> {
        if self.draft.record(None, &history_keys::saved(write.0, &write.1, epoch))?.is_none() {
            self.save(None, epoch, write);
        }
        Ok(())
    }

    /// Sets a record of a snapshot, and of the older ones that share it.
    fn save(&mut self, of: Option<BranchId>, epoch: SnapshotId, (table, key, value): Write) {
        // A zone's snapshots mark their extents as inherited when they are read.
        let own =
            |value: &bytes::Bytes| model::encode(&model::decode::<model::Extent>("extent", value).ok()?.as_own()).ok();
        let value = value.as_ref().filter(|_| table == Table::Extent && of.is_none()).and_then(own).or(value);
        let record = history_keys::wrap(value.as_deref());
        self.draft.set(of, (Table::Sys, history_keys::saved(table, &key, epoch), Some(record)));
    }

    /// Corrects the problems that a check finds, or without `may_fix` drops what has them. Returns whether there were any.
    fn correct(&mut self, may_fix: bool) -> Result<bool> {
        let mut problems = Vec::new();
        inspect(&self.draft, &mut |problem| problems.extend((problem.subject != Subject::Records).then_some(problem)))?;
        // A branch shows the damage of its base, which is corrected there.
        let first = problems
            .iter()
            .map(|problem| problem.subject)
            .find(|subject| matches!(subject, Subject::Snapshot(None, _)));
        problems.retain(|problem| first.is_none() || matches!(problem.subject, Subject::Snapshot(None, _)));
        // A missing inode is recreated before the entries that lack it are removed.
        if problems.iter().any(|problem| problem.fix.iter().any(|(_, _, value)| value.is_some())) && may_fix {
            problems.retain(|problem| problem.fix.iter().any(|(_, _, value)| value.is_some()));
        }
        let (has_problems, mut dropped) = (!problems.is_empty(), BTreeSet::new());
        for Problem { subject, text, fix } in problems {
            if may_fix && !fix.is_empty() {
                let action = if fix.iter().all(|(_, _, value)| value.is_none()) { "removed" } else { "corrected" };
                self.messages.push(format!("{text}; {action} it"));
                for write in fix {
                    match subject {
                        Subject::Snapshot(of, id) => self.save(of, id, write),
                        Subject::Branch(id) => self.draft.set(Some(id), write),
                        Subject::Records => {}
                    }
                }
            } else if dropped.insert(subject) {
                self.drop_subject(subject, &text)?;
            }
        }
        if has_problems {
            self.rebuild_all(false)?;
        }
        Ok(has_problems)
    }

    /// Removes a snapshot or branch. Maintenance frees what it holds.
    fn drop_subject(&mut self, subject: Subject, problem: &str) -> Result<()> {
        match subject {
            Subject::Snapshot(of, id) => {
                self.messages.push(format!("{problem}; dropped the snapshot, as it cannot be repaired"));
                self.draft.set(of, (Table::Sys, history_keys::key(SNAPSHOT, &[id.0]), None));
            }
            Subject::Branch(id) => {
                if let Some(branch) = self.branches()?.remove(&id) {
                    let title = branch_title(&branch.name);
                    self.messages.push(format!("{problem}; dropped {title}, as it cannot be repaired"));
                    self.put_branch(&Branch { role: BranchRole::Removed, ..branch })?;
                }
            }
            Subject::Records => {}
        }
        Ok(())
    }
}
