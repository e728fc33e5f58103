//! The messages of the control protocol. Each is one line of JSON that starts with the protocol version.
//!
//! ```text
//! > {"version":1,"request":{"do":"status"}}
//! < {"version":1,"reply":{"is":"status", ...}}
//! < {"version":1,"error":"what went wrong"}
//! ```
//!
//! A result of unbounded size is streamed: any number of lines with a `part` come before the reply or error.
//!
//! A request line may also have a `token`, and a descriptor (`SCM_RIGHTS`) may accompany its first byte.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The protocol version. Both sides reject any other.
pub const VERSION: u32 = 1;
/// How an error starts if the caller is unknown or lacks a right.
pub const DENIED: &str = "permission denied";
/// Maximum size of a request, including its newline.
pub const MAX_REQUEST_BYTES: u64 = 1 << 20;
/// Maximum size of a reply, including its newline.
pub const MAX_REPLY_BYTES: u64 = 16 << 20;

/// A request to the daemon. Long operations run in steps: the client repeats the request with the cursor from the last
/// reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Report the daemon's [`Status`].
    Status,
    /// Make everything durable.
    Sync,
    /// Flush applied changes to the metastore and truncate the WAL.
    Checkpoint,
    /// Run garbage collection now.
    Gc,
    /// Count what [`Request::Gc`] would free.
    Garbage,
    /// Verify the checksums of the next batch of sealed blobs.
    Scrub {
        /// The cursor: the id of the last blob that was verified.
        #[serde(default)]
        after: u64,
    },
    /// Seal the next batch of unsealed content, which uploads it. Repeat until nothing is left.
    Flush {
        /// The mark from the first reply, which excludes later writes. `None` starts a new flush.
        #[serde(default)]
        mark: Option<u64>,
    },
    /// Count the content of these files that awaits upload, and optionally upload the next batch. Repeat until nothing
    /// is left.
    FlushFiles {
        /// The files' inode numbers.
        inodes: Vec<u64>,
        /// The mark from the first reply, which excludes later writes. `None` starts a new flush.
        #[serde(default)]
        mark: Option<u64>,
        /// Upload as well as count.
        send: bool,
    },
    /// Check the volume for damage (fsck).
    Check {
        /// Also read all content and verify its checksums.
        deep: bool,
    },
    /// Add a store to the volume.
    StoreAdd {
        /// The new store's name.
        name: String,
        /// Its location and encoding.
        place: StorePlace,
        /// The fsync level: `store`, `local` or `remote`.
        fsync: String,
        /// Its request and bandwidth limits.
        #[serde(default)]
        limits: StoreLimitsText,
    },
    /// Change a store's limits. Returns [`Reply::Done`].
    StoreSet {
        /// The store's name.
        name: String,
        /// The limits to change.
        limits: StoreLimitsText,
    },
    /// Remove an unused store. Returns [`Reply::Done`], or [`Reply::Text`] if objects had to be left in it.
    StoreRemove {
        /// The store's name.
        name: String,
    },
    /// Set the placement (store and fsync level) of files and directories. It applies to new content.
    Place {
        /// Their inode numbers, as stat(2) reports them.
        inodes: Vec<u64>,
        /// The store's name. `None` leaves it unchanged.
        #[serde(default)]
        store: Option<String>,
        /// The fsync level. `None` leaves it unchanged.
        #[serde(default)]
        fsync: Option<String>,
    },
    /// Report the placement of a file or directory.
    Placement {
        /// Its inode number.
        inode: u64,
    },
    /// Move the next batch of these files' content to a store. Repeat until nothing is left.
    Migrate {
        /// The files' inode numbers.
        inodes: Vec<u64>,
        /// The destination store.
        store: String,
    },
    /// Report how much of these files' content is on the local disk.
    Residency {
        /// The files' inode numbers.
        inodes: Vec<u64>,
    },
    /// Download the next batch of these files' content into the local cache.
    Warm {
        /// The files' inode numbers.
        inodes: Vec<u64>,
        /// The cursor: an index into `inodes`.
        #[serde(default)]
        file: usize,
        /// The cursor: an offset in that file.
        #[serde(default)]
        offset: u64,
    },
    /// Evict these files' content from the local cache.
    Evict {
        /// The files' inode numbers.
        inodes: Vec<u64>,
    },
    /// Apply new mount options.
    Remount {
        /// The options, comma-separated.
        options: String,
    },
    /// Attach a bucket at a directory of the mount. The attachment is persistent.
    Attach {
        /// The directory's canonical path.
        target: PathBuf,
        /// The bucket. Its `path` field is ignored.
        spec: crate::attach::Spec,
    },
    /// Change the limits of an attached bucket.
    AttachmentSet {
        /// The directory.
        target: PathBuf,
        /// The limits to change.
        limits: StoreLimitsText,
    },
    /// Detach a bucket permanently.
    Detach {
        /// The directory.
        target: PathBuf,
        /// Discard files that have not been uploaded.
        #[serde(default)]
        discard: bool,
    },
    /// Unmount all nested mounts (attached buckets and zones) before the volume is unmounted. They stay configured.
    Suspend {
        /// Detach them even if they are in use.
        lazy: bool,
    },
    /// Undo [`Request::Suspend`].
    Resume,
    /// A request about zones.
    Zone {
        /// The request.
        ask: super::zones::ZoneRequest,
    },
    /// Hand the mounts over to a new daemon. The outcome is written to the socket that is sent with the request.
    Restart {
        /// The absolute path of its binary, if that is not where the running one was.
        binary: Option<super::RawPath>,
        /// The limit of each step.
        timeout_sec: u32,
        /// Whether to go ahead although clients have files open, or hooks or jobs are running.
        force: bool,
    },
    /// Unmount, close the volume and exit.
    Unmount,
    /// Attach a bucket, with modification times kept in object metadata. 0.1.0 (de83ad5) refuses this request.
    AttachKeepingMtime {
        /// The absolute path of the directory.
        target: PathBuf,
        /// The bucket.
        spec: crate::attach::Spec,
    },
    /// Mounts the volume once more.
    Mount {
        /// The mount point, as an absolute path.
        target: PathBuf,
        /// What /proc/mounts is to show as the source.
        source: String,
        /// Mount options, as after `-o`.
        options: String,
    },
    /// Like `Remount`, for one of several mounts.
    RemountAt {
        /// The mount point.
        target: PathBuf,
        /// The options to change.
        options: String,
    },
    /// A request about snapshots or branches. Returns [`Reply::Snapshots`].
    Snapshots {
        /// The request.
        ask: super::SnapshotRequest,
    },
    /// A request about quotas. Returns [`Reply::Quotas`].
    Quota {
        /// The request.
        ask: super::QuotaRequest,
    },
    /// A request to the services. Returns [`Reply::Services`].
    Services {
        /// The request.
        ask: nexus_services::api::Request,
    },
    /// Like `Mount`, for the view of a user or agent.
    MountView {
        /// The mount point, as an absolute path.
        target: PathBuf,
        /// What /proc/mounts is to show as the source.
        source: String,
        /// Mount options, as after `-o`.
        options: String,
        /// Whose view it is.
        principal: String,
    },
    /// Serves the view of a run on a FUSE connection that the client has mounted, and whose device it sends with the
    /// request. The view ends with the mount.
    ServeRun {
        /// The agent's name.
        agent: String,
        /// The generation that the start of the run returned.
        generation: u64,
        /// The mount point of the volume that the view replaces.
        replaces: PathBuf,
        /// The most bytes that the run may add.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quota_bytes: Option<u64>,
    },
    /// Stream the FUSE requests of all mounts as [`Reply::Trace`], until the daemon exits.
    Trace,
    /// Stream a [`Reply::Top`] for each interval, until the daemon exits. Other parts are [`Reply::Done`].
    Top {
        /// The time that each report covers.
        interval_ms: u64,
        /// The most rows in each of its tables.
        rows: u64,
        /// Which rows come first.
        #[serde(default)]
        order: super::TopOrder,
    },
    /// Returns a one-time link to the dashboard as [`Reply::Text`]. If the dashboard has no port, it gets one on loopback.
    Ui {
        /// Whether the login may change nothing.
        #[serde(default)]
        read_only: bool,
    },
    /// Moves the dashboard to another address, which ends all its logins.
    UiListen {
        /// The address. Beyond loopback, it needs `tls`.
        address: std::net::SocketAddr,
        /// The name by which browsers reach it, if not by that address.
        host: Option<String>,
        /// Its certificate.
        tls: Option<super::TlsIdentity>,
    },
    /// Closes the dashboard's port, which ends all its logins.
    UiStop,
    /// List the files outside the volume that hold its data or secrets. Returns [`Reply::Paths`].
    PrivatePaths,
    /// Serves the protocol of remote clients, without TLS, on the Unix stream that is sent with the request.
    Connect {
        /// Whom the client acts as, if not as the sender. Only an admin may name another.
        #[serde(default)]
        principal: Option<String>,
    },
    /// Finds a directory. Returns [`Reply::Directory`].
    FindDirectory {
        /// Its path from the volume's root.
        path: super::RawPath,
    },
    /// Like `FindDirectory`, but creates the directory if it is missing.
    MakeDirectory {
        /// Its path from the volume's root.
        path: super::RawPath,
    },
}

