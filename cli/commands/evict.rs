//! `nexus-fuse evict`: removes files from the local cache.

use std::path::PathBuf;

use clap::Args;
use nexus_client::lookup;
use nexus_control::calls;

use super::du::Usage;
use crate::exit::CommandResult;
use crate::output::{print_line, size};
use crate::progress::Progress;
use crate::walk::walk_files;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse evict /mnt/nexus/project

Other files that share objects with these are evicted too. Content that awaits upload stays, and
so do pinned content (see `zone pin`) and replicas of what other members of a zone wrote.";

/// Remove files from the local cache
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct EvictArgs {
    /// Files, or directories with everything below them
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
}

/// Runs the command.
pub(super) fn run(args: &EvictArgs) -> CommandResult {
    let (mut evicted, mut pending) = (0u64, 0u64);
    for path in &args.paths {
        pending = pending.saturating_add(Usage::of(path)?.pending);
        let (volume, path) = lookup::containing_zones(path)?;
        let progress = Progress::spinner("evicting");
        walk_files(&path, |inodes| {
            evicted += volume.call(calls::evict(inodes.to_vec()))?;
            progress.set_phase(&format!("evicting: {}", size(evicted)));
            Ok(())
        })?;
    }
    let kept = if pending == 0 { String::new() } else { format!("; kept {} pending upload", size(pending)) };
    print_line(&format!("evicted {}{kept}", size(evicted)))
}
