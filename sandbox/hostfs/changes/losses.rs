//! Lists a run's edits for the search for work that it has destroyed.

use std::collections::{BTreeSet, HashMap};

use nexus_history::rules::MAX_TEXT_BYTES;
use nexus_history::rules::undo::{Edit, EditedFile, Loss, Saved, find_losses};
use nexus_kernel::Result;

use super::run_steps::RunVersions;
use crate::disk::OwnerAccess;
use crate::record::{Record, Version, own_blob};
use crate::recorder::Recorder;
use crate::scopes::Scopes;

/// The paths that the run has changed since a checkpoint, and those from which it has renamed files to them.
fn paths_to_examine(record: &Record, since: u32) -> BTreeSet<&Vec<u8>> {
    let mut waiting = Vec::new();
    // A rename keeps the blob.
    let mut earlier_names = HashMap::<_, Vec<_>>::new();
    for (path, intervals) in &record.paths {
        if intervals.last().is_some_and(|last| last.checkpoint >= since) {
            waiting.push(path);
            continue;
        }
        for blob in intervals.iter().filter_map(|one| own_blob(one.found.as_ref())) {
            earlier_names.entry(blob).or_default().push(path);
        }
    }
    let mut paths = BTreeSet::new();
    while let Some(path) = waiting.pop() {
        paths.insert(path);
        for blob in record.paths.get(path).into_iter().flatten().filter_map(|one| own_blob(one.left.as_ref())) {
            waiting.extend(earlier_names.remove(&blob).unwrap_or_default());
        }
    }
    paths
}

/// Returns the work of others that a run has destroyed since one of its checkpoints, and that is still gone.
pub fn losses(run: &Recorder, since: u32) -> Result<Vec<Loss>> {
    let _access = OwnerAccess::begin();
    let mut recording = run.lock();
    recording.settle_all()?;
    let record = recording.record();
    let tree = &run.tree;
    let versions = &RunVersions::new(tree, &run.store, record);
    let saved = |path, version: &Option<Version>| {
        let version = version.clone().filter(|version| version.stored().is_some())?;
        let mtime = version.mtime;
        Some(Saved { mtime, read: Box::new(move || versions.file(path, &version).ok()?.bytes(MAX_TEXT_BYTES)) })
    };
    let mut scopes = Scopes::of_project(&tree.project())?;
    let mut files = Vec::new();
    let examined = paths_to_examine(record, since);
    for (path, intervals) in &record.paths {
        if !examined.contains(path) || !scopes.of(tree, path, false)?.is_selected() {
            continue;
        }
        let mut edits = Vec::new();
        for one in intervals.iter().filter(|one| !one.is_revert && !one.is_mixed) {
            edits.push(Edit { point: one.checkpoint, found: saved(path, &one.found), left: saved(path, &one.left) });
        }
        files.push(EditedFile { path: path.clone(), edits });
    }
    Ok(find_losses(tree, files, record.started, since, &|path| tree.work_tree_of(path)))
}
