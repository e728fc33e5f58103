//! `nexus-fuse undo`: takes back one agent's changes, and keeps everybody else's.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus_control::{PathArgument, calls};
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use nexus_services::api::{RawPath, UndoInfo, UndoLine};

use super::runs::{RunName, Selected, explain_old_daemon, select};
use crate::exit::CommandResult;
use crate::output::{Format, count, shell_word};
use crate::progress::Progress;
use crate::services::{MountFlag, absolute, agent_name};
use crate::snapshots::write_back_mappings;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse undo                         # the last run in this directory
  nexus-fuse undo src/auth.rs             # only what it did there
  nexus-fuse undo --run box --to 2        # back to a checkpoint
  nexus-fuse undo --agent fixer --dry-run
  nexus-fuse undo --agent fixer
  nexus-fuse undo --agent fixer --last    # only its last run
  nexus-fuse undo --agent fixer src/db    # only what it did there

Takes back what a run or an agent did, as a three-way merge: other people's lines in the same file
stay, and their work that it deleted comes back. In a git repository, the refs and index entries that
only the agent changed are set back. Changes that conflict with those of others are listed and left as
they are, which is not a failure. Each zone is changed atomically, and its previous state is first saved
in a snapshot. In a tracked directory the undo gets a number, by which it can be undone itself. Attached
buckets and paths outside the volume or tracked directory are not covered.";

/// Undo the changes of a run or an agent, and keep everyone else's
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct UndoArgs {
    /// Undo only what the agent did at or below these paths, which need not exist any more
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Undo all runs of this agent
    #[arg(long, value_name = "NAME", value_parser = agent_name)]
    agent: Option<String>,
    /// Undo the run with this number, or that of this sandbox [default: the last run in the current directory]
    #[arg(long, value_name = "RUN", conflicts_with = "agent")]
    run: Option<RunName>,
    /// Undo only what the run did after this checkpoint
    #[arg(long, value_name = "CHECKPOINT", conflicts_with = "agent")]
    to: Option<u32>,
    /// Undo only the agent's last run
    #[arg(long, requires = "agent")]
    last: bool,
    /// Show what would be restored, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    mount: MountFlag,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub fn run(args: &UndoArgs) -> CommandResult {
    let paths = args.paths.iter().map(|path| locate(path)).collect::<Result<Vec<_>, _>>()?;
    let Some(agent) = &args.agent else { return undo_run(args, &paths) };
    let volume = args.mount.volume_of(&paths)?;
    if !args.dry_run {
        volume.check_writable()?;
    }
    write_back_mappings(&volume);
    let call = if paths.is_empty() {
        calls::undo(agent.clone(), args.last, args.dry_run)
    } else {
        calls::undo_paths(agent.clone(), args.last, args.dry_run, paths)
    };
    let undone = Progress::during("undoing", || volume.call(call))?;
    args.format.print(&report(agent, &undone, args.dry_run), &undone)
}

fn undo_run(args: &UndoArgs, paths: &[RawPath]) -> CommandResult {
    let Selected { volume, runs } = select(args.run.as_ref(), paths)?;
    if !args.dry_run {
        volume.check_writable()?;
    }
    write_back_mappings(&volume);
    let argument = |(typed, path): (&PathBuf, &RawPath)| PathArgument {
        typed: RawPath(typed.clone()),
        absolute: Some(path.clone()),
    };
    let call = calls::undo_runs(
        runs,
        args.to.unwrap_or(0),
        args.paths.iter().zip(paths).map(argument).collect(),
        args.dry_run,
    );
    let calls::Undone { runs, info } = Progress::during("undoing", || volume.call(call)).map_err(explain_old_daemon)?;
    let run = format!("run {}", runs.last().unwrap_or(&0));
    args.format.print(&report_of(&run, &info, args.dry_run), &info)
}

/// Makes a path absolute. A symbolic link stands for itself, since the agent may have made it.
fn locate(typed: &Path) -> CodedResult<RawPath> {
    match typed.parent().zip(typed.file_name()).filter(|_| typed.is_symlink()) {
        Some((dir, name)) => Ok(RawPath(absolute(&Path::new(".").join(dir))?.0.join(name))),
        None => absolute(typed),
    }
}

fn report(agent: &str, undone: &UndoInfo, dry_run: bool) -> Vec<String> {
    let mut lines = report_of(&format!("{} of agent {agent}", count(undone.runs, "run")), undone, dry_run);
    if undone.runs == 0 && undone.restored_count == 0 {
        lines.splice(..1, [format!("agent {agent} has no run to undo")]);
    }
    lines
}

/// `runs` says what was undone.
fn report_of(runs: &str, undone: &UndoInfo, dry_run: bool) -> Vec<String> {
    let (restored, left) = if dry_run { ("would restore", "would leave") } else { ("restored", "left") };
    let mut lines = vec![match undone.restored_count {
        0 => format!("nothing to restore from {runs}"),
        paths => format!("{restored} {} from {runs}:", count(paths, "path")),
    }];
    let (kept, changed): (Vec<_>, Vec<_>) = undone.summary.iter().partition(|line| line.action == "kept");
    if undone.summary.is_empty() {
        // A daemon of release 0.1.0 sends no summary.
        lines.extend(list(&undone.restored, undone.restored_count));
    }
    lines.extend(changed.into_iter().map(|line| format!("  {:<14}{}", line.action.replace('_', " "), describe(line))));
    if undone.kept_count > 0 {
        lines.push(format!("{left} alone {} that others changed too:", count(undone.kept_count, "path")));
        if kept.is_empty() {
            lines.extend(list(&undone.kept, undone.kept_count));
        }
        let part = |line: &UndoLine| if undone.restored.contains(&line.path) { ": a part was undone" } else { "" };
        lines.extend(kept.into_iter().map(|line| format!("  {}{}", describe(line), part(line))));
    }
    lines.extend(undone.notes.iter().map(|note| format!("note: {note}")));
    lines.extend(undone.snapshots.iter().map(|name| {
        let who = if crate::connect::has_server() { "for an operator, " } else { "" };
        format!(
            "{who}`nexus-fuse snapshot restore {}` takes the undo back, and all later changes with it",
            shell_word(name)
        )
    }));
    lines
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
        None if line.action == "merged" => format!("{text}: the changes of others stay"),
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
            "  /m/data",
            "  and 2 more",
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
