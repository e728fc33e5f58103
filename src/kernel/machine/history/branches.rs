//! Applies commands on the branches that a zone stores, and pins the content that they have written.

use std::ops::ControlFlow;

use smallvec::SmallVec;

use super::{pins, update_head};
use crate::command::BranchWrite;
use crate::error::{Error, Result};
use crate::ids::BranchId;
use crate::machine::txn::Txn;
use crate::model::history_keys::{self as keys, BRANCH, HEAD, OVERLAY, SAVED};
use crate::model::{self, Branch, BranchRole, Extent, HistoryHead, NameIndex};
use crate::ports::metastore::{Key, MetaRead, Table};
use crate::query::history::branch;

/// Returns the extent that an overlay record pins: a live or saved extent of a branch, unless it is inherited.
pub fn pinned_extent(table: Table, key: &[u8], record: &[u8]) -> Result<Option<Extent>> {
    let value = match table {
        Table::Extent => record.get(1..),
        Table::Sys if key.starts_with(&[SAVED, Table::Extent as u8]) => record.get(2..),
        _ => None,
    };
    let extent = value.map(|value| model::decode::<Extent>("extent", value)).transpose()?;
    Ok(extent.filter(|extent| extent.blob.is_some() && !extent.is_inherited()))
}

pub(super) fn put(txn: &mut Txn<'_>, new: &Branch) -> Result<()> {
    match branch(txn, new.id)? {
        Some(old) if old.role == BranchRole::Removed => return Err(Error::Stale),
        Some(_) => {}
        None => {
            update_head(txn, |_| {})?;
            // The base supplies the names of the files that the branch has not changed.
            let head = HistoryHead { names: NameIndex::Complete, is_branch: true, ..HistoryHead::default() };
            txn.put(Table::Sys, keys::overlay(new.id, Table::Sys, &[HEAD]), keys::wrap(Some(&model::encode(&head)?)));
        }
    }
    txn.put(Table::Sys, keys::key(BRANCH, &[new.id.0]), model::encode(new)?);
    Ok(())
}

pub(super) fn write(txn: &mut Txn<'_>, write: &BranchWrite) -> Result<()> {
    for piece in &write.pieces {
        txn.register_blob(&Extent { len: piece.len, blob: piece.blob, blob_offset: piece.blob_offset }, write.store)?;
    }
    let mut released = SmallVec::<Extent, 2>::new();
    for (table, key, record) in &write.records {
        let table = keys::table(*table)?;
        let stored = keys::overlay(write.id, table, key);
        if table == Table::Extent || table == Table::Sys && key.starts_with(&[SAVED, Table::Extent as u8]) {
            let pinned = |record: Option<&[u8]>| record.map_or(Ok(None), |record| pinned_extent(table, key, record));
            match (pinned(txn.get(Table::Sys, &stored)?.as_deref())?, pinned(record.as_deref())?) {
                (Some(old), Some(new)) if new.len >= old.len && new.part(0, old.len) == old => {
                    pins::pin(txn, new.part(old.len, new.len - old.len))?;
                }
                (old, new) => {
                    new.map_or(Ok(()), |new| pins::pin(txn, new))?;
                    released.extend(old);
                }
            }
        }
        match record {
            Some(record) => txn.put(Table::Sys, stored, record.clone()),
            None => txn.delete(Table::Sys, stored),
        }
    }
    // Last, because a pin that is dropped forgets where compaction has moved its bytes.
    released.into_iter().try_for_each(|extent| pins::unpin(txn, extent))?;
    if write.next_ino > txn.usage()?.next_ino {
        txn.usage_mut()?.next_ino = write.next_ino;
    }
    Ok(())
}

/// Deletes records of a removed branch, and returns whether more remain.
pub(super) fn sweep(txn: &mut Txn<'_>, id: BranchId, budget: u32) -> Result<bool> {
    match branch(txn, id)? {
        None => return Ok(false),
        Some(found) if found.role != BranchRole::Removed => return Err(Error::Busy),
        Some(_) => {}
    }
    let ((start, end), mut found) = (keys::range(OVERLAY, &[id.0]), Vec::new());
    txn.try_scan(Table::Sys, &start, &end, &mut |stored, record| {
        let (table, key) = keys::parse_inner(stored)?;
        found.push((Key::from(stored), pinned_extent(table, key, record)?));
        Ok(if found.len() < budget as usize { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    let more = found.len() >= budget as usize;
    for (stored, extent) in found {
        txn.delete(Table::Sys, stored);
        extent.map_or(Ok(()), |extent| pins::unpin(txn, extent))?;
    }
    if !more {
        txn.delete(Table::Sys, keys::key(BRANCH, &[id.0]));
    }
    Ok(more)
}
