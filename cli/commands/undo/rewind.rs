//! `nexus-fuse rewind` and `redo`: go back to before a step, and take an undo back. Both do all or nothing.

use clap::Args;
use nexus_client::find::Volume;
use nexus_control::calls::{self, Call, Undone};
use nexus_control::{AtomicUndo, RunSelector};
use nexus_errors::CodedResult;
use nexus_services::api::UndoInfo;

use super::later_runs::{self, Rewinds};
use super::{Rest, add_verdict, numbers, report_of, warn_of_overlap};
use crate::commands::runs::{RunName, Selected, select};
use crate::exit::CommandResult;
use crate::output::{Format, check_status};
use crate::progress::Progress;

const REWIND_EXAMPLES: &str = "\
Examples:
  nexus-fuse timeline
  nexus-fuse rewind 3          # as before the third prompt
  nexus-fuse redo              # forward again
  nexus-fuse rewind 3 --run 4 --later-runs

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
pub(crate) struct RewindArgs {
    /// The first step to undo, as `timeline` numbers it
    #[arg(value_name = "STEP")]
    step: u32,
    /// The run with this number, or that of this sandbox [default: the last run in the current directory]
    #[arg(long, value_name = "RUN")]
    run: Option<RunName>,
    /// Also undo all later runs in its directory, such as those of an agent that was started again
    #[arg(long)]
    later_runs: bool,
    #[command(flatten)]
    flags: Flags,
}

/// Take back the last undo or rewind, and keep later changes
#[derive(Args, Debug, Clone)]
#[command(after_help = REDO_EXAMPLES)]
pub(crate) struct RedoArgs {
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
pub(crate) fn rewind(args: &RewindArgs) -> CommandResult {
    let step = args.step;
    let Selected { volume, runs } = select(args.run.as_ref(), &[])?;
    warn_of_overlap(&volume, &runs, &[step]);
    if args.later_runs {
        return rewind_with_later_runs(args, &volume, runs);
    }
    let result = args.flags.perform(args.run.as_ref(), &|runs, dry_run| calls::rewind(runs, step, dry_run))?;
    let run = numbers(&result.undone.runs);
    let mut later = Vec::new();
    if let ([number], true) = (&result.undone.runs[..], result.is_refused) {
        later = later_runs::find(&volume, *number)?;
    }
    later.retain(|run| run.is_in_the_way_of(&result.undone.info));
    let rest = if later.is_empty() { Rest::Others } else { Rest::Later };
    let mut lines = args.flags.report(&format!("step {step} and later of run {run}"), &result, rest);
    if !later.is_empty() {
        let later: Vec<_> = later.iter().rev().map(|run| run.number).collect();
        let who = match later[..] {
            [only] => format!("run {only} has"),
            _ => format!("runs {} have", numbers(&later)),
        };
        lines.push(format!(
            "the later {who} changed that. To take back all later runs too: `nexus-fuse rewind {step} --run {run} --later-runs`"
        ));
    } else if result.is_refused {
        lines.push(advice_on_edits(&run));
    }
    args.flags.print("rewind", lines, &result)
}

fn advice_on_edits(run: &str) -> String {
    format!(
        "set your edits there aside, or undo the other paths, newest step first: `nexus-fuse undo --run {run} --step STEP`"
    )
}

fn rewind_with_later_runs(args: &RewindArgs, volume: &Volume, runs: RunSelector) -> CommandResult {
    let RewindArgs { step, ref flags, .. } = *args;
    if !flags.dry_run {
        volume.check_writable()?;
    }
    // The plan shows that the step exists, before any later run is touched.
    let planned = volume.call(calls::rewind(runs, step, true))?;
    let number = planned.runs.first().copied().unwrap_or_default();
    let later = later_runs::find(volume, number)?;
    let Rewinds { later, mut last } =
        Progress::during("restoring", || later_runs::rewind_all(volume, &later, number, step, flags.dry_run))?;
    let subject = |result: &AtomicUndo| match result.undone.runs == [number] {
        true => format!("step {step} and later of run {number}"),
        false => format!("run {}", numbers(&result.undone.runs)),
    };
    let mut lines: Vec<_> = later.iter().flat_map(|one| flags.report(&subject(one), one, Rest::Others)).collect();
    lines.extend(flags.report(&subject(&last), &last, Rest::Others));
    if last.is_refused {
        lines.push(advice_on_edits(&numbers(&last.undone.runs)));
    } else if flags.dry_run && !later.is_empty() {
        lines.push("each run is planned alone, so a path that only later runs have changed is no obstacle".to_owned());
    } else if !later.is_empty() {
        lines.push(format!("`nexus-fuse redo` takes back one of these {} rewinds at a time", later.len() + 1));
    }
    for one in later {
        let all = &mut last.undone.info;
        all.runs += one.undone.info.runs;
        all.restored_count += one.undone.info.restored_count;
        all.restored.extend(one.undone.info.restored);
        all.summary.extend(one.undone.info.summary);
        all.notes.extend(one.undone.info.notes);
    }
    flags.print("rewind", lines, &last)
}

/// Runs `redo`.
pub(crate) fn redo(args: &RedoArgs) -> CommandResult {
    let result = args.flags.perform(args.run.as_ref(), &calls::redo)?;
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
        run: Option<&RunName>,
        call: &dyn Fn(RunSelector, bool) -> Call<Undone>,
    ) -> CodedResult<AtomicUndo> {
        let Selected { volume, runs } = select(run, &[])?;
        if !self.dry_run {
            volume.check_writable()?;
        }
        let send = |runs, dry_run| volume.call(call(runs, dry_run));
        Progress::during("restoring", || AtomicUndo::perform(runs, self.dry_run, &send))
    }

    /// Advises no restore of a snapshot, which would drop later changes.
    fn report(&self, subject: &str, result: &AtomicUndo, rest: Rest) -> Vec<String> {
        let info = UndoInfo { snapshots: Vec::new(), ..UndoInfo::clone(&result.undone.info) };
        report_of(subject, &info, self.dry_run, rest)
    }

    fn print(&self, command: &str, mut lines: Vec<String>, result: &AtomicUndo) -> CommandResult {
        add_verdict(&mut lines, command, result, self.dry_run);
        let _ = self.format.print(&lines, &result.undone.info)?;
        Ok(check_status(result.undone.info.kept_count == 0))
    }
}
