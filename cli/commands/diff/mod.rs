//! `nexus-fuse diff`: shows what has changed in a run, since a snapshot, or in a branch.

mod pager;
pub(super) mod patch;
pub(super) mod summary;
mod tool;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use nexus_client::find::Volume;
use nexus_client::values::agent_name;
use nexus_control::{
    DiffDetail, DirectoryStatus, NameRef, OmittedPath, RawPath, Request, RunPart, RunRequest, RunSelector,
    SnapshotRequest, calls,
};
use nexus_errors::CodedResult;
use pager::Pager;
use patch::{Color, PatchPrinter};
use serde_json::json;

use super::runs::{RunName, Selected, select};
use super::undo::accept::{held_by, notes_of_held};
use crate::exit::CommandResult;
use crate::output::{count, warn};
use crate::progress::Progress;
use crate::snapshots::zones::InnerZones;
use crate::snapshots::{
    CommonArgs, FilterArgs, ask_for_report, branch_directory, first_paths, hints, name, snapshot_directory,
    warn_of_left_out,
};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse diff                            # the last run in this directory
  nexus-fuse diff --run 7 --stat
  nexus-fuse diff --step 2 --tool meld       # one step of its timeline
  nexus-fuse diff before-upgrade             # a snapshot against the current files
  nexus-fuse diff attempt --stat             # a branch against its base
  nexus-fuse diff monday tuesday --name-status
  nexus-fuse diff attempt -- src docs | git apply

Unless it goes to a terminal, the patch includes binary files, and standard error names the changes
that it cannot carry. Changes in .git and in files that git would ignore are left out, unless --all or a
PATH includes them. In JSON, a path that is not UTF-8 is an array of bytes.";

/// Show what has changed in a run, since a snapshot, between two snapshots, or in a branch
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DiffArgs {
    /// A snapshot, to compare with the current files; or a branch, to compare with its base [default: the last run in
    /// the current directory]
    #[arg(conflicts_with_all = ["run", "agent", "since"])]
    name: Option<PathBuf>,
    /// A second snapshot, to compare with instead of the current files
    name2: Option<PathBuf>,
    /// Show what the run with this number did, or that of this sandbox
    #[arg(long, value_name = "RUN")]
    run: Option<RunName>,
    /// Show what this agent did, run by run
    #[arg(long, value_name = "NAME", value_parser = agent_name, conflicts_with_all = ["run", "since"])]
    agent: Option<String>,
    /// Show only what the run did after this checkpoint
    #[arg(long, value_name = "CHECKPOINT")]
    since: Option<u32>,
    /// Show only this step of the run's timeline
    #[arg(long, value_name = "STEP", conflicts_with_all = ["name", "agent", "since", "held"])]
    step: Option<u32>,
    /// Run this command on two directories, with copies of the old and the new text files
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["agent", "held", "stat", "name_status", "json"])]
    tool: Option<String>,
    /// When to colour the patch. `auto` does so on a terminal, unless NO_COLOR is set
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    color: Color,
    /// Do not show a patch that is longer than the terminal in NEXUS_PAGER, PAGER or less
    #[arg(long)]
    no_pager: bool,
    /// Show only what waits for `accept`: all of the current project, or that of --run
    #[arg(long, conflicts_with_all = ["name", "agent", "since", "exclude"])]
    held: bool,
    /// Print the number of changed lines of each file, instead of a patch
    #[arg(long, conflicts_with_all = ["name_status", "json"])]
    stat: bool,
    /// Print each path and whether it was added, deleted, modified, renamed or changed in type (A, D, M, R, T)
    #[arg(long)]
    name_status: bool,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    common: CommonArgs,
    /// Compare only these paths. Outside the directory and the branch, a relative path starts at their top
    #[arg(value_name = "PATH", last = true)]
    paths: Vec<PathBuf>,
}

/// What is compared.
enum Subject {
    Named { from: NameRef, to: Option<NameRef> },
    Runs(RunSelector),
}

