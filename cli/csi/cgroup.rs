//! Moves a daemon out of the plugin's cgroups, in which the container runtime kills every process.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;

const PROCESSES: &str = "cgroup.procs";
/// The cgroup of all daemons, under cgroup v2.
const NAME: &str = "nexus-csi";

/// The tops of the hierarchies: `root` itself under cgroup v2, and otherwise its subdirectories.
pub(crate) fn hierarchies(root: &Path) -> CodedResult<Vec<PathBuf>> {
    if root.join(PROCESSES).exists() {
        return Ok(vec![root.to_owned()]);
    }
    let mut tops = Vec::new();
    for entry in fs::read_dir(root).with_context(|| format!("cannot read {}", printable(root)))? {
        let top = entry?.path();
        if top.join(PROCESSES).exists() {
            tops.push(top);
        }
    }
    if tops.is_empty() {
        return Err(
            error!(InvalidInput, "{} has no cgroups", printable(root)).hint("give --cgroups the node's /sys/fs/cgroup")
        );
    }
    Ok(tops)
}

/// Moves this process in every hierarchy below `root`.
pub(crate) fn leave(root: &Path) -> CodedResult<()> {
    for top in hierarchies(root)? {
        enter(&top).with_context(|| format!("cannot move the mount's daemon to the cgroup {}", printable(&top)))?;
    }
    Ok(())
}

fn enter(top: &Path) -> io::Result<()> {
    let mut cgroup = top.to_owned();
    // Under v2, the top can hold no process if the node is itself a container. Under v1, a new cpuset has no processors.
    if top.join("cgroup.controllers").exists() {
        cgroup.push(NAME);
        fs::create_dir_all(&cgroup)?;
    }
    OpenOptions::new().write(true).open(cgroup.join(PROCESSES))?.write_all(b"0")
}
