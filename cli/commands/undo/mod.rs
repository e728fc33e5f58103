//! `nexus-fuse undo`: takes back one agent's changes, and keeps everybody else's.

pub(super) mod accept;
mod later_runs;
mod pick;
pub(super) mod rewind;
pub(super) mod show;
pub(super) mod timeline;

use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::find::Volume;
use nexus_client::lookup::absolute;
use nexus_client::notice::warn;
use nexus_client::values::agent_name;
use nexus_control::{AtomicUndo, PathArgument, RevertScope, RunPart, RunSelector, RunState, calls};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_services::api::{RawPath, UndoInfo, UndoLine};

use super::runs::{RunName, Selected, select};
use crate::exit::CommandResult;
use crate::output::{Format, check_status, count, print_line, shell_word};
use crate::progress::Progress;
use crate::services::MountFlag;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse undo                         # the last run in this directory
  nexus-fuse undo src/auth.rs             # only what it did there
  nexus-fuse undo --force dev.db          # the old version, despite a conflict
  nexus-fuse undo --step 2 --atomic       # one step of its timeline, whole or not at all
  nexus-fuse undo -p                      # hunk by hunk
  nexus-fuse undo --run box --to 2        # back to a checkpoint
  nexus-fuse undo --agent fixer --dry-run
  nexus-fuse undo --agent fixer           # in all projects
  nexus-fuse undo --agent fixer --here    # only in this one
  nexus-fuse undo --agent fixer --last    # only its last run
  nexus-fuse undo --agent fixer src/db    # only what it did there

Takes back what a run or an agent did, as a three-way merge: other people's lines in the same file
stay, and their work that it deleted comes back. In a git repository, the refs and index entries that
only the agent changed are set back. Changes that conflict with those of others are listed and left as
they are, which is not a failure without --atomic. `nexus-fuse redo` takes an undo back. In a volume, each
zone is changed in one step, and its previous state is first saved in a snapshot. Attached
buckets and paths outside the volume or tracked directory are not covered.";

/// Undo the changes of a run or an agent, and keep everyone else's
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UndoArgs {
    /// Undo only what the agent did at or below these paths, which need not exist any more
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Undo all runs of this agent
    #[arg(long, value_name = "NAME", value_parser = agent_name)]
    agent: Option<String>,
    /// Undo the run with this number, or that of this sandbox. Commas separate several [default: the last run in the
    /// current directory]
    #[arg(long, value_name = "RUN", conflicts_with = "agent", value_delimiter = ',')]
    run: Vec<RunName>,
    /// Undo only what the run did after this checkpoint
    #[arg(long, value_name = "CHECKPOINT", conflicts_with = "agent")]
    to: Option<u32>,
    /// Undo only this step of the run's timeline, and keep the later ones
    #[arg(long, value_name = "STEP", conflicts_with_all = ["agent", "to"])]
    step: Option<u32>,
    /// Ask which hunks and files to undo
    #[arg(short = 'p', long, conflicts_with_all = ["agent", "json"])]
    patch: bool,
    /// Undo only the agent's last run
    #[arg(long, requires = "agent")]
    last: bool,
    /// Undo only the agent's runs in the project that contains the current directory
    #[arg(long, requires = "agent")]
    here: bool,
    /// Where the PATHs conflict with the changes of others, take the old version all the same. A database goes back with its
    /// journals, and what is replaced is saved
    #[arg(long, requires = "paths")]
    force: bool,
    /// If any path conflicts or cannot be restored, change nothing and exit with 1
    #[arg(long, conflicts_with = "patch")]
    atomic: bool,
    /// Show what would be restored, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    mount: MountFlag,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &UndoArgs) -> CommandResult {
    let paths = args.paths.iter().map(|path| locate(path)).collect::<Result<Vec<_>, _>>()?;
    let UndoArgs { agent: Some(agent), here: false, force: false, atomic: false, .. } = args else {
        return undo_run(args, &paths);
    };
    let volume = args.mount.volume_of_runs(&paths)?;
    if !args.dry_run {
        volume.check_writable()?;
    }
    let call = if paths.is_empty() {
        calls::undo(agent.clone(), args.last, args.dry_run)
    } else {
        calls::undo_paths(agent.clone(), args.last, args.dry_run, paths)
    };
    let undone = Progress::during("undoing", || volume.call(call))?;
    print(args, &AtomicUndo { undone: calls::Undone { runs: Vec::new(), info: Box::new(undone) }, is_refused: false })
}