/// A store's location and encoding. Keys and credentials are referred to, never sent.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StorePlace {
    /// Bucket and prefix.
    pub url: String,
    /// The service's URL, if it is not the provider's default.
    #[serde(default)]
    pub endpoint: Option<String>,
    /// Its region.
    #[serde(default)]
    pub region: Option<String>,
    /// The compression algorithm.
    #[serde(default)]
    pub compression: Option<String>,
    /// The source of the encryption key.
    #[serde(default)]
    pub key: Option<String>,
    /// A credentials file for this store alone, which the daemon reads.
    #[serde(default)]
    pub credentials: Option<PathBuf>,
    /// The profile in that file.
    #[serde(default)]
    pub profile: Option<String>,
    /// Whether to do without conditional writes. Left out if false, so that 0.1.0 (de83ad5) accepts the request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_fencing: bool,
}

/// Changes to a store's limits, in command-line syntax. `None` leaves a limit unchanged.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreLimitsText {
    /// Maximum concurrent requests, or `none`.
    #[serde(default)]
    pub max_requests: Option<String>,
    /// Upload bandwidth in bytes per second, or `none`.
    #[serde(default)]
    pub upload: Option<String>,
    /// Download bandwidth in bytes per second, or `none`.
    #[serde(default)]
    pub download: Option<String>,
}

