//! `nexus-fuse timeline`: lists the steps of a run, or the files of one step.

use clap::Args;
use nexus_control::{StepFile, StepStatus, calls};
use nexus_kernel::util::text::printable;

use crate::commands::runs::{RunName, Selected, select};
use crate::exit::CommandResult;
use crate::output::{Format, section, table, warn};
use crate::progress::Progress;
use crate::services::{or_dash, time};

/// What the list of all steps shows of each.
const MAX_LABEL_CHARS: usize = 48;
const MAX_PROGRAMS: usize = 5;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse timeline               # the last run in this directory
  nexus-fuse timeline --step 2      # its files, and the programs that changed them
  nexus-fuse diff --step 2
  nexus-fuse rewind 2               # that step and all later ones
  nexus-fuse undo --step 2 --atomic # that step alone

A step begins at each prompt to an agent and at each checkpoint. Until one has a label, a step also begins
after 10 seconds without a change, or as many as NEXUS_STEP_PAUSE says for `run`. The command chooses the labels and
the names of its programs, so they prove nothing.";

/// List the steps of a run, with their changes and programs
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TimelineArgs {
    /// The run with this number, or that of this sandbox [default: the last run in the current directory]
    #[arg(long, value_name = "RUN")]
    run: Option<RunName>,
    /// List the files of this step
    #[arg(long, value_name = "STEP")]
    step: Option<u32>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(crate) fn run(args: &TimelineArgs) -> CommandResult {
    let Selected { volume, runs } = select(args.run.as_ref(), &[])?;
    let timeline = Progress::during("comparing", || volume.call(calls::timeline(runs, args.step)))?;
    let rows = timeline.steps.iter().map(|step| step_row(step, args.step.is_none()));
    let mut lines = table(["STEP", "STARTED", "LABEL", "CHANGES", "PROGRAMS"], rows);
    lines.extend(section(table(["CHANGE", "PATH", "LINES", "PROGRAMS"], timeline.files.iter().map(file_row))));
    timeline.notes.iter().for_each(|note| warn(note));
    args.format.print(&lines, &timeline)
}

fn step_row(step: &StepStatus, is_brief: bool) -> [String; 5] {
    let mut label = step.label.clone();
    let mut programs = step.programs.clone();
    if is_brief && let Some((end, _)) = label.char_indices().nth(MAX_LABEL_CHARS) {
        label.replace_range(end.., "...");
    }
    if is_brief && programs.len() > MAX_PROGRAMS {
        programs.splice(MAX_PROGRAMS.., ["...".to_owned()]);
    }
    // The quotes keep a label from passing for the columns beside it.
    let quoted = format!("\"{}\"", label.replace('"', "'"));
    let label = match step.checkpoint {
        _ if label.is_empty() => format!("({})", step.origin()),
        Some(_) => format!("{quoted} ({})", step.origin()),
        None => quoted,
    };
    let changes = step.size() + if step.undone { ", undone" } else { "" };
    [step.step.to_string(), or_dash(step.time.map(time)), label, changes, programs.join(", ")]
}

fn file_row(file: &StepFile) -> [String; 4] {
    let change = &file.change;
    let paths: Vec<_> =
        change.old_path.iter().chain([&change.path]).map(|path| printable(&path.0).to_string()).collect();
    let lines = change.added_lines.zip(change.deleted_lines).map(|(added, deleted)| format!("+{added} -{deleted}"));
    [change.status.replace('_', " "), paths.join(" => "), or_dash(lines), file.programs.join(", ")]
}
