//! The health model. `status`, its JSON, `zone status` and the metrics all report the same list of conditions.

use std::fmt;

use nexus_kernel::ports::object_store::Observed;
use serde::{Deserialize, Serialize};

/// Declares the kinds, each with its name in JSON and metrics.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// What a [`Condition`] is about.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        #[non_exhaustive]
        pub enum ConditionKind {
            $($(#[$doc])* #[serde(rename = $name)] $kind,)*
            /// A kind from a newer daemon.
            #[serde(other, rename = "other")]
            Other,
        }

        impl ConditionKind {
            /// Every kind that this build reports.
            pub const ALL: &[ConditionKind] = &[$(ConditionKind::$kind),*];

            /// The name in JSON and in metric labels.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(ConditionKind::$kind => $name,)*
                    ConditionKind::Other => "other",
                }
            }
        }
    };
}

kinds! {
    /// The volume is mounted, but its daemon does not respond.
    DaemonUnreachable = "daemon_unreachable",
    /// The log, the metadata or the data directory returned an error.
    DiskError = "disk_error",
    /// The disk of the data directory is full.
    DiskFull = "disk_full",
    /// Content that files refer to is missing or damaged.
    ContentMissing = "content_missing",
    /// The latest request to a store or an attached bucket failed.
    StoreUnreachable = "store_unreachable",
    /// Another copy of the volume has claimed the store.
    StoreFenced = "store_fenced",
    /// Content has waited a long time for its store.
    StoreBehind = "store_behind",
    /// A store is only read, because the volume was restored from a copy.
    StoreUnclaimed = "store_unclaimed",
    /// The backups' clocks disagree, or the time to keep them cannot be read.
    BackupSetting = "backup_setting",
    /// Something that only earlier backups need is missing or damaged.
    BackupContentLost = "backup_content_lost",
    /// Metadata backups fail.
    BackupFailing = "backup_failing",
    /// An attached bucket is not mounted.
    AttachmentNotMounted = "attachment_not_mounted",
    /// An attached bucket has files that could not be uploaded.
    AttachmentUploadsPending = "attachment_uploads_pending",
    /// A zone failed to open.
    ZoneNotOpen = "zone_not_open",
    /// A zone failed to mount.
    ZoneNotMounted = "zone_not_mounted",
    /// Another member has removed this node from a zone.
    ZoneRemoved = "zone_removed",
    /// A zone has no quorum, so it accepts no changes.
    ZoneNoQuorum = "zone_no_quorum",
    /// Content is on fewer disks than the zone requires.
    ZoneUnderReplicated = "zone_under_replicated",
    /// This node has zones, but does not listen for their members.
    NotListening = "not_listening",
    /// A member does not respond.
    MemberUnreachable = "member_unreachable",
    /// A member is far behind, or has not finished joining.
    MemberLagging = "member_lagging",
    /// A member's disk is full.
    MemberDiskFull = "member_disk_full",
    /// A member's replication has stopped after an error.
    MemberStopped = "member_stopped",
    /// This node works offline in an eventual zone.
    ZoneOffline = "zone_offline",
    /// This node cannot prepare for offline work in an eventual zone.
    ZoneOfflineUnavailable = "zone_offline_unavailable",
    /// This node's offline changes cannot be merged at present.
    ZoneMergeBlocked = "zone_merge_blocked",
    /// This node has offline changes of a zone that it was removed from, or that was destroyed.
    ZoneChangesStranded = "zone_changes_stranded",
    /// A zone has unresolved conflicts.
    ZoneConflicts = "zone_conflicts",
    /// The volume accepts no changes at present, or a large merge, restore or undo makes no progress.
    Stalled = "stalled",
    /// Calls in a directory wait while a large merge, restore or undo is applied.
    DirectoryBusy = "directory_busy",
    /// The record store of the services cannot be reached or read.
    RecordStoreUnreachable = "record_store_unreachable",
    /// A setting of the record store puts records at risk.
    RecordStoreSetting = "record_store_setting",
    /// The cache store of the services cannot be reached.
    CacheStoreUnreachable = "cache_store_unreachable",
    /// The record store takes no events.
    AuditLogStuck = "audit_log_stuck",
    /// Jobs have used up their retries in the last day.
    JobsDead = "jobs_dead",
    /// Triggers cannot submit their jobs.
    TriggersWaiting = "triggers_waiting",
    /// A hook or trigger does not do what it was added for.
    RuleLapsed = "rule_lapsed",
    /// A token that is in use is about to expire, or has expired.
    TokenExpiring = "token_expiring",
    /// The server's certificate is about to expire, or its renewal cannot be read.
    CertificateExpiring = "certificate_expiring",
    /// The server's certificate has expired, or is not valid yet.
    CertificateInvalid = "certificate_invalid",
    /// A user has left mapped groups because a token lacked their claim.
    GroupsClaimMissing = "groups_claim_missing",
    /// An observer has lost events in the last day.
    HookEventsDropped = "hook_events_dropped",
    /// Jobs are ready, and nothing runs them.
    JobsWaiting = "jobs_waiting",
    /// An index is full, or cannot be updated.
    IndexStalled = "index_stalled",
    /// A service did not load, or reports a trouble of its own.
    ServiceFailing = "service_failing",
    /// A further mount, view or branch was left behind by a daemon that died.
    MountDead = "mount_dead",
    /// The service of an attached bucket ignores conditional writes.
    AttachmentUnconditional = "attachment_unconditional",
    /// No member of a zone has a good copy of some content.
    ZoneContentLost = "zone_content_lost",
    /// Some content of a zone is only on members that do not respond.
    ZoneContentUnreachable = "zone_content_unreachable",
    /// A member does not serve files that a release shared incompletely.
    ZoneContentWithheld = "zone_content_withheld",
    /// The members of a zone have different states.
    ZoneDiverged = "zone_diverged",
    /// A zone has rejected changes that this node had acknowledged. They are kept in the data directory.
    ZoneChangesRejected = "zone_changes_rejected",
    /// A save has displaced text that had arrived late from another member. A copy is kept for a while. A warning.
    ZoneLateTextKept = "zone_late_text_kept",
    /// A member responds, but cannot connect to this node.
    MemberOneWay = "member_one_way",
    /// This node's data directory is a copy or an older state of a member that has run since.
    ZoneOutdated = "zone_outdated",
    /// A zone had backups, and no member makes any now.
    ZoneNotBackedUp = "zone_not_backed_up",
    /// A zone's backup has copies that release 0.2.0 may have filled with zeros, and that have not been replaced yet.
    ZoneBackupUnchecked = "zone_backup_unchecked",
    /// A backup of a zone that was to be kept was damaged.
    ZoneBackupLost = "zone_backup_lost",
    /// A store refuses deletions, so garbage stays there.
    StoreRefusesDeletions = "store_refuses_deletions",
    /// A bucket keeps deleted objects as old versions, and no lifecycle rule is known to remove them.
    StoreKeepsVersions = "store_keeps_versions",
    /// A save in a zone has failed, and its file's earlier text is not kept yet.
    ZoneSaveFailed = "zone_save_failed",
    /// Another member is back from offline work, but has not merged that yet.
    MemberMerging = "member_merging",
    /// Pinned content could not be fetched.
    ZonePinIncomplete = "zone_pin_incomplete",
    /// A member's clock differs from those of the others.
    MemberClockOff = "member_clock_off",
    /// A zone's quorum depends on one member, which forwards for those behind NAT.
    ZoneQuorumForwarded = "zone_quorum_forwarded",
    /// Backups were dropped before their time, because their store was full.
    BackupsDropped = "backups_dropped",
    /// A store has objects that cannot be read, because they are archived.
    StoreHasArchived = "store_has_archived",
}

