//! What merges, restores and undos share when they apply a patch: its checks, and the snapshot before it.

use nexus_errors::error;
use nexus_kernel::command::Patch;
use nexus_kernel::model::SnapshotKind;
use nexus_kernel::util::progress;
use nexus_kernel::{Error as KernelError, Ino};

use super::attempt::Attempt;
use crate::catalog::Timeline;
use crate::changes::path;
use crate::changes::plan::Plan;
use crate::error::{Error, Result};
use crate::manager::{SnapshotManager, expiring};
use crate::names;

/// How long a merge without conflicts can be undone. Such merges are frequent, and each snapshot holds old content.
const CLEAN_MERGE_KEEP_SECS: u64 = 24 * 60 * 60;

/// What a patch's own snapshot precedes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Before {
    /// A restore or an undo.
    Restore,
    /// A merge that resolves or marks conflicts.
    Discarding,
    /// Any other merge.
    CleanMerge,
}

/// Applies a patch that first takes a snapshot of `home`, and returns the snapshot's name.
pub(super) fn apply_with_snapshot(
    manager: &SnapshotManager,
    timeline: &Timeline,
    home: Ino,
    what: Before,
    patch: Patch,
) -> Attempt<String> {
    let catalog = &manager.catalog;
    let prefix = if what == Before::Restore { "before-restore-" } else { "before-merge-" };
    let name = names::from_time(catalog, prefix, timeline.zone.now())?;
    let before = catalog.describe(timeline, home, name.clone(), SnapshotKind::BeforeRestore)?;
    let before = if what == Before::CleanMerge { expiring(before, CLEAN_MERGE_KEEP_SECS) } else { before };
    match manager.apply(timeline, Patch { snapshot: Some(before), ..patch }) {
        // Another member has taken the name.
        Err(KernelError::Exists) => return Err(KernelError::Conflict.into()),
        Err(error @ KernelError::TooManyLinks) => return Err(catalog.snapshot_error(&name, error).into()),
        applied => applied?,
    }
    progress::commit();
    Ok(name)
}

/// Fails if a plan moves or removes a directory above a mount point.
pub(crate) fn check_mount_points(plan: &Plan<'_>) -> Result<()> {
    plan.displaced_mount_point().map_or(Ok(()), |mount_point| {
        let subject = format!("path {}", path::quoted(&path::reported(mount_point)));
        let problem = error!(
            Busy,
            "a zone, bucket or branch is mounted there, and a directory above it would be moved or \
             removed"
        )
        .hint("unmount it, or name the other paths");
        Err(Error::refused(subject, problem))
    })
}
