//! The privilege level of each request, and what the audit log records of it.
//!
//! The matches have no wildcard, so that a new request does not compile until it is declared here. The reasons for the
//! levels are in `docs/reference/privileges.md`.

use nexus::zones::ZoneIds;
use nexus_services::api::{self, Level};
use serde_json::Value;

use super::{NewShare, QuotaRequest, Request, RunRequest, SnapshotRequest, ZoneRequest};

/// The arguments that a description has. All others are left out, since invitations, URLs and key commands are secret.
const DESCRIBED_ARGUMENTS: &[&str] = &[
    "address",
    "agent",
    "at",
    "binary",
    "discard",
    "hosts",
    "inode",
    "keep",
    "keep_backups_sec",
    "keep_sec",
    "keep_tiers",
    "limit_bytes",
    "limit_inodes",
    "member",
    "name",
    "names",
    "number",
    "open",
    "options",
    "path",
    "principal",
    "step",
    "store",
    "target",
];
/// The longest description, in bytes.
const MAX_DESCRIPTION_BYTES: usize = 1024;

impl Request {
    /// The lowest level that may send it. Below admin, a request about files also needs rights on them.
    pub fn level(&self) -> Level {
        use Request::*;
        match self {
            Connect { .. } | FindDirectory { .. } | FindMount { .. } => Level::Agent,
            Export { .. } | Import { .. } => Level::Admin,
            Status | Sync | Flush { .. } => Level::Operator,
            FlushFiles { .. } | Residency { .. } | Warm { .. } | Evict { .. } => Level::Operator,
            Placement { .. } | Place { .. } | Migrate { .. } => Level::Operator,
            Checkpoint | Gc | Garbage | Scrub { .. } | Check { .. } => Level::Admin,
            StoreAdd { .. } | StoreSet { .. } | StoreRemove { .. } | Backups { .. } => Level::Admin,
            Attach { .. } | AttachKeepingMtime { .. } | AttachmentSet { .. } | Detach { .. } => Level::Admin,
            Mount { .. } | MountView { .. } | Remount { .. } | RemountAt { .. } | Restart { .. } => Level::Admin,
            Suspend { .. } | Resume | Unmount | ServeRun { .. } | PrivatePaths | MakeDirectory { .. } => Level::Admin,
            Trace | Top { .. } => Level::Admin,
            Runs { ask: RunRequest::Limit { .. } | RunRequest::DropVersions { .. } | RunRequest::Allow { .. } } => {
                Level::Admin
            }
            Runs { ask: RunRequest::AllowPort { .. } | RunRequest::Lift { .. } } => Level::Admin,
            Runs { ask: RunRequest::SetProcesses { .. } | RunRequest::DiffNamedSides { .. } } => Level::Admin,
            Runs { ask: RunRequest::StartPlainBuilds { .. } | RunRequest::AdmitPlain { .. } } => Level::Admin,
            Runs { .. } => Level::Agent,
            Ui { .. } => Level::Agent,
            UiListen { .. } | UiStop => Level::Admin,
            Zone { ask } => zone_level(ask),
            Snapshots { ask } => snapshot_level(ask),
            Quota { ask: QuotaRequest::List { .. } } => Level::Operator,
            Quota { ask: QuotaRequest::Set { .. } | QuotaRequest::Remove { .. } } => Level::Admin,
            Services { ask } => ask.level(),
        }
    }

    /// Whether it is about paths, descriptors or credentials on the daemon's machine. The clients of a server cannot send
    /// it, whatever their level.
    pub fn is_local_only(&self) -> bool {
        use Request::*;
        match self {
            Mount { .. } | MountView { .. } | Remount { .. } | RemountAt { .. } | Restart { .. } => true,
            Suspend { .. } | Resume | Unmount | ServeRun { .. } | PrivatePaths | Connect { .. } => true,
            Attach { .. } | AttachKeepingMtime { .. } | AttachmentSet { .. } | Detach { .. } | StoreAdd { .. } => true,
            Status | Sync | Checkpoint | Flush { .. } | Gc | Garbage | Scrub { .. } | Check { .. } => false,
            FlushFiles { .. } | Residency { .. } | Warm { .. } | Evict { .. } => false,
            Placement { .. } | Place { .. } | Migrate { .. } | StoreSet { .. } | StoreRemove { .. } => false,
            FindDirectory { .. } | MakeDirectory { .. } => false,
            Trace | Top { .. } | FindMount { .. } | Export { .. } | Import { .. } => true,
            Ui { .. } | UiListen { .. } | UiStop => true,
            Zone { ask } => matches!(
                ask,
                ZoneRequest::Unmount { .. }
                    | ZoneRequest::ShareWithStore { .. }
                    | ZoneRequest::CreateWithStore { .. }
                    | ZoneRequest::SetStore { .. }
                    | ZoneRequest::ApproveStore { .. }
                    | ZoneRequest::StoreBackups { .. }
                    | ZoneRequest::RestoreFromStore { .. }
            ),
            Quota { .. } | Backups { .. } => false,
            Runs { ask: RunRequest::SetProcesses { .. } } => true,
            Runs { ask: RunRequest::StartPlainBuilds { .. } | RunRequest::AdmitPlain { .. } } => true,
            Runs { ask: RunRequest::Start { run } } => run.project.is_some(),
            Runs { ask } => matches!(ask, RunRequest::Limit { .. } | RunRequest::DropVersions { .. }),
            Snapshots { ask } => matches!(
                ask,
                SnapshotRequest::CreateBranch { at: Some(_), .. }
                    | SnapshotRequest::MountBranch { .. }
                    | SnapshotRequest::UnmountBranches { .. }
            ),
            Services { ask: api::Request::Search { ask } } => ask.is_local_only(),
            Services { .. } => false,
        }
    }

