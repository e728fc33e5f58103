//! `nexus-fuse undo`: restores what only one agent has changed.

use clap::Args;
use nexus_kernel::util::text::printable;
use nexus_services::api::{RawPath, Request, Response, UndoInfo};

use crate::cli::CommandResult;
use crate::cli::output::{Format, count};
use crate::cli::progress::Progress;
use crate::cli::services::{MountFlag, agent_name, ask, unexpected};
use crate::cli::snapshots::write_back_mappings;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse undo --agent fixer --dry-run
  nexus-fuse undo --agent fixer
  nexus-fuse undo --agent fixer --last    # only its last run

Restores, from the snapshots that `run` took, what only this agent has changed. Files that others
changed too are listed and left as they are, which is not a failure. Each zone is restored atomically,
and its previous state is first saved in a snapshot. Attached buckets and paths outside the volume are
not covered.";

/// Undo an agent's changes, and keep everyone else's
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct UndoArgs {
    /// The agent
    #[arg(long, value_name = "NAME", value_parser = agent_name)]
    agent: String,
    /// Undo only its last run
    #[arg(long)]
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
    let volume = args.mount.volume()?;
    if !args.dry_run {
        volume.check_writable()?;
    }
    write_back_mappings(&volume);
    let request = Request::Undo { agent: args.agent.clone(), last: args.last, dry_run: args.dry_run };
    match Progress::during("undoing", || ask(&volume, request))? {
        Response::Undone(undone) => args.format.print(&report(&args.agent, &undone, args.dry_run), &undone),
        other => Err(unexpected(other)),
    }
}

fn report(agent: &str, undone: &UndoInfo, dry_run: bool) -> Vec<String> {
    let (restored, left) = if dry_run { ("would restore", "would leave") } else { ("restored", "left") };
    let runs = format!("{} of agent {agent}", count(undone.runs, "run"));
    let mut lines = vec![match undone.restored_count {
        0 if undone.runs == 0 => format!("agent {agent} has no run to undo"),
        0 => format!("nothing to restore from {runs}"),
        paths => format!("{restored} {} from {runs}:", count(paths, "path")),
    }];
    lines.extend(list(&undone.restored, undone.restored_count));
    if undone.kept_count > 0 {
        lines.push(format!("{left} alone {} that others changed too:", count(undone.kept_count, "path")));
        lines.extend(list(&undone.kept, undone.kept_count));
    }
    lines.extend(undone.notes.iter().map(|note| format!("note: {note}")));
    lines.extend(undone.snapshots.iter().map(|name| {
        format!("`nexus-fuse snapshot restore {name}` takes the undo back, and all later changes with it")
    }));
    lines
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
            notes: Vec::new(),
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
    }
}
