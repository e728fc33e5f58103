//! Snapshots, branches, merges and restores in zones.

mod above;
mod changes;
mod content;
mod refusals;

use std::fs;
use std::path::PathBuf;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During};

use crate::zones::Node;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("snapshots are the same on every member, and on one that joins later", changes::everywhere),
        Case::new("snapshots include the changes made under a delegation", changes::delegated),
        Case::new("snapshots on a schedule are taken once for all members", changes::scheduled),
        Case::new("snapshots above a zone say that they leave it out", above::left_out),
        Case::new("snapshots are restored by another member", changes::restored),
        Case::new("snapshots and branches: a branch is private until it is merged", changes::merged),
        Case::new("snapshots keep content that its writer has compacted", content::compacted),
        Case::new("snapshots keep the content of a removed member", content::adopted),
        Case::new("snapshots and branches stay usable without a quorum", content::without_quorum),
        Case::new("a share keeps snapshots readable, and branches block a share or leave", refusals::stranded),
        Case::new("merge, branch rm and undo report work that a share has covered", refusals::covered_work),
    ]
}

/// The sorted names in a directory of the zone.
fn names_in(node: &Node, dir: &str) -> Check<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(node.path(dir)).during(dir)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// The mount point of a branch.
pub struct Branch(PathBuf);

impl Branch {
    /// Creates a branch of `dir`, and returns its mount point, which is outside the volume.
    pub fn create(node: &Node, dir: &str, name: &str) -> Check<Branch> {
        let point = node.mount.point().with_file_name(name);
        node.command(&format!("branch create {dir} {name} --at")).arg(&point).ok()?;
        Ok(Branch(point))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for Branch {
    /// Detaches what a failed case has left mounted, so that the scratch directory can be removed.
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH);
    }
}
