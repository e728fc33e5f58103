//! [`Extras`]: what runs ask of a sandbox besides the fields of [`Sandbox`].

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_relay::secrets::Interceptor;

use crate::error::Error;
use crate::mount_table::MountTable;
use crate::plan::{Plan, Step};
use crate::resolve::resolve_existing;
use crate::{Bind, BuildDirectories, FileCopy, Sandbox, resolve};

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

#[derive(Default)]
pub struct Extras {
    /// The secrets that the relay puts into the command's requests.
    pub interceptor: Option<Arc<Interceptor>>,
    /// Init drops its copy of the caller's memory by executing the program again, under this name. The program must
    /// then call [`resume_init`](crate::resume_init).
    pub restart_init_as: Option<&'static str>,
    /// None of them is beneath another.
    pub overlays: Vec<Overlay>,
    /// Canonical paths that stay read-only if they are in an overlay.
    pub read_only: Vec<PathBuf>,
    /// Canonical paths that are covered wherever they are mounted. Unlike `hide`, this yields to all that is shown.
    pub covered: Vec<PathBuf>,
    /// An empty directory of the host that holds the first home directory, which is in memory otherwise. It gets the mount
    /// points and copies before the FUSE mount is served.
    pub home_source: Option<PathBuf>,
    /// Executables of the host to show read-only at further paths, even if they are hidden.
    pub programs: Vec<Bind>,
    /// Read-only files to show among the host's, which need not have them or their directories.
    pub added_files: Vec<FileCopy>,
    /// Decides which directories of the FUSE mount are replaced with the host's own.
    pub build_directories: Option<Arc<dyn BuildDirectories>>,
    /// The command's standard input and output, instead of the caller's. The start takes them, so that they close with
    /// the sandbox.
    pub streams: RefCell<Option<[OwnedFd; 2]>>,
}

impl Extras {
    /// Whether a canonical path is part of the operating system, which no link or mount makes private.
    pub fn is_system_path(path: &Path) -> bool {
        SYSTEM_TREES.iter().any(|dir| path.starts_with(dir)) || SYSTEM_DIRS.iter().any(|dir| path == Path::new(dir))
    }

    /// This comes before anything is shown.
    pub(crate) fn add_covers(&self, plan: &mut Plan, sandbox: &Sandbox, table: &MountTable) -> Result<(), Error> {
        if self.covered.is_empty() {
            return Ok(());
        }
        let canonical = |path: &PathBuf| resolve(path).ok().map(|found| found.path);
        let shown = sandbox.read.iter().chain(&sandbox.write).chain(&sandbox.read_if_present);
        let shown: Vec<_> = shown.filter_map(canonical).collect();
        let mut paths = self.covered.clone();
        for path in &self.covered {
            for part in table.beneath(path).chain([path.as_path()]) {
                paths.extend(table.aliases(part));
            }
        }
        // Parents first, so that nothing is mounted in a cover.
        paths.sort();
        for path in paths {
            if !Extras::is_system_path(&path)
                && !shown.iter().any(|dir| path.starts_with(dir))
                && plan.hidden_ancestor(&path).is_none()
            {
                plan.mask(&path)?;
            }
        }
        Ok(())
    }

    /// This comes after the binds, since an overlay may be in a cache, and before the masks, which may be in an overlay.
    pub(crate) fn add_overlays(&self, plan: &mut Plan) {
        for Overlay { dir, layer } in &self.overlays {
            let is_bound = matches!(plan.steps.get(dir), Some(Step::Host { writable: true, .. }));
            if is_bound || plan.hidden_ancestor(dir).is_some() {
                continue;
            }
            plan.steps.retain(|path, step| !path.starts_with(dir) || *step != Step::host(path, false));
            // The step is what remains if the overlay cannot be mounted.
            plan.steps.insert(dir.clone(), Step::host(dir, false));
            plan.layers.insert(dir.clone(), resolve_existing(layer).path);
            for path in &self.read_only {
                if path.starts_with(dir) && plan.hidden_ancestor(path).is_none() {
                    plan.steps.entry(path.clone()).or_insert(Step::host(path, false));
                }
            }
        }
    }
}
