//! The requests and replies about snapshots and branches.

use std::collections::BTreeMap;

use nexus_kernel::model::Retention;
pub use nexus_services::RawPath;
use serde::{Deserialize, Serialize};

use nexus_history::{ChangeStatus, ConflictKind, ExcludesFile, SnapshotSpace, TypedNote};

/// A request about snapshots or branches.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum SnapshotRequest {
    /// Take a snapshot. Returns [`SnapshotReply::Snapshot`].
    Create { dir: FileRef, name: Option<String> },
    /// List the snapshots of one directory or of all. Returns [`SnapshotReply::Snapshots`].
    List { dir: Option<FileRef>, all: bool },
    /// List the snapshots whose name starts with `prefix`, without their sizes. Returns [`SnapshotReply::Snapshots`].
    ListNamed { prefix: String },
    /// Restore a snapshot, or one path of it. Returns [`SnapshotReply::Restored`].
    Restore { snapshot: NameRef, path: Option<PathArgument> },
    /// Remove snapshots.
    Remove { snapshots: Vec<NameRef>, force: bool },
    /// Start, change or stop automatic snapshots of a directory.
    SetSchedule { dir: FileRef, schedule: Option<ScheduleTimes> },
    /// Start or change automatic snapshots of a directory, with bounds on their size and number.
    SetScheduleWithRetention { dir: FileRef, schedule: ScheduleTimes, retention: Retention },
    /// Add a schedule to those of a directory.
    AddSchedule { dir: FileRef, schedule: ScheduleTimes },
    /// Measure the content that all snapshots hold. Returns [`SnapshotReply::Space`].
    Space,
    /// Search a branch for links that leave it, and for text that names one of the absolute paths `dirs` or something
    /// below. Returns [`SnapshotReply::References`].
    FindReferences { name: String, dirs: Vec<RawPath> },
    /// List the schedules of one directory or of all. Returns [`SnapshotReply::Schedules`].
    Schedules { dir: Option<FileRef> },
    /// List all schedules, without waking zones to learn of other members' latest changes.
    KnownSchedules,
    /// Create a branch, and mount it if `at` is set. Returns [`SnapshotReply::Branch`].
    CreateBranch {
        dir: Option<FileRef>,
        name: String,
        from: Option<NameRef>,
        at: Option<RawPath>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quota_bytes: Option<u64>,
    },
    /// List the branches. Returns [`SnapshotReply::Branches`].
    Branches,
    /// Mount a branch, by default where it was last. Returns [`SnapshotReply::Branch`].
    MountBranch { name: String, at: Option<RawPath>, read_only: bool },
    /// Unmount and remove branches.
    RemoveBranches { names: Vec<String> },
    /// Unmount all branches, or those below a directory, unless one is in use. Returns them as
    /// [`SnapshotReply::Branches`].
    UnmountBranches { below: Option<RawPath>, lazy: bool },
    /// Compare. The result is streamed as [`SnapshotReply::Patch`] and [`SnapshotReply::Report`] parts.
    Diff { from: NameRef, to: Option<NameRef>, selection: PathSelection, detail: DiffDetail },
    /// Merge a branch into its parent. The result is streamed as [`SnapshotReply::Report`] parts.
    Merge { name: String, selection: PathSelection, prefer: Option<MergeSide>, dry_run: bool, again: bool },
    /// Merge as [`SnapshotRequest::Merge`] does, but write conflicting lines into text files, between markers.
    MergeWithMarkers { name: String, selection: PathSelection, prefer: Option<MergeSide>, dry_run: bool, again: bool },
    /// Report what a restore would do. Streams [`SnapshotReply::Report`] parts, and returns [`SnapshotReply::Restored`].
    PreviewRestore { snapshot: NameRef, path: Option<PathArgument> },
    /// Unmount and remove branches; with `if_merged`, only if none has unmerged work. `excludes_files` is by the name of the
    /// branch. Returns [`SnapshotReply::Discarded`].
    DiscardBranches {
        names: Vec<String>,
        if_merged: bool,
        #[serde(default)]
        excludes_files: BTreeMap<String, ExcludesFile>,
    },
    /// Copy the git commits of a branch into its parent's repositories. Returns [`SnapshotReply::Commits`].
    MergeCommits { name: String, dry_run: bool },
    /// Have a branch expire after this time, or with `u64::MAX` never. Returns [`SnapshotReply::Branch`].
    ExpireBranch { name: String, ttl_sec: u64 },
    /// Let a branch be merged although changes of a client are lost. Returns it as it was, as [`SnapshotReply::Branch`].
    AcceptIncomplete { name: String },
}

