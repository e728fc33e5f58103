//! [`OfflineBranch`]: the branch in which a member works while it is offline.
//!
//! The branch is an *overlay* of records on the member's base, stored in a local zone, its *host*. An extent is
//! *inherited* if only the zone has its content.
//!
//! Its changes must outlive its base, which the zone keeps only for a while. So before a file changes, the branch copies
//! the records of the file, its path and its *unit*, the files that are merged only together with it. Before a partial
//! write, it also copies the content.
//!
//! For example, `chmod +x src/run` copies the records of `run`, `src` and the root, but no content. A later append to
//! `run` also copies its content, so that the whole file can be merged even if the zone has freed the old version. The
//! first change in `.git` copies the records of everything in `.git`, because a repository is a unit.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use nexus_kernel::command::{BranchWrite, HistoryOp, NewSnapshot, SmallBytes};
use nexus_kernel::fs::SnapshotZone;
use nexus_kernel::model::{
    self, Branch, BranchRole, Dentry, Extent, FileKind, Inode, SnapshotKind, SnapshotPoint, Usage, ZoneInfo,
    history_keys, keys,
};
use nexus_kernel::ports::zone::ZoneStats;
use nexus_kernel::query::history::{self, all_branches, changed_inodes, read};
use nexus_kernel::query::scan;
use nexus_kernel::{
    BlobId, BranchId, Command, Error, Ino, MetaRead, Name, Outcome, Result, SnapshotId, StoreId, Table, Timestamp, Zone,
};
use nexus_zone::cluster::raft::{InFlight, LocalBranch};
use nexus_zone::{BranchZone, numbering};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::seed::{Record, Seed, records_of};
use super::{COPY_BYTES, Member, load, store};
use crate::changes::ZoneChanges;
use crate::units;

/// The number of overlay records in one command.
const STEP_RECORDS: usize = 1024;
/// How many inode numbers are taken from the reserved range at a time.
const INO_BLOCK: u64 = 4096;
/// The gap before the first block is at most this fraction of the reserved range.
const GAP_DIVISOR: u64 = 64;
/// The most groups of changes in flight that are told apart. Later ones count as not committed.
const MAX_IN_FLIGHT: usize = 256;
/// The most inodes that are remembered as copied.
const MAX_REMEMBERED: usize = 1 << 16;

/// The host's record of a member's absence. A branch without one is a leftover.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Absence {
    pub branch: BranchId,
    pub since: Timestamp,
    /// Whether the member stays offline until it is told otherwise.
    pub by_hand: bool,
    /// The merge base: the snapshot of the branch whose files the zone is known to have had.
    pub base: SnapshotId,
    /// The process that had changes in flight.
    pub session: u64,
    /// The ids of those changes in order, each with the snapshot of the branch that ends with them.
    pub in_flight: Vec<(u64, SnapshotId)>,
    /// The zone's blobs that the branch refers to although no snapshot keeps them.
    pub recent_blobs: BTreeSet<BlobId>,
}

/// The host's record of the commands in flight that have succeeded in a branch. Releases before 0.5.0 keep none.
#[derive(Serialize, Deserialize)]
struct Acknowledged {
    branch: BranchId,
    seqs: Vec<u64>,
}

/// What the branch need not copy again.
#[derive(Default)]
struct Copied {
    records: HashSet<Ino>,
    content: HashSet<Ino>,
    repositories: HashSet<Ino>,
    /// The files that were written to without being copied first.
    adopted: BTreeSet<Ino>,
}

pub struct OfflineBranch {
    member: Member,
    record: Branch,
    pub(super) zone: Arc<BranchZone>,
    absence: Mutex<Absence>,
    /// Held during each change.
    copied: Mutex<Copied>,
    inos: Mutex<Range<u64>>,
}

