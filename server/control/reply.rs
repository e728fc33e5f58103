//! [`Reply`]: what a daemon returns for a request.

use nexus_errors::CodedResult;
use serde::{Deserialize, Serialize};

use crate::status::Status;

/// Receives the parts of a streamed result. It blocks while the receiver is behind, and fails once that is gone.
pub type Parts<'a> = dyn FnMut(Reply) -> CodedResult<()> + 'a;

/// What a mount shows of its volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MountedTree {
    /// The mounted directory, relative to the volume's root.
    pub subdir: super::RawPath,
    /// Whose view it is, if it is one.
    pub principal: Option<String>,
}

/// The daemon's reply to a successful request.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "snake_case")]
pub enum Reply {
    /// Success, with nothing to report.
    Done,
    /// The local user who stands for a zone's owner.
    ZoneOwner {
        /// `None` unless this node has chosen one.
        owner: Option<nexus::zones::Account>,
    },
    /// The content of a zone that this node lacks.
    MissingContent {
        /// Its size.
        bytes: u64,
    },
    /// The disk space for joining a zone.
    JoinSpace {
        /// The replicas that a new member would get.
        needed_bytes: u64,
        /// What this node would accept of them.
        room_bytes: u64,
    },
    /// Reply to [`super::ZoneRequest::MemberWriter`].
    Writer {
        /// The writer id.
        writer: u32,
    },
    /// Reply to [`super::ZoneRequest::NestedMemberships`].
    NestedMemberships {
        /// The zones, each after the one that it is mounted in.
        zones: Vec<super::NestedMembership>,
    },
    /// Reply to [`super::ZoneRequest::Changes`].
    Changes {
        /// The cursor for the next request.
        next: u64,
        /// The changes, in log order.
        changes: Vec<super::ZoneChange>,
    },
    /// Reply to [`super::ZoneRequest::Conflicts`] and [`super::ZoneRequest::Resolve`].
    ZoneConflicts {
        /// The conflicts, by path.
        conflicts: Vec<super::ZoneConflictStatus>,
    },
    /// Reply to [`super::ZoneRequest::KeptBackups`].
    KeptBackups {
        /// The backups, oldest first.
        backups: Vec<nexus::zones::KeptBackup>,
    },
    /// Reply to [`super::ZoneRequest::Stores`].
    ZoneStores {
        /// The stores.
        stores: super::ZoneStoreMap,
    },
    /// Reply to [`super::ZoneRequest::StoreBackups`].
    StoreBackups {
        /// When each was taken, in Unix seconds.
        times: Vec<i64>,
        /// Those that are not complete.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        flaws: Vec<super::BackupFlaw>,
    },
    /// Reply to [`super::ZoneRequest::RestoreBackup`] and [`super::ZoneRequest::RestoreFromStore`].
    RestoredZone {
        /// The new zone's name.
        name: String,
        /// The new zone's id.
        id: String,
        /// The time of the restored state, in Unix seconds.
        taken: Option<i64>,
        /// Warnings for the user.
        notes: Vec<String>,
    },
    /// Reply to [`super::ZoneRequest::Pins`].
    Pins {
        /// The pinned paths, from the zone's root.
        paths: Vec<super::RawPath>,
    },
    /// Reply to [`super::Request::AttachmentSet`].
    Limits {
        /// The limits that are in effect.
        limits: crate::attachments::SpecLimits,
    },
    /// Reply to [`super::Request::Status`].
    Status(Box<Status>),
    /// The kept backups of a volume, oldest first.
    Backups { backups: Vec<nexus::backup::ListedBackup> },
    /// Reply to [`super::Request::Gc`].
    Reclaimed {
        /// Bytes freed.
        bytes: u64,
    },
    /// Reply to [`super::Request::Garbage`].
    Garbage {
        /// Unreferenced blobs.
        dead: u64,
        /// Their size.
        dead_bytes: u64,
        /// Mostly dead blobs that would be compacted.
        sparse: u64,
        /// The dead bytes in those blobs.
        sparse_bytes: u64,
        /// Unrecognised files and objects.
        unknown: u64,
    },
    /// Reply to [`super::Request::Scrub`].
    Scrubbed {
        /// The cursor for the next request, or `None` at the end.
        after: Option<u64>,
        /// Blobs verified in this step.
        blobs: u64,
        /// Their size.
        bytes: u64,
        /// Bytes still to verify.
        left_bytes: u64,
        /// One message for each damaged blob.
        damage: Vec<String>,
    },
    /// Reply to [`super::Request::Flush`] and [`super::Request::FlushFiles`].
    Flushed {
        /// Bytes before the mark that still await upload.
        left_bytes: u64,
        /// The write position at which the flush started.
        mark: u64,
    },
    /// Reply to [`super::Request::Place`].
    Placed {
        /// The number of inodes whose placement changed.
        changed: u64,
    },
    /// Reply to [`super::Request::Placement`].
    Placement {
        /// The store.
        store: String,
        /// The fsync level: `store`, `local` or `remote`.
        fsync: String,
    },
    /// Reply to [`super::Request::Migrate`].
    Migrated {
        /// Bytes moved in this step.
        bytes: u64,
        /// Whether content is left to move.
        more: bool,
    },
    /// Reply to [`super::Request::Residency`].
    Residency {
        /// Total bytes, excluding holes.
        bytes: u64,
        /// Bytes that are both on the local disk and in their store.
        cached: u64,
        /// Bytes that await upload.
        only_here: u64,
        /// Bytes written by other members of a zone.
        of_others: u64,
        /// The cache's capacity, or `None` if the volume has no remote store.
        limit: Option<u64>,
    },
    /// Reply to [`super::Request::Warm`].
    Warmed {
        /// Bytes of this step that are now on the local disk.
        bytes: u64,
        /// The cursor for the next request (file index and offset), or `None` at the end.
        next: Option<(usize, u64)>,
    },
    /// Reply to [`super::Request::Evict`].
    Evicted {
        /// Bytes evicted.
        bytes: u64,
    },
    /// Reply to [`super::ZoneRequest::List`] and [`super::ZoneRequest::Probe`].
    Zones {
        /// The open zones.
        zones: Vec<super::zones::SharedZoneStatus>,
        /// Zones that failed to open.
        closed: Vec<super::zones::FailedZoneStatus>,
        /// Zones that are mounted in the volume, but that this node has not joined.
        elsewhere: Vec<super::zones::UnjoinedZone>,
    },
    /// Free-form text, such as an invitation or a note for the user.
    Text {
        /// The text.
        text: String,
    },
    /// Reply to [`super::Request::Check`].
    Findings {
        /// One line for each finding. Lines that start with `note: ` are not damage.
        findings: Vec<String>,
        /// A summary of what was checked.
        checked: String,
    },
    /// Reply to [`super::ZoneRequest::Lost`].
    LostFiles {
        /// The files.
        page: super::LostFiles,
    },
    /// Reply to [`super::ZoneRequest::Repair`].
    ZoneRepair {
        /// What was found and done.
        report: super::RepairReport,
    },
    /// Reply to [`super::Request::Snapshots`].
    Snapshots {
        /// The reply.
        answer: super::SnapshotReply,
    },
    /// Reply to [`super::Request::Quota`].
    Quotas {
        /// The quotas that were set or asked for.
        quotas: Vec<super::QuotaStatus>,
    },
    /// Reply to [`super::Request::Runs`].
    Runs {
        /// The reply.
        answer: super::RunReply,
    },
    /// Reply to [`super::Request::Services`].
    Services {
        /// The reply.
        answer: nexus_services::api::Response,
    },
    /// A part of the reply to [`super::Request::Trace`].
    Trace {
        /// The requests that have finished.
        requests: Vec<super::TracedRequest>,
        /// How many were dropped since the last part, because the client was too slow.
        lost: u64,
    },
    /// A part of the reply to [`super::Request::Top`].
    Top {
        /// The figures of one interval.
        report: Box<super::TopReport>,
    },
    /// Reply to [`super::Request::FindMount`].
    Mount {
        /// What it shows.
        shows: MountedTree,
    },
    /// Reply to [`super::Request::Export`] and [`super::Request::Import`].
    Transferred {
        /// What was done.
        totals: nexus_archive::Totals,
    },
    /// Reply to [`super::Request::PrivatePaths`].
    Paths {
        /// Files and directories that exist, as absolute paths without symbolic links.
        paths: Vec<super::RawPath>,
    },
    /// Reply to [`super::Request::FindDirectory`] and [`super::Request::MakeDirectory`].
    Directory {
        /// The number by which the sender's other requests name it.
        inode: u64,
    },
}
