//! The branches of tracked directories. In a private volume, the requests about branches mean these.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use nexus_control::{
    BranchStatus, CommitStatus, ConflictLinesStatus, DirectoryStatus, MergeSide, Parts, PathSelection, RawPath,
    RunKind, RunState, RunStatus, SnapshotReply, SnapshotRequest, UnmergedStatus,
};
use nexus_errors::{CodedError, CodedResult, Context as _, error};
use nexus_history::ExcludesFile;
use nexus_history::rules::{names, path};
use nexus_hostfs::{Branch, BranchCommits, Diff, Filter, MergeRequest, Tree};
use nexus_kernel::util::state_file;
use nexus_kernel::util::text::printable;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::ledger::{Unlimited, write_json};
use super::tracked::{self, OwnChanges};
use super::{Context, Runs, diffs, now_sec};
use crate::snapshots::changes;

const STATUS: &str = "branch.json";
/// The most conflicts of one file, and the most lines of each, that a report shows.
const MAX_SHOWN: usize = 10;

/// Each has a directory `branches/NAME` in the data directory.
pub(super) struct Branches {
    dir: PathBuf,
    open: Mutex<HashMap<String, Weak<Branch>>>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    directory: RawPath,
    created: i64,
    #[serde(default)]
    frozen: bool,
}

fn check_name(name: &str) -> CodedResult<()> {
    names::check(name).with_context(|| format!("invalid branch name {name:?}"))
}

fn no_such_branch(name: &str) -> CodedError {
    error!(NotFound, "no tracked directory has a branch {name:?}").hint("`nexus-fuse branch ls` lists them")
}

impl Branches {
    pub(super) fn new(data: &Path) -> Branches {
        Branches { dir: data.join("branches"), open: Mutex::default() }
    }

    fn find(&self, name: &str) -> CodedResult<Option<Stored>> {
        if check_name(name).is_err() {
            return Ok(None);
        }
        state_file::read(&self.dir.join(name).join(STATUS), |json| serde_json::from_slice(json))
            .with_context(|| format!("cannot open the branch {name}"))
    }

    fn read(&self, name: &str) -> CodedResult<Stored> {
        self.find(name)?.ok_or_else(|| no_such_branch(name))
    }

    pub(super) fn exists(&self, name: &str) -> bool {
        !matches!(self.find(name), Ok(None))
    }

    /// Creates the branch of a new run, unless that resumes it.
    pub(super) fn prepare(&self, runs: &Runs, name: &str, run: &RunStatus, frozen: bool) -> CodedResult<()> {
        check_name(name)?;
        let Some(stored) = self.find(name)? else {
            let home = self.dir.join(name);
            remove_tree(&home);
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&home)
                .with_context(|| format!("cannot create {}", home.display()))?;
            if frozen {
                let copied = Branch::create_frozen(&run.directory.0, &home).inspect_err(|_| remove_tree(&home));
                copied
                    .map_err(|error| match error {
                        nexus_kernel::Error::Busy => error!(Busy, "a database or repository in it keeps changing")
                            .hint("stop the program that writes to it, or let git ignore it"),
                        error => error.into(),
                    })
                    .with_context(|| format!("cannot freeze {}", printable(&run.directory.0)))?;
            }
            return write_json(
                &home.join(STATUS),
                &Stored { directory: run.directory.clone(), created: now_sec(), frozen },
                true,
            );
        };
        if stored.directory != run.directory {
            return Err(error!(AlreadyExists, "the branch {name} is one of {}", printable(&stored.directory.0))
                .hint("choose another name"));
        }
        if frozen && !stored.frozen {
            return Err(error!(InvalidState, "the branch {name} exists, and was not frozen when it began")
                .hint("leave out --frozen, or choose another name"));
        }
        check_unused(runs, name, Some(run.number))
    }

    pub(super) fn tree(&self, name: &str) -> CodedResult<Tree> {
        let dir = self.read(name)?.directory.0;
        let mut open = self.open.lock();
        let branch = match open.get(name).and_then(Weak::upgrade) {
            Some(branch) => Ok(branch),
            None => Branch::open(&dir, &self.dir.join(name), Arc::new(Unlimited(None))),
        };
        let cannot = || format!("cannot open the branch {name} of {}", printable(&dir));
        let branch = branch.with_context(cannot)?;
        open.insert(name.to_owned(), Arc::downgrade(&branch));
        Tree::open(&dir, Some(branch)).with_context(cannot)
    }

    fn list(&self) -> CodedResult<Vec<BranchStatus>> {
        let mut all = Vec::new();
        for name in state_file::list(&self.dir).context("cannot list the branches")? {
            let mut status = BranchStatus { name, depth: 1, ..BranchStatus::default() };
            match self.find(&status.name) {
                Ok(None) => continue,
                Ok(Some(Stored { directory, created, .. })) => {
                    status.parent =
                        Some(DirectoryStatus { directory_deleted: !directory.0.is_dir(), directory, in_branch: None });
                    status.created = created;
                    status.age_sec = (now_sec() - created).max(0).unsigned_abs();
                }
                Err(error) => status.incomplete = Some(error.to_string()),
            }
            all.push(status);
        }
        all.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(all)
    }

    fn remove(&self, runs: &Runs, name: &str) -> CodedResult<()> {
        let home = self.dir.join(name);
        fs::remove_file(home.join(STATUS)).with_context(|| format!("cannot remove the branch {name}"))?;
        self.open.lock().remove(name);
        runs.ledger
            .all()
            .iter()
            .filter(|run| run.branch.as_deref() == Some(name))
            .for_each(|run| runs.ledger.expire(run.number));
        remove_tree(&home);
        Ok(())
    }
}