/// The daemon's reply to a successful request.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "snake_case")]
pub enum Reply {
    /// Success, with nothing to report.
    Done,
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
    /// Reply to [`super::ZoneRequest::Pins`].
    Pins {
        /// The pinned paths, from the zone's root.
        paths: Vec<super::RawPath>,
    },
    /// Reply to [`Request::AttachmentSet`].
    Limits {
        /// The limits that are in effect.
        limits: crate::attach::SpecLimits,
    },
    /// Reply to [`Request::Status`].
    Status(Box<Status>),
    /// Reply to [`Request::Gc`].
    Reclaimed {
        /// Bytes freed.
        bytes: u64,
    },
    /// Reply to [`Request::Garbage`].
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
    /// Reply to [`Request::Scrub`].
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
    /// Reply to [`Request::Flush`] and [`Request::FlushFiles`].
    Flushed {
        /// Bytes before the mark that still await upload.
        left_bytes: u64,
        /// The write position at which the flush started.
        mark: u64,
    },
    /// Reply to [`Request::Place`].
    Placed {
        /// The number of inodes whose placement changed.
        changed: u64,
    },
    /// Reply to [`Request::Placement`].
    Placement {
        /// The store.
        store: String,
        /// The fsync level: `store`, `local` or `remote`.
        fsync: String,
    },
    /// Reply to [`Request::Migrate`].
    Migrated {
        /// Bytes moved in this step.
        bytes: u64,
        /// Whether content is left to move.
        more: bool,
    },
    /// Reply to [`Request::Residency`].
    Residency {
        /// Total bytes, excluding holes.
        bytes: u64,
        /// Bytes that are both on the local disk and in their store.
        cached: u64,
        /// Bytes that await upload.
        only_here: u64,
        /// Bytes written by other members of a zone.
        #[serde(default)]
        of_others: u64,
        /// The cache's capacity, or `None` if the volume has no remote store.
        limit: Option<u64>,
    },
    /// Reply to [`Request::Warm`].
    Warmed {
        /// Bytes of this step that are now on the local disk.
        bytes: u64,
        /// The cursor for the next request (file index and offset), or `None` at the end.
        next: Option<(usize, u64)>,
    },
    /// Reply to [`Request::Evict`].
    Evicted {
        /// Bytes evicted.
        bytes: u64,
    },
    /// Reply to [`super::ZoneRequest::List`] and [`super::ZoneRequest::Probe`].
    Zones {
        /// The open zones.
        zones: Vec<super::zones::SharedZoneStatus>,
        /// Zones that failed to open.
        #[serde(default)]
        closed: Vec<super::zones::FailedZoneStatus>,
        /// Zones that are mounted in the volume, but that this node has not joined.
        #[serde(default)]
        elsewhere: Vec<super::zones::UnjoinedZone>,
    },
    /// Free-form text, such as an invitation or a note for the user.
    Text {
        /// The text.
        text: String,
    },
    /// Reply to [`Request::Check`].
    Findings {
        /// One line for each finding. Lines that start with `note: ` are not damage.
        findings: Vec<String>,
        /// A summary of what was checked.
        checked: String,
    },
    /// Reply to [`Request::Snapshots`].
    Snapshots {
        /// The reply.
        answer: super::SnapshotReply,
    },
    /// Reply to [`Request::Quota`].
    Quotas {
        /// The quotas that were set or asked for.
        quotas: Vec<super::QuotaStatus>,
    },
    /// Reply to [`Request::Services`].
    Services {
        /// The reply.
        answer: nexus_services::api::Response,
    },
    /// A part of the reply to [`Request::Trace`].
    Trace {
        /// The requests that have finished.
        requests: Vec<super::TracedRequest>,
        /// How many were dropped since the last part, because the client was too slow.
        lost: u64,
    },
    /// A part of the reply to [`Request::Top`].
    Top {
        /// The figures of one interval.
        report: Box<super::TopReport>,
    },
    /// Reply to [`Request::PrivatePaths`].
    Paths {
        /// Files and directories that exist, as absolute paths without symbolic links.
        paths: Vec<super::RawPath>,
    },
    /// Reply to [`Request::FindDirectory`] and [`Request::MakeDirectory`].
    Directory {
        /// The number by which the sender's other requests name it.
        inode: u64,
    },
}

