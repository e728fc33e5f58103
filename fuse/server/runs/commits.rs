//! Counts the commits of a run or a step, which its diff leaves out like ignored files.

use std::collections::HashSet;

use nexus_control::{GitCounts, PathArgument, PathSelection, RawPath, RunStatus};

use super::diffs::RunDiff;
use super::history::Reader;
use super::steps::log::Extent;

/// Returns `None` unless `diffs`, which are of `extent`, have left out a repository.
pub(super) fn count(run: &RunStatus, reader: &Reader<'_>, extent: Extent<'_>, diffs: &[RunDiff]) -> Option<GitCounts> {
    let mut reflogs = PathSelection { all: true, ..PathSelection::default() };
    for diff in diffs {
        for path in diff.left_out() {
            let path = RawPath(diff.top.join(path));
            if path.0.ends_with(".git") || run.repository.as_ref() == Some(&path) {
                let logs = RawPath(path.0.join("logs/refs/heads"));
                reflogs.paths.push(PathArgument { typed: logs.clone(), absolute: Some(logs) });
            }
        }
    }
    if reflogs.paths.is_empty() {
        return None;
    }
    let mut counts = GitCounts { paths: reflogs.paths.len() as u64, commits: 0 };
    // Without a reflog, the repository is only said to have changed.
    for diff in reader(extent, &reflogs).unwrap_or_default() {
        for index in 0..diff.paths(false).count() {
            if let Some([old, new]) = diff.texts(index) {
                counts.commits += added_commits(&String::from_utf8_lossy(&old), &String::from_utf8_lossy(&new));
            }
        }
    }
    Some(counts)
}

/// Compares two versions of a reflog. An amended commit counts once.
fn added_commits(old: &str, new: &str) -> u64 {
    let known: HashSet<_> = old.lines().collect();
    let mut commits = 0;
    for line in new.lines().filter(|line| !known.contains(line)) {
        let Some((_, message)) = line.split_once('\t') else { continue };
        if message.starts_with("commit (amend)") {
            commits = commits.max(1);
        } else if ["commit", "cherry-pick:", "revert:"].iter().any(|action| message.starts_with(action)) {
            commits += 1;
        }
    }
    commits
}