impl OfflineBranch {
    /// Durably creates the branch, and applies the changes that process `session` had in flight. Returns their results.
    pub fn create(
        member: &Member,
        seed: Seed,
        session: u64,
        in_flight: &[InFlight],
        by_hand: bool,
    ) -> Result<(OfflineBranch, Vec<Result<Outcome>>)> {
        remove_branches(member)?;
        let id = BranchId(RandomState::new().hash_one(0));
        let since = member.shared.now();
        let record = Branch {
            id,
            name: "offline".into(),
            role: BranchRole::Offline,
            parent: member.parent(),
            base: seed.base,
            depth: 1,
            created: since,
            mount_point: None,
        };
        member.host.propose(&HistoryOp::PutBranch(record.clone()).into())?;
        write_overlay(&*member.host, id, &seed.records)?;
        // This is a placeholder, because the branch must be open before it can take the snapshot.
        let base = SnapshotId(0);
        let recent_blobs = seed.blobs()?;
        let absence = Absence { branch: id, since, by_hand, base, session, in_flight: Vec::new(), recent_blobs };
        let branch = OfflineBranch::new(member, record, absence)?;
        branch.copy_records(&mut branch.copied.lock(), vec![Ino::ROOT])?;
        // The merge base excludes the changes in flight, until `resolve_in_flight` knows which of them have committed.
        let base = branch.snapshot()?.id;
        let mut results = Vec::new();
        let mut snapshots = Vec::new();
        for changes in in_flight {
            let adopted: Vec<_> = changes.commands.iter().map(|command| branch.adopt(command)).collect();
            // A group that fails here and in the zone must not make the later ones count as not committed.
            let has_effect = adopted.iter().any(Result::is_ok);
            results.extend(adopted);
            if has_effect && snapshots.len() < MAX_IN_FLIGHT {
                snapshots.push((changes.id, branch.snapshot()?.id));
            }
        }
        // The absence is stored last, so that a crash before this point leaves only a leftover.
        branch.update(|absence| {
            absence.base = base;
            absence.in_flight = snapshots;
        })?;
        Ok((branch, results))
    }

    /// Opens the branch that an earlier process has left, if there is one.
    pub fn open(member: &Member) -> Result<Option<OfflineBranch>> {
        let Some(absence) = load::<Absence>(&*member.host, &member.host_key("absence"))? else { return Ok(None) };
        let record = read(&*member.host, |state| history::branch(state, absence.branch))?;
        // An interrupted `remove` can leave the absence of a branch that is removed already.
        let record = record.filter(|record| record.role == BranchRole::Offline);
        record.map(|record| OfflineBranch::new(member, record, absence)).transpose()
    }

    fn new(member: &Member, record: Branch, absence: Absence) -> Result<OfflineBranch> {
        let parent = (member.shared.clone(), record.parent);
        let zone = Arc::new(BranchZone::open(&record, member.host.clone(), parent, member.cache.clone())?);
        let absence = Mutex::new(absence);
        let copied = Mutex::default();
        let inos = Mutex::new(0..0);
        Ok(OfflineBranch { member: member.clone(), record, zone, absence, copied, inos })
    }

    /// Durably removes the branch. Its space is freed in the background.
    pub fn remove(&self) -> Result<()> {
        let removed = Branch { role: BranchRole::Removed, ..self.record.clone() };
        self.member.host.propose(&HistoryOp::PutBranch(removed).into())?;
        self.zone.close();
        store::<Absence>(&*self.member.host, &self.member.host_key("absence"), None)?;
        store::<Acknowledged>(&*self.member.host, &self.member.host_key("acknowledged"), None)?;
        self.member.host.sync()
    }

    pub fn absence(&self) -> Absence {
        self.absence.lock().clone()
    }

    /// Durably changes the record of the absence.
    pub fn update(&self, change: impl FnOnce(&mut Absence)) -> Result<()> {
        let mut absence = self.absence.lock();
        let mut changed = absence.clone();
        change(&mut changed);
        store(&*self.member.host, &self.member.host_key("absence"), Some(&changed))?;
        *absence = changed;
        self.member.host.sync()
    }

    /// Keeps the base from moving past a command that succeeded here, but failed in the zone, where a colleague may have
    /// used up the quota. The rest of its group can succeed there, and would make the merge leave that command out.
    ///
    /// `first_failure` gets a session and ascending sequence numbers. Call this before [`Self::resolve_in_flight`].
    pub fn keep_failed_in_flight(&self, first_failure: impl Fn(u64, &[u64]) -> Result<Option<u64>>) -> Result<()> {
        let Absence { branch, session, in_flight, .. } = self.absence();
        if in_flight.is_empty() {
            return Ok(());
        }
        let acknowledged = load::<Acknowledged>(&*self.member.host, &self.member.host_key("acknowledged"))?;
        let Some(acknowledged) = acknowledged.filter(|record| record.branch == branch) else { return Ok(()) };
        let Some(failed) = first_failure(session, &acknowledged.seqs)? else { return Ok(()) };
        self.update(|absence| absence.in_flight.retain(|(last_seq, _)| *last_seq < failed))
    }

