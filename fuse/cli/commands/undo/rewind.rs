//! `nexus-fuse rewind` and `redo`: go back to before a step, and take an undo back. Both do all or nothing.

use clap::Args;
use nexus_control::calls::{self, Call, Undone};
use nexus_control::{AtomicUndo, RunSelector};
use nexus_errors::CodedResult;
use nexus_services::api::UndoInfo;

use super::{Rest, add_verdict, numbers, report_of, warn_of_overlap};
use crate::commands::runs::{RunName, Selected, select};
use crate::exit::CommandResult;
use crate::output::{Format, check_status};
use crate::progress::Progress;
use crate::snapshots::{explain_unknown, write_back_mappings};

const REWIND_EXAMPLES: &str = "\
Examples:
  nexus-fuse timeline
  nexus-fuse rewind 3          # as before the third prompt
  nexus-fuse redo              # forward again

Your own edits stay. If one is in the way, nothing changes, and the exit status is 1. A path that changes while the
command works is kept and listed, also with the status 1.";

const REDO_EXAMPLES: &str = "\
Examples:
  nexus-fuse redo              # the last undo or rewind in this directory
  nexus-fuse redo --run 4

Repeat it to take back earlier ones. Changes since the undo stay. If one is in the way, nothing changes, and the
exit status is 1. A path that changes while the command works is kept and listed, also with the status 1.";

/// Undo a step of a run and all later ones, and keep your own edits
#[derive(Args, Debug, Clone)]
#[command(after_help = REWIND_EXAMPLES)]
pub struct RewindArgs {
    /// The first step to undo, as `timeline` numbers it
    #[arg(value_name = "STEP")]
    step: u32,
    /// The run with this number, or that of this sandbox [default: the last run in the current directory]
    #[arg(long, value_name = "RUN")]
    run: Option<RunName>,
    #[command(flatten)]
    flags: Flags,
}

/// Take back the last undo or rewind, and keep later changes
#[derive(Args, Debug, Clone)]
#[command(after_help = REDO_EXAMPLES)]
pub struct RedoArgs {
    /// The run with this number, or that of this sandbox [default: the one in the current directory that was undone last]
    #[arg(long, value_name = "RUN")]
    run: Option<RunName>,
    #[command(flatten)]
    flags: Flags,
}

#[derive(Args, Debug, Clone)]
struct Flags {
    /// Show what would be restored, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    format: Format,
}

/// Runs `rewind`.
pub fn rewind(args: &RewindArgs) -> CommandResult {
    let step = args.step;
    let Selected { volume, runs } = select(args.run.as_ref(), &[])?;
    warn_of_overlap(&volume, &runs, &[step]);
    let result =
        args.flags.perform("rewind", args.run.as_ref(), &|runs, dry_run| calls::rewind(runs, step, dry_run))?;
    let run = numbers(&result.undone.runs);
    let mut lines = args.flags.report(&format!("step {step} and later of run {run}"), &result, Rest::Others);
    if result.is_refused {
        lines.push(format!(
            "set your edits there aside, or undo the other paths, newest step first: `nexus-fuse undo --run {run} --step STEP`"
        ));
    }
    args.flags.print("rewind", lines, &result)
}

/// Runs `redo`.
pub fn redo(args: &RedoArgs) -> CommandResult {
    let result = args.flags.perform("redo", args.run.as_ref(), &calls::redo)?;
    let run = numbers(&result.undone.runs);
    let mut lines = args.flags.report(&format!("before the last undo of run {run}"), &result, Rest::Later);
    if result.undone.info.kept_count > 0 {
        lines.push(format!("set the changes there aside, and repeat `nexus-fuse redo --run {run}`"));
    }
    args.flags.print("redo", lines, &result)
}

impl Flags {
    fn perform(
        &self,
        command: &str,
        run: Option<&RunName>,
        call: &dyn Fn(RunSelector, bool) -> Call<Undone>,
    ) -> CodedResult<AtomicUndo> {
        let Selected { volume, runs } = select(run, &[])?;
        if !self.dry_run {
            volume.check_writable()?;
        }
        write_back_mappings(&volume);
        let send = |runs, dry_run| volume.call(call(runs, dry_run));
        Progress::during("restoring", || AtomicUndo::perform(runs, self.dry_run, &send))
            .map_err(|error| explain_unknown(error, command))
    }

    /// Advises no restore of a snapshot, which would drop later changes.
    fn report(&self, subject: &str, result: &AtomicUndo, rest: Rest) -> Vec<String> {
        let info = UndoInfo { snapshots: Vec::new(), ..UndoInfo::clone(&result.undone.info) };
        report_of(subject, &info, self.dry_run, rest)
    }

    fn print(&self, command: &str, mut lines: Vec<String>, result: &AtomicUndo) -> CommandResult {
        add_verdict(&mut lines, command, result, self.dry_run);
        self.format.print(&lines, &result.undone.info)?;
        Ok(check_status(result.undone.info.kept_count == 0))
    }
}
