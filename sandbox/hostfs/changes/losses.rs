//! Lists a run's edits for the search for work that it has destroyed.

use nexus_history::rules::MAX_TEXT_BYTES;
use nexus_history::rules::undo::{Edit, EditedFile, Loss, Saved, find_losses};
use nexus_kernel::Result;

use super::run_steps::RunVersions;
use crate::disk::OwnerAccess;
use crate::record::Version;
use crate::recorder::Recorder;
use crate::scopes::Scopes;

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
    for (path, intervals) in &record.paths {
        let is_recent = intervals.last().is_some_and(|last| last.checkpoint >= since);
        if !is_recent || !scopes.of(tree, path, false)?.is_selected() {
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
