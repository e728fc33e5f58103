//! `nexus-fuse merge`: applies the changes of a branch to its parent.

use std::path::PathBuf;

use clap::Args;
use nexus_kernel::util::text::printable;
use serde_json::json;

use super::diff::summary::name_status;
use crate::cli::CommandResult;
use crate::cli::output::{check_status, count, warn};
use crate::cli::progress::Progress;
use crate::cli::snapshots::{CommonArgs, FilterArgs, ask_for_report, hints, warn_of_left_out, write_back_mappings};
use crate::control::{ChangeReport, MergeSide, SnapshotRequest};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse merge attempt --dry-run
  nexus-fuse merge attempt
  nexus-fuse merge attempt --theirs src/parser.rs
  nexus-fuse merge attempt --exclude '*.log'

The merge is three-way, and all or nothing. If there are conflicts, it lists them, changes nothing and
exits with 1. Changes in .git and in files that .gitignore ignores are left out, unless --all or a PATH
includes them. The branch stays; `nexus-fuse branch rm` removes it.";

/// Apply the changes of a branch to the directory that it was made from
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct MergeArgs {
    /// The branch
    name: String,
    /// Merge only these paths. Outside the directory and the branch, a relative path starts at their top
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Only report the changes and conflicts
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Resolve conflicts in favour of the parent directory
    #[arg(long, conflicts_with = "theirs")]
    ours: bool,
    /// Resolve conflicts in favour of the branch
    #[arg(long)]
    theirs: bool,
    /// Forget the branch's earlier merges: merge again what has been undone or rejected since
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub fn run(args: &MergeArgs) -> CommandResult {
    let volume = args.common.volume(hints([], &args.paths))?;
    if !args.dry_run {
        volume.check_writable()?;
    }
    write_back_mappings(&volume);
    let request = SnapshotRequest::Merge {
        name: args.name.clone(),
        selection: args.filter.select(&args.paths),
        prefer: args.ours.then_some(MergeSide::Ours).or(args.theirs.then_some(MergeSide::Theirs)),
        dry_run: args.dry_run,
        again: args.again,
    };
    let report = Progress::during("merging", || ask_for_report(&volume, request, |_| Ok(())))?;
    let ChangeReport { changes, conflicts, resolved, left_out } = &report;
    if args.common.format.json {
        let json = json!({
            "branch": args.name, "merged": conflicts.is_empty() && !args.dry_run, "dry_run": args.dry_run,
            "changes": changes, "conflicts": conflicts, "resolved": resolved, "left_out": left_out,
        });
        args.common.format.print(&[], &json)?;
    } else {
        print(args, &report);
    }
    Ok(check_status(conflicts.is_empty()))
}

fn print(args: &MergeArgs, report: &ChangeReport) {
    let name = printable(&args.name);
    for conflict in &report.conflicts {
        println!("conflict\t{}\t{}", printable(&conflict.path.0), printable(&conflict.message));
    }
    if !report.conflicts.is_empty() {
        return warn(&format!(
            "cannot merge {name}: {}; nothing was changed. Edit the files, or choose a side with --ours or --theirs",
            count(report.conflicts.len() as u64, "conflict")
        ));
    }
    report.changes.iter().for_each(|change| println!("{}", name_status(change)));
    for conflict in &report.resolved {
        println!("resolved\t{}\t{}", printable(&conflict.path.0), printable(&conflict.message));
    }
    match (report.changes.len() as u64, args.dry_run) {
        (0, _) if !report.resolved.is_empty() => println!("no changes taken from {name}"),
        (0, _) if args.again => println!("nothing to merge from {name}"),
        (0, _) => println!("nothing to merge from {name}; --again repeats earlier merges"),
        (changes, true) => println!("would merge {} from {name}", count(changes, "change")),
        (changes, false) => println!("merged {} from {name}", count(changes, "change")),
    }
    warn_of_left_out(&report.left_out);
}
