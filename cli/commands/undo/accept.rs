//! `nexus-fuse accept`: applies or drops the changes that runs have held.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use nexus_client::find::Volume;
use nexus_control::{Decision, HeldBy, HeldOutcome, RunSelector, calls};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use serde_json::json;

use crate::commands::runs::{RunName, Selected, select};
use crate::exit::CommandResult;
use crate::output::{Format, check_status, count, warn};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse diff --held                  # review them first
  nexus-fuse accept
  nexus-fuse accept .vscode
  nexus-fuse accept --discard .git/hooks

Under a preset, changes to what your tools would run are held: git's hooks and settings, and
those of editors and agents. `undo` takes accepted changes back with their run.
The exit status is 1 if a change stays held.";

/// Apply the changes to hooks and settings that runs have held
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AcceptArgs {
    /// Only at and below these paths
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Take those of this run, also if it was undone or worked on a branch [default: all that the current project holds]
    #[arg(long, value_name = "RUN")]
    run: Option<RunName>,
    /// Replace files and keys that have changed since. `undo` brings those back
    #[arg(long, conflicts_with = "discard")]
    force: bool,
    /// Drop the changes instead
    #[arg(long)]
    discard: bool,
    /// List them, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: Format,
}

/// The held changes that go with what [`select`] has found.
pub(crate) fn held_by(runs: RunSelector) -> CodedResult<HeldBy> {
    match runs {
        RunSelector::Number(number) => Ok(HeldBy::Run(number)),
        RunSelector::LastIn(dir) => Ok(HeldBy::Project(dir)),
        _ => Err(error!(InvalidInput, "held changes are those of a project or of one run")),
    }
}

/// Runs the command.
pub(crate) fn run(args: &AcceptArgs) -> CommandResult {
    let paths = args.paths.iter().map(|path| super::locate(path)).collect::<CodedResult<Vec<_>>>()?;
    // The repository of a linked worktree lies outside the project, so the current directory comes first.
    let Selected { volume, runs } = select(args.run.as_ref(), &[]).or_else(|_| select(args.run.as_ref(), &paths))?;
    let decision = match args {
        AcceptArgs { discard: true, .. } => Decision::Discard,
        AcceptArgs { force: true, .. } => Decision::Force,
        _ => Decision::Accept,
    };
    let outcomes = volume.call(calls::accept(held_by(runs)?, paths.clone(), decision, args.dry_run))?;
    let (done, left): (Vec<_>, Vec<_>) = outcomes.iter().partition(|outcome| outcome.obstacle.is_none());
    let verb = match (args.discard, args.dry_run) {
        (true, true) => "would discard",
        (true, false) => "discarded",
        (false, true) => "would accept",
        (false, false) => "accepted",
    };
    let mut lines = Vec::new();
    if outcomes.is_empty() && paths.is_empty() {
        let scope =
            if args.run.is_some() { "" } else { " for the live files; `diff BRANCH` names what a branch holds" };
        lines.push(format!("nothing is held{scope}"));
    }
    for (heading, list) in [(verb, &done), ("cannot accept", &left)] {
        if !list.is_empty() {
            lines.push(format!("{heading} {}:", count(list.len() as u64, "held change")));
            lines.extend(list.iter().map(|outcome| describe(outcome)));
        }
    }
    let _ = args.format.print(&lines, &json!({ "changes": done, "left": left, "dry_run": args.dry_run }))?;
    for key in done.iter().filter_map(|outcome| outcome.key.as_deref()) {
        if !args.discard && (key == "core.hookspath" || key.starts_with("include")) {
            warn(&format!(
                "{} has git use further files. Review them, and restart any open run, which may not hold its changes of them",
                printable(key)
            ));
        }
    }
    let mut is_complete = left.is_empty();
    for path in paths.iter().filter(|path| !outcomes.iter().any(|outcome| outcome.path.0.starts_with(&path.0))) {
        warn(&format!("nothing is held at {}", printable(&path.0)));
        is_complete = false;
    }
    Ok(check_status(is_complete))
}

fn describe(outcome: &HeldOutcome) -> String {
    let mut line = format!("  {:<10}{}", outcome.status, printable(&outcome.path.0));
    if let Some(key) = &outcome.key {
        line += &format!(" ({})", printable(key));
    }
    line += &format!(", from run {}", outcome.run);
    if let Some(obstacle) = &outcome.obstacle {
        line += &format!(": {}", printable(obstacle));
    }
    line
}

/// The runs on a branch that hold changes.
pub(crate) fn holding_runs(volume: &Volume, branch: &str) -> BTreeSet<u64> {
    let held = volume.call(calls::accept(HeldBy::Branch(branch.to_owned()), Vec::new(), Decision::Discard, true));
    held.unwrap_or_default().iter().map(|outcome| outcome.run).collect()
}

/// Names the runs on a branch that hold changes, which its diff and its merge leave out.
pub(crate) fn notes_of_held(volume: &Volume, branch: &str) -> Vec<String> {
    let note = |run| {
        format!(
            "left out what run {run} holds: see `nexus-fuse diff --held --run {run}`, and `nexus-fuse accept --run {run}`"
        )
    };
    holding_runs(volume, branch).into_iter().map(note).collect()
}