impl SnapshotRequest {
    /// The directories that it names.
    pub fn directories_mut(&mut self) -> Vec<&mut FileRef> {
        use SnapshotRequest::*;
        match self {
            Create { dir, .. } | SetSchedule { dir, .. } | SetScheduleWithRetention { dir, .. } => vec![dir],
            AddSchedule { dir, .. } => vec![dir],
            List { dir, .. } | Schedules { dir } => dir.iter_mut().collect(),
            Restore { snapshot, .. } | PreviewRestore { snapshot, .. } => snapshot.dir.iter_mut().collect(),
            Remove { snapshots, .. } => snapshots.iter_mut().flat_map(|name| &mut name.dir).collect(),
            CreateBranch { dir, from, .. } => {
                dir.iter_mut().chain(from.iter_mut().flat_map(|name| &mut name.dir)).collect()
            }
            Diff { from, to, .. } => [from].into_iter().chain(to).flat_map(|name| &mut name.dir).collect(),
            ListNamed { .. } | MergeCommits { .. } | MergeWithMarkers { .. } | DiscardBranches { .. } => Vec::new(),
            Space | FindReferences { .. } | ExpireBranch { .. } | AcceptIncomplete { .. } => Vec::new(),
            Branches | MountBranch { .. } | RemoveBranches { .. } | UnmountBranches { .. } | Merge { .. } => Vec::new(),
            KnownSchedules => Vec::new(),
        }
    }
}

/// The reply to a [`SnapshotRequest`], or a part of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotReply {
    /// Success, with nothing more to report.
    Done,
    /// One snapshot.
    Snapshot(SnapshotStatus),
    /// Snapshots, oldest first.
    Snapshots(Vec<SnapshotStatus>),
    /// The result of a restore.
    Restored {
        /// The snapshot that holds the previous state, or `None` if nothing had to change.
        undo: Option<String>,
        /// The number of changes.
        changed: u64,
    },
    /// Schedules of automatic snapshots.
    Schedules(Vec<ScheduleStatus>),
    /// The space that snapshots hold.
    Space(SnapshotSpace),
    /// What in a branch points out of it.
    References(References),
    /// One branch.
    Branch(BranchStatus),
    /// Branches.
    Branches(Vec<BranchStatus>),
    /// The next bytes of a patch, in Base64.
    Patch(String),
    /// The next items of the result of a diff or merge.
    Report(ChangeReport),
    /// The result of removing branches.
    Discarded {
        /// Whether they were removed. Otherwise none was, because of their unmerged work.
        removed: bool,
        /// The branches that have anything of their own.
        unmerged: Vec<UnmergedStatus>,
    },
    /// The result of copying a branch's commits.
    Commits {
        /// The refs that have them.
        refs: Vec<CommitStatus>,
        /// The number of commits that the parent lacked.
        copied: u64,
    },
}

/// A file on one of the daemon's mounts, as stat(2) identifies it, or a file that is named [by path](FileRef::by_path).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileRef {
    /// The major and minor device number.
    pub device: (u32, u32),
    /// The inode number.
    pub inode: u64,
    /// Its path, for messages.
    pub path: RawPath,
}

