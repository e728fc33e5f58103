//! `nexus-fuse merge`: applies the changes of a branch to its parent.

mod commits;

use std::path::PathBuf;

use clap::Args;
use nexus_control::{ChangeReport, ConflictLinesStatus, MergeSide, SnapshotRequest, calls};
use nexus_kernel::util::text::printable;
use serde_json::json;

use super::diff::summary::name_status;
use super::undo::accept::notes_of_held;
use crate::exit::CommandResult;
use crate::output::{check_status, count, shell_word, warn};
use crate::progress::Progress;
use crate::snapshots::{CommonArgs, FilterArgs, ask_for_report, branch_directory, hints, warn_of_left_out};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse merge attempt --dry-run
  nexus-fuse merge attempt
  nexus-fuse merge attempt --markers
  nexus-fuse merge attempt --theirs src/parser.rs
  nexus-fuse merge attempt --exclude '*.log'
  nexus-fuse merge attempt --commits

The merge is three-way, and all or nothing. If there are conflicts, it lists them, changes nothing and
exits with 1. A merge that overwrites or deletes anything first takes a snapshot, which undoes it. Changes
in .git and in files that git would ignore are left out, unless --all or a PATH includes them. The
branch stays; `nexus-fuse branch rm` removes it.

In a tracked directory, paths change one after another, and `undo` takes the merge back.";

/// Apply the changes of a branch to the directory that it was made from
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MergeArgs {
    /// The branch
    name: String,
    /// Merge only these paths. Outside the directory and the branch, a relative path starts at their top
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Only report the changes and conflicts
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Resolve conflicts in favour of the parent directory
    #[arg(long, conflicts_with = "theirs")]
    ours: bool,
    /// Resolve conflicts in favour of the branch
    #[arg(long)]
    theirs: bool,
    /// Merge, and write conflicting lines into text files between git's markers; exit with 1 if there are any. Other
    /// conflicts still stop the merge, unless --ours or --theirs decides them
    #[arg(long)]
    markers: bool,
    /// Forget the branch's earlier merges: merge again what has been undone or rejected since
    #[arg(long)]
    again: bool,
    /// Copy the branch's git commits to refs/nexus/NAME instead, for `git merge`. No working file changes
    #[arg(long, conflicts_with_all = ["paths", "markers", "ours", "theirs", "again", "all", "exclude"])]
    commits: bool,
    /// Merge although a remote client has lost changes to the branch, or has not finished writing a file
    #[arg(long, conflicts_with = "dry_run")]
    accept_incomplete: bool,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &MergeArgs) -> CommandResult {
    let volume = args.common.volume(hints([], &args.paths))?;
    if !args.dry_run {
        volume.check_writable()?;
    }
    if args.accept_incomplete {
        let why = volume.call(calls::accept_incomplete(args.name.clone()))?.incomplete;
        why.into_iter().for_each(|why| warn(&format!("taking {} as it is, although {why}", args.name)));
    }
    if args.commits {
        for note in notes_of_held(&volume, &args.name) {
            warn(&note);
        }
        return commits::run(&volume, &args.name, args.dry_run, args.common.format);
    }
    let MergeArgs { dry_run, again, .. } = *args;
    let name = args.name.clone();
    let selection = args.filter.select(&args.paths, &volume, || branch_directory(&volume, &name));
    let prefer = args.ours.then_some(MergeSide::Ours).or(args.theirs.then_some(MergeSide::Theirs));
    let request = match args.markers {
        true => SnapshotRequest::MergeWithMarkers { name, selection, prefer, dry_run, again },
        false => SnapshotRequest::Merge { name, selection, prefer, dry_run, again },
    };
    let mut report = Progress::during("merging", || ask_for_report(&volume, request, |_| Ok(())))?;
    report.notes.extend(notes_of_held(&volume, &args.name));
    let ChangeReport { changes, conflicts, resolved, left_out, marked, conflict_lines, undo, notes, .. } = &report;
    if args.common.format.json {
        let json = json!({
            "branch": args.name, "merged": conflicts.is_empty() && !args.dry_run, "dry_run": args.dry_run,
            "changes": changes, "conflicts": conflicts, "resolved": resolved, "left_out": left_out,
            "marked": marked, "conflict_lines": conflict_lines, "undo": undo, "notes": notes,
            "typed_notes": report.typed_notes, "commits": report.commits,
        });
        let _ = args.common.format.print(&[], &json)?;
    } else {
        print(args, &report);
        commits::warn_of_commits(
            &args.name,
            &report.commits,
            conflicts.is_empty() && !args.dry_run && !changes.is_empty(),
        );
    }
    Ok(check_status(conflicts.is_empty() && marked.is_empty()))
}

