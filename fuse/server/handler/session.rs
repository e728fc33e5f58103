//! Opens the session of an admitted client.

use std::path::Path;

use nexus_kernel::Error;
use nexus_remote::{Export, Refusal};
use nexus_services::View;

use crate::exports::{OwnTree, find_root};
use crate::front_end::Mounts;
use crate::gate;

/// Builds what the session of a client sees of `dir`: the whole tree, or `view`.
pub(super) fn export(mounts: &dyn Mounts, view: Option<&View>, dir: &Path, read_only: bool) -> Result<Export, Refusal> {
    let _no_restart = gate::enter().ok_or_else(|| Refusal::Unavailable(gate::restarting().to_string()))?;
    let exports = mounts.exports();
    let OwnTree { fs, table } = exports.own_tree(view);
    mounts.configure(&fs);
    fs.set_mount_read_only(read_only);
    let wrap = |dir| match view {
        Some(view) => {
            view.wrap(table.clone(), dir).map(|(tree, _)| tree).map_err(|error| Refusal::Denied(error.to_string()))
        }
        None => Ok(exports.guard(table.clone())),
    };
    // Through the view, so that a hidden directory looks like a missing one.
    let root = find_root(&*wrap(Path::new("/"))?, dir).map_err(|error| {
        let message = format!("subdir={}: {error}; the directory must exist in the volume", dir.display());
        if matches!(error, Error::Unavailable(_)) { Refusal::Unavailable(message) } else { Refusal::Denied(message) }
    })?;
    let mut guard = exports.add_session(table.clone(), root);
    let tree = wrap(dir)?;
    guard.coherence = Some(mounts.add_session(dir).map_err(|error| Refusal::Unavailable(error.to_string()))?);
    Ok(Export { fs: tree, volume: fs, root, guard: Box::new(guard) })
}
