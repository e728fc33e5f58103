//! The control protocol's messages about zones.

use std::collections::BTreeMap;

use nexus::state::Condition;
use nexus::zones::{Account, KeptVersion, ZoneIds, ZoneMode, ZoneStoreStatus};
use serde::{Deserialize, Serialize};

use super::{RawPath, StorePlace};

/// A request about zones. Unless stated otherwise, `name` is a zone's name or a prefix of its id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "zone", rename_all = "snake_case", deny_unknown_fields)]
pub enum ZoneRequest {
    /// Turn a directory into a zone. Returns an invitation.
    ///
    /// Release 0.5.0 sends both names, and takes a mode and ids only under the longer one.
    #[serde(rename = "share_with", alias = "share")]
    Share(NewShare),
    /// Join a zone, and mount it on an empty directory.
    Join {
        /// The invitation, or `None` to join the open zone that is already mounted on the directory.
        invite: Option<String>,
        /// The directory's inode number.
        inode: u64,
    },
    /// Join and mount an open zone, given a node and a path from the root of a zone shared with that node.
    JoinByPath {
        /// The node's address, `HOST:PORT`.
        address: String,
        /// The path's components.
        names: Vec<String>,
        /// The inode number of an empty directory.
        inode: u64,
    },
    /// Join a zone as a witness, which stores no files and is not mounted.
    Witness {
        /// The invitation.
        invite: String,
    },
    /// Set whether members of a parent zone may join without an invitation.
    Open {
        /// The zone.
        name: String,
        /// `false` requires an invitation.
        open: bool,
    },
    /// List all zones.
    List,
    /// Create an invitation.
    Invite {
        /// The zone.
        name: String,
        /// The invitation's lifetime in seconds.
        ttl_sec: u64,
        /// Whether it invites a witness.
        #[serde(default)]
        witness: bool,
    },
    /// Remove a member.
    RemoveMember {
        /// The zone.
        name: String,
        /// The member's name, or a prefix of its id.
        member: String,
    },
    /// Get a member's writer id, which identifies its node in every zone. A member's id differs between zones.
    MemberWriter {
        /// The zone.
        name: String,
        /// The member's name, or a prefix of its id.
        member: String,
    },
    /// List the zones below a zone, at any depth, of which a node is or may be a member.
    NestedMemberships {
        /// The outer zone.
        name: String,
        /// The node's writer id.
        writer: u32,
    },
    /// Transfer leadership to another member.
    TransferLeader {
        /// The zone.
        name: String,
        /// The member.
        member: String,
    },
    /// Supply the new address of a member that has moved.
    Locate {
        /// The zone.
        name: String,
        /// The member.
        member: String,
        /// The address, `HOST:PORT`.
        address: String,
    },
    /// Set the replication factor.
    SetReplicas {
        /// The zone.
        name: String,
        /// The number of nodes that store content, including the writer.
        replicas: u32,
    },
    /// Include the zone in this volume's backups, or leave it out.
    Backup {
        /// The zone.
        name: String,
        /// Whether to include it.
        enabled: bool,
    },
    /// List the backups of zones that are kept beside the volume's newest one.
    KeptBackups,
    /// Create a zone from a kept backup, and mount it.
    RestoreBackup {
        /// The zone that the backup is of.
        name: String,
        /// The inode number of an empty directory.
        inode: u64,
    },
    /// Delete a kept backup.
    ForgetBackup {
        /// The zone that the backup is of.
        name: String,
    },
    /// Create an empty, unmounted zone.
    Create {
        /// The new zone's name.
        name: String,
        /// The uid and gid of its root directory.
        owner: (u32, u32),
    },
    /// Mount a zone on an empty directory.
    Mount {
        /// The zone.
        name: String,
        /// The directory's inode number.
        inode: u64,
    },
    /// Unmount a zone.
    Unmount {
        /// Its mount point.
        path: std::path::PathBuf,
    },
    /// Delete a zone.
    Destroy {
        /// The zone.
        name: String,
        /// Delete only this node's copy.
        here: bool,
        /// The caller's uid, for the audit log.
        user: u32,
    },
    /// Force a new membership on a zone that has permanently lost its quorum.
    Recover {
        /// The zone.
        name: String,
        /// The surviving members other than this node.
        keep: Vec<String>,
        /// `false` only describes the consequences, as an error.
        yes: bool,
        /// The caller's uid, for the audit log.
        user: u32,
    },
    /// Read the audit log of destroyed and recovered zones.
    Audit,
    /// Leave a zone.
    Leave {
        /// The zone.
        name: String,
    },
    /// Wait for the next changes in a zone (a long poll).
    Changes {
        /// The zone.
        name: String,
        /// The first log index to report, or `None` to start at the end of the log.
        from: Option<u64>,
        /// The member whose change feed to read, or `None` for this node.
        member: Option<String>,
        /// How long to wait for a change.
        wait_ms: u64,
    },
    /// Compute a checksum of the zone's state, which is equal on all up-to-date members.
    Digest {
        /// The zone.
        name: String,
    },
    /// List all zones, after probing their members.
    Probe,
    /// Set the mode.
    SetMode {
        /// The zone.
        name: String,
        /// The new mode.
        mode: ZoneMode,
    },
    /// Set how long an eventual zone keeps what an absent member's changes are based on.
    SetRetention {
        /// The zone.
        name: String,
        /// The time in seconds.
        retention_sec: u64,
    },
    /// Go offline in an eventual zone, until [`ZoneRequest::Online`].
    Offline {
        /// The zone.
        name: String,
    },
    /// Merge the offline changes as soon as there is a quorum.
    Online {
        /// The zone.
        name: String,
        /// Delete them instead.
        discard: bool,
    },
    /// Wait until this node and the zone have each other's changes.
    Sync {
        /// The zone.
        name: String,
        /// How long to wait. With 0, only check that this can happen.
        wait_ms: u64,
    },
    /// List the unresolved conflicts.
    Conflicts {
        /// The zone.
        name: String,
    },
    /// Resolve a conflict. Returns it.
    Resolve {
        /// The zone.
        name: String,
        /// The path from the zone's root.
        path: RawPath,
        /// The version to keep, if there are two.
        keep: Option<KeptVersion>,
    },
    /// Keep the content at and below a path on this node. Returns once it is here.
    Pin {
        /// The zone.
        name: String,
        /// The path from the zone's root.
        path: RawPath,
    },
    /// Remove a pin.
    Unpin {
        /// The zone.
        name: String,
        /// The path from the zone's root.
        path: RawPath,
    },
    /// List this node's pins.
    Pins {
        /// The zone.
        name: String,
    },
    /// Count the content that this node is meant to have, and lacks.
    MissingContent {
        /// The zone.
        name: String,
    },
    /// Get the local user who stands for the zone's owner on this node.
    Owner {
        /// The zone.
        name: String,
    },
    /// Choose the local user who stands for the zone's owner on this node.
    SetOwner {
        /// The zone.
        name: String,
        /// `None` removes the choice.
        owner: Option<Account>,
    },
    /// Free this node's replicas of content that enough other members have.
    Trim {
        /// The zone.
        name: String,
    },
    /// Compare the replicas that a new member would get with this node's room for them.
    JoinSpace {
        /// The invitation, which stays valid.
        invite: String,
    },
    /// List the files with content that no member serves.
    Lost {
        /// The zone.
        name: String,
        /// The number of files that earlier pages had.
        skip: u64,
    },
    /// Check a zone, and make the repairs that need the operator.
    Repair {
        /// The zone.
        name: String,
        /// `false` only reports.
        yes: bool,
        /// The caller's uid, for the audit log.
        user: u32,
    },
    /// Leave a zone, even if that deletes the last copy of some content.
    ForceLeave {
        /// The zone.
        name: String,
        /// The caller's uid, for the audit log.
        user: u32,
    },
    /// Turn a directory into a zone with a store, which is checked first. Returns an invitation.
    ShareWithStore {
        /// The directory and the settings of the zone.
        share: NewShare,
        /// The store.
        setup: Box<ZoneStoreSetup>,
    },
    /// Create an empty, unmounted zone with a store, which is checked first.
    CreateWithStore {
        /// The new zone's name.
        name: String,
        /// The uid and gid of its root directory.
        owner: (u32, u32),
        /// The store.
        setup: Box<ZoneStoreSetup>,
    },
    /// Report the stores of all zones.
    Stores,
    /// Set a zone's store, or move it to another.
    SetStore {
        /// The zone.
        name: String,
        /// The store.
        setup: Box<ZoneStoreSetup>,
    },
    /// Set how long a zone's store keeps earlier backups.
    KeepBackups {
        /// The zone.
        name: String,
        /// The time in seconds.
        keep_sec: u64,
        /// If there are any, they apply instead.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        keep_tiers: Vec<nexus::backup::KeepTier>,
    },
    /// Let this member use the zone's store directly.
    ApproveStore {
        /// The zone.
        name: String,
        /// How it reaches the store.
        access: StoreAccess,
    },
    /// Stop this member from using the zone's store directly.
    RevokeStore {
        /// The zone.
        name: String,
    },
    /// Take the zone's store back from a restored or recovered copy.
    ClaimStore {
        /// The zone.
        name: String,
        /// Whether to go ahead although the store lacks objects.
        force: bool,
    },
    /// List the backups in a zone's store.
    StoreBackups {
        /// The store.
        place: StorePlace,
    },
    /// Create a zone from a backup in a zone's store, and mount it.
    RestoreFromStore {
        /// The store.
        place: StorePlace,
        /// The latest time of the backup, in Unix seconds.
        at: Option<i64>,
        /// The inode number of an empty directory.
        inode: u64,
    },
}