fn print(args: &MergeArgs, report: &ChangeReport) {
    let name = printable(&args.name);
    for conflict in &report.conflicts {
        println!("conflict\t{}\t{}", printable(&conflict.path.0), printable(&conflict.message));
    }
    if !report.conflicts.is_empty() {
        print_conflict_lines(&report.conflict_lines);
        report.notes.iter().for_each(|note| warn(note));
        let markers =
            if args.markers || report.conflict_lines.is_empty() { "" } else { "write markers with --markers, " };
        return warn(&format!(
            "cannot merge {name}: {}; nothing was changed. Edit the files, {markers}or choose a side with --ours or --theirs",
            count(report.conflicts.len() as u64, "conflict")
        ));
    }
    report.changes.iter().for_each(|change| println!("{}", name_status(change)));
    for conflict in &report.resolved {
        println!("resolved\t{}\t{}", printable(&conflict.path.0), printable(&conflict.message));
    }
    report.marked.iter().for_each(|path| println!("marked\t{}", printable(&path.0)));
    match (report.changes.len() as u64, args.dry_run) {
        (0, _) if !report.resolved.is_empty() => println!("no changes taken from {name}"),
        (0, _) if args.again => println!("nothing to merge from {name}"),
        (0, _) => println!("nothing to merge from {name}; --again repeats earlier merges"),
        (changes, true) => println!("would merge {} from {name}", count(changes, "change")),
        (changes, false) => println!("merged {} from {name}", count(changes, "change")),
    }
    if let Some(undo) = report.undo.as_ref().filter(|_| report.resolved.is_empty() && report.marked.is_empty()) {
        warn(&format!("for a day, `nexus-fuse snapshot restore {}` undoes this merge", shell_word(undo)));
    } else if let Some(undo) = &report.undo {
        println!("`nexus-fuse snapshot restore {}` undoes it; then --again repeats the merge", shell_word(undo));
    } else if !report.resolved.is_empty() && args.ours && !args.dry_run {
        println!(
            "the branch keeps its versions; `nexus-fuse merge {} --again --theirs` takes them",
            shell_word(&args.name)
        );
    }
    if !report.marked.is_empty() {
        print_conflict_lines(&report.conflict_lines);
        let files = count(report.marked.len() as u64, "file");
        match args.dry_run {
            true => warn(&format!("{files} would get conflict markers")),
            false => warn(&format!("resolve the conflicts in {files}: edit the lines between <<<<<<< and >>>>>>>")),
        }
    }
    warn_of_left_out(report);
}

/// Shows conflicting lines. They go to standard error, because standard output has one record on each line.
fn print_conflict_lines(places: &[ConflictLinesStatus]) {
    let print = |lines: &[String]| {
        for line in lines {
            eprintln!("  {}", printable(&line.trim_end_matches('\r').replace('\t', "    ")));
        }
    };
    for ConflictLinesStatus { path, line, ours, theirs } in places {
        eprintln!("{}:{line}:\n  <<<<<<< ours", printable(&path.0));
        print(ours);
        eprintln!("  =======");
        print(theirs);
        eprintln!("  >>>>>>> theirs");
    }
}