impl FileRef {
    /// No file system has this device number.
    const NO_DEVICE: (u32, u32) = (0, 0);

    /// Names a directory by its path from the volume's root. The daemon fills in the inode number.
    pub fn by_path(path: &std::path::Path) -> FileRef {
        FileRef { device: FileRef::NO_DEVICE, inode: 0, path: RawPath(path.to_owned()) }
    }

    /// Whether it was made by [`FileRef::by_path`].
    pub fn is_by_path(&self) -> bool {
        self.device == FileRef::NO_DEVICE
    }
}

/// A snapshot or branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NameRef {
    /// Its name.
    pub name: String,
    /// The directory, if the snapshot was named as `DIR/.snapshots/NAME`.
    pub dir: Option<FileRef>,
}

/// A path in a snapshot or branch, which need not exist. Only the daemon knows which of its two forms applies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PathArgument {
    /// The path as the user gave it.
    pub typed: RawPath,
    /// The path resolved from the user's current directory, if that still exists.
    pub absolute: Option<RawPath>,
}

/// The paths that a diff or merge covers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PathSelection {
    /// Only these, or everything if there are none.
    pub paths: Vec<PathArgument>,
    /// Patterns to leave out.
    pub exclude: Vec<String>,
    /// Include `.git` and ignored files.
    pub all: bool,
    /// The user's own ignore rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub excludes_file: Option<ExcludesFile>,
}

/// What a diff reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiffDetail {
    /// The changed paths. No content is read.
    Names,
    /// The changed paths and their line counts.
    Lines,
    /// The patch, in which a comment names each binary file.
    Patch,
    /// The patch with the content of binary files, and the changes that it does not carry.
    BinaryPatch,
}

/// The side that wins the conflicts of a merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MergeSide {
    /// The parent.
    Ours,
    /// The branch.
    Theirs,
}

/// How often automatic snapshots are taken, and how long they are kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScheduleTimes {
    /// The interval, in seconds.
    pub every_sec: u64,
    /// The lifetime of each snapshot, in seconds.
    pub keep_sec: u64,
}

/// The directory that a snapshot, schedule or branch was made of.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectoryStatus {
    /// Its absolute path in a mount. If no mount shows it, its path from the root of its zone or branch.
    pub directory: RawPath,
    /// The branch that it is in.
    pub in_branch: Option<String>,
    /// Whether it has been deleted.
    pub directory_deleted: bool,
}

/// A snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// Its name.
    pub name: String,
    /// `manual`, `automatic`, `before_restore`, `run` or `internal`.
    pub kind: String,
    /// Its directory.
    #[serde(flatten)]
    pub of: DirectoryStatus,
    /// When it was taken, in seconds since the Unix epoch.
    pub created: i64,
    /// Its age in seconds.
    pub age_sec: u64,
    /// When it will be removed, in seconds since the Unix epoch.
    pub expires: Option<i64>,
    /// The content that only it holds. Only listings report it.
    pub exclusive_bytes: Option<u64>,
    /// The number of branches that depend on it.
    pub branches: usize,
}

/// The automatic snapshots of a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScheduleStatus {
    /// The directory.
    #[serde(flatten)]
    pub of: DirectoryStatus,
    /// The schedule.
    #[serde(flatten)]
    pub times: ScheduleTimes,
    /// The most content that its snapshots may hold.
    pub max_size_bytes: Option<u64>,
    /// How many of the newest stay, whatever their age and size.
    pub keep_at_least: u32,
}

/// The result of searching a branch for paths that lead out of it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct References {
    /// What was found.
    pub found: Vec<Reference>,
    /// Whether the branch was too large to search all of it.
    pub is_partial: bool,
}

/// A file of a branch that holds a path.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reference {
    /// The file, relative to the top of the branch.
    pub file: RawPath,
    /// The path that it holds. A relative one starts at the file's directory.
    pub target: RawPath,
    /// Whether git takes that path for a part of the repository.
    pub is_git: bool,
}

