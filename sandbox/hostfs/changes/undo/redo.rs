//! Takes back an undo, and gives the run's record its steps again.
//!
//! The files change by a three-way undo of the undo's own record. The run's journal then gets one entry, which cancels
//! those that the undo wrote there. To the run, the two are changes of others that add up to nothing.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use nexus_kernel::Result;

use super::{UndoOutcome, UndoRequest, take_back_undo};
use crate::changes::file::Source;
use crate::changes::run_steps::RunVersions;
use crate::disk::OwnerAccess;
use crate::disk::Syncer;
use crate::record::{Entry, Room};
use crate::recorder::{Recorder, Recording};

/// Takes back the undo that wrote `entries` of the journal of `run`. If that is still running, its changes wait meanwhile.
/// The entries are cancelled only if no path is kept.
pub fn redo(
    run: &Recorder,
    undo: &Recorder,
    entries: RangeInclusive<u64>,
    request: &UndoRequest<'_>,
) -> Result<UndoOutcome> {
    let _access = OwnerAccess::begin();
    let mut recording = run.lock();
    recording.settle_all()?;
    if request.dry_run {
        return take_back_undo(undo, request);
    }
    save_released_blobs(&recording, undo, &entries)?;
    let outcome = take_back_undo(undo, request)?;
    if outcome.kept.is_empty() && outcome.failures.is_empty() && outcome.open_database.is_none() {
        recording.append(Entry::Redone(entries))?;
    }
    Ok(outcome)
}

/// Saves the versions again that the undo has moved from the run's store into the tree, as it left them.
fn save_released_blobs(run: &Recording<'_>, undo: &Recorder, entries: &RangeInclusive<u64>) -> Result<()> {
    let mut missing = HashMap::<_, Vec<_>>::new();
    for (entry, released) in &run.record().released {
        if entries.contains(entry) && run.store.status(released.blob).is_none() {
            missing.entry(released.number).or_default().push(released.blob);
        }
    }
    let of_undo = undo.lock();
    let versions = RunVersions::new(&undo.tree, &undo.store, of_undo.record());
    for (path, intervals) in &of_undo.record().paths {
        for left in intervals.iter().filter_map(|one| one.left.as_ref()) {
            let Some(number) = left.stored().map(|stored| stored.number) else { continue };
            let Some(blobs) = missing.get(&number) else { continue };
            // The undo may have moved its directory afterwards.
            let moved = of_undo.record().moves.iter().find_map(|moved| moved.paths.apply(path));
            let file = versions.file(moved.as_ref().unwrap_or(path), left)?;
            if !matches!(file.source, Source::None) {
                for blob in blobs {
                    run.store.copy(*blob, &file.source.open()?, Room::Needed)?;
                }
                missing.remove(&number);
            }
        }
    }
    run.store.sync(&Syncer::default())
}
