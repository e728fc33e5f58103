//! `nexus-fuse branch create`: makes a writable copy of a directory or snapshot.

use std::path::PathBuf;

use clap::Args;
use nexus_client::rooted;
use nexus_client::values::{ttl, typed_path};
use nexus_control::{SnapshotRequest, calls};
use nexus_run::rules::limit::SizeLimit;

use super::mount::{mount_point, mounted_at};
use super::references::warn_of_references;
use crate::exit::CommandResult;
use crate::output::{shell_word, warn};
use crate::snapshots::zones::InnerZones;
use crate::snapshots::{CommonArgs, directory, hints, name, split_snapshot_path};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse branch create /mnt/nexus/project attempt --at /mnt/attempt
  nexus-fuse branch create /mnt/nexus/project old --from before-upgrade --at /mnt/old
  nexus-fuse branch create /mnt/attempt variant --at /mnt/variant    # a branch of a branch
  nexus-fuse branch create /mnt/nexus/project task-17 --quota 5G --ttl 1d    # for a remote client

A branch copies no content, and keeps times and hard links, so build output stays fresh. It survives
restarts; `nexus-fuse branch mount NAME` mounts it again.

With --at, it warns about files that point back at the original, as those of a virtual environment do.
`nexus-fuse run --branch` avoids that: its branch has the path of the original.";

/// Make a writable copy of a directory, and mount it
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CreateArgs {
    /// A directory in a volume, zone or branch. With --from, it need not exist any more
    dir: PathBuf,
    /// The branch's name
    name: String,
    /// Mount the branch on this empty directory, which is created if it is missing
    #[arg(long, value_name = "MOUNTPOINT", value_parser = typed_path())]
    at: Option<PathBuf>,
    /// Start from this snapshot of DIR instead of its current state
    #[arg(long, value_name = "SNAPSHOT")]
    from: Option<PathBuf>,
    /// Let the branch grow by at most this much, such as 500M or 10G
    #[arg(long, value_name = "SIZE")]
    quota: Option<SizeLimit>,
    /// Let the branch expire after this time, such as 12h. Its remote clients lose it then. Once it has been unused for
    /// three more days, it is removed with all changes that have not been merged
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<u64>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &CreateArgs) -> CommandResult {
    let (dir, from) = match &args.from {
        Some(from) if !rooted::exists(&args.dir) => (None, Some(name(from)?)),
        None if split_snapshot_path(&args.dir).is_some() => (None, Some(name(&args.dir)?)),
        from => (Some(directory(&args.dir)?), from.as_deref().map(name).transpose()?),
    };
    let volume =
        args.common.volume(dir.iter().map(|dir| dir.path.0.as_path()).chain(hints(&from, &[])).chain([&*args.dir]))?;
    volume.check_writable()?;
    let at = args.at.as_deref().map(mount_point).transpose()?;
    let quota_bytes = args.quota.and_then(SizeLimit::finite);
    let mut branch = volume.call(calls::create_branch(dir, args.name.clone(), from, at, quota_bytes))?;
    if let Some(ttl_sec) = args.ttl {
        branch = volume.call(calls::expire_branch(args.name.clone(), ttl_sec)).map_err(|error| {
            match volume.send(SnapshotRequest::RemoveBranches { names: vec![args.name.clone()] }) {
                Ok(()) => error,
                Err(_) => error.reword(|error| format!("{error}; branch {} remains, and does not expire", args.name)),
            }
        })?;
    }
    warn_of_references(&volume, &branch, Some(&args.dir));
    let zones = InnerZones::below(&volume, &branch.parent);
    zones.warn_not_in_branch();
    warn_of_inner_mounts(&args.dir, &zones);
    let line = match mounted_at(&branch) {
        Some(point) => format!("created branch {}, mounted at {point}", branch.name),
        None if volume.has_paths_from_root() => format!(
            "created branch {}; `nexus-fuse token create agent:NAME --branch {}` gives a token for it",
            branch.name,
            shell_word(&branch.name)
        ),
        None => format!(
            "created branch {}; `nexus-fuse branch mount {} MOUNTPOINT` mounts it",
            branch.name,
            shell_word(&branch.name)
        ),
    };
    args.common.format.print(&[line], &branch)
}

/// Names the mounts below `dir` other than `zones`, which a branch shows as empty directories.
fn warn_of_inner_mounts(dir: &std::path::Path, zones: &InnerZones) {
    let Ok(dir) = dir.canonicalize() else { return };
    let mounts = nexus_mount::mounting::table::mounts().unwrap_or_default();
    let nested = mounts.iter().filter(|mount| mount.is_ours() && !mount.is_nexus() && !mount.is_branch());
    for mount in
        nested.filter(|mount| mount.target != dir && mount.target.starts_with(&dir) && !zones.has(&mount.target))
    {
        warn(&format!(
            "{} is a zone or bucket, and empty in the branch: `nexus-fuse run --branch` and remote clients show it read-only",
            nexus_kernel::util::text::printable(&mount.target)
        ));
    }
}
