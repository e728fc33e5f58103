//! The snapshots and branches of a volume in this process.

use std::io;
use std::path::Path;

use nexus_history::{DiffRequest, MergeOptions, MergeReport, PathChange, PathFilter, RestoreReport, TypedNote};
use nexus_kernel::Timestamp;
use nexus_kernel::model::SnapshotKind;

use super::{Change, Changes, History, Saved};
use crate::api::Fs;
use crate::api::metadata::system_time;
use crate::volume::Volume;

impl History for Volume {
    fn create_snapshot(&self, fs: &Fs, dir: &Path, name: &str) -> io::Result<()> {
        Ok(self.snapshots().create(fs.hold_dir(dir)?.id, Some(name)).map(drop)?)
    }

    fn list_snapshots(&self) -> io::Result<Vec<Saved>> {
        let visible = self
            .snapshots()
            .list(false)?
            .into_iter()
            .filter(|one| !matches!(one.kind, SnapshotKind::Internal | SnapshotKind::Versions));
        visible.map(|one| saved(one.name, one.created)).collect()
    }

    fn restore_snapshot(&self, name: &str) -> io::Result<RestoreReport> {
        #[cfg(feature = "services")]
        self.check_restore(&nexus_services::Caller::OWNER, &name.into(), None)
            .map_err(crate::api::principal::convert)?;
        Ok(self.snapshots().restore(&name.into(), None)?)
    }

    fn remove_snapshot(&self, name: &str) -> io::Result<()> {
        Ok(self.snapshots().remove(&name.into(), false)?)
    }

    fn create_branch(&self, fs: &Fs, dir: &Path, name: &str) -> io::Result<()> {
        Ok(self.snapshots().create_branch(Some(fs.hold_dir(dir)?.id), name, None).map(drop)?)
    }

    fn list_branches(&self) -> io::Result<Vec<Saved>> {
        self.snapshots().branches()?.into_iter().map(|one| saved(one.name, one.created)).collect()
    }

    fn remove_branch(&self, name: &str) -> io::Result<()> {
        Ok(self.snapshots().remove_branch(name)?)
    }

    fn diff(&self, name: &str, filter: &PathFilter) -> io::Result<Changes> {
        let diff = self.snapshots().diff(&DiffRequest { from: name.into(), to: None, filter: filter.clone() })?;
        Ok(Changes { changes: convert(diff.changes), left_out: diff.left_out, ..Changes::default() })
    }

    fn merge(&self, branch: &str, options: &MergeOptions) -> io::Result<Changes> {
        let MergeReport { changes, conflicts, left_out, marked, undo, notes, typed_notes, .. } =
            self.snapshots().merge(branch, options)?;
        let typed_notes = TypedNote::of_all(&notes, &typed_notes);
        Ok(Changes { changes: convert(changes), conflicts, left_out, marked, undo, notes, typed_notes })
    }
}

fn saved(name: String, created: Timestamp) -> io::Result<Saved> {
    Ok(Saved { name, created: system_time(created)? })
}

fn convert(changes: Vec<PathChange>) -> Vec<Change> {
    changes.into_iter().map(|PathChange { status, path, old_path, .. }| Change { status, path, old_path }).collect()
}