    /// Moves the merge base past the changes in flight that the zone has committed. `has_committed` gets a session and
    /// an id.
    ///
    /// For example, three groups were in flight, and the branch has the snapshots S1 to S3 after them. If the zone has
    /// committed the first two, the merge starts from S2, and so brings only the third group and the later changes.
    pub fn resolve_in_flight(&self, has_committed: impl Fn(u64, u64) -> Result<bool>) -> Result<()> {
        let Absence { mut base, session, in_flight, .. } = self.absence();
        if in_flight.is_empty() {
            return Ok(());
        }
        let mut previous = base;
        for (id, snapshot) in in_flight {
            // A snapshot includes all earlier groups, so a group's outcome counts only if the base has passed those.
            let is_committed = base == previous && has_committed(session, id)?;
            // The first proposal of a restarted process erases the outcomes, but the files may still tell.
            if is_committed || self.zone_has(base, previous, snapshot)? {
                base = snapshot;
            }
            previous = snapshot;
        }
        self.update(|absence| {
            absence.base = base;
            absence.in_flight = Vec::new();
        })
    }

    /// Returns whether the zone evidently has the branch's changes from `base` to `snapshot`: their files have the
    /// same ctimes in it, and one of those was set after `previous`. A ctime travels in the command that sets it.
    fn zone_has(&self, base: SnapshotId, previous: SnapshotId, snapshot: SnapshotId) -> Result<bool> {
        let before = self.open_snapshot(previous)?;
        let after = self.open_snapshot(snapshot)?;
        let mut is_evident = false;
        for ino in changed_inodes(&*self.zone, base, Some(snapshot))? {
            let ctime_in = |zone: &dyn Zone| -> Result<_> {
                Ok(zone.inode(ino)?.filter(|inode| inode.nlink > 0).map(|inode| inode.ctime))
            };
            let ctime = ctime_in(&after)?;
            if ctime != ctime_in(&*self.member.shared)? {
                return Ok(false);
            }
            is_evident |= ctime.is_some() && ctime != ctime_in(&before)?;
        }
        Ok(is_evident)
    }

    /// Returns the inodes that have changed since the merge base.
    pub fn changed_inodes(&self) -> Result<BTreeSet<Ino>> {
        changed_inodes(&*self.zone, self.absence.lock().base, None)
    }

    /// Returns the inodes that have changed between an earlier merge base and the present one.
    pub fn changed_inodes_since(&self, earlier_base: SnapshotId) -> Result<BTreeSet<Ino>> {
        changed_inodes(&*self.zone, earlier_base, Some(self.absence().base))
    }