/// Whether a condition makes the volume unhealthy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The volume is not healthy.
    Error,
    /// Reported, but also part of normal operation.
    Warning,
}

/// One thing that is wrong with a volume, or with one of its stores, zones or zone members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Condition {
    /// What it is about.
    pub kind: ConditionKind,
    /// Whether it makes the volume unhealthy.
    pub severity: Severity,
    /// The store's name, or the attached bucket's directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
    /// The zone's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The zone's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone_id: Option<String>,
    /// The member's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// The member's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<String>,
    /// What is wrong, and what to do about it.
    pub message: String,
    /// With `disk_full`: the volume was opened read-only, and stays so until it is mounted again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub opened_read_only: bool,
}

impl Condition {
    /// An error that concerns the whole volume.
    pub fn new(kind: ConditionKind, message: impl Into<String>) -> Condition {
        let (store, zone, zone_id, member, member_id) = Default::default();
        Condition {
            kind,
            severity: Severity::Error,
            store,
            zone,
            zone_id,
            member,
            member_id,
            message: message.into(),
            opened_read_only: false,
        }
    }

    /// A file in the data directory cannot be read. `error` names it, and `effect` says why that matters.
    pub fn unreadable(error: &dyn fmt::Display, effect: &str) -> Condition {
        Condition::new(ConditionKind::DiskError, format!("{error}; {effect}"))
    }

    /// Lowers the severity to a warning.
    pub fn warning(self) -> Condition {
        Condition { severity: Severity::Warning, ..self }
    }

    /// Names the store or attached bucket that it concerns.
    pub fn of_store(self, name: &str) -> Condition {
        Condition { store: Some(name.to_owned()), ..self }
    }

    /// Names the zone that it concerns.
    pub fn of_zone(self, name: &str, id: Option<impl fmt::Display>) -> Condition {
        Condition { zone: Some(name.to_owned()), zone_id: id.map(|id| id.to_string()), ..self }
    }

    /// Names the zone member that it concerns.
    pub(super) fn of_member(self, name: &str, id: impl fmt::Display) -> Condition {
        Condition { member: Some(name.to_owned()), member_id: Some(id.to_string()), ..self }
    }

    /// Whether it makes the volume unhealthy.
    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }
}

/// The warnings about a store in which garbage stays.
pub(super) fn garbage_warnings(observed: Observed) -> Vec<Condition> {
    let mut warnings = Vec::new();
    if let Some(why) = observed.refused_deletion {
        let message = format!("{why}. Uploads and backups go on, but garbage stays until deletions are allowed");
        warnings.push(Condition::new(ConditionKind::StoreRefusesDeletions, message).warning());
    }
    if let Some(message) = observed.kept_versions {
        warnings.push(Condition::new(ConditionKind::StoreKeepsVersions, message).warning());
    }
    if observed.archived_objects > 0 {
        let message = format!(
            "{} of the store's objects are archived, so their files cannot be read, verified or compacted: restore them \
             with the provider's tools, and exclude the store from its lifecycle rule",
            observed.archived_objects
        );
        warnings.push(Condition::new(ConditionKind::StoreHasArchived, message).warning());
    }
    warnings
}

/// The messages of the conditions that are errors. A volume is healthy if there are none.
pub fn problems(conditions: &[Condition]) -> Vec<String> {
    conditions.iter().filter(|condition| condition.is_error()).map(|condition| condition.message.clone()).collect()
}