/// A branch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BranchStatus {
    /// Its name.
    pub name: String,
    /// The directory that it merges into, or `None` if that directory's zone is not open.
    pub parent: Option<DirectoryStatus>,
    /// The snapshot that it was made from, if one was named.
    pub from: Option<String>,
    /// When it was created, in seconds since the Unix epoch.
    pub created: i64,
    /// Its age in seconds.
    pub age_sec: u64,
    /// 1 for a branch of a directory, 2 for a branch of that branch, and so on.
    pub depth: u32,
    /// Where it is mounted, or was last.
    pub mount_point: Option<RawPath>,
    /// Whether it is mounted.
    pub mounted: bool,
    /// Whether it is mounted read-only.
    pub read_only: bool,
    /// The user or agent that has created it, unless the volume's owner has.
    pub creator: Option<String>,
    /// When it expires, in seconds since the Unix epoch.
    pub expires: Option<i64>,
    /// Why it may lack changes that a client has reported as done.
    pub incomplete: Option<String>,
}

/// The result of a diff or merge.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ChangeReport {
    /// The changes.
    pub changes: Vec<ChangedPath>,
    /// The conflicts that prevent a merge.
    pub conflicts: Vec<ConflictStatus>,
    /// The conflicts that were decided for one side.
    pub resolved: Vec<ConflictStatus>,
    /// Changed paths that were left out, because they are in `.git` or ignored.
    pub left_out: Vec<RawPath>,
    /// The files that get conflict markers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub marked: Vec<RawPath>,
    /// The first places at which lines conflict.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflict_lines: Vec<ConflictLinesStatus>,
    /// The snapshot that undoes a merge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<String>,
    /// The changes that a patch does not carry.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<OmittedPath>,
    /// Warnings about ignore rules that could not be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The notes of a diff or merge in a volume, with their kinds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub typed_notes: Vec<TypedNote>,
    /// The branch's git commits that a merge has left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub commits: Vec<CommitStatus>,
}

impl ChangeReport {
    /// Adds the items of a later part.
    pub fn extend(&mut self, part: ChangeReport) {
        self.changes.extend(part.changes);
        self.conflicts.extend(part.conflicts);
        self.resolved.extend(part.resolved);
        self.left_out.extend(part.left_out);
        self.marked.extend(part.marked);
        self.conflict_lines.extend(part.conflict_lines);
        self.undo = self.undo.take().or(part.undo);
        self.omitted.extend(part.omitted);
        self.notes.extend(part.notes);
        self.typed_notes.extend(part.typed_notes);
        self.commits.extend(part.commits);
    }
}

/// A change of one path.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangedPath {
    /// `added`, `deleted`, `modified`, `renamed` or `type_changed`.
    pub status: String,
    /// The path, relative to the top of the snapshot or branch.
    pub path: RawPath,
    /// The previous path of a renamed file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_path: Option<RawPath>,
    /// `file`, `directory`, `symlink` or `special`.
    pub kind: String,
    /// Added lines, if they were counted and the file is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub added_lines: Option<u64>,
    /// Deleted lines, if they were counted and the file is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_lines: Option<u64>,
}

/// The name of a status in [`ChangedPath`].
pub fn status_name(status: ChangeStatus) -> &'static str {
    match status {
        ChangeStatus::Added => "added",
        ChangeStatus::Deleted => "deleted",
        ChangeStatus::Modified => "modified",
        ChangeStatus::Renamed => "renamed",
        ChangeStatus::TypeChanged => "type_changed",
    }
}

/// The name of a kind in [`ConflictStatus`].
pub fn conflict_name(kind: ConflictKind) -> &'static str {
    match kind {
        ConflictKind::BothChanged => "both_changed",
        ConflictKind::ChangedAndDeleted => "changed_and_deleted",
        ConflictKind::TwoRenames => "two_renames",
        ConflictKind::RenameCycle => "rename_cycle",
        ConflictKind::FileAndDirectory => "file_and_directory",
    }
}