    /// Returns what has changed in the zone since this member went offline. Without the base, that is all its inodes.
    pub fn zone_changes(&self) -> Result<ZoneChanges> {
        let zone = &*self.member.shared;
        let base = self.record.base;
        let mut changes = ZoneChanges { since: self.record.created, inodes: BTreeSet::new() };
        let mut first_unrecorded = Ino::ROOT;
        if let Some(snapshot) = read(zone, |state| history::snapshot(state, base.id))? {
            changes = ZoneChanges { since: snapshot.created, inodes: changed_inodes(zone, base.id, None)? };
            // A snapshot keeps no history of the inodes that are numbered after it.
            first_unrecorded = base.usage.next_ino;
        }
        scan::pages(zone, Table::Inode, first_unrecorded.0, u64::MAX, &mut |key, _| {
            changes.inodes.insert(Ino(keys::parse_one(key)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(changes)
    }

    /// Takes a snapshot of the branch.
    pub(super) fn snapshot(&self) -> Result<SnapshotPoint> {
        let name = format!("internal-{:016x}", RandomState::new().hash_one(0));
        let dir = Ino::ROOT;
        let kind = SnapshotKind::Internal;
        let created = self.now();
        let new = NewSnapshot { dir, name: name.clone(), kind, path: Vec::new(), created, expires: None, hold: None };
        self.zone.propose(&HistoryOp::CreateSnapshot(new).into())?;
        Ok(read(&*self.zone, |state| history::snapshot_named(state, name.as_bytes()))?.ok_or(Error::Stale)?.point)
    }

    pub(super) fn open_snapshot(&self, id: SnapshotId) -> Result<SnapshotZone> {
        let missing = || Error::Corrupt("the offline branch lacks the snapshot that it is merged from".into());
        let snapshot = read(&*self.zone, |state| history::snapshot(state, id))?.ok_or_else(missing)?;
        SnapshotZone::open(self.zone.clone(), snapshot.point)
    }

    /// Opens the state from which the next merge starts.
    pub fn open_base(&self) -> Result<SnapshotZone> {
        self.open_snapshot(self.absence().base)
    }

    /// Frees files without a name that no program uses.
    pub fn reap(&self, inos: Vec<Ino>) -> Result<()> {
        for inos in inos.chunks(64) {
            let command = Command::Reap { inos: inos.to_vec(), budget: 4096 };
            let _changing = self.copied.lock();
            while self.zone.propose(&command)?.count > 0 {}
        }
        Ok(())
    }

    /// Returns a file's extents as they are stored, by file offset.
    pub(super) fn extents(&self, ino: Ino) -> Result<Vec<(u64, Extent)>> {
        let mut extents = Vec::new();
        scan::pages(&*self.zone, Table::Extent, ino.0, ino.0 + 1, &mut |key, value| {
            extents.push((keys::parse_pair(key)?.1, model::decode("extent", value)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(extents)
    }

    /// Returns the bytes of a stored extent.
    pub(super) fn read_extent(&self, extent: Extent) -> Result<Vec<u8>> {
        // `NotFound` would tell a program that the file does not exist.
        self.read_if_stored(extent)?.ok_or_else(|| Error::Io(format!("blob {} is missing", extent.blob)))
    }

    /// Returns the bytes of an extent, or `None` if no source has them any more.
    pub(super) fn read_if_stored(&self, extent: Extent) -> Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        for part in read(&*self.zone, |state| state.locate(extent))? {
            let start = bytes.len();
            bytes.resize(start + part.len as usize, 0);
            match self.member.content.read_verified(
                part.blob,
                part.blob_offset,
                bytes.get_mut(start..).unwrap_or_default(),
            ) {
                Err(Error::NotFound) => return Ok(None),
                read => read?,
            }
        }
        Ok(Some(bytes))
    }

    /// Copies the records of the inodes that a command concerns.
    fn prepare(&self, copied: &mut Copied, command: &Command) -> Result<()> {
        let prepared = self.copy_with_units(copied, command);
        // A unit is found only while one of its files is copied, so the next attempt must copy those again.
        if prepared.is_err() {
            copied.records.clear();
            copied.repositories.clear();
        }
        prepared
    }

    fn copy_with_units(&self, copied: &mut Copied, command: &Command) -> Result<()> {
        let names = match command {
            Command::Unlink { parent, name, .. } | Command::RemoveDir { parent, name, .. } => vec![(parent, name)],
            Command::Rename { parent, name, new_parent, new_name, .. } => vec![(parent, name), (new_parent, new_name)],
            _ => Vec::new(),
        };
        let mut inodes = command.inodes();
        for (parent, name) in names {
            inodes.extend(self.zone.lookup(*parent, Name::new(name)?)?.map(|(_, entry)| entry.ino));
        }
        if let Command::Create { parent, name, .. } = command
            && units::is_journal(name)
        {
            inodes.extend(units::database_siblings(&*self.zone, *parent, name)?);
        }
        let mut members = Vec::new();
        for (dir, entry) in self.copy_records(copied, inodes.to_vec())? {
            if entry.kind != FileKind::Directory {
                members.extend(units::database_siblings(&*self.zone, dir, &entry.name)?);
            } else if units::is_repository(&*self.zone, entry.ino, &entry.name)?
                && copied.repositories.insert(entry.ino)
            {
                members.extend(units::descendants(&*self.zone, entry.ino)?);
            }
        }
        // The root has no entry. If it becomes a repository later, the branch has written its files itself.
        if copied.repositories.insert(Ino::ROOT) && units::has_git_layout(&*self.zone, Ino::ROOT)? {
            members.extend(units::descendants(&*self.zone, Ino::ROOT)?);
        }
        self.copy_records(copied, members).map(drop)
    }

    /// Copies the records of inodes and all their paths into the overlay, which leaves the branch's state the same.
    /// Returns the entries that it has copied, each with its directory.
    fn copy_records(&self, copied: &mut Copied, mut pending: Vec<Ino>) -> Result<Vec<(Ino, Dentry)>> {
        if pending.iter().all(|ino| copied.records.contains(ino)) {
            return Ok(Vec::new());
        }
        let mut seen = HashSet::new();
        let mut records = Vec::new();
        let mut entries = Vec::new();
        self.zone.read(&mut |state| {
            while let Some(ino) = pending.pop() {
                if copied.records.contains(&ino) || !seen.insert(ino) {
                    continue;
                }
                for ((table, key), value) in records_of(state, ino, Ino(ino.0 + 1))? {
                    // An inode's `sys` records are its names, each of which leads to an entry and a parent to copy.
                    if table == Table::Sys {
                        let [_, parent, position] = history_keys::numbers(&key)?;
                        let entry = keys::pair(parent, position);
                        if let Some(value) = state.get(Table::Dentry, &entry)? {
                            entries.push((Ino(parent), Dentry::decode(&value)?));
                            records.push((Table::Dentry, entry, Some(value)));
                        }
                        pending.push(Ino(parent));
                    }
                    records.push((table, key, Some(value)));
                }
            }
            Ok(())
        })?;
        write_overlay(&*self.member.host, self.record.id, &records)?;
        remember(&mut copied.records, seen);
        Ok(entries)
    }

    /// Returns the extents below `end` whose content only the zone keeps.
    fn inherited(&self, ino: Ino, end: u64) -> Result<Vec<(u64, Extent)>> {
        let extents = self.extents(ino)?.into_iter();
        let inherited =
            extents.filter(|(offset, extent)| *offset < end && extent.blob.is_some() && extent.is_inherited());
        Ok(inherited.map(|(offset, extent)| (offset, extent.part(0, extent.len.min(end - offset)))).collect())
    }

    /// Copies the inherited content that will remain in a file after a command has written to it.
    fn copy_content(&self, copied: &mut Copied, command: &Command) -> Result<()> {
        let (ino, end) = match *command {
            // A clone would spread inherited extents. With this error, the caller reads and writes instead.
            Command::Clone { from, .. } if !self.inherited(from, u64::MAX)?.is_empty() => return Err(Error::CrossZone),
            Command::Write { ino, .. }
            | Command::WriteMany { ino, .. }
            | Command::Append { ino, .. }
            | Command::Range { ino, .. }
            | Command::Clone { to: ino, .. } => (ino, u64::MAX),
            // A truncation leaves the content below the new size. Other attributes need no content.
            Command::SetAttr { ino, change, .. } => (ino, change.size.unwrap_or(0)),
            _ => return Ok(()),
        };
        self.copy_content_below(copied, ino, end)
    }

    /// Copies the content of the files that changes in flight have written to. That can take long, so it is not
    /// part of going offline.
    pub fn copy_adopted_content(&self) {
        // The closure releases the lock before the loop's body takes it again.
        let next = || self.copied.lock().adopted.pop_first();
        while let Some(ino) = next() {
            if let Err(error) = self.copy_content_below(&mut self.copied.lock(), ino, u64::MAX) {
                tracing::debug!("inode {ino} stays without a copy of its content: {error}");
            }
        }
    }

    fn copy_content_below(&self, copied: &mut Copied, ino: Ino, end: u64) -> Result<()> {
        if end == 0 || copied.content.contains(&ino) {
            return Ok(());
        }
        // An immutable or append-only file would refuse the writes of the copy.
        let Some(inode) = self.zone.inode(ino)?.filter(|inode| !inode.protection().is_set()) else { return Ok(()) };
        for (offset, extent) in self.inherited(ino, end.min(inode.size))? {
            for skip in (0..extent.len).step_by(COPY_BYTES as usize) {
                let bytes = self.read_extent(extent.part(skip, COPY_BYTES.min(extent.len - skip)))?;
                self.member.write(&*self.zone, ino, offset + skip, &bytes, inode.mtime)?;
            }
        }
        // Only a complete copy is remembered. After a partial one, the extents from `end` on are still inherited.
        remember(&mut copied.content, (end == u64::MAX).then_some(ino));
        Ok(())
    }

    fn apply(&self, copied: &mut Copied, command: &Command) -> Result<Outcome> {
        let outcome = self.zone.propose(command)?;
        // The records of a new inode are in the overlay from the start.
        if let Command::Create { ino, .. } = command {
            remember(&mut copied.records, [*ino]);
        }
        Ok(outcome)
    }
}

/// Adds to a set of bounded size. To forget an inode only costs copying it again.
fn remember(set: &mut HashSet<Ino>, inodes: impl IntoIterator<Item = Ino>) {
    if set.len() >= MAX_REMEMBERED {
        set.clear();
    }
    set.extend(inodes);
}

/// Stores records in a branch's overlay, without saving their history.
fn write_overlay(host: &dyn Zone, id: BranchId, records: &[Record]) -> Result<()> {
    for step in records.chunks(STEP_RECORDS) {
        let stored = |(table, key, value): &Record| {
            (*table as u8, SmallBytes::from(&key[..]), Some(history_keys::wrap(value.as_deref())))
        };
        let records = step.iter().map(stored).collect();
        let pieces = Vec::new();
        // Deleting a file on a full disk copies its records first.
        let write = BranchWrite { id, records, pieces, store: StoreId(0), next_ino: Ino(0), frees_space: true };
        host.propose_large(&HistoryOp::WriteBranch(write).into())?;
    }
    Ok(())
}

/// Removes the branches that interrupted attempts to go offline have left.
fn remove_branches(member: &Member) -> Result<()> {
    for record in read(&*member.host, all_branches)? {
        if (record.role, record.parent) == (BranchRole::Offline, member.parent()) {
            member.host.propose(&HistoryOp::PutBranch(Branch { role: BranchRole::Removed, ..record }).into())?;
        }
    }
    Ok(())
}

impl LocalBranch for OfflineBranch {
    fn record_acknowledged(&self, seqs: Vec<u64>) {
        let record = Acknowledged { branch: self.record.id, seqs };
        // The branch exists already, so the member goes offline all the same.
        if let Err(error) = store(&*self.member.host, &self.member.host_key("acknowledged"), Some(&record)) {
            tracing::warn!("cannot record which changes were in flight when this member went offline: {error}");
        }
    }

    fn adopt(&self, command: &Command) -> Result<Outcome> {
        let mut copied = self.copied.lock();
        self.prepare(&mut copied, command)?;
        if let Command::Clone { to, .. } = command {
            // The clone can bring inherited extents into a file whose content was copied before.
            copied.content.remove(to);
        }
        if command.pieces().next().is_some() {
            copied.adopted.extend(command.inodes());
        }
        self.apply(&mut copied, command)
    }
}

impl Zone for OfflineBranch {
    fn propose(&self, command: &Command) -> Result<Outcome> {
        let mut copied = self.copied.lock();
        self.prepare(&mut copied, command)?;
        self.copy_content(&mut copied, command)?;
        self.apply(&mut copied, command)
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.zone.read(read)
    }

    fn has_replicated_content(&self) -> bool {
        true
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.zone.inode(ino)
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        self.zone.lookup(parent, name)
    }

    fn sync(&self) -> Result<()> {
        self.zone.sync()
    }

    fn checkpoint(&self) -> Result<()> {
        self.zone.checkpoint()
    }

    /// The use of a block is durable before any file has a number from it. The first block follows a random gap, in case
    /// the data directory is an old copy.
    fn allocate_ino(&self) -> Result<Ino> {
        let mut inos = self.inos.lock();
        if inos.is_empty() {
            let reserved = self.member.reserved_inos()?;
            let max_gap = if inos.end == 0 { (reserved.end - reserved.start) / GAP_DIVISOR } else { 0 };
            let start = reserved.start + numbering::random_gap(max_gap, self.now());
            let end = reserved.end.min(start + INO_BLOCK);
            self.member.set_reserved_inos(end..reserved.end)?;
            self.member.host.sync()?;
            *inos = start..end;
        }
        inos.next().map(Ino).ok_or(Error::NoSpace)
    }

    fn now(&self) -> Timestamp {
        self.member.shared.now()
    }

    fn info(&self) -> ZoneInfo {
        self.zone.info()
    }

    fn usage(&self) -> Result<Usage> {
        self.zone.usage()
    }

    fn stats(&self) -> Result<ZoneStats> {
        self.zone.stats()
    }
}