/// A directory to share, and the settings of its zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewShare {
    /// The directory's inode number.
    pub inode: u64,
    /// The new zone's name.
    pub name: String,
    /// The invitation's lifetime in seconds.
    pub ttl_sec: u64,
    /// The replication factor, or `None` for the default.
    pub replicas: Option<u32>,
    /// Whether members of the parent zone may join without an invitation.
    pub open: bool,
    /// The zone's mode.
    #[serde(default)]
    pub mode: ZoneMode,
    /// What its user and group ids mean, or `None` for the default.
    pub ids: Option<ZoneIds>,
}

/// A new store for a zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ZoneStoreSetup {
    /// Its location and encoding.
    pub place: StorePlace,
    /// How long it keeps earlier backups. `None` leaves that unchanged.
    pub keep_backups_sec: Option<u64>,
    /// If there are any, they apply instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keep_tiers: Vec<nexus::backup::KeepTier>,
}

/// The backups in a zone's store.
#[derive(Clone, Debug)]
pub struct StoreBackupList {
    /// When each was taken, in Unix seconds.
    pub times: Vec<i64>,
    pub flaws: Vec<BackupFlaw>,
}

/// What is wrong with one of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupFlaw {
    pub time: i64,
    /// As `restore --list` prints it.
    pub state: String,
}