/// Removes a directory, also with read-only ones in it.
fn remove_tree(top: &Path) {
    if fs::remove_dir_all(top).is_ok() {
        return;
    }
    let mut pending = vec![top.to_owned()];
    while let Some(dir) = pending.pop() {
        let _ = fs::set_permissions(&dir, fs::Permissions::from_mode(0o700));
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        pending.extend(
            entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()),
        );
    }
    let _ = fs::remove_dir_all(top);
}

fn check_unused(runs: &Runs, name: &str, except: Option<u64>) -> CodedResult<()> {
    let uses = |run: &RunStatus| {
        run.state == RunState::Running && run.branch.as_deref() == Some(name) && Some(run.number) != except
    };
    match runs.ledger.all().into_iter().find(uses) {
        Some(run) => Err(error!(Busy, "run {} is working on the branch {name}", run.number).hint("end it first")),
        None => Ok(()),
    }
}

/// Compares a branch with its base.
pub(super) fn diff(runs: &Runs, name: &str, selection: &PathSelection) -> CodedResult<Diff> {
    let dir = runs.branches.read(name)?.directory.0;
    runs.write_back(&dir)?;
    let filter = tracked::filter(selection, &dir, name)?;
    Ok(Diff::of_branch(&runs.branches.tree(name)?, &filter)?)
}

pub(super) fn answer(
    context: &Context<'_>,
    request: &SnapshotRequest,
    parts: &mut Parts<'_>,
) -> CodedResult<SnapshotReply> {
    let runs = context.runs;
    let branches = &runs.branches;
    runs.recover();
    match request {
        SnapshotRequest::Branches => Ok(SnapshotReply::Branches(branches.list()?)),
        SnapshotRequest::List { .. } | SnapshotRequest::ListNamed { .. } => Ok(SnapshotReply::Snapshots(Vec::new())),
        SnapshotRequest::Schedules { .. } | SnapshotRequest::KnownSchedules => Ok(SnapshotReply::Schedules(Vec::new())),
        SnapshotRequest::Diff { from, to: None, selection, detail } => {
            diffs::send_diff(diff(runs, &from.name, selection)?, *detail, parts).map(|()| SnapshotReply::Done)
        }
        SnapshotRequest::Merge { name, selection, prefer, dry_run, again }
        | SnapshotRequest::MergeWithMarkers { name, selection, prefer, dry_run, again } => {
            let markers = matches!(request, SnapshotRequest::MergeWithMarkers { .. });
            merge(runs, &Merge { name, selection, prefer: *prefer, markers, dry_run: *dry_run, again: *again }, parts)
                .map(|()| SnapshotReply::Done)
        }
        SnapshotRequest::MergeCommits { name, dry_run } => {
            let _reading = runs.ledger.pin(Vec::new);
            let dir = branches.read(name)?.directory.0;
            let tree = branches.tree(name)?;
            let own = OwnChanges::new(runs, RunKind::Merge, &dir, None, format!("merge {name} --commits"));
            let new_recorder = || own.begin();
            let commits = nexus_hostfs::merge_commits(&tree, name, if *dry_run { None } else { Some(&new_recorder) });
            own.finish()?;
            let commits = commits?;
            Ok(SnapshotReply::Commits {
                refs: commit_statuses(&dir, &commits),
                copied: commits.iter().map(BranchCommits::count).sum(),
            })
        }
        SnapshotRequest::RemoveBranches { names } => {
            remove(runs, names, false, &BTreeMap::new()).map(|_| SnapshotReply::Done)
        }
        SnapshotRequest::DiscardBranches { names, if_merged, excludes_files } => {
            remove(runs, names, *if_merged, excludes_files)
        }
        _ => Err(error!(
            Unsupported,
            "a tracked directory has no snapshots, and only `nexus-fuse run --branch` creates and opens its branches"
        )),
    }
}

