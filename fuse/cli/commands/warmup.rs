//! `nexus-fuse warmup`: downloads files into the local cache.

use std::path::PathBuf;

use clap::Args;

use super::du::Usage;
use crate::find::STEP_TIMEOUT;
use crate::output::{print_line, size};
use crate::progress::Progress;
use crate::walk::walk_files;
use crate::{CommandResult, find};
use nexus_control::{Reply, Request};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse warmup /mnt/nexus/project
  nexus-fuse warmup /mnt/nexus/a /mnt/nexus/b

Downloads only what is not cached yet. Fails if the files do not fit in the cache (see
--store-cache of `mount`).

In a zone, this node gets replicas of what other members wrote, and can then read it while they
are offline. Zones below a directory are not entered: name them as well.";

/// Download files into the local cache
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct WarmupArgs {
    /// Files, or directories with everything below them
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
}

/// Runs the command.
pub fn run(args: &WarmupArgs) -> CommandResult {
    let (mut total, mut needed, mut capacity) = (0u64, 0u64, None);
    for path in &args.paths {
        let usage = Usage::of(path)?;
        total = total.saturating_add(usage.bytes);
        needed = needed.saturating_add(usage.bytes.saturating_sub(usage.pending + usage.from_other_members));
        capacity = capacity.or(usage.cache_capacity);
    }
    if let Some(capacity) = capacity.filter(|capacity| needed > *capacity) {
        return Err(format!(
            "{} do not fit into the cache of {}: name fewer files, or mount with a larger --store-cache",
            size(needed),
            size(capacity)
        ));
    }
    let mut done = 0u64;
    let progress = Progress::spinner("downloading");
    progress.set_bytes(0, total);
    for path in &args.paths {
        let (volume, path) = find::containing_zones(path)?;
        walk_files(&path, |inodes| {
            let mut cursor = Some((0, 0));
            while let Some((file, offset)) = cursor {
                match volume.request(&Request::Warm { inodes: inodes.to_vec(), file, offset }, STEP_TIMEOUT)? {
                    Reply::Warmed { bytes, next } => (done, cursor) = (done + bytes, next),
                    other => return Err(find::unexpected(&other)),
                }
                progress.set_bytes(done, total);
            }
            Ok(())
        })?;
    }
    drop(progress);
    print_line(&format!("{} on the local disk", size(done)))
}
