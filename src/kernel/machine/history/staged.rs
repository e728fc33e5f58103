//! Stores the parts of a command that is too large for one log record, and puts them together.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::command::{Command, HistoryOp, StagingId};
use crate::error::{Error, Result};
use crate::machine::txn::Txn;
use crate::model::history_keys::{self as keys, STAGED};
use crate::ports::metastore::{Key, MetaRead, Table};

pub(super) fn stage(txn: &mut Txn<'_>, id: StagingId, number: u64, bytes: &Bytes) {
    txn.put(Table::Sys, keys::key(STAGED, &[id.started_secs, id.nonce, number]), bytes.clone());
}

/// Deletes a staged command and returns it.
pub(super) fn take(txn: &mut Txn<'_>, id: StagingId) -> Result<HistoryOp> {
    match Command::decode(&discard(txn, id)?.ok_or(Error::Conflict)?) {
        Ok(Command::History(op)) if op.patch().is_some() || matches!(*op, HistoryOp::WriteBranch(_)) => Ok(*op),
        _ => Err(Error::Invalid),
    }
}

/// Deletes a staged command. Returns its bytes, unless they were already deleted in whole or in part.
pub(super) fn discard(txn: &mut Txn<'_>, id: StagingId) -> Result<Option<Vec<u8>>> {
    let (start, end) = keys::range(STAGED, &[id.started_secs, id.nonce]);
    let (mut bytes, mut parts, mut is_whole) = (Vec::new(), Vec::new(), true);
    txn.try_scan(Table::Sys, &start, &end, &mut |key, value| {
        let [_, _, number] = keys::numbers(key)?;
        is_whole &= number == parts.len() as u64;
        parts.push(Key::from(key));
        bytes.extend_from_slice(value);
        Ok(ControlFlow::Continue(()))
    })?;
    is_whole &= !parts.is_empty();
    parts.into_iter().for_each(|key| txn.delete(Table::Sys, key));
    Ok(is_whole.then_some(bytes))
}