/// The state of a daemon and its volume. `status --json` prints it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Status {
    /// Version of the program.
    pub version: String,
    /// The daemon's process id.
    pub pid: u32,
    /// Seconds since the daemon started.
    pub uptime_sec: u64,
    /// The data directory.
    pub data: PathBuf,
    /// The volume's id.
    pub volume: String,
    /// The metastore driver.
    pub metastore: String,
    /// The object store driver.
    pub object_store: String,
    /// Current errors and warnings.
    pub health: super::Health,
    /// Where the volume is mounted.
    pub mounts: Vec<MountStatus>,
    /// Attached buckets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<AttachmentStatus>,
    /// Storage statistics of each zone, including the root zone.
    pub zones: Vec<ZoneStatus>,
    /// Zones that are mounted in the volume, but that this node has not joined.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<super::zones::UnjoinedZone>,
    /// Content statistics.
    pub content: ContentStatus,
    /// The default store, unless content is kept in the data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreStatus>,
    /// Metadata backups in the default store, if they are enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The stores added with `store add`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stores: Vec<StoreStatus>,
    /// Disk space of the data directory's file system.
    pub space: SpaceStatus,
    /// The space that snapshots hold. Measuring it takes time, so only the command `status` adds it, with
    /// [`SnapshotRequest::Space`](super::SnapshotRequest::Space).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<nexus::snapshots::SnapshotSpace>,
    /// Memory limit in bytes.
    pub memory_limit_bytes: u64,
    /// The daemon's resident memory in bytes.
    pub memory_used_bytes: u64,
    /// The names of the loaded services.
    pub services: Vec<String>,
    /// The metrics of the loaded services, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub service_metrics: BTreeMap<String, u64>,
    /// The zones that it shares with other nodes, with their members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_zones: Vec<super::zones::SharedZoneStatus>,
    /// Its server, if it listens for clients or has had a local one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<ServerStatus>,
    /// What the daemon has done since it started. 0.1.0 (de83ad5) does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activity: Option<super::Activity>,
}

impl Status {
    /// The counters of all stores and attached buckets.
    pub(crate) fn remote_stores(&self) -> impl Iterator<Item = &StoreStatus> {
        self.store.iter().chain(&self.stores).chain(self.attachments.iter().map(|attached| &attached.store))
    }
}

/// The server for remote clients.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The address that it listens on, or `None` if it has only local clients.
    pub address: Option<String>,
    /// The sessions of its clients.
    pub clients: Vec<ClientStatus>,
    /// Requests since the daemon started.
    pub requests: u64,
    /// Connections and requests that it has refused.
    pub refusals: u64,
}

/// The session of a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientStatus {
    /// Whom it acts as.
    pub principal: String,
    /// Where it has connected from.
    pub address: String,
    /// `false` while the session waits for the client to come back.
    pub connected: bool,
    /// Its open files and directories.
    pub handles: u64,
}

/// A mount.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MountStatus {
    /// The mount point.
    pub target: PathBuf,
    /// What /proc/mounts shows as the source.
    pub source: String,
    /// Options, as given.
    pub options: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// The FUSE transport, such as `device` or `io_uring`.
    pub transport: String,
    /// Why io_uring is not used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transport_note: Option<String>,
}

