//! Plans the mounts that go over parts of the host: covers, which hide them, and overlays, which take their changes.

use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::mount_table::MountTable;
use crate::plan::{Plan, Step};
use crate::resolve::resolve_existing;
use crate::{Sandbox, resolve};

const SYSTEM_TREES: [&str; 14] = [
    "/bin",
    "/dev",
    "/etc",
    "/gnu",
    "/lib",
    "/lib32",
    "/lib64",
    "/nix",
    "/proc",
    "/sbin",
    "/snap",
    "/sys",
    "/usr",
    "/var/lib/flatpak",
];
/// Users have folders of their own in these.
const SYSTEM_DIRS: [&str; 7] = ["/", "/opt", "/run", "/tmp", "/var", "/var/lib", "/var/tmp"];

/// A directory of the host whose changes go elsewhere.
#[derive(Clone, Debug)]
pub struct Overlay {
    /// Canonical, and without a mount point beneath it.
    pub dir: PathBuf,
    /// A directory that no other sandbox is using. It is created if it is missing.
    pub layer: PathBuf,
}

impl Overlay {
    /// The directory in a layer that has the changes.
    pub const UPPER: &str = "upper";
}

/// Whether a canonical path is part of the operating system, which no link or mount makes private.
pub fn is_system_path(path: &Path) -> bool {
    SYSTEM_TREES.iter().any(|dir| path.starts_with(dir)) || SYSTEM_DIRS.iter().any(|dir| path == Path::new(dir))
}

impl Plan {
    /// This comes before anything is shown.
    pub(crate) fn add_covers(&mut self, sandbox: &Sandbox, table: &MountTable) -> Result<(), Error> {
        if sandbox.covered.is_empty() {
            return Ok(());
        }
        let canonical = |path: &PathBuf| resolve(path).ok().map(|found| found.path);
        let shown = sandbox.read.iter().chain(&sandbox.write).chain(&sandbox.read_if_present);
        let shown: Vec<_> = shown.filter_map(canonical).collect();
        let mut paths = sandbox.covered.clone();
        for path in &sandbox.covered {
            for part in table.beneath(path).chain([path.as_path()]) {
                paths.extend(table.aliases(part));
            }
        }
        // Parents first, so that nothing is mounted in a cover.
        paths.sort();
        for path in paths {
            if !is_system_path(&path)
                && !shown.iter().any(|dir| path.starts_with(dir))
                && self.hidden_ancestor(&path).is_none()
            {
                self.mask(&path)?;
            }
        }
        Ok(())
    }

    /// This comes after the binds, since an overlay may be in a cache, and before the masks, which may be in an overlay.
    pub(crate) fn add_overlays(&mut self, sandbox: &Sandbox) {
        for Overlay { dir, layer } in &sandbox.overlays {
            let is_bound = matches!(self.steps.get(dir), Some(Step::Host { writable: true, .. }));
            if is_bound || self.hidden_ancestor(dir).is_some() {
                continue;
            }
            self.steps.retain(|path, step| !path.starts_with(dir) || *step != Step::host(path, false));
            // The step is what remains if the overlay cannot be mounted.
            self.steps.insert(dir.clone(), Step::host(dir, false));
            self.layers.insert(dir.clone(), resolve_existing(layer).path);
            for path in &sandbox.read_only {
                if path.starts_with(dir) && self.hidden_ancestor(path).is_none() {
                    self.steps.entry(path.clone()).or_insert(Step::host(path, false));
                }
            }
        }
    }
}