/// What a member's operator approves of a zone's store. Keys and credentials are referred to, never sent.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreAccess {
    /// Bucket and prefix.
    pub url: Option<String>,
    /// The service's URL.
    pub endpoint: Option<String>,
    /// Its region.
    pub region: Option<String>,
    /// The source of the encryption key.
    pub key: Option<String>,
    /// A credentials file, which the daemon reads.
    pub credentials: Option<std::path::PathBuf>,
    /// The profile in that file.
    pub profile: Option<String>,
}

/// The stores of zones, by the zone's id.
pub type ZoneStoreMap = BTreeMap<String, ZoneStoreStatus>;

/// A page of the files with content that no member serves.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LostFiles {
    /// The files, sorted by path.
    pub files: Vec<LostFileStatus>,
    /// Whether there is another page.
    pub has_more: bool,
    /// The missing bytes of snapshots and branches.
    pub snapshot_bytes: u64,
    /// The names of the members that did not respond.
    pub absent: Vec<String>,
}

impl LostFiles {
    /// Whether nothing is missing.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.snapshot_bytes == 0
    }
}

/// A file with content that no member serves.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostFileStatus {
    /// The path from the zone's root.
    pub path: RawPath,
    /// The number of missing bytes.
    pub bytes: u64,
    /// `lost`, `unreachable` or `withheld`.
    pub cause: String,
}

/// The result of [`ZoneRequest::Repair`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RepairReport {
    /// What was repaired.
    pub done: Vec<String>,
    /// What is still wrong, and what to do about it.
    pub problems: Vec<String>,
    /// The directory with this node's side of a divergence, if it had files of its own.
    pub saved: Option<RawPath>,
}

/// The state of a replicated zone, as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SharedZoneStatus {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Where it is mounted.
    pub mounts: Vec<std::path::PathBuf>,
    /// This node's Raft role: leader, follower, candidate, learner or stopped.
    pub role: String,
    /// Whether this node is a witness.
    pub witness: bool,
    /// When it was moved to the trash, in seconds since the Unix epoch.
    pub trashed_since: Option<i64>,
    /// Whether a quorum is known to be reachable.
    pub has_quorum: bool,
    /// Whether another member has removed this node.
    pub removed: bool,
    /// Whether the Raft group is quiescent: idle, with its timers stopped.
    pub resting: bool,
    /// The Raft term.
    pub term: u64,
    /// The last entry in this node's log.
    pub last: Option<u64>,
    /// The last entry that is committed, as far as this node knows.
    pub committed: Option<u64>,
    /// The last entry that is applied here.
    pub applied: Option<u64>,
    /// The last entry that is flushed to this node's metastore.
    pub checkpoint: u64,
    /// Bytes of log entries retained for other members.
    pub log_bytes: u64,
    /// The metastore's size on disk.
    pub metastore_bytes: u64,
    /// The replication factor of content.
    pub replicas: u32,
    /// Under-replicated bytes that this node wrote.
    pub lacking_bytes: u64,
    /// Bytes of replicas that this node stores for other members.
    pub mirror_bytes: u64,
    /// Blobs that members with access to the same bucket read from it directly.
    pub bucket_objects: u64,
    /// Whether replication to this node is stalled because its disk is full.
    pub lacks_room: bool,
    /// The highest command version that all members support.
    pub commands: u8,
    /// Whether members of a parent zone may join without an invitation.
    pub open: bool,
    /// Its members.
    pub members: Vec<ZoneMember>,
    /// Its configured mount points, whether or not mounting succeeded.
    pub places: Vec<std::path::PathBuf>,
    /// Under-replicated bytes, as reported by all members that responded.
    pub under_replicated_bytes: u64,
    /// What is wrong with it or its members.
    pub conditions: Vec<Condition>,
    /// Its mode: `strong`, `fast` or `eventual`.
    pub mode: String,
    /// What its user and group ids mean: `own`, `names` or `numeric`.
    pub ids: String,
    /// This node's offline work, unless it is online.
    pub offline: Option<OfflineWork>,
    /// The number of unresolved conflicts.
    pub conflicts: u64,
    /// In an eventual zone, how long the base of an absent member's changes is kept, in seconds.
    pub retention_sec: Option<u64>,
}