fn undo_run(args: &UndoArgs, paths: &[RawPath]) -> CommandResult {
    let Selected { volume, runs } = select_runs(args, paths)?;
    if !args.dry_run {
        volume.check_writable()?;
    }
    let argument = |(typed, path): (&PathBuf, &RawPath)| PathArgument {
        typed: RawPath(typed.clone()),
        absolute: Some(path.clone()),
    };
    let paths: Vec<_> = args.paths.iter().zip(paths).map(argument).collect();
    let since = args.to.unwrap_or(0);
    if args.step.is_some() || args.patch {
        let part = args.step.map_or(RunPart::Since(since), RunPart::Step);
        let scope = RevertScope { part, paths, chosen: Vec::new(), picks: Vec::new(), force: args.force };
        return revert(args, &volume, runs, scope);
    }
    let call = if args.force { calls::force_undo } else { calls::undo_runs };
    let result = perform(args, runs, &|runs, dry_run| volume.call(call(runs, since, paths.clone(), dry_run)))?;
    print(args, &result)
}

fn perform(
    args: &UndoArgs,
    runs: RunSelector,
    send: &dyn Fn(RunSelector, bool) -> CodedResult<calls::Undone>,
) -> CodedResult<AtomicUndo> {
    Progress::during("undoing", || {
        if args.atomic {
            return AtomicUndo::perform(runs, args.dry_run, send);
        }
        Ok(AtomicUndo { undone: send(runs, args.dry_run)?, is_refused: false })
    })
}

fn print(args: &UndoArgs, result: &AtomicUndo) -> CommandResult {
    let calls::Undone { runs, info } = &result.undone;
    let subject = format!("{} {}", if runs.len() == 1 { "run" } else { "runs" }, numbers(runs));
    let lines = match (&args.agent, args.step) {
        (Some(agent), _) => report(agent, info, args.dry_run),
        (None, Some(step)) => report_of(&format!("step {step} of {subject}"), info, args.dry_run, Rest::Later),
        (None, None) => report_of(&subject, info, args.dry_run, if args.patch { Rest::Later } else { Rest::Others }),
    };
    let mut lines = with_advice(lines, info, args, runs);
    if result.is_refused {
        if runs.len() > 1 {
            lines
                .push("each run is planned alone: if they share a path, undo them one by one, newest first".to_owned());
        }
        lines.push("without --atomic, the other paths are undone".to_owned());
    }
    add_verdict(&mut lines, "undo", result, args.dry_run);
    let _ = args.format.print(&lines, info)?;
    Ok(check_status(!args.atomic || info.kept_count == 0))
}

/// Ends a report with a line that says that the command has not done all its work, if it has not.
fn add_verdict(lines: &mut Vec<String>, command: &str, result: &AtomicUndo, dry_run: bool) {
    let calls::Undone { runs, info } = &result.undone;
    if info.kept_count == 0 {
        return;
    }
    let paths = count(info.kept_count, "path");
    if result.is_refused {
        lines.splice(..1, [format!("cannot complete the {command} of run {}", numbers(runs))]);
        lines.push("nothing was changed".to_owned());
    } else if dry_run {
        lines.push(format!("this {command} would be partial: {paths} cannot be restored"));
    } else {
        lines.push(format!("this {command} is partial: {paths} could not be restored"));
    }
}

/// Warns before an undo that may take back more or less than its prompts' work. `borders` are the steps at whose start it cuts.
fn warn_of_overlap(volume: &Volume, runs: &RunSelector, borders: &[u32]) {
    // The undo itself reports a run or step that cannot be read.
    let Ok(timeline) = volume.call(calls::timeline(runs.clone(), borders.first().copied())) else { return };
    for step in timeline.overlapping.iter().filter(|step| borders.contains(step)) {
        let run = timeline.run;
        warn(&format!(
            "the work of several prompts may overlap in step {step}: see `nexus-fuse diff --run {run} --step {step}`"
        ));
    }
}

/// Takes back a step or some hunks.
fn revert(args: &UndoArgs, volume: &Volume, mut runs: RunSelector, mut scope: RevertScope) -> CommandResult {
    if let Some(step) = args.step {
        warn_of_overlap(volume, &runs, &[step, step.saturating_add(1)]);
    }
    if args.patch {
        let Some(number) = pick::choose(volume, runs, &mut scope)? else { return print_line("nothing was undone") };
        // Another run may have begun meanwhile.
        runs = RunSelector::Number(number);
    }
    print(args, &perform(args, runs, &|runs, dry_run| volume.call(calls::revert(runs, scope.clone(), dry_run)))?)
}