fn find_subject(args: &DiffArgs) -> CodedResult<(Volume, Subject)> {
    match (&args.name, &args.agent) {
        (Some(from), _) => {
            let from = name(from)?;
            let to = args.name2.as_deref().map(name).transpose()?;
            Ok((args.common.volume(hints([&from].into_iter().chain(&to), &args.paths))?, Subject::Named { from, to }))
        }
        (None, Some(agent)) => {
            Ok((args.common.volume(hints([], &args.paths))?, Subject::Runs(RunSelector::Agent(agent.clone()))))
        }
        (None, None) => select(args.run.as_ref(), &[]).map(|Selected { volume, runs }| (volume, Subject::Runs(runs))),
    }
}

/// Runs the command.
pub(super) fn run(args: &DiffArgs) -> CommandResult {
    let (volume, subject) = find_subject(args)?;
    let format = args.common.format;
    let detail = match args {
        DiffArgs { name_status: true, .. } => DiffDetail::Names,
        _ if args.stat || format.json => DiffDetail::Lines,
        _ if std::io::stdout().is_terminal() || args.color == Color::Always => DiffDetail::Patch,
        _ => DiffDetail::BinaryPatch,
    };
    let directory = match &subject {
        Subject::Named { from, to } => {
            snapshot_directory(&volume, to.as_ref().unwrap_or(from)).or_else(|| branch_directory(&volume, &from.name))
        }
        Subject::Runs(_) => None,
    };
    let dir = || match &subject {
        Subject::Named { .. } => directory.clone(),
        Subject::Runs(runs) => {
            let directory = volume.call(calls::find_runs(runs.clone())).ok()?.pop()?.directory;
            Some(DirectoryStatus { directory, directory_deleted: false, in_branch: None })
        }
    };
    let selection = args.filter.select(&args.paths, &volume, dir);
    if let Some(tool) = &args.tool {
        let part = args.step.map_or(RunPart::Since(args.since.unwrap_or(0)), RunPart::Step);
        let request = match subject {
            Subject::Runs(runs) => RunRequest::DiffSides { runs, part, selection },
            Subject::Named { from, to } => {
                InnerZones::below(&volume, &directory).near(&selection.paths).warn_not_compared();
                if to.is_none() {
                    for note in notes_of_held(&volume, &from.name) {
                        warn(&note);
                    }
                }
                RunRequest::DiffNamedSides { from, to, selection }
            }
        };
        return tool::run(tool, &volume, request);
    }
    let mut printer = PatchPrinter::new(args.color, if args.no_pager { None } else { Pager::for_terminal() });
    let mut report = {
        let selection = selection.clone();
        let request: Request = match &subject {
            Subject::Named { from, to } => {
                SnapshotRequest::Diff { from: from.clone(), to: to.clone(), selection, detail }.into()
            }
            Subject::Runs(runs) if args.held => {
                let paths = selection.paths.into_iter().filter_map(|path| path.absolute).collect();
                RunRequest::DiffHeld { by: held_by(runs.clone())?, paths, detail }.into()
            }
            Subject::Runs(runs) => match args.step {
                Some(step) => RunRequest::DiffStep { runs: runs.clone(), step, selection, detail }.into(),
                None => {
                    RunRequest::Diff { runs: runs.clone(), since: args.since.unwrap_or(0), selection, detail }.into()
                }
            },
        };
        let progress = Progress::spinner("comparing");
        let print = |part: &str| {
            progress.clear();
            printer.print(part)
        };
        progress.follow(|| ask_for_report(&volume, request, print))?
    };
    printer.finish()?;
    if let Subject::Named { from, to: None } = &subject {
        report.notes.extend(notes_of_held(&volume, &from.name));
    }
    InnerZones::below(&volume, &directory).near(&selection.paths).warn_not_compared();
    if format.json {
        let json = json!({
            "changes": report.changes, "left_out": report.left_out, "notes": report.notes,
            "typed_notes": report.typed_notes,
        });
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
