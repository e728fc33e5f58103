//! [`Status`]: the state of a daemon, as `status --json` prints it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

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
    /// What the daemon has done since it started.
    pub activity: super::Activity,
}

impl Status {
    /// The counters of all stores and attached buckets.
    pub fn remote_stores(&self) -> impl Iterator<Item = &StoreStatus> {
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
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClientStatus {
    /// Whom it acts as.
    pub principal: String,
    /// Where it has connected from.
    pub address: String,
    /// `false` while the session waits for the client to come back.
    pub connected: bool,
    /// Its open files and directories.
    pub handles: u64,
    /// The branch or snapshot that it has open, as in `branch NAME`.
    pub workspace: Option<String>,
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
    pub waiting_files: usize,
    /// Its request and bandwidth limits.
    #[serde(default, skip_serializing_if = "crate::attachments::SpecLimits::is_empty")]
    pub limits: crate::attachments::SpecLimits,
    /// Its request counters, named after the directory.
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
    /// The zones whose files this node has, but does not back up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones_left_out: Vec<String>,
    /// The name of the store that holds the backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
    /// The earlier backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<nexus::backup::KeptSummary>,
    /// The backup that this mount shows, if it was made with `--from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shown: Option<nexus::backup::ShownBackup>,
}

/// A store's configuration, upload backlog, and request counters since the daemon started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoreStatus {
    /// Its name in the volume.
    pub name: String,
    /// Its URL.
    pub url: String,
    /// Whether it is in memory, and so lost when the daemon exits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub volatile: bool,
    /// Whether it has a key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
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
    pub failed_tries: u64,
    /// Requests that were delayed by the store's limits.
    pub throttled: u64,
    /// Their total delay in milliseconds.
    pub throttled_ms: u64,
    /// Reads served entirely from the local cache.
    pub cache_hits: u64,
    /// Bytes read by cache hits.
    pub cache_hit_bytes: u64,
    /// Reads that waited for the store.
    pub cache_misses: u64,
    /// Bytes read by cache misses.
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