fn select_runs(args: &UndoArgs, paths: &[RawPath]) -> CodedResult<Selected> {
    let Some(agent) = &args.agent else {
        let mut selected = select(args.run.first(), paths)?;
        if args.run.len() > 1 {
            let mut all = Vec::new();
            for run in &args.run {
                let located = run.locate(paths.iter().map(|path| path.0.as_path()))?;
                if located.volume.data != selected.volume.data {
                    return Err(
                        error!(InvalidInput, "these runs are in different volumes").hint("undo them one by one")
                    );
                }
                all.push(located.number);
            }
            selected.runs = RunSelector::Numbers(all);
        }
        return Ok(selected);
    };
    let volume = args.mount.volume_of_runs(paths)?;
    let mut runs = volume.call(calls::find_runs(RunSelector::Agent(agent.clone())))?;
    if args.here {
        let here = absolute(Path::new("."))?.0;
        runs.retain(|run| run.directory.0.is_absolute() && here.starts_with(&run.directory.0));
        if runs.is_empty() {
            return Err(error!(NotFound, "agent {agent} has had no run in {}", printable(&here))
                .hint("`nexus-fuse runs` lists them"));
        }
    }
    // The last one stays even if it is undone, so that there is a run to report on.
    let last = runs.last().map(|run| run.number);
    runs.retain(|run| Some(run.number) == last || !args.last && run.state != RunState::Undone);
    Ok(Selected { volume, runs: RunSelector::Numbers(runs.iter().map(|run| run.number).collect()) })
}

fn numbers(runs: &[u64]) -> String {
    runs.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

/// Adds how to get the old version of a path that conflicts.
fn with_advice(mut lines: Vec<String>, undone: &UndoInfo, args: &UndoArgs, runs: &[u64]) -> Vec<String> {
    if args.force || !undone.summary.iter().any(|line| line.action == "kept") {
        return lines;
    }
    let mut kept = Vec::from_iter(&undone.kept);
    // Forcing a branch back would take the later commits off it.
    if args.step.is_some() || args.patch {
        kept.retain(|path| path.0.iter().all(|name| name != ".git"));
    } else {
        kept.retain(|path| {
            !path.0.ancestors().any(|dir| dir.ends_with(".git/refs") || dir.ends_with(".git/packed-refs"))
        });
    }
    if kept.len() < undone.kept.len() {
        let how = if args.atomic { "undo the files without --atomic" } else { "see `git status`" };
        lines.push(format!("git keeps its commits: {how}, and commit what has been undone"));
        if kept.is_empty() {
            return lines;
        }
    }
    let path = if let [only] = &kept[..] { shell_word(&only.0).to_string() } else { "PATH".to_owned() };
    let shown = if let [only] = runs { format!(" --run {only}") } else { String::new() };
    let mut flags =
        args.agent.as_ref().map_or_else(|| format!("--run {}", numbers(runs)), |agent| format!("--agent {agent}"));
    flags.extend(args.to.map(|checkpoint| format!(" --to {checkpoint}")));
    flags.extend(args.last.then_some(" --last").into_iter().chain(args.here.then_some(" --here")));
    if let Some(step) = args.step {
        flags += &format!(" --step {step}");
        lines.push(format!("if later steps are in the way, take them back too: `nexus-fuse rewind {step}{shown}`"));
        lines.push(format!("to see what the step did to a file: `nexus-fuse diff {flags} -- {path}`"));
    } else {
        lines.push(format!("to print a file's old version: `nexus-fuse show{shown} {path}`"));
    }
    lines.push(format!("to restore it, and save what that replaces: `nexus-fuse undo {flags} --force {path}`"));
    lines
}

/// Makes a path absolute. A symbolic link stands for itself, since the agent may have made it.
fn locate(typed: &Path) -> CodedResult<RawPath> {
    match typed.parent().zip(typed.file_name()).filter(|_| typed.is_symlink()) {
        Some((dir, name)) => Ok(RawPath(absolute(&Path::new(".").join(dir))?.0.join(name))),
        None => absolute(typed),
    }
}

fn report(agent: &str, undone: &UndoInfo, dry_run: bool) -> Vec<String> {
    let mut lines =
        report_of(&format!("{} of agent {agent}", count(undone.runs, "run")), undone, dry_run, Rest::Others);
    if undone.runs == 0 && undone.restored_count == 0 {
        lines.splice(..1, [format!("agent {agent} has no run to undo")]);
    }
    lines
}

/// The changes that an undo keeps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    Others,
    /// They may be the agent's own.
    Later,
}