/// An attached bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AttachmentStatus {
    /// The directory that it is attached at.
    pub target: PathBuf,
    /// Bucket and prefix.
    pub url: String,
    /// Whether it is read-only.
    pub read_only: bool,
    /// Whether it is mounted there.
    pub mounted: bool,
    /// Files that await upload.
    #[serde(default)]
    pub waiting_files: usize,
    /// Its request and bandwidth limits.
    #[serde(default, skip_serializing_if = "crate::attach::SpecLimits::is_empty")]
    pub limits: crate::attach::SpecLimits,
    /// Its request counters, named after the directory.
    #[serde(default)]
    pub store: StoreStatus,
}

/// Storage statistics of a zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ZoneStatus {
    /// Its index in the mount table; 0 is the root zone.
    pub index: u16,
    /// Its id.
    pub id: String,
    /// Inodes.
    pub inodes: u64,
    /// Bytes allocated to files.
    pub content_bytes: u64,
    /// The last WAL index.
    pub log_last: u64,
    /// The last durable WAL index.
    pub log_durable: u64,
    /// The last WAL index that is flushed to the metastore.
    pub log_checkpoint: u64,
    /// The WAL's size on disk.
    pub log_bytes: u64,
    /// Bytes of changes in memory that are not yet flushed to the metastore.
    pub pending_bytes: u64,
    /// The metastore's size on disk.
    pub metastore_bytes: u64,
}

/// Content statistics.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ContentStatus {
    /// Segments that are open for writing.
    pub segments: u64,
    /// Their size.
    pub segment_bytes: u64,
    /// Sealed blobs.
    pub blobs: u64,
    /// Their size.
    pub blob_bytes: u64,
    /// Bytes in segments and blobs that files refer to.
    pub live_bytes: u64,
}

/// Backups of the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The age of the newest backup, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_sec: Option<u64>,
    /// A store whose uploads are long overdue. The next backup waits for the default store, but omits content that
    /// other stores lack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late_store: Option<String>,
}

/// A store's configuration, upload backlog, and request counters since the daemon started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoreStatus {
    /// Its name in the volume.
    #[serde(default)]
    pub name: String,
    /// Its URL.
    pub url: String,
    /// Whether it is in memory, and so lost when the daemon exits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub volatile: bool,
    /// Maximum concurrent requests, if limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_requests: Option<u32>,
    /// Upload bandwidth in bytes per second, if limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_limit: Option<u64>,
    /// Download bandwidth in bytes per second, if limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download_limit: Option<u64>,
    /// Bytes that await upload.
    pub waiting_bytes: u64,
    /// Bytes cached on the local disk.
    pub cached_bytes: u64,
    /// PUT requests.
    pub puts: u64,
    /// GET requests.
    pub gets: u64,
    /// HEAD requests.
    pub heads: u64,
    /// List requests.
    pub lists: u64,
    /// Delete requests.
    pub deletes: u64,
    /// Requests that failed after all retries.
    pub failures: u64,
    /// Attempts that got no response or a retryable error.
    #[serde(default)]
    pub failed_tries: u64,
    /// Requests that were delayed by the store's limits.
    #[serde(default)]
    pub throttled: u64,
    /// Their total delay in milliseconds.
    #[serde(default)]
    pub throttled_ms: u64,
    /// Reads served entirely from the local cache.
    #[serde(default)]
    pub cache_hits: u64,
    /// Bytes read by cache hits.
    #[serde(default)]
    pub cache_hit_bytes: u64,
    /// Reads that waited for the store.
    #[serde(default)]
    pub cache_misses: u64,
    /// Bytes read by cache misses.
    #[serde(default)]
    pub cache_miss_bytes: u64,
    /// Bytes uploaded.
    pub bytes_up: u64,
    /// Bytes downloaded.
    pub bytes_down: u64,
}

/// Disk space, in bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SpaceStatus {
    /// The file system's size.
    pub total_bytes: u64,
    /// Space available to the daemon's user.
    pub available_bytes: u64,
}

/// A request on the wire.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RequestLine {
    pub version: u32,
    pub request: Request,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<super::Token>,
    /// Whether the client accepts lines of progress. A daemon of release 0.1.0 ignores it, and sends none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub progress: bool,
}

/// The part of a message that is parsed first, to distinguish a version mismatch from a malformed message.
#[derive(Debug, Deserialize)]
pub(super) struct Envelope {
    pub version: u32,
    #[serde(default)]
    pub token: Option<super::Token>,
}

/// A reply on the wire. Exactly one of `progress`, `part`, `reply` and `error` is set.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ReplyLine {
    pub version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<Reply>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reply: Option<Reply>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
