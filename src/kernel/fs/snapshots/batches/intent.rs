//! [`Intent`]: the batches of a patch as `sys` records of its zone, and a cursor that says how many have been applied.
//!
//! The command that creates the cursor is the commit, and each batch moves it in the command that applies it. The log
//! keeps a prefix of the commands, so after any crash the cursor is exact. Batches without a cursor are leftovers.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::ops::ControlFlow;
use std::time::Duration;

use super::flush_if_behind;
use crate::command::{Command, HistoryOp, Patch, RecordChange};
use crate::error::{Error, Result};
use crate::model;
use crate::ports::metastore::Table;
use crate::ports::zone::Zone;
use crate::query::history::read;
use crate::query::scan::pages_between;
use crate::util::failpoint;

/// Starts the keys: `intent/ID` for the cursor, and `intent/ID/BATCH/PART` for the encoded batches.
const PREFIX: &str = "intent/";
/// The number of hexadecimal digits of an id.
const ID_DIGITS: usize = 16;
/// The most bytes of a batch in one record.
const PART_BYTES: usize = 128 << 10;
/// How often a batch that found the disk full is tried again.
const NO_SPACE_PAUSE: Duration = Duration::from_millis(500);

/// A patch that has committed.
pub(crate) struct Intent<'a> {
    zone: &'a dyn Zone,
    /// The key of the cursor.
    key: String,
}

impl<'a> Intent<'a> {
    /// Stores the batches of `whole`, and commits: takes its snapshot and completes its job.
    pub(super) fn commit(
        zone: &'a dyn Zone,
        whole: &Patch,
        batches: impl Iterator<Item = Result<Patch>>,
    ) -> Result<Intent<'a>> {
        let intent = Intent { zone, key: format!("{PREFIX}{:0ID_DIGITS$x}", RandomState::new().hash_one(0)) };
        let start = Patch {
            snapshot: whole.snapshot.clone(),
            source: whole.source,
            completes: whole.completes,
            now: whole.now,
            ..Patch::default()
        };
        match intent.store(batches).and_then(|()| intent.apply(start, None, 0)) {
            Ok(()) => Ok(intent),
            Err(error) => {
                // What stays is deleted when the zone is opened again.
                let _ = intent.delete_all(&intent.key);
                Err(error)
            }
        }
    }

    fn store(&self, batches: impl Iterator<Item = Result<Patch>>) -> Result<()> {
        for (number, batch) in batches.enumerate() {
            for (part, bytes) in model::encode(&batch?)?.chunks(PART_BYTES).enumerate() {
                let key = format!("{}{part:08x}", self.batch_prefix(number));
                self.zone.propose(&Command::SetSys { key, value: Some(bytes.to_vec()) })?;
            }
            failpoint::reach("patch.stored");
            flush_if_behind(self.zone);
        }
        Ok(())
    }

    /// Applies the remaining batches. A full disk only delays that, since the tree must not be used half changed, and
    /// files outside it can be deleted meanwhile.
    pub(super) fn finish_waiting_for_space(&self, advance: &mut dyn FnMut(usize)) -> Result<()> {
        loop {
            match self.finish(advance) {
                Err(Error::NoSpace | Error::QuotaExceeded) => std::thread::sleep(NO_SPACE_PAUSE),
                Err(Error::Io(why) | Error::Unavailable(why)) => {
                    return Err(Error::Unavailable(format!(
                        "{why}; the change has been committed, and the next mount of the volume finishes it"
                    )));
                }
                finished => return finished,
            }
        }
    }

    /// Applies the remaining batches and deletes the records. `advance` gets the number of batches that are done.
    fn finish(&self, advance: &mut dyn FnMut(usize)) -> Result<()> {
        let cursor = read(self.zone, |state| state.get(Table::Sys, self.key.as_bytes()))?;
        let mut next = cursor.map(|cursor| model::decode::<usize>("intent", &cursor)).transpose()?;
        while let Some(number) = next
            && let Some(batch) = self.load(number)?
        {
            match self.apply(batch, Some(number), number + 1) {
                Err(error @ (Error::Conflict | Error::Stale | Error::Invalid | Error::NotPermitted)) => {
                    // Only a repair, or a release that knows no intents, can have changed the tree.
                    tracing::error!("a merge, restore or undo is incomplete, so run it again: batch {number}: {error}");
                    return self.delete_all(&self.key).and(Err(Error::Conflict));
                }
                applied => applied?,
            }
            failpoint::reach("patch.applied");
            self.delete_all(&self.batch_prefix(number))?;
            advance(number + 1);
            flush_if_behind(self.zone);
            next = Some(number + 1);
        }
        self.delete_all(&self.key)
    }

    /// Applies a patch and moves the cursor, in one command. Quotas do not refuse it.
    fn apply(&self, patch: Patch, from: Option<usize>, to: usize) -> Result<()> {
        let encode = |number: usize| model::encode(&number).map(Vec::from);
        let cursor =
            RecordChange { key: self.key.clone(), expect: from.map(encode).transpose()?, value: Some(encode(to)?) };
        self.zone.propose_large(&HistoryOp::PatchWithRecords { patch, records: vec![cursor] }.into()).map(drop)
    }

    fn batch_prefix(&self, number: usize) -> String {
        format!("{}/{number:08x}/", self.key)
    }

    fn load(&self, number: usize) -> Result<Option<Patch>> {
        let mut bytes = Vec::new();
        visit_records(self.zone, &self.batch_prefix(number), &mut |_, part| bytes.extend_from_slice(part))?;
        (!bytes.is_empty()).then(|| model::decode("batch of a patch", &bytes)).transpose()
    }

    /// Deletes records in the order of their keys, so the cursor goes before any batch.
    fn delete_all(&self, prefix: &str) -> Result<()> {
        let mut keys = Vec::new();
        visit_records(self.zone, prefix, &mut |key, _| keys.push(key.to_owned()))?;
        keys.into_iter().try_for_each(|key| self.zone.propose(&Command::SetSys { key, value: None }).map(drop))
    }
}

/// Finishes the patches that had committed when a zone or branch was last used, and discards those that had not. Call it
/// before anything else uses the zone, above all before orphans and snapshots are freed, which may hold their content.
pub fn finish_interrupted_patches(zone: &dyn Zone) -> Result<()> {
    let mut keys = BTreeSet::new();
    visit_records(zone, PREFIX, &mut |key, _| keys.extend(key.get(..PREFIX.len() + ID_DIGITS).map(str::to_owned)))?;
    for key in keys {
        tracing::info!("finishing or discarding a merge, restore or undo that was interrupted");
        match (Intent { zone, key }).finish(&mut |_| ()) {
            // The first has been logged, and the second is a zone that is only being checked.
            Err(Error::Conflict | Error::ReadOnly) => {}
            finished => finished?,
        }
    }
    Ok(())
}

fn visit_records(zone: &dyn Zone, prefix: &str, visit: &mut dyn FnMut(&str, &[u8])) -> Result<()> {
    let end = [prefix.as_bytes(), &[u8::MAX]].concat();
    pages_between(zone, Table::Sys, prefix.into(), &end, &mut |key, value| {
        visit(&String::from_utf8_lossy(key), value);
        Ok(ControlFlow::Continue(()))
    })
}
