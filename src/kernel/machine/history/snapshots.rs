//! Applies commands on the records of snapshots and schedules.

use bytes::Bytes;

use super::{is_any_detached, update_head};
use crate::command::{NewSnapshot, SAFE_CHANGES_VERSION};
use crate::error::{Error, Result};
use crate::ids::{Ino, SnapshotId};
use crate::machine::journal::versions;
use crate::machine::txn::Txn;
use crate::model::history_keys::{self as keys, SCHEDULE, SNAPSHOT, SNAPSHOT_HOME};
use crate::model::{
    self, Hold, InodeFlags, MAX_SNAPSHOTS, Name, NameIndex, Retention, Schedule, Snapshot, SnapshotKind, SnapshotPoint,
};
use crate::ports::metastore::{MetaRead, Table};
use crate::query::history::{all_snapshots, snapshot};

/// Takes a snapshot of the state before the current command, whatever that has changed so far.
pub(in crate::machine) fn create(txn: &mut Txn<'_>, new: &NewSnapshot) -> Result<()> {
    Name::new(new.name.as_bytes())?;
    if txn.directory(new.dir)?.flags.has(InodeFlags::MOUNT) || is_any_detached(txn, [new.dir])? {
        return Err(Error::Remote);
    }
    if txn.get(Table::Sys, &keys::snapshot_name(new.name.as_bytes()))?.is_some() {
        return Err(Error::Exists);
    }
    let head = txn.head().unwrap_or_default();
    if head.snapshots >= MAX_SNAPSHOTS {
        return Err(Error::TooManyLinks);
    }
    let point = SnapshotPoint { id: SnapshotId(head.epoch.0 + 1), top: new.dir, usage: txn.before().usage()? };
    update_head(txn, |head| {
        (head.epoch, head.first_new_ino) = (point.id, point.usage.next_ino);
        head.snapshots += 1;
        if head.names == NameIndex::Off {
            head.names = NameIndex::Building(Ino(0), 0);
        }
    })?;
    let NewSnapshot { dir, name, kind, path, created, expires, hold } = new.clone();
    put(txn, &Snapshot { point, name, kind, home: dir, path, created, expires, holds: hold.into_iter().collect() })
}

pub(super) fn remove(txn: &mut Txn<'_>, id: SnapshotId, force: bool) -> Result<()> {
    let found = snapshot(txn, id)?.ok_or(Error::NotFound)?;
    if !found.holds.is_empty() && !force {
        return Err(Error::Busy);
    }
    delete(txn, &found);
    if found.kind == SnapshotKind::Run {
        versions::unwatch_if_unused(txn, found.home)?;
    }
    update_head(txn, |head| head.snapshots = head.snapshots.saturating_sub(1))
}

pub(super) fn set_hold(txn: &mut Txn<'_>, id: SnapshotId, hold: Hold, held: bool) -> Result<()> {
    let mut found = snapshot(txn, id)?.ok_or(Error::NotFound)?;
    found.holds.retain(|other| *other != hold);
    found.holds.extend(held.then_some(hold));
    if found.holds.is_empty() && found.kind == SnapshotKind::Internal {
        remove(txn, id, true)
    } else {
        put(txn, &found)
    }
}

pub(super) fn rehome(txn: &mut Txn<'_>, from: Ino, to: Ino) -> Result<()> {
    txn.directory(to)?;
    for found in all_snapshots(txn)?.into_iter().filter(|found| found.home == from) {
        delete(txn, &found);
        put(txn, &Snapshot { home: to, ..found })?;
    }
    versions::rehome(txn, from, to)?;
    let (old, new) = (keys::key(SCHEDULE, &[from.0]), keys::key(SCHEDULE, &[to.0]));
    if let Some(schedule) = txn.get(Table::Sys, &old)? {
        txn.delete(Table::Sys, old);
        if txn.get(Table::Sys, &new)?.is_none() {
            txn.put(Table::Sys, new, schedule);
        }
    }
    Ok(())
}

pub(super) fn set_schedule(txn: &mut Txn<'_>, dir: Ino, schedule: Option<&Schedule>) -> Result<()> {
    let key = keys::key(SCHEDULE, &[dir.0]);
    match schedule {
        None => txn.delete(Table::Sys, key),
        Some(schedule) if schedule.every_secs == 0 => return Err(Error::Invalid),
        Some(schedule) => {
            txn.directory(dir)?;
            update_head(txn, |_| {})?;
            txn.put(Table::Sys, key, model::encode(schedule)?);
        }
    }
    Ok(())
}

pub(super) fn set_schedule_with_retention(
    txn: &mut Txn<'_>,
    dir: Ino,
    schedule: &Schedule,
    retention: &Retention,
) -> Result<()> {
    set_schedule(txn, dir, Some(schedule))?;
    txn.put(Table::Sys, keys::key(SCHEDULE, &[dir.0]), model::encode(&(schedule, retention))?);
    txn.require_version(SAFE_CHANGES_VERSION)
}

fn put(txn: &mut Txn<'_>, snapshot: &Snapshot) -> Result<()> {
    let id = snapshot.point.id;
    txn.put(Table::Sys, keys::key(SNAPSHOT, &[id.0]), model::encode(snapshot)?);
    txn.put(Table::Sys, keys::snapshot_name(snapshot.name.as_bytes()), model::encode(&id)?);
    if snapshot.kind != SnapshotKind::Internal {
        txn.put(Table::Sys, keys::key(SNAPSHOT_HOME, &[snapshot.home.0, id.0]), Bytes::new());
    }
    Ok(())
}

fn delete(txn: &mut Txn<'_>, snapshot: &Snapshot) {
    let id = snapshot.point.id;
    txn.delete(Table::Sys, keys::key(SNAPSHOT, &[id.0]));
    txn.delete(Table::Sys, keys::snapshot_name(snapshot.name.as_bytes()));
    txn.delete(Table::Sys, keys::key(SNAPSHOT_HOME, &[snapshot.home.0, id.0]));
}
