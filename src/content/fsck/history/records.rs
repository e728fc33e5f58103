//! Checks the bookkeeping of a zone or branch: its head, snapshot records, schedules, saved values and name index.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use nexus_kernel::model::history_keys::{self, CHANGE, NAME, SAVED, SCHEDULE, SNAPSHOT, SNAPSHOT_HOME, SNAPSHOT_NAME};
use nexus_kernel::model::{self, Dentry, Extent, HistoryHead, Inode, NameIndex, Schedule, SnapshotKind, Usage, keys};
use nexus_kernel::ports::metastore::MetaRead;
use nexus_kernel::query::history;
use nexus_kernel::{Error, Ino, Result, SnapshotId, Table};

use super::{Inspector, Snapshots, Subject, Timeline, parse_snapshot};
use crate::fsck::holders::{Damage, damage_of, scan_prefix};

impl Inspector<'_, '_> {
    /// Returns the snapshots whose records can be decoded.
    pub(super) fn records(&mut self, timeline: &Timeline<'_>) -> Result<Snapshots> {
        let (state, prefix) = (timeline.state, timeline.prefix());
        let report = &mut |text: String| self.problem(Subject::Records, format!("{prefix}{text}"));
        let head = damage_of(history::head(state))?.unwrap_or_else(|Damage(text)| {
            report(text);
            None
        });
        if timeline.branch.is_some() != head.is_some_and(|head| head.is_branch) {
            report("the history head is missing or of the wrong kind".into());
        }
        let snapshots = check_snapshots(state, head.unwrap_or_default(), report)?;
        each(state, SCHEDULE, report, |key, value| {
            let [dir] = history_keys::numbers(key)?;
            let (schedule, _) = Schedule::decode(value)?;
            require(schedule.every_secs > 0 && head.is_some(), || format!("the schedule of directory {dir} is invalid"))
        })?;
        check_saved(state, head.unwrap_or_default(), report)?;
        // The names of a branch are checked with its directories.
        if timeline.branch.is_none() {
            check_index(state, head.unwrap_or_default().names, report)?;
        }
        Ok(snapshots)
    }
}

fn check_snapshots(state: &dyn MetaRead, head: HistoryHead, report: &mut dyn FnMut(String)) -> Result<Snapshots> {
    let (mut snapshots, mut names, mut homes) = (Snapshots::new(), BTreeSet::new(), BTreeSet::new());
    each(state, SNAPSHOT, report, |key, value| {
        let snapshot = parse_snapshot(key, value).ok_or_else(|| problem("the record of a snapshot is unreadable"))?;
        let (point, title) = (snapshot.point, format!("snapshot {:?}", snapshot.name));
        let name = history_keys::snapshot_name(snapshot.name.as_bytes());
        let home = history_keys::key(SNAPSHOT_HOME, &[snapshot.home.0, point.id.0]);
        let is_shown = snapshot.kind != SnapshotKind::Internal;
        names.insert(name.clone());
        homes.extend(is_shown.then(|| home.clone()));
        snapshots.insert(point.id, snapshot);
        let is_covered = point.id <= head.epoch && point.usage.next_ino <= head.first_new_ino;
        require(is_covered && head.names != NameIndex::Off, || format!("{title}: is newer than the history head"))?;
        let is_named = state.get(Table::Sys, &name)? == Some(model::encode(&point.id)?);
        require(is_named, || format!("{title}: cannot be found by its name"))?;
        require(!is_shown || state.get(Table::Sys, &home)?.is_some(), || format!("{title}: is missing from .snapshots"))
    })?;
    if head.snapshots as usize != snapshots.len() {
        report(format!("the history head counts {} snapshots, but there are {}", head.snapshots, snapshots.len()));
    }
    for (prefix, expected) in [(SNAPSHOT_NAME, names), (SNAPSHOT_HOME, homes)] {
        each(state, prefix, report, |key, _| {
            require(expected.contains(key), || "a name or directory lists a snapshot that does not exist".into())
        })?;
    }
    Ok(snapshots)
}

fn check_saved(state: &dyn MetaRead, head: HistoryHead, report: &mut dyn FnMut(String)) -> Result<()> {
    each(state, SAVED, report, |saved, record| {
        let (table, key, epoch) = validate_saved(saved, record)?;
        require(epoch <= head.epoch, || format!("a value was saved for snapshot {}, which is yet to come", epoch.0))?;
        let is_listed = match history_keys::change(table, key, epoch) {
            Some(change) => state.get(Table::Sys, &change)?.is_some(),
            None => true,
        };
        require(is_listed, || format!("a saved {} is missing from the changes of snapshot {}", table.name(), epoch.0))
    })?;
    each(state, CHANGE, report, |change, _| {
        let ([epoch], (table, key)) = (history_keys::numbers(change)?, history_keys::parse_inner(change)?);
        let is_saved = state.get(Table::Sys, &history_keys::saved(table, key, SnapshotId(epoch)))?.is_some();
        require(is_saved, || format!("the changes of snapshot {epoch} list a {} that was not saved", table.name()))
    })
}