    /// Whether it only shows or waits for the state of zones, so that the owner of a zone's top directory may send it.
    pub fn is_for_zone_owners(&self) -> bool {
        use ZoneRequest::*;
        let Request::Zone { ask } = self else { return false };
        matches!(ask, List | Probe | Stores | Sync { .. } | Conflicts { .. } | MissingContent { .. })
    }

    /// Whether the daemon records it in the audit log when it is allowed. The services record their own requests.
    pub fn is_recorded(&self) -> bool {
        use Request::*;
        match self {
            Status | PrivatePaths | Garbage | Scrub { .. } | Check { .. } | Placement { .. } | Residency { .. } => {
                false
            }
            Sync | Checkpoint | Flush { .. } | FlushFiles { .. } | Warm { .. } | Evict { .. } => false,
            Services { .. } | ServeRun { .. } | Connect { .. } | FindDirectory { .. } => false,
            Backups { ask } => *ask != super::BackupRequest::List,
            Gc | Place { .. } | Migrate { .. } | StoreAdd { .. } | StoreSet { .. } | StoreRemove { .. } => true,
            Attach { .. } | AttachKeepingMtime { .. } | AttachmentSet { .. } | Detach { .. } => true,
            Mount { .. } | MountView { .. } | Remount { .. } | RemountAt { .. } | Restart { .. } => true,
            Suspend { .. } | Resume | Unmount | MakeDirectory { .. } => true,
            Trace | Top { .. } | FindMount { .. } | Export { .. } | Import { .. } => false,
            Ui { .. } | UiListen { .. } | UiStop => true,
            Zone { ask } => !matches!(
                ask,
                ZoneRequest::List
                    | ZoneRequest::Probe
                    | ZoneRequest::Audit
                    | ZoneRequest::Stores
                    | ZoneRequest::KeptBackups
                    | ZoneRequest::Changes { .. }
                    | ZoneRequest::Digest { .. }
                    | ZoneRequest::Sync { .. }
                    | ZoneRequest::Conflicts { .. }
                    | ZoneRequest::Pins { .. }
                    | ZoneRequest::MissingContent { .. }
                    | ZoneRequest::Owner { .. }
                    | ZoneRequest::JoinSpace { .. }
                    | ZoneRequest::Lost { .. }
                    | ZoneRequest::Repair { yes: false, .. }
                    | ZoneRequest::Recover { yes: false, .. }
            ),
            Runs { ask } => matches!(
                ask,
                RunRequest::Undo { dry_run: false, .. }
                    | RunRequest::ForceUndo { dry_run: false, .. }
                    | RunRequest::Revert { dry_run: false, .. }
                    | RunRequest::Rewind { dry_run: false, .. }
                    | RunRequest::Redo { dry_run: false, .. }
                    | RunRequest::DropVersions { .. }
                    | RunRequest::Allow { .. }
                    | RunRequest::AllowPort { .. }
                    | RunRequest::Lift { .. }
                    | RunRequest::LimitBranch { .. }
                    | RunRequest::Accept { dry_run: false, .. }
                    | RunRequest::Limit { limit_bytes: Some(_) }
            ),
            Quota { ask } => !matches!(ask, QuotaRequest::List { .. }),
            Snapshots { ask } => !matches!(
                ask,
                SnapshotRequest::List { .. }
                    | SnapshotRequest::ListNamed { .. }
                    | SnapshotRequest::Schedules { .. }
                    | SnapshotRequest::KnownSchedules
                    | SnapshotRequest::Space
                    | SnapshotRequest::FindReferences { .. }
                    | SnapshotRequest::Branches
                    | SnapshotRequest::Diff { .. }
                    | SnapshotRequest::Merge { dry_run: true, .. }
                    | SnapshotRequest::MergeWithMarkers { dry_run: true, .. }
                    | SnapshotRequest::PreviewRestore { .. }
                    | SnapshotRequest::MergeCommits { dry_run: true, .. }
            ),
        }
    }

