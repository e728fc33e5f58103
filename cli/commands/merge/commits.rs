//! `nexus-fuse merge --commits`: copies the git commits of a branch, and says how to merge them.

use nexus_client::find::Volume;
use nexus_control::{CommitStatus, calls};
use nexus_kernel::util::text::printable;
use serde_json::json;

use crate::exit::CommandResult;
use crate::output::{Format, count, shell_word, warn};
use crate::progress::Progress;

/// How many digits of a commit's id are shown.
const SHORT_ID_DIGITS: usize = 12;

pub(super) fn run(volume: &Volume, branch: &str, dry_run: bool, format: Format) -> CommandResult {
    let calls::Commits { refs, copied } =
        Progress::during("copying commits", || volume.call(calls::merge_commits(branch.to_owned(), dry_run)))?;
    let name = printable(branch);
    let mut lines = vec![match (copied, dry_run) {
        _ if refs.is_empty() => format!("{name} has no new commits"),
        (0, _) => format!("the commits of {name} have been copied already"),
        (_, true) => format!("would copy {} from {name}", count(copied, "commit")),
        (_, false) => format!("copied {} from {name}; the working files are unchanged", count(copied, "commit")),
    }];
    let commands: Vec<String> = refs.iter().filter_map(merge_command).collect();
    if !dry_run && !commands.is_empty() {
        lines.push("to merge them, run:".to_owned());
        lines.extend(commands.iter().map(|command| format!("  {command}")));
    }
    let json = json!({ "branch": branch, "dry_run": dry_run, "copied": copied, "commits": refs });
    if !format.json {
        // `Format::print` would escape the tabs between the columns.
        refs.iter().for_each(|status| println!("{}", describe(status)));
    }
    format.print(&lines, &json)
}

/// Says on standard error that a merge of files has left out commits.
pub(super) fn warn_of_commits(branch: &str, commits: &[CommitStatus], has_merged_files: bool) {
    if commits.is_empty() {
        return;
    }
    let advice =
        if has_merged_files { ". Git merges only into a clean tree: stash or commit these files first" } else { "" };
    warn(&format!(
        "{} has git commits, which a merge of files leaves out: `nexus-fuse merge {} --commits` copies them{advice}",
        printable(branch),
        shell_word(branch)
    ));
}

fn describe(status: &CommitStatus) -> String {
    let short = |id: &str| printable(id.get(..SHORT_ID_DIGITS).unwrap_or(id)).to_string();
    let previous = status.previous.as_ref().filter(|previous| **previous != status.commit);
    let previous = previous.map(|id| format!(" (was {})", short(id))).unwrap_or_default();
    let repository = printable(&status.repository.0);
    format!("{}\t{}{previous}\t{repository}", printable(&status.reference), short(&status.commit))
}

/// Returns the command that merges a ref, unless its repository is bare or a submodule's.
fn merge_command(status: &CommitStatus) -> Option<String> {
    let top = status.repository.0.parent().filter(|_| status.repository.0.ends_with(".git"))?;
    let is_here = std::env::current_dir().is_ok_and(|here| here == top);
    let place = if is_here { String::new() } else { format!(" -C {}", shell_word(top)) };
    Some(format!("git{place} merge {}", shell_word(&status.reference)))
}