fn commit_statuses(dir: &Path, commits: &[BranchCommits]) -> Vec<CommitStatus> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut statuses = Vec::new();
    for repository in commits {
        statuses.extend(repository.refs.iter().map(|moved| CommitStatus {
            repository: RawPath(dir.join(path::reported(&repository.git_dir)).components().collect()),
            reference: text(&moved.copy),
            commit: text(&moved.id),
            previous: moved.previous.as_deref().map(text),
        }));
    }
    statuses
}

struct Merge<'a> {
    name: &'a str,
    selection: &'a PathSelection,
    prefer: Option<MergeSide>,
    markers: bool,
    dry_run: bool,
    again: bool,
}

fn merge(runs: &Runs, merge: &Merge<'_>, parts: &mut Parts<'_>) -> CodedResult<()> {
    let Merge { name, markers, dry_run, again, .. } = *merge;
    let dir = runs.branches.read(name)?.directory.0;
    runs.write_back(&dir)?;
    let _reading = runs.ledger.pin(Vec::new);
    let tree = runs.branches.tree(name)?;
    let mut own = OwnChanges::new(runs, RunKind::Merge, &dir, None, format!("merge {name}"));
    own.status.merged_branch = Some(name.to_owned());
    own.status.is_forced = matches!(merge.prefer, Some(MergeSide::Theirs));
    let request = MergeRequest {
        filter: &tracked::filter(merge.selection, &dir, name)?,
        prefer: merge.prefer.map(changes::side),
        markers,
        again,
        dry_run,
        is_open: &tracked::open_file_test(),
        new_recorder: &|| own.begin(),
    };
    let merged = nexus_hostfs::merge(&tree, &request);
    let own_number = own.finish()?;
    let merged = merged.with_context(|| format!("cannot merge {name}"))?;
    merged.refusal.map_or(Ok(()), Err)?;
    merged.open_database.map_or(Ok(()), |database| Err(tracked::database_in_use(&dir.join(database))))?;
    tracked::partial_failure("merge", &dir, &merged.failures)
        .map_err(|error| super::undo::with_way_back(error, own_number.as_slice()))?;

    let mut lines = Vec::new();
    for (path, marked) in merged.marked.iter().take(MAX_SHOWN) {
        let shown = |range: &std::ops::Range<usize>| {
            String::from_utf8_lossy(marked.text.get(range.clone()).unwrap_or_default())
                .lines()
                .take(MAX_SHOWN)
                .map(str::to_owned)
                .collect()
        };
        lines.extend(marked.conflicts.iter().take(MAX_SHOWN).map(|conflict| ConflictLinesStatus {
            path: RawPath(path.clone()),
            line: conflict.line as u64,
            ours: shown(&conflict.ours),
            theirs: shown(&conflict.theirs),
        }));
    }
    let has_left_git = merged.left_out.iter().any(|path| path.ends_with(".git"));
    let commits = if has_left_git { nexus_hostfs::unmerged_commits(&tree, name)? } else { Vec::new() };
    let is_marked = |path: &PathBuf| markers && merged.conflicts.iter().all(|conflict| conflict.path != *path);
    let marked: Vec<_> = merged.marked.into_iter().map(|(path, _)| path).filter(is_marked).map(RawPath).collect();
    let note = own_number.map(|number| format!("for a day, `nexus-fuse undo --run {number}` undoes this merge"));
    changes::send(parts, merged.changes.iter().map(|change| diffs::changed_path(change, None, None)), |report| {
        &mut report.changes
    })?;
    changes::send(parts, merged.conflicts.into_iter().map(changes::conflict_status), |report| &mut report.conflicts)?;
    changes::send(parts, merged.resolved.into_iter().map(changes::conflict_status), |report| &mut report.resolved)?;
    changes::send(parts, commit_statuses(&dir, &commits).into_iter(), |report| &mut report.commits)?;
    changes::send(parts, merged.left_out.into_iter().map(RawPath), |report| &mut report.left_out)?;
    changes::send(parts, marked.into_iter(), |report| &mut report.marked)?;
    changes::send(parts, lines.into_iter(), |report| &mut report.conflict_lines)?;
    changes::send(parts, merged.notes.into_iter().chain(note), |report| &mut report.notes)
}