/// `runs` says what was undone.
fn report_of(runs: &str, undone: &UndoInfo, dry_run: bool, rest: Rest) -> Vec<String> {
    let (restored, left) = if dry_run { ("would restore", "would leave") } else { ("restored", "left") };
    let mut lines = vec![match undone.restored_count {
        0 => format!("nothing to restore from {runs}"),
        paths => format!("{restored} {} from {runs}:", count(paths, "path")),
    }];
    let (kept, mut changed): (Vec<_>, Vec<_>) = undone.summary.iter().partition(|line| line.action == "kept");
    let mut unreachable = Vec::new();
    let mut unreachable_count = 0;
    for (action, reason) in [
        (UndoLine::NOT_SAVED, "whose old version is not saved"),
        (UndoLine::OFFLINE, "that changed while the zone was offline"),
    ] {
        let found: Vec<_> = changed.extract_if(.., |line| line.action == action).collect();
        let paths: u64 = found.iter().map(|line| line.below + u64::from(line.is_whole)).sum();
        if paths > 0 {
            unreachable.push(format!("cannot restore {} {reason}:", count(paths, "path")));
            unreachable.extend(found.into_iter().map(|line| format!("  {}", describe(line))));
        }
        unreachable_count += paths;
    }
    let staying = if rest == Rest::Others { ": the changes of others stay" } else { ": later changes stay" };
    for line in changed {
        lines.push(describe_action(line) + if line.action == "merged" { staying } else { "" });
    }
    lines.extend(unreachable);
    if undone.kept_count > unreachable_count {
        lines.push(format!(
            "{left} alone {} that {}:",
            count(undone.kept_count - unreachable_count, "path"),
            if rest == Rest::Others { "others changed too" } else { "changed again later" }
        ));
        if kept.is_empty() {
            lines.extend(list(&undone.kept, undone.kept_count));
        }
        let part = |line: &UndoLine| if undone.restored.contains(&line.path) { ": a part was undone" } else { "" };
        lines.extend(kept.into_iter().map(|line| format!("  {}{}", describe(line), part(line))));
    }
    lines.extend(undone.notes.iter().map(|note| format!("note: {note}")));
    lines.extend(undone.snapshots.iter().map(|name| {
        let who = if nexus_client::connect::has_server() { "for an operator, " } else { "" };
        format!(
            "{who}`nexus-fuse snapshot restore {}` takes the undo back, and all later changes with it",
            shell_word(name)
        )
    }));
    lines
}

fn describe_action(line: &UndoLine) -> String {
    format!("  {:<14}{}", line.action.replace('_', " "), describe(line))
}

fn describe(line: &UndoLine) -> String {
    let path = printable(&line.path.0);
    let text = match line.below {
        0 => path.to_string(),
        below if line.is_whole => format!("{path}/, with {} in it", count(below, "path")),
        below => format!("{} in {path}/", count(below, "path")),
    };
    match &line.from {
        Some(from) => format!("{text}, from {}", printable(&from.0)),
        None => text,
    }
}

/// The first paths of `total`.
fn list(first: &[RawPath], total: u64) -> impl Iterator<Item = String> {
    let more = total.saturating_sub(first.len() as u64);
    let paths = first.iter().map(|path| format!("  {}", printable(&path.0)));
    paths.chain((more > 0).then(|| format!("  and {more} more")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_names_what_was_restored_what_was_left_and_the_way_back() {
        let undone = UndoInfo {
            runs: 1,
            restored_count: 3,
            restored: vec![RawPath("/m/data".into())],
            kept_count: 1,
            kept: vec![RawPath("/m/TODO".into())],
            snapshots: vec!["before".to_owned()],
            ..UndoInfo::default()
        };
        let expected = [
            "restored 3 paths from 1 run of agent fixer:",
            "left alone 1 path that others changed too:",
            "  /m/TODO",
            "`nexus-fuse snapshot restore before` takes the undo back, and all later changes with it",
        ];
        assert_eq!(report("fixer", &undone, false), expected);
        assert!(report("fixer", &undone, true)[0].starts_with("would restore 3 paths"));

        let line = |action: &str, path: &str, is_whole, below| UndoLine {
            action: action.to_owned(),
            path: RawPath(path.into()),
            is_whole,
            below,
            from: None,
        };
        let summary = vec![line("brought_back", "/m/data", true, 2), line("kept", "/m/a\nb", false, 30)];
        let lines = report("fixer", &UndoInfo { summary, ..undone }, false);
        assert_eq!(lines[1], "  brought back  /m/data/, with 2 paths in it");
        assert_eq!(lines[3], "  30 paths in /m/a\\nb/");
    }
}
