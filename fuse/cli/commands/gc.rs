//! `nexus-fuse gc`: frees the space of deleted content now.

use clap::Args;
use nexus_client::find;
use nexus_control::calls;
use serde_json::json;

use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{Format, size, table};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse gc /mnt/nexus
  nexus-fuse gc --dry-run /mnt/nexus    # only show what would be freed

The daemon also collects garbage in the background.";

/// Free the space of deleted content now
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct GcArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Only show what would be freed
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub fn run(args: &GcArgs) -> CommandResult {
    let volume = find::by_name(args.volume.name(), None)?;
    if !args.dry_run {
        let bytes = Progress::during("collecting garbage", || volume.call(calls::gc()))?;
        return args.format.print(&[format!("freed {}", size(bytes))], &json!({ "freed_bytes": bytes }));
    }
    let calls::Garbage { dead, dead_bytes, sparse, sparse_bytes, unknown } =
        Progress::during("looking for garbage", || volume.call(calls::garbage()))?;
    let rows = [
        ["dead blobs".to_owned(), dead.to_string(), size(dead_bytes)],
        ["blobs to compact".to_owned(), sparse.to_string(), size(sparse_bytes)],
        ["unknown files".to_owned(), unknown.to_string(), "-".to_owned()],
    ];
    let json = json!({
        "dead_blobs": dead,
        "dead_bytes": dead_bytes,
        "compactable_blobs": sparse,
        "compactable_bytes": sparse_bytes,
        "unknown_files": unknown,
    });
    args.format.print(&table(["TYPE", "COUNT", "RECLAIMABLE"], rows), &json)
}
