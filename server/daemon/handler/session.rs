//! Opens the session of an admitted client.

use std::path::{Path, PathBuf};

use nexus_kernel::fs::SavedMount;
use nexus_kernel::{Error, FileId};
use nexus_remote::{Export, Refusal};
use nexus_services::{SavedView, View};
use serde::{Deserialize, Serialize};

use crate::exports::{OwnTree, find_below};
use crate::front_end::Mounts;
use crate::gate;

/// How a client has identified itself.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Origin {
    /// Over the network.
    Remote { token: String, source: String },
    /// Through a socket of this machine, perhaps asking to act as `principal`.
    Local { uid: u32, token: Option<String>, principal: Option<String> },
}

/// What a restart keeps of a client. The next release reads this, so new fields need defaults.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedLogin {
    pub origin: Origin,
    pub view: Option<SavedView>,
    pub mount: SavedMount,
}

impl SavedLogin {
    pub(super) fn encode(mounts: &dyn Mounts, origin: &Origin, export: &Export) -> Option<String> {
        let view = mounts.exports().view_of(&export.volume).map(|view| view.save());
        let mount = export.volume.handover().save_mount();
        serde_json::to_string(&SavedLogin { origin: origin.clone(), view, mount }).ok()
    }
}

/// The files of a session, and the directory at which its paths start.
#[derive(Clone, Copy)]
pub(super) enum Shown<'a> {
    /// All files, for the volume's owner.
    Whole { top: FileId },
    /// Those of a view. `top` is a path from the volume's root.
    View { view: &'a View, top: &'a Path },
}

/// Builds what the session of a client sees below `subdir`. With `saved`, it goes on after a restart.
pub(super) fn export(
    mounts: &dyn Mounts,
    shown: Shown<'_>,
    subdir: &Path,
    read_only: bool,
    saved: Option<&SavedLogin>,
) -> Result<Export, Refusal> {
    let enter = || gate::enter().ok_or_else(|| Refusal::Unavailable(gate::restarting().to_string()));
    let _no_restart = saved.is_none().then(enter).transpose()?;
    let exports = mounts.exports();
    let (view, top) = match shown {
        Shown::Whole { .. } => (None, Path::new("/")),
        Shown::View { view, top } => (Some(view), top),
    };
    let dir = &top.join(subdir.strip_prefix("/").unwrap_or(subdir)).components().collect::<PathBuf>();
    let own = exports.own_tree(view);
    let OwnTree { fs, table } = &own;
    mounts.configure(fs);
    fs.set_mount_read_only(read_only);
    saved.inspect(|saved| fs.handover().restore_mount(&saved.mount));
    if let Some((view, state)) = view.zip(saved.and_then(|saved| saved.view.as_ref())) {
        view.state().restore(state).map_err(|error| Refusal::Unavailable(error.to_string()))?;
    }
    let wrap = |dir| match shown {
        Shown::View { view, .. } => view.wrap(table.clone(), dir).map_err(|error| Refusal::Denied(error.to_string())),
        Shown::Whole { top } => Ok((exports.guard(table.clone()), top)),
    };
    let is_top = dir == top;
    let (all, top) = wrap(top)?;
    // Through the view, so that a hidden directory looks like a missing one.
    let root = find_below(&*all, top, subdir).map_err(|error| {
        let message = format!("subdir={}: {error}; the directory must exist in the volume", subdir.display());
        if matches!(error, Error::Unavailable(_)) { Refusal::Unavailable(message) } else { Refusal::Denied(message) }
    })?;
    let mut guard = exports.add_session(&own, root, view);
    // The overlay of a run can be made only once.
    let tree = if is_top { all } else { wrap(dir)?.0 };
    guard.coherence = Some(mounts.add_session(dir).map_err(|error| Refusal::Unavailable(error.to_string()))?);
    Ok(Export { fs: tree, volume: fs.clone(), root, guard: Box::new(guard) })
}
