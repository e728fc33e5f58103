//! `nexus-fuse warmup`: downloads files into the local cache.

use std::path::PathBuf;

use clap::Args;
use nexus_client::lookup;
use nexus_control::calls;
use nexus_errors::error;

use super::du::Usage;
use crate::exit::CommandResult;
use crate::output::{print_line, size};
use crate::progress::Progress;
use crate::walk::walk_files;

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
pub(crate) struct WarmupArgs {
    /// Files, or directories with everything below them
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
}

/// Runs the command.
pub(super) fn run(args: &WarmupArgs) -> CommandResult {
    let (mut total, mut needed, mut capacity) = (0u64, 0u64, None);
    for path in &args.paths {
        let usage = Usage::of(path)?;
        total = total.saturating_add(usage.bytes);
        needed = needed.saturating_add(usage.bytes.saturating_sub(usage.pending + usage.from_other_members));
        capacity = capacity.or(usage.cache_capacity);
    }
    if let Some(capacity) = capacity.filter(|capacity| needed > *capacity) {
        return Err(error!(LimitExceeded, "{} do not fit into the cache of {}", size(needed), size(capacity))
            .hint("name fewer files, or mount with a larger --store-cache"));
    }
    let mut done = 0u64;
    let progress = Progress::spinner("downloading");
    progress.set_bytes(0, total);
    for path in &args.paths {
        let (volume, path) = lookup::containing_zones(path)?;
        walk_files(&path, |inodes| {
            let mut cursor = Some((0, 0));
            while let Some((file, offset)) = cursor {
                let warmed = volume.call(calls::warm(inodes.to_vec(), file, offset))?;
                done += warmed.bytes;
                cursor = warmed.next;
                progress.set_bytes(done, total);
            }
            Ok(())
        })?;
    }
    drop(progress);
    print_line(&format!("{} on the local disk", size(done)))
}
