//! Reads from the reflogs what a run or a step has done to git's history, which its diff leaves out like ignored files.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;

use nexus::remote::messages::status_name;
use nexus_control::{GitCounts, PathArgument, PathSelection, RawPath, RunStatus};
use nexus_history::ChangeStatus;
use nexus_history::rules::git::reflog::new_ids;
use nexus_history::rules::git::refs;
use nexus_history::rules::git::reftable::StackChange;
use nexus_kernel::util::text::printable;

use super::diffs::RunDiff;
use super::history::{Reader, RunHistory, flags_for};
use super::steps::log::Extent;

/// The whole directory is compared, because a volume's diff refuses a path that does not exist, as the stash's log may not.
const REF_LOGS: &str = "logs/refs";
const BRANCH_LOGS: &str = "logs/refs/heads/";
const STASH_LOG: &str = "logs/refs/stash";
const TAGS: &str = "refs/tags/";
const PACKED_REFS: &str = "packed-refs";
/// The most branches or tags that a notice names.
const MAX_NAMED: usize = 5;

#[derive(Default)]
pub(super) struct GitChanges {
    pub counts: GitCounts,
    deleted_branches: Vec<String>,
    /// Those that may lack commits which they had.
    reset_branches: Vec<String>,
    removed_stashes: u64,
    repositories: Vec<PathBuf>,
    deleted_tags: Vec<String>,
    /// The run has changed refs in a way that cannot be read.
    has_unreadable_refs: bool,
}

impl GitChanges {
    /// Returns `None` unless `diffs`, which are of `extent`, have left out a repository.
    pub(super) fn read(
        run: &RunStatus,
        history: &dyn RunHistory,
        reader: &Reader<'_>,
        extent: Extent<'_>,
        diffs: &[RunDiff],
    ) -> Option<GitChanges> {
        let left_out = diffs.iter().flat_map(|diff| diff.left_out().iter().map(|path| RawPath(diff.top.join(path))));
        let repositories: Vec<_> =
            left_out.filter(|path| path.0.ends_with(".git") || run.repository.as_ref() == Some(path)).collect();
        if repositories.is_empty() {
            return None;
        }
        let logs = repositories.iter().map(|dir| RawPath(dir.0.join(REF_LOGS)));
        let paths = logs.map(|log| PathArgument { typed: log.clone(), absolute: Some(log) }).collect();
        let mut changes = GitChanges::default();
        changes.counts.paths = repositories.len() as u64;
        // Without a reflog, the repository is only said to have changed.
        for diff in reader(extent, &PathSelection { all: true, paths, ..PathSelection::default() }).unwrap_or_default()
        {
            for (index, change) in diff.paths(false).enumerate() {
                let Some([old, new]) = diff.texts(index) else { continue };
                let is_deleted = change.status == status_name(ChangeStatus::Deleted);
                changes.compare_logs(&change.path.0.to_string_lossy(), &old, (!is_deleted).then_some(&new));
            }
        }
        for repository in &repositories {
            changes.add_reftable(history.reftable_changes(extent, &repository.0).unwrap_or_else(|_| vec![None]));
        }
        changes.repositories = repositories.into_iter().map(|dir| dir.0).collect();
        Some(changes)
    }

    /// Compares two versions of the reflog at a path. `new` is `None` if it has been deleted.
    fn compare_logs(&mut self, path: &str, old: &[u8], new: Option<&[u8]>) {
        let text = new.unwrap_or_default();
        if path.ends_with(STASH_LOG) {
            let kept: HashSet<_> = new_ids(text).collect();
            self.removed_stashes += new_ids(old).filter(|id| !kept.contains(id)).count() as u64;
        }
        let Some((_, branch)) = path.split_once(BRANCH_LOGS) else { return };
        let [old, text] = [old, text].map(String::from_utf8_lossy);
        self.counts.commits += added_commits(&old, &text);
        if new.is_none() && !old.is_empty() {
            self.deleted_branches.push(printable(branch).to_string());
        } else if is_reset(&old, &text) {
            self.reset_branches.push(printable(branch).to_string());
        }
    }