/// A line of git commits that was made in a branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommitStatus {
    /// The git directory in the parent. It is absolute if a mount shows it.
    pub repository: RawPath,
    /// The ref that gets the newest commit.
    #[serde(rename = "ref")]
    pub reference: String,
    /// The id of that commit.
    pub commit: String,
    /// What the ref pointed to before, if it existed.
    pub previous: Option<String>,
}

/// A conflict of a merge.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConflictStatus {
    /// The path, relative to the top of the branch.
    pub path: RawPath,
    /// The kind of conflict, such as `both_changed`.
    pub kind: String,
    /// The kind in words.
    pub message: String,
}

/// A place at which both sides of a merge have changed the lines of a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConflictLinesStatus {
    /// The path, relative to the top of the branch.
    pub path: RawPath,
    /// The number of the first line in the parent's file, from 1.
    pub line: u64,
    /// The parent's lines, shortened if they are long.
    pub ours: Vec<String>,
    /// The branch's lines, shortened if they are long.
    pub theirs: Vec<String>,
}

/// A change that a patch does not carry, or only in part.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OmittedPath {
    /// The path, relative to the top of the snapshot or branch.
    pub path: RawPath,
    /// What is missing, in words.
    pub what: String,
}

/// What only a branch has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UnmergedStatus {
    /// The branch.
    pub branch: String,
    /// The paths that a merge would change, or at which it would conflict.
    pub changes: PathSample,
    /// The git refs whose commits its directory lacks, as paths such as `.git/refs/heads/main`.
    pub refs: PathSample,
    /// The ignored paths that it changed. They do not count as work.
    pub ignored: PathSample,
    /// Why all this is not known.
    pub error: Option<String>,
}

impl UnmergedStatus {
    /// Whether removing the branch may lose work.
    pub fn has_work(&self) -> bool {
        self.changes.count > 0 || self.refs.count > 0 || self.error.is_some()
    }
}

/// A number of paths, and the first of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PathSample {
    /// How many there are.
    pub count: u64,
    /// At most 20 of them.
    pub paths: Vec<RawPath>,
}

#[cfg(test)]
mod tests {
    use nexus_history::NoteKind;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn paths_of_any_bytes_survive_json() {
        for (bytes, json) in [(&b"caf\xc3\xa9\n"[..], r#""café\n""#), (b"a\xff", "[97,255]")] {
            let path =
                RawPath(<std::ffi::OsString as std::os::unix::ffi::OsStringExt>::from_vec(bytes.to_vec()).into());
            assert_eq!(serde_json::to_string(&path).unwrap(), json);
            assert_eq!(serde_json::from_str::<RawPath>(json).unwrap(), path);
        }
    }

    fn report_with(key: &str, value: Value) -> ChangeReport {
        let report = json!({ "changes": [], "conflicts": [], "resolved": [], "left_out": [], key: value });
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn a_kind_of_a_later_release_is_read_as_other() {
        let report = report_with("typed_notes", json!([{ "kind": "new", "text": "text" }]));
        assert_eq!(report.typed_notes, [TypedNote::new(NoteKind::Other, "text")]);
    }

    #[test]
    fn the_kinds_of_notes_survive_the_parts_of_a_report() {
        use NoteKind::*;
        let mut report = ChangeReport::default();
        let kinds = [OpenOnClient, OpenInMount, WriteInterrupted, SessionLost, Incomplete, ClientSilent, Other];
        for kind in kinds {
            report.extend(report_with("typed_notes", json!([{ "kind": kind.as_str(), "text": "text" }])));
        }
        assert_eq!(report.typed_notes, kinds.map(|kind| TypedNote::new(kind, "text")));
    }
}