    /// Its name in the protocol, such as `status` or `zone invite`.
    pub fn name(&self) -> String {
        // Messages and the audit log use the one of its two names that is also the command's.
        if matches!(self, Request::Zone { ask: ZoneRequest::Share(_) }) {
            return "zone share".to_owned();
        }
        let json = serde_json::to_value(self).unwrap_or_default();
        let words = ["/do", "/ask/zone", "/ask/op"].into_iter().filter_map(|tag| json.pointer(tag)?.as_str());
        words.collect::<Vec<_>>().join(" ")
    }

    /// Its name and those of its arguments that are never secret, on one line.
    pub fn describe(&self) -> String {
        let mut text = self.name();
        add_arguments(&mut text, &serde_json::to_value(self).unwrap_or_default());
        text.truncate(text.floor_char_boundary(MAX_DESCRIPTION_BYTES));
        text
    }
}

fn zone_level(request: &ZoneRequest) -> Level {
    use ZoneRequest::*;
    match request {
        // It gives the files to the daemon's user for good, who may be root.
        Share(NewShare { ids: Some(ZoneIds::Own), .. }) => Level::Admin,
        List | Probe | Share(_) | Invite { .. } => Level::Operator,
        MemberWriter { .. } | NestedMemberships { .. } => Level::Admin,
        Join { .. } | JoinByPath { .. } | Witness { .. } | Leave { .. } => Level::Admin,
        Create { .. } | Mount { .. } | Unmount { .. } | Destroy { .. } | Recover { .. } => Level::Admin,
        Open { .. } | RemoveMember { .. } | TransferLeader { .. } | Locate { .. } | SetReplicas { .. } => Level::Admin,
        Backup { .. } | Lost { .. } | Repair { .. } | ForceLeave { .. } => Level::Admin,
        KeptBackups | RestoreBackup { .. } | ForgetBackup { .. } => Level::Admin,
        SetMode { .. } | SetRetention { .. } | Audit | Changes { .. } | Digest { .. } => Level::Admin,
        ShareWithStore { .. } | CreateWithStore { .. } | SetStore { .. } | KeepBackups { .. } => Level::Admin,
        ClaimStore { .. } => Level::Admin,
        ApproveStore { .. } | RevokeStore { .. } | StoreBackups { .. } | RestoreFromStore { .. } => Level::Admin,
        Stores | Sync { .. } | Conflicts { .. } | Pins { .. } | MissingContent { .. } => Level::Operator,
        Owner { .. } | SetOwner { .. } | Trim { .. } | JoinSpace { .. } => Level::Admin,
        Offline { .. } | Online { .. } | Resolve { .. } | Pin { .. } | Unpin { .. } => Level::Admin,
    }
}

fn snapshot_level(request: &SnapshotRequest) -> Level {
    use SnapshotRequest::*;
    match request {
        Create { .. } | List { .. } | Restore { .. } | Remove { .. } | Diff { .. } => Level::Operator,
        ListNamed { .. } | SetSchedule { .. } | Schedules { .. } | KnownSchedules => Level::Operator,
        SetScheduleWithRetention { .. } | AddSchedule { .. } | Space => Level::Operator,
        FindReferences { .. } => Level::Admin,
        CreateBranch { at: None, .. } | Branches | RemoveBranches { .. } | DiscardBranches { .. } => Level::Agent,
        Merge { .. } | MergeWithMarkers { .. } | MergeCommits { .. } => Level::Agent,
        ExpireBranch { .. } | AcceptIncomplete { .. } => Level::Agent,
        PreviewRestore { .. } => Level::Operator,
        CreateBranch { at: Some(_), .. } | MountBranch { .. } | UnmountBranches { .. } => Level::Admin,
    }
}

fn add_arguments(text: &mut String, json: &Value) {
    json.as_array().into_iter().flatten().for_each(|item| add_arguments(text, item));
    for (key, value) in json.as_object().into_iter().flatten() {
        match DESCRIBED_ARGUMENTS.contains(&key.as_str()) && !value.is_null() && !value.is_object() {
            true => text.push_str(&format!(" {key}={value}")),
            false => add_arguments(text, value),
        }
    }
}
