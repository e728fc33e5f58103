//! `nexus-fuse diff`: shows what has changed since a snapshot, or in a branch.

mod patch;
pub(super) mod summary;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use nexus_control::{DiffDetail, OmittedPath, RawPath, SnapshotRequest};
use serde_json::json;

use crate::exit::CommandResult;
use crate::find::is_unknown_request;
use crate::output::{count, warn};
use crate::progress::Progress;
use crate::snapshots::{
    CommonArgs, FilterArgs, ask_for_report, branch_directory, first_paths, hints, name, snapshot_directory,
    warn_of_left_out,
};
use patch::PatchPrinter;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse diff before-upgrade             # a snapshot against the current files
  nexus-fuse diff attempt --stat             # a branch against its base
  nexus-fuse diff monday tuesday --name-status
  nexus-fuse diff attempt -- src docs | git apply

Unless it goes to a terminal, the patch includes binary files, and standard error names the changes
that it cannot carry. Changes in .git and in files that git would ignore are left out, unless --all or a
PATH includes them. In JSON, a path that is not UTF-8 is an array of bytes.";

/// Show what has changed since a snapshot, between two snapshots, or in a branch
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct DiffArgs {
    /// A snapshot, to compare with the current files; or a branch, to compare with its base
    name: PathBuf,
    /// A second snapshot, to compare with instead of the current files
    name2: Option<PathBuf>,
    /// Print the number of changed lines of each file, instead of a patch
    #[arg(long, conflicts_with_all = ["name_status", "json"])]
    stat: bool,
    /// Print each path and whether it was added, deleted, modified, renamed or changed in type (A, D, M, R, T)
    #[arg(long, conflicts_with = "json")]
    name_status: bool,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    common: CommonArgs,
    /// Compare only these paths. Outside the directory and the branch, a relative path starts at their top
    #[arg(value_name = "PATH", last = true)]
    paths: Vec<PathBuf>,
}

/// Runs the command.
pub fn run(args: &DiffArgs) -> CommandResult {
    let from = name(&args.name)?;
    let to = args.name2.as_deref().map(name).transpose()?;
    let volume = args.common.volume(hints([&from].into_iter().chain(&to), &args.paths))?;
    let format = args.common.format;
    let detail = match args {
        DiffArgs { name_status: true, .. } => DiffDetail::Names,
        _ if args.stat || format.json => DiffDetail::Lines,
        _ if std::io::stdout().is_terminal() => DiffDetail::Patch,
        _ => DiffDetail::BinaryPatch,
    };
    let dir =
        || snapshot_directory(&volume, to.as_ref().unwrap_or(&from)).or_else(|| branch_directory(&volume, &from.name));
    let selection = args.filter.select(&args.paths, &volume, dir);
    let mut printer = PatchPrinter::new();
    let mut ask = |detail| {
        let request =
            SnapshotRequest::Diff { from: from.clone(), to: to.clone(), selection: selection.clone(), detail };
        let progress = Progress::spinner("comparing");
        let print = |part: &str| {
            progress.clear();
            printer.print(part)
        };
        progress.follow(|| ask_for_report(&volume, request, print))
    };
    let report = match ask(detail) {
        Err(error) if is_unknown_request(&error) => {
            warn("the daemon runs version 0.1.0, whose patches only name binary files in comments");
            ask(DiffDetail::Patch)?
        }
        report => report?,
    };
    printer.finish()?;
    if format.json {
        let json = json!({ "changes": report.changes, "left_out": report.left_out, "notes": report.notes });
        return format.print(&[], &json);
    }
    match detail {
        DiffDetail::Names => report.changes.iter().for_each(|change| println!("{}", summary::name_status(change))),
        DiffDetail::Lines => summary::stat(&report.changes).iter().for_each(|line| println!("{line}")),
        DiffDetail::Patch | DiffDetail::BinaryPatch => warn_of_omitted(&report.omitted),
    }
    warn_of_left_out(&report);
    Ok(ExitCode::SUCCESS)
}

/// Says on standard error what a patch lacks, with a line for each kind.
fn warn_of_omitted(omitted: &[OmittedPath]) {
    let mut kinds: BTreeMap<&str, Vec<&RawPath>> = BTreeMap::new();
    omitted.iter().for_each(|one| kinds.entry(&one.what).or_default().push(&one.path));
    for (what, paths) in kinds {
        let total = paths.len() as u64;
        warn(&format!("a patch cannot carry {} ({what}): {}", count(total, "change"), first_paths(paths, total)));
    }
}
