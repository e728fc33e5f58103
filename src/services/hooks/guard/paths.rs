//! Finds the paths of the files that an operation names by id.

use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::FileId;

use crate::error::Result;
use crate::hooks::Hooks;
use crate::host::join;
use crate::namespaces::{ViewSession, Viewpoint};
use crate::principal::Principal;

/// Returns all paths of a file from the volume's root. In a branch, they are those that a merge would give it.
pub(super) fn of(hooks: &Hooks, session: Option<&ViewSession>, file: FileId) -> Result<Vec<PathBuf>> {
    let Some(session) = session else { return of_owner(hooks, file) };
    let paths = session.viewpoint()?.paths(file)?;
    // A view opens a file that has just lost its last name.
    Ok(if paths.is_empty() { Vec::from_iter(session.recent_place(file).map(|place| place.path())) } else { paths })
}

/// The owner's files have no paths in snapshots and attached buckets.
fn of_owner(hooks: &Hooks, file: FileId) -> Result<Vec<PathBuf>> {
    let parts = &hooks.parts;
    if !parts.tree.fs().router().is_view(file.zone()) {
        return match hooks.guards.whole_tree.get() {
            Some(viewpoint) => viewpoint.paths(file),
            None => {
                let viewpoint = Arc::new(parts.namespaces.viewpoint(&Principal::Owner)?);
                hooks.guards.whole_tree.get_or_init(|| viewpoint).paths(file)
            }
        };
    }
    let Some((name, _)) = parts.host.describe_branch(file.zone()) else { return Ok(Vec::new()) };
    let branch = parts.host.open_branch(&name)?;
    let Some(top) = of_owner(hooks, branch.home)?.pop() else { return Ok(Vec::new()) };
    let inside = Viewpoint::unlimited(parts.tree.with_branch(FileId::ROOT, branch.root)).paths(file)?;
    Ok(inside.iter().map(|path| join(&top, path.as_os_str().as_encoded_bytes())).collect())
}
