//! Merges an offline branch into its zone, exactly once.
//!
//! The zone has a `Mark` for each member. An attempt first replaces it, which makes every earlier patch that is still
//! in flight fail. Its own patch then moves the mark's base, so the next attempt knows what is already merged.
//!
//! For example, a member merges its branch from the snapshot S1. Its patch would move the mark to S2, but the
//! connection breaks before the reply. The next attempt finds one of two marks:
//!
//! | The mark's base | The first patch | The next attempt |
//! |---|---|---|
//! | S1 | Has not been applied, and fails once the mark is replaced | Merges all changes since S1 |
//! | S2 | Has been applied | Merges only the changes since S2 |

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::command::{AttrChange, HistoryOp, Patch, RecordChange};
use nexus_kernel::model::FileKind;
use nexus_kernel::query::scan;
use nexus_kernel::util::date;
use nexus_kernel::{BranchId, Command, Error, FileId, Ino, ReadSet, Result, SnapshotId, Timestamp, Zone};
use serde::{Deserialize, Serialize};

use super::conflict::{self, ConflictRecord};
use super::upload::Upload;
use super::{COPY_BYTES, encode, load};
use crate::changes::Reconciliation;

/// How often a merge plans again because other members have changed the files that it concerns.
const MAX_ATTEMPTS: usize = 16;
/// The most bytes of a member's name in the name of a conflict copy.
const MAX_LABEL_BYTES: usize = 32;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Mark {
    branch: BranchId,
    /// The merge base: the snapshot of the branch that the zone has.
    base: SnapshotId,
    /// Differs for each attempt, so that the patch of an earlier one no longer finds the mark that it expects.
    nonce: u64,
}

/// The result of a merge that did not fail.
pub enum Merged {
    /// The zone has all changes. The branch can be removed.
    Done(Vec<ConflictRecord>),
    /// Nothing was merged, because a program is using a file that would be replaced.
    Postponed(Ino, PathBuf),
}

/// Merges the branch of `upload`, which nobody may change meanwhile. `is_busy` is asked about each file that would
/// not stay as this member sees it: it gets the inode, and its ctime if the file is part of a unit.
pub fn merge(upload: &mut Upload, is_busy: &dyn Fn(Ino, Option<Timestamp>) -> bool) -> Result<Merged> {
    let mut failure = Error::Conflict;
    let mut snapshot = None;
    for _ in 0..MAX_ATTEMPTS {
        match attempt(upload, is_busy, &mut snapshot) {
            // Something that the attempt relied on has changed in the zone.
            Err(error @ (Error::Conflict | Error::Stale)) => failure = error,
            merged => return merged,
        }
    }
    Err(Error::Unavailable(format!("other members keep changing the same files ({failure})")))
}

/// Plans a patch and proposes it. `snapshot` is the next merge base, once an attempt has taken it.
fn attempt(
    upload: &mut Upload,
    is_busy: &dyn Fn(Ino, Option<Timestamp>) -> bool,
    snapshot: &mut Option<SnapshotId>,
) -> Result<Merged> {
    let member = upload.member.clone();
    let branch = upload.branch.clone();
    let shared = &member.shared;
    let key = format!("offline/merged/{}", member.id);
    // This comes first, because it decides the merge base.
    let mark = fence(upload, &key)?;
    let changed = branch.changed_inodes()?;
    let now = shared.now();
    let sides: [Arc<dyn Zone>; 3] = [Arc::new(branch.open_snapshot(mark.base)?), branch.zone.clone(), shared.clone()];
    let mut plan = Reconciliation::plan(&upload.fs, sides, &changed, member.id, &label(&member.name, now))?;
    if let Some((ino, _, path)) = plan.displaced().find(|(ino, ctime, _)| is_busy(*ino, *ctime)) {
        return Ok(Merged::Postponed(ino, path));
    }
    let conflicts: Vec<_> = (plan.conflicts().iter())
        .map(|(slot, copy, kind)| ConflictRecord {
            dir: slot.parent,
            name: slot.name.to_vec(),
            copy: copy.as_ref().map(|copy| copy.to_vec()),
            kind: *kind,
            member: member.id,
            member_name: member.name.clone(),
            time: now,
        })
        .collect();
    // The zone needs nothing from the branch, for example because an earlier patch was applied but its reply lost.
    if plan.is_empty() {
        return Ok(Merged::Done(conflicts));
    }
    plan.stamp(&changed, &branch.zone_changes()?, now)?;
    let patch = plan.patch(upload, now)?;
    let own_files = plan.own_files();
    // The patch fails as a whole unless each of `records` has its expected value.
    let mut records = plan.unchanged_locks();
    drop(plan);
    // Making the patch can add content to the staging file, so that is finished only now.
    let patch = Patch { staging: upload.finish()?, reason: "offline merge".into(), ..patch };
    // Nobody changes the branch meanwhile, so one snapshot serves all attempts.
    let base = match *snapshot {
        Some(id) => id,
        None => branch.snapshot()?.id,
    };
    *snapshot = Some(base);
    // The zone must never name a snapshot that a power loss could take away.
    branch.sync()?;
    // The mark moves in the same command as the files, so it always tells whether they have changed.
    let expect = Some(encode(&mark)?);
    let value = Some(encode(&Mark { base, ..mark })?);
    records.push(RecordChange { key: key.clone(), expect, value });
    for (number, conflict) in (0..).zip(&conflicts) {
        let key = format!("{}{:016x}", conflict::PREFIX, mark.nonce.wrapping_add(number));
        records.push(RecordChange { key, expect: None, value: Some(encode(conflict)?) });
    }
    shared.propose_large(&HistoryOp::PatchWithRecords { patch, records }.into())?;
    upload.own_files.extend(own_files);
    // The caller removes the branch next, so the patch must be durable first.
    shared.sync()?;
    Ok(Merged::Done(conflicts))
}

