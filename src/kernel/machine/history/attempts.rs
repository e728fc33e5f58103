//! Keeps the marks of jobs, which make a job's merge happen at most once.

use crate::error::{Error, Result};
use crate::machine::txn::Txn;
use crate::model::{self, Attempt, AttemptState};
use crate::ports::metastore::Table;
use crate::query::history::latest_attempt;

pub(super) fn raise(txn: &mut Txn<'_>, attempt: &Attempt) -> Result<()> {
    match latest_attempt(txn, attempt.job)? {
        Some(latest) if latest.state == AttemptState::Merged => Err(Error::Exists),
        Some(latest) if latest > *attempt => Err(Error::Conflict),
        _ => super::update_head(txn, |_| ()).and_then(|()| put(txn, attempt)),
    }
}

pub(super) fn complete(txn: &mut Txn<'_>, attempt: &Attempt) -> Result<()> {
    match latest_attempt(txn, attempt.job)? == Some(*attempt) && attempt.state == AttemptState::Running {
        true => put(txn, &Attempt { state: AttemptState::Merged, ..*attempt }),
        false => Err(Error::Conflict),
    }
}

pub(super) fn forget(txn: &mut Txn<'_>, jobs: &[u64]) {
    jobs.iter().for_each(|job| txn.delete(Table::Sys, Attempt::key(*job)));
}

fn put(txn: &mut Txn<'_>, attempt: &Attempt) -> Result<()> {
    txn.put(Table::Sys, Attempt::key(attempt.job), model::encode(attempt)?);
    Ok(())
}
