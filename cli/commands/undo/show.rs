//! `nexus-fuse show`: prints a version of a file from the time of a run.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use nexus_control::{PathArgument, RawPath, RunRequest, VersionStatus, calls};
use nexus_errors::error;
use nexus_kernel::util::text::printable;

use crate::commands::diff::patch::{Color, PatchPrinter};
use crate::commands::runs::{RunName, Selected, select};
use crate::exit::CommandResult;
use crate::output::{Format, size, table};
use crate::services::time;
use crate::snapshots::ask_for_report;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse show src/auth.rs             # as the last run found it
  nexus-fuse show --run 7 dev.db >old.db
  nexus-fuse show --list notes.md
  nexus-fuse show --version 3 notes.md

A file has several versions if others changed it during the run, or if the run had checkpoints.
A terminal gets control characters escaped, and a file or pipe the exact bytes.";

/// Print a file as it was before a run changed it
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, disable_version_flag = true)]
pub(crate) struct ShowArgs {
    /// The file, which need not exist any more
    path: PathBuf,
    /// The run with this number, or that of this sandbox [default: the last run that has a version of the file]
    #[arg(long, value_name = "RUN")]
    run: Option<RunName>,
    /// List the versions instead
    #[arg(long)]
    list: bool,
    /// Print the version with this number in the list [default: the first that the run found]
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["list", "json"])]
    version: Option<u32>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(crate) fn run(args: &ShowArgs) -> CommandResult {
    let absolute = super::locate(&args.path)?;
    let Selected { volume, runs } = select(args.run.as_ref(), std::slice::from_ref(&absolute))?;
    let path = PathArgument { typed: RawPath(args.path.clone()), absolute: Some(absolute) };
    let versions = volume.call(calls::list_versions(runs, path.clone()))?;
    if args.list || args.format.json {
        return args
            .format
            .print(&table(["VERSION", "SIZE", "MODIFIED", "ORIGIN"], versions.iter().map(row)), &versions);
    }
    let number = versions.first().map_or(0, |first| first.run);
    let Some(version) = args.version.or(versions.iter().find(|one| !one.is_left).map(|found| found.version)) else {
        return Err(error!(NotFound, "run {number} created {}, so it has no older version", printable(&args.path))
            .hint("--list shows what the run left"));
    };
    let mut printer = PatchPrinter::new(Color::Never, None);
    ask_for_report(&volume, RunRequest::Show { number, path, version }, |part| printer.print(part))?;
    printer.finish().map(|()| ExitCode::SUCCESS)
}

fn row(version: &VersionStatus) -> [String; 4] {
    let mut origin = match &version.snapshot {
        Some(snapshot) => format!("snapshot {}", printable(snapshot)),
        None => format!("{} by run {}", if version.is_left { "left" } else { "found" }, version.run),
    };
    if version.checkpoint > 0 {
        origin += &format!(", after checkpoint {}", version.checkpoint);
    }
    if !version.is_saved {
        origin += " (content not kept)";
    }
    [version.version.to_string(), size(version.size_bytes), time(version.modified), origin]
}