fn check_index(state: &dyn MetaRead, index: NameIndex, report: &mut dyn FnMut(String)) -> Result<()> {
    each(state, NAME, report, |key, name| {
        let [ino, parent, position] = history_keys::numbers(key)?;
        let entry = state.get(Table::Dentry, &keys::pair(parent, position))?;
        let entry = entry.as_ref().and_then(|entry| Dentry::decode(entry).ok());
        require(index != NameIndex::Off && entry.is_some_and(|entry| entry.ino.0 == ino && entry.name == name), || {
            format!("the name index has a name for inode {ino} that directory {parent} does not have")
        })
    })?;
    let end = match index {
        NameIndex::Off => return Ok(()),
        NameIndex::Building(dir, position) => keys::dentry(dir, position),
        NameIndex::Complete => keys::ino(Ino(u64::MAX)),
    };
    state.try_scan(Table::Dentry, &[], &end, &mut |key, value| {
        if let (Ok((parent, position)), Ok(entry)) = (keys::parse_pair(key), model::decode::<Dentry>("dentry", value))
            && state.get(Table::Sys, &history_keys::key(NAME, &[entry.ino.0, parent, position]))?.is_none()
        {
            report(format!("the name index lacks {:?} in directory {parent}", String::from_utf8_lossy(&entry.name)));
        }
        Ok(ControlFlow::Continue(()))
    })
}

/// Checks that a saved value can be decoded, and returns the parts of its key.
pub(in crate::fsck) fn validate_saved<'k>(saved: &'k [u8], record: &[u8]) -> Result<(Table, &'k [u8], SnapshotId)> {
    let (table, key, epoch) = history_keys::parse_saved(saved)?;
    let is_valid = history_keys::owner(table, key).is_some() && epoch.0 > 0;
    require(is_valid, || "a saved value has an invalid key".into())?;
    validate(table, key, record).map(|()| (table, key, epoch))
}

/// Checks that a record of a branch's overlay can be decoded.
pub(in crate::fsck) fn validate_overlay(stored: &[u8], record: &[u8]) -> Result<()> {
    history_keys::parse_inner(stored).and_then(|(table, key)| validate(table, key, record))
}

fn validate(table: Table, key: &[u8], record: &[u8]) -> Result<()> {
    match table {
        Table::Inode | Table::Symlink | Table::Orphan => drop(keys::parse_one(key)?),
        Table::Dentry | Table::Extent => drop(keys::parse_pair(key)?),
        Table::Xattr => drop(keys::parse_xattr_name(key)?),
        Table::Blob | Table::BlobRef => return Err(problem("it has a blob record of its own")),
        Table::Sys => {}
    }
    let Some(value) = record.get(1..) else { return Ok(()) };
    match table {
        Table::Inode => model::decode::<Inode>("inode", value).map(drop),
        Table::Dentry => model::decode::<Dentry>("dentry", value).map(drop),
        Table::Extent => {
            let extent = model::decode::<Extent>("extent", value)?;
            let is_valid = (1..=model::MAX_FILE_BYTES).contains(&extent.len) && extent.blob_offset < 1 << 63;
            require(is_valid, || format!("an extent has an invalid range of {} bytes", extent.len))
        }
        Table::Sys if key == Usage::KEY.as_bytes() => model::decode::<Usage>("usage", value).map(drop),
        _ => Ok(()),
    }
}

/// Visits the records of one kind, and reports each damage that `visit` returns.
fn each(
    state: &dyn MetaRead,
    kind: u8,
    report: &mut dyn FnMut(String),
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    scan_prefix(state, &[kind], |key, value| {
        damage_of(visit(key, value))?.unwrap_or_else(|Damage(text)| report(text));
        Ok(())
    })
}

/// Fails with a description of damage unless `condition` holds.
fn require(condition: bool, text: impl FnOnce() -> String) -> Result<()> {
    if condition { Ok(()) } else { Err(Error::Corrupt(text())) }
}

fn problem(text: impl Into<String>) -> Error {
    Error::Corrupt(text.into())
}