/// Replaces the member's mark, so that no earlier patch can still apply, and moves the merge base to what the zone has.
fn fence(upload: &Upload, key: &str) -> Result<Mark> {
    let shared = &*upload.member.shared;
    let absence = upload.branch.absence();
    shared.read_barrier(ReadSet::Anything)?;
    let old = load::<Mark>(shared, key)?;
    // A mark of another branch is left from an earlier absence, and says nothing about this one.
    let base = old.filter(|old| old.branch == absence.branch).map_or(absence.base, |old| old.base);
    let mark = Mark { branch: absence.branch, base, nonce: RandomState::new().hash_one(0) };
    let expect = old.as_ref().map(encode).transpose()?;
    let value = Some(encode(&mark)?);
    shared.propose(&Command::CompareSys { key: key.to_owned(), expect, value })?;
    // The two differ if an earlier patch from this branch has been applied.
    if base != absence.base {
        upload.branch.update(|absence| absence.base = base)?;
    }
    Ok(mark)
}

/// Copies the open files without a name that the zone lacks, so that they stay usable. Call it after the merge.
pub fn carry_open_orphans(upload: &Upload) -> Result<()> {
    let branch = &upload.branch;
    let member = &upload.member;
    let shared = &*upload.member.shared;
    for ino in scan::orphans(&**branch, Ino(1), usize::MAX)? {
        let Some(inode) = branch.inode(ino)? else { continue };
        if inode.kind != FileKind::Regular || !upload.fs.is_open(FileId::new(upload.index, ino)) {
            continue;
        }
        let mode = inode.mode;
        let uid = inode.uid;
        let gid = inode.gid;
        let now = inode.mtime;
        match shared.inode(ino)? {
            // It still has a name in the zone, so it stays usable, and must not be overwritten.
            Some(existing) if existing.nlink > 0 => continue,
            Some(_) => {}
            None => {
                shared.propose(&Command::CreateUnnamed { parent: Ino::ROOT, ino, mode, umask: 0, uid, gid, now })?;
            }
        }
        crate::zone_quotas::exempt(shared, ino)?;
        for offset in (0..inode.size).step_by(COPY_BYTES as usize) {
            let mut bytes = vec![0; COPY_BYTES.min(inode.size - offset) as usize];
            upload.fs.read_from(&**branch, ino, offset, &mut bytes)?;
            member.write(shared, ino, offset, &bytes, now)?;
        }
        let change = AttrChange { size: Some(inode.size), ..AttrChange::default() };
        shared.propose(&Command::SetAttr { ino, change, now })?;
    }
    Ok(())
}

/// Returns what the names of conflict copies contain: the member and the date.
fn label(member: &str, now: Timestamp) -> String {
    let safe = member.chars().map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' });
    format!("{}-{}", safe.take(MAX_LABEL_BYTES).collect::<String>(), date::format(now.sec, "%Y-%m-%d"))
}