fn remove(
    runs: &Runs,
    names: &[String],
    if_merged: bool,
    excludes_files: &BTreeMap<String, ExcludesFile>,
) -> CodedResult<SnapshotReply> {
    let _no_start = runs.starting.lock();
    let is_merge = |run: &RunStatus| run.merged_branch.as_ref().is_some_and(|name| names.contains(name));
    let _reading = runs.ledger.pin(|| runs.ledger.all().into_iter().filter(is_merge).map(|run| run.number).collect());
    for name in names {
        // One that cannot be read counts as unmerged.
        if !runs.branches.exists(name) {
            return Err(no_such_branch(name));
        }
        check_unused(runs, name, None)?;
    }
    let mut unmerged: Vec<_> = names
        .iter()
        .map(|name| {
            unmerged(runs, name, excludes_files.get(name)).unwrap_or_else(|error| UnmergedStatus {
                branch: name.clone(),
                error: Some(error.to_string()),
                ..UnmergedStatus::default()
            })
        })
        .collect();
    unmerged.retain(|one| one.has_work() || one.ignored.count > 0);
    let removed = !if_merged || !unmerged.iter().any(UnmergedStatus::has_work);
    names.iter().filter(|_| removed).try_for_each(|name| runs.branches.remove(runs, name))?;
    Ok(SnapshotReply::Discarded { removed, unmerged })
}

fn unmerged(runs: &Runs, name: &str, excludes_file: Option<&ExcludesFile>) -> CodedResult<UnmergedStatus> {
    let filter =
        &Filter { user_rules: excludes_file.map(|file| file.rules.clone()).unwrap_or_default(), ..Filter::default() };
    let created = runs.branches.read(name)?.created;
    let mut merges = runs.ledger.all();
    merges.retain(|run| run.merged_branch.as_deref() == Some(name) && run.started >= created);
    let was_taken_back = merges.iter().any(|merge| match merge.state {
        RunState::Finished => tracked::recorder(runs, merge).is_ok_and(|recorder| recorder.has_undone_changes()),
        state => state == RunState::Undone,
    });
    let work = nexus_hostfs::unmerged_work(&runs.branches.tree(name)?, filter, was_taken_back)?;
    Ok(UnmergedStatus {
        branch: name.to_owned(),
        changes: changes::sample(work.paths),
        refs: changes::sample(work.refs),
        ignored: changes::sample(work.ignored),
        error: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_branch_with_a_damaged_record_is_not_taken_for_a_new_one() {
        let data = tempfile::tempdir().unwrap();
        let branches = Branches::new(data.path());
        fs::create_dir_all(branches.dir.join("work")).unwrap();
        assert!(!branches.exists("work"));
        fs::write(branches.dir.join("work").join(STATUS), "{").unwrap();
        assert!(branches.exists("work"));
        assert!(branches.find("work").err().unwrap().to_string().contains("is damaged"));
    }
}