/// The state of a node that is offline in a zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OfflineWork {
    /// How long it has been offline.
    pub seconds: u64,
    /// The number of files and directories that it has changed since.
    pub changes: u64,
    /// Whether it stays offline until `zone online`.
    pub by_hand: bool,
    /// What keeps it from merging.
    pub problem: Option<String>,
}

/// A conflict between a member's offline changes and the zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ZoneConflictStatus {
    /// The contested path, from the zone's root.
    pub path: RawPath,
    /// The path of the member's version, if there are two.
    pub copy: Option<RawPath>,
    /// The kind of disagreement.
    pub kind: String,
    /// The member's name.
    pub member: String,
    /// Whether that member is this node.
    pub here: bool,
    /// When it merged, in seconds since the Unix epoch.
    pub time: i64,
}

/// A zone that failed to open.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailedZoneStatus {
    /// Its name, or another identifier if the name is unknown.
    pub name: String,
    /// Its id, if that is known.
    pub id: Option<String>,
    /// Why it failed to open, and what to do about it.
    pub why: String,
    /// Its configured mount points.
    pub places: Vec<std::path::PathBuf>,
}

/// A zone that is mounted in the volume, but that this node has not joined.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct UnjoinedZone {
    /// Its mount point.
    pub path: std::path::PathBuf,
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: String,
    /// The last known addresses of its members.
    pub addresses: Vec<String>,
}

impl UnjoinedZone {
    /// A message that explains how to join the zone.
    pub fn advice(&self) -> String {
        let UnjoinedZone { path, name, addresses, .. } = self;
        let (path, members) = (
            path.display(),
            if addresses.is_empty() { String::new() } else { format!(" (at {})", addresses.join(", ")) },
        );
        format!(
            "this node has not joined zone {name} at {path}: `nexus-fuse join {path}` if it is open \
             to members of its parent zone; otherwise ask a member{members} for an invitation (`nexus-fuse zone invite \
             {name}` there), then `nexus-fuse join INVITATION {path}`"
        )
    }
}

/// What this node knows of another node's membership in a nested zone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NestedMembership {
    /// The zone's name.
    pub name: String,
    /// The zone's id.
    pub id: String,
    /// Its mount point, from the root of the outer zone.
    pub path: RawPath,
    /// The other node's member id there, if it is known to be a member.
    pub member: Option<String>,
    /// Why this node cannot check the zone, or the zones below it.
    pub unchecked: Option<String>,
}

/// A change made by an entry of a zone's log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ZoneChange {
    /// The cursor that resumes after this change: the entry's index plus one.
    pub next: u64,
    /// The kind of change: `made`, `removed`, `changed`, or `missed` for a gap in the feed.
    pub change: String,
    /// The path relative to the zone's root, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The inode, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inode: Option<u64>,
}

/// A member of a zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ZoneMember {
    /// Its id in the zone.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Where it listens.
    pub addresses: Vec<String>,
    /// Whether it is a voter.
    pub votes: bool,
    /// Whether it is a witness, which stores no files.
    pub witness: bool,
    /// Whether it is the leader.
    pub leads: bool,
    /// Whether it is this node.
    pub here: bool,
    /// Its replication lag in log entries, if this node is the leader or has just probed it.
    pub lag: Option<u64>,
    /// The scope of its write delegation, if it holds one: `all` or `part`.
    pub alone: Option<String>,
    /// Whether it responded to a probe just now; absent if there was none.
    pub reachable: Option<bool>,
}
