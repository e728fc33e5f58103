//! Saves the values that a command replaces, maintains the name index, and deletes saved values.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{pins, update_head};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::machine::txn::Txn;
use crate::model::history_keys::{self, NAME};
use crate::model::{self, Dentry, NameIndex, keys};
use crate::ports::metastore::{Key, MetaRead, Table};

/// The tables that snapshots include, apart from the name index.
const VERSIONED: [Table; 5] = [Table::Inode, Table::Dentry, Table::Extent, Table::Symlink, Table::Xattr];

/// Saves the old value of every key that the command has changed so far, unless that was done earlier in the epoch.
pub(in crate::machine) fn save_old_values(txn: &mut Txn<'_>) -> Result<()> {
    let Some(head) = txn.head().filter(|head| head.snapshots > 0) else { return Ok(()) };
    for table in VERSIONED {
        for (key, new) in txn.written(table, &keys::ino(head.first_new_ino)) {
            let saved = history_keys::saved(table, &key, head.epoch);
            if txn.get(Table::Sys, &saved)?.is_none() {
                let old = txn.original(table, &key)?;
                if old != new {
                    save(txn, (table, &key), saved, old.as_deref())?;
                }
            }
        }
    }
    Ok(())
}

fn save(txn: &mut Txn<'_>, (table, key): (Table, &[u8]), saved: Key, old: Option<&[u8]>) -> Result<()> {
    txn.put(Table::Sys, saved, history_keys::wrap(old));
    if let Some(change) = txn.head().and_then(|head| history_keys::change(table, key, head.epoch)) {
        txn.put(Table::Sys, change, Bytes::new());
    }
    match old {
        Some(old) if table == Table::Extent && txn.counts_blobs() => pins::pin(txn, model::decode("extent", old)?),
        _ => Ok(()),
    }
}

/// Updates the name index for the directory entries that the command has changed.
pub(in crate::machine) fn index_changed_names(txn: &mut Txn<'_>) -> Result<()> {
    let Some(head) = txn.head().filter(|head| head.names != NameIndex::Off) else { return Ok(()) };
    for (key, new) in txn.written(Table::Dentry, &keys::ino(Ino(u64::MAX))) {
        let (parent, position) = keys::parse_pair(&key)?;
        let old = txn.original(Table::Dentry, &key)?.as_ref().map(Dentry::decode).transpose()?;
        let new = new.as_ref().map(Dentry::decode).transpose()?;
        let name =
            |entry: &Option<Dentry>, ino| entry.as_ref().filter(|entry| entry.ino == ino).map(|e| e.name.clone());
        for ino in old.iter().chain(&new).map(|entry| entry.ino) {
            let key = history_keys::key(NAME, &[ino.0, parent, position]);
            // The old value comes from the entry, because the index may not have reached it yet.
            if head.snapshots > 0 && ino < head.first_new_ino {
                let saved = history_keys::saved(Table::Sys, &key, head.epoch);
                if txn.get(Table::Sys, &saved)?.is_none() {
                    save(txn, (Table::Sys, &key), saved, name(&old, ino).as_deref())?;
                }
            }
            match name(&new, ino) {
                Some(name) => txn.put(Table::Sys, key, name),
                None => txn.delete(Table::Sys, key),
            }
        }
    }
    Ok(())
}

/// Adds existing entries to the name index, and returns whether more remain. It saves no history: an entry that has
/// changed since a snapshot has some already, and any other was the same in the snapshot.
pub(super) fn index_existing_names(txn: &mut Txn<'_>, budget: u32) -> Result<bool> {
    let Some(NameIndex::Building(dir, position)) = txn.head().map(|head| head.names) else { return Ok(false) };
    let (mut found, mut next) = (Vec::new(), NameIndex::Complete);
    txn.try_scan(Table::Dentry, &keys::dentry(dir, position), &keys::ino(Ino(u64::MAX)), &mut |key, value| {
        let (parent, position) = keys::parse_pair(key)?;
        if found.len() >= budget as usize {
            next = NameIndex::Building(Ino(parent), position);
            return Ok(ControlFlow::Break(()));
        }
        let entry: Dentry = model::decode("dentry", value)?;
        found.push((history_keys::key(NAME, &[entry.ino.0, parent, position]), entry.name));
        Ok(ControlFlow::Continue(()))
    })?;
    found.into_iter().for_each(|(key, name)| txn.put(Table::Sys, key, name));
    update_head(txn, |head| head.names = next)?;
    Ok(next != NameIndex::Complete)
}

pub(super) fn prune(txn: &mut Txn<'_>, saved_keys: &[Bytes]) -> Result<()> {
    for saved in saved_keys {
        let (table, key, epoch) = history_keys::parse_saved(saved).map_err(|_| Error::Invalid)?;
        let Some(record) = txn.get(Table::Sys, saved)? else { continue };
        txn.delete(Table::Sys, Key::from(&saved[..]));
        if let Some(change) = history_keys::change(table, key, epoch) {
            txn.delete(Table::Sys, change);
        }
        if let Some(old) = history_keys::unwrap(&record).filter(|_| table == Table::Extent && txn.counts_blobs()) {
            pins::unpin(txn, model::decode("extent", &old)?)?;
        }
    }
    Ok(())
}
