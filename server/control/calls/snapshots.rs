//! The calls about snapshots and branches.

use std::collections::BTreeMap;

use nexus::remote::messages::{
    BranchStatus, CommitStatus, FileRef, NameRef, PathArgument, RawPath, References, ScheduleStatus, SnapshotReply,
    SnapshotRequest, SnapshotStatus, UnmergedStatus,
};
use nexus::snapshots::{ExcludesFile, SnapshotSpace};
use nexus_errors::CodedResult;

use super::call::{Answer, Call, calls, reader, records, unexpected};
use crate::reply::Reply;
use crate::request::Request;

impl From<SnapshotRequest> for Request {
    fn from(ask: SnapshotRequest) -> Request {
        Request::Snapshots { ask }
    }
}

impl Answer for SnapshotReply {
    fn from_reply(reply: Reply) -> CodedResult<SnapshotReply> {
        if let Reply::Snapshots { answer } = reply { Ok(answer) } else { Err(unexpected(&reply)) }
    }

    fn into_reply(self) -> Reply {
        Reply::Snapshots { answer: self }
    }
}

records! {
    SnapshotReply::Restored { undo: Option<String>, changed: u64 }
    SnapshotReply::Discarded { removed: bool, unmerged: Vec<UnmergedStatus> }
    SnapshotReply::Commits { refs: Vec<CommitStatus>, copied: u64 }
}

calls! { SnapshotRequest -> SnapshotReply:
    create_snapshot = Create { dir: FileRef, name: Option<String> }
        -> SnapshotStatus, SnapshotReply::Snapshot(it) => it;
    list_snapshots = List { dir: Option<FileRef>, all: bool }
        -> Vec<SnapshotStatus>, SnapshotReply::Snapshots(it) => it;
    snapshots_named = ListNamed { prefix: String } -> Vec<SnapshotStatus>, SnapshotReply::Snapshots(it) => it;
    restore_snapshot = Restore { snapshot: NameRef, path: Option<PathArgument> } -> Restored;
    snapshot_space = Space -> SnapshotSpace, SnapshotReply::Space(it) => it;
    known_schedules = KnownSchedules -> Vec<ScheduleStatus>, SnapshotReply::Schedules(it) => it;
    list_schedules = Schedules { dir: Option<FileRef> } -> Vec<ScheduleStatus>, SnapshotReply::Schedules(it) => it;
    create_branch = CreateBranch {
        dir: Option<FileRef>, name: String, from: Option<NameRef>, at: Option<RawPath>, quota_bytes: Option<u64>
    } -> BranchStatus, SnapshotReply::Branch(it) => it;
    expire_branch = ExpireBranch { name: String, ttl_sec: u64 } -> BranchStatus, SnapshotReply::Branch(it) => it;
    accept_incomplete = AcceptIncomplete { name: String } -> BranchStatus, SnapshotReply::Branch(it) => it;
    list_branches = Branches -> Vec<BranchStatus>, SnapshotReply::Branches(it) => it;
    mount_branch = MountBranch { name: String, at: Option<RawPath>, read_only: bool }
        -> BranchStatus, SnapshotReply::Branch(it) => it;
    unmount_branches = UnmountBranches { below: Option<RawPath>, lazy: bool }
        -> Vec<BranchStatus>, SnapshotReply::Branches(it) => it;
    find_references = FindReferences { name: String, dirs: Vec<RawPath> }
        -> References, SnapshotReply::References(it) => it;
    discard_branches = DiscardBranches {
        names: Vec<String>, if_merged: bool, excludes_files: BTreeMap<String, ExcludesFile>
    } -> Discarded;
    merge_commits = MergeCommits { name: String, dry_run: bool } -> Commits;
}
