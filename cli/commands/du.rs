//! `nexus-fuse du`: shows how much of the given files is on the local disk.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::lookup;
use nexus_control::calls;
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use serde_json::{Value, json};

use crate::exit::CommandResult;
use crate::output::{Format, count, size, table};
use crate::progress::Progress;
use crate::walk::walk_files;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse du --cached /mnt/nexus/project
  nexus-fuse du --cached /mnt/nexus/*

SIZE excludes holes. CACHED is both on the local disk and in its store. PENDING is only on the
local disk, and awaits upload.";

/// Show how much of the given files is on the local disk
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DuArgs {
    /// Show cache usage. Required, because it is the only report
    #[arg(long, required = true)]
    cached: bool,
    /// Files, or directories with everything below them
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &DuArgs) -> CommandResult {
    let measure = |path: &PathBuf| Usage::of(path).map(|usage| (usage, path.clone()));
    let all = args.paths.iter().map(measure).collect::<Result<Vec<_>, _>>()?;
    let rows = all
        .iter()
        .map(|(usage, path)| [size(usage.bytes), size(usage.cached), size(usage.pending), printable(path).to_string()]);
    let json = all.iter().map(|(usage, path)| {
        json!({
            "path": path.to_string_lossy(),
            "bytes": usage.bytes,
            "cached_bytes": usage.cached,
            "pending_bytes": usage.pending,
        })
    });
    args.format.print(&table(["SIZE", "CACHED", "PENDING", "PATH"], rows), &json.collect::<Value>())
}

/// Where the content of a tree is, in bytes. The fields are those of [`Reply::Residency`].
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub bytes: u64,
    pub cached: u64,
    pub pending: u64,
    pub from_other_members: u64,
    pub cache_capacity: Option<u64>,
}

impl Usage {
    /// Adds up the files at or below `path`.
    pub(super) fn of(path: &Path) -> CodedResult<Usage> {
        let (volume, path) = lookup::containing_zones(path)?;
        let (mut usage, mut files) = (Usage::default(), 0);
        let progress = Progress::spinner("scanning");
        walk_files(&path, |inodes| {
            let calls::Residency { bytes, cached, only_here, of_others, limit } =
                volume.call(calls::residency(inodes.to_vec()))?;
            usage.bytes += bytes;
            usage.cached += cached;
            usage.pending += only_here;
            usage.from_other_members += of_others;
            usage.cache_capacity = limit;
            files += inodes.len() as u64;
            progress.set_phase(&format!("scanning: {}, {}", count(files, "file"), size(usage.bytes)));
            Ok(())
        })?;
        Ok(usage)
    }
}