    /// Adds what the run has done to a reftable, by the files that loose refs would have.
    fn add_reftable(&mut self, changes: Vec<Option<StackChange>>) {
        // Each file before the run's first change of it, and after its last.
        let mut before = BTreeMap::new();
        let mut after = BTreeMap::new();
        for change in changes {
            let Some(StackChange { found, left }) = change else {
                self.has_unreadable_refs = true;
                continue;
            };
            let [found, left] = [found.to_loose().0, left.to_loose().0];
            for file in found.keys().chain(left.keys()).filter(|file| found.get(*file) != left.get(*file)) {
                before.entry(file.clone()).or_insert_with(|| found.get(file).cloned());
                after.insert(file.clone(), left.get(file).cloned());
            }
        }
        for ((file, old), new) in before.iter().zip(after.values()) {
            let path = String::from_utf8_lossy(file);
            match path.strip_prefix(TAGS) {
                Some(tag) if old.is_some() && new.is_none() => self.deleted_tags.push(printable(tag).to_string()),
                _ => self.compare_logs(&path, old.as_deref().unwrap_or_default(), new.as_deref()),
            }
        }
    }

    /// Adds the tags that have been deleted. They have no reflogs, and may be loose or packed on either side.
    pub(super) fn add_deleted_tags(&mut self, reader: &Reader<'_>, extent: Extent<'_>) {
        for repository in &self.repositories {
            let [mut before, mut after] = [BTreeSet::new(), BTreeSet::new()];
            // One at a time, because either may not exist.
            for name in [TAGS, PACKED_REFS] {
                let path = RawPath(repository.join(name));
                let paths = vec![PathArgument { typed: path.clone(), absolute: Some(path) }];
                for diff in
                    reader(extent, &PathSelection { all: true, paths, ..PathSelection::default() }).unwrap_or_default()
                {
                    for (index, change) in diff.paths(false).enumerate() {
                        let Some([old, new]) = diff.texts(index) else { continue };
                        before.extend(tags_in(change.old_path.as_ref().unwrap_or(&change.path), &old));
                        after.extend(tags_in(&change.path, &new));
                    }
                }
            }
            self.deleted_tags.extend(before.difference(&after).map(|tag| printable(tag).to_string()));
        }
    }

    /// Names what the owner's repositories have lost. A run on a branch has changed only its own copy.
    pub(super) fn notice(&self, run: &RunStatus) -> Option<String> {
        let mut parts = Vec::new();
        for (verb, [one, many], names) in [
            ("deleted", ["branch", "branches"], &self.deleted_branches),
            ("reset", ["branch", "branches"], &self.reset_branches),
            ("deleted", ["tag", "tags"], &self.deleted_tags),
        ] {
            let noun = if names.len() == 1 { one } else { many };
            let more = if names.len() > MAX_NAMED { " and more" } else { "" };
            let named: Vec<_> = names.iter().take(MAX_NAMED).map(String::as_str).collect();
            parts.extend((!named.is_empty()).then(|| format!("{verb} the {noun} {}{more}", named.join(", "))));
        }
        match self.removed_stashes {
            0 => {}
            1 => parts.push("removed 1 stash".to_owned()),
            many => parts.push(format!("removed {many} stashes")),
        }
        if self.has_unreadable_refs {
            parts.push("changed refs in a way that cannot be read".to_owned());
        }
        (!parts.is_empty() && run.branch.is_none()).then(|| {
            format!(
                "in your git repository, the run has {}. `nexus-fuse undo {}` takes that back",
                parts.join("; "),
                flags_for(run)
            )
        })
    }
}

/// The names of the tags in one version of a loose ref or of `packed-refs`.
fn tags_in(file: &RawPath, text: &[u8]) -> Vec<String> {
    let names = match file.0.ends_with(PACKED_REFS) {
        true => refs::packed(text).keys().map(|name| String::from_utf8_lossy(name).into_owned()).collect(),
        false if text.is_empty() || file.0.extension().is_some_and(|extension| extension == "lock") => Vec::new(),
        false => vec![file.0.to_string_lossy().into_owned()],
    };
    names.iter().filter_map(|name| Some(name.split_once(TAGS)?.1.to_owned())).collect()
}

/// Compares two versions of a branch's reflog. A branch is reset if it has been moved to a commit from before its old tip
/// or from elsewhere, or if its log has been replaced by one that does not start at that tip.
fn is_reset(old: &str, new: &str) -> bool {
    let Some(tip) = old.lines().next_back().and_then(|line| line.split(' ').nth(1)) else { return false };
    let known: HashSet<_> = old.lines().collect();
    // The tip, and the commits that the branch has reached from it.
    let mut descendants = HashSet::from([tip]);
    let mut is_reset = false;
    for line in new.lines().filter(|line| !known.contains(line)) {
        let (mut ids, message) = (line.split(' '), line.split_once('\t').map_or("", |(_, message)| message));
        let (Some(from), Some(to)) = (ids.next(), ids.next()) else { continue };
        if descendants.contains(from) && !["reset:", "branch: Reset"].iter().any(|action| message.starts_with(action)) {
            descendants.insert(to);
        }
        is_reset = !descendants.contains(to);
    }
    is_reset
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
