//! The control messages about what a daemon is doing: its counters, `top`, `trace` and the dashboard.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The upper bounds of the latency buckets, in microseconds. One more bucket takes the rest.
pub const BOUNDS_US: [u64; 14] =
    [10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 100_000, 300_000, 1_000_000, 3_000_000, 10_000_000, 30_000_000];

/// What a daemon has done since it started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Activity {
    /// The FUSE requests of all its mounts, by operation.
    pub operations: BTreeMap<String, OperationCounters>,
    /// Syncs of the WAL.
    pub wal_syncs: u64,
    /// The WAL's size on disk.
    pub wal_bytes: u64,
    /// Records of the WAL that are not durable yet.
    pub wal_unsynced_records: u64,
    /// Passes of garbage collection.
    pub gc_passes: u64,
    /// Those that failed.
    pub gc_failures: u64,
    /// The size of the blobs that were deleted.
    pub gc_freed_bytes: u64,
    /// Live content that was copied to free the garbage around it.
    pub gc_copied_bytes: u64,
    /// The capacity of the stores' disk caches, if there are any.
    pub cache_limit_bytes: Option<u64>,
}

/// The counters of one kind of FUSE request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OperationCounters {
    /// The finished requests in each latency bucket of `nexus_operation_duration_seconds`, not cumulative.
    pub buckets: Vec<u64>,
    /// Their total duration.
    pub total_ns: u64,
    /// The content that they read, wrote or copied.
    pub bytes: u64,
    /// Their errors by name, such as `ENOENT`.
    pub errors: BTreeMap<String, u64>,
    /// The requests that are being handled.
    pub in_flight: u64,
}

/// A finished FUSE request. Its texts are escaped and limited in length.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TracedRequest {
    /// When it arrived, in microseconds since the Unix epoch.
    pub time_us: i64,
    /// Its kind, such as `write`.
    pub operation: String,
    /// The file, with its mount point.
    pub path: String,
    /// The new path of a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The caller's process id, or 0 if Linux itself sent the request.
    pub pid: u32,
    /// The caller's command name, or `(sandbox)` if `pid` is that of a run, hook or job in its own namespace.
    pub process: String,
    /// The caller's user id.
    pub uid: u32,
    /// The user or agent whose view it used, or `owner`.
    pub agent: String,
    /// Where a read, write or copy starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The content that it read, wrote or copied.
    pub bytes: u64,
    /// The name of its error, such as `ENOENT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The time that the daemon took.
    pub duration_ns: u64,
}

impl TracedRequest {
    /// Whether a program got an error. ENOSYS only tells Linux to do without the request.
    pub fn has_failed(&self) -> bool {
        self.error.as_deref().is_some_and(|error| error != "ENOSYS")
    }
}

/// What decides the order of the rows of `top`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum TopOrder {
    /// The number of requests
    #[default]
    Requests,
    /// The bytes read and written
    Bytes,
    /// The total time of the requests
    Time,
}

/// The requests that finished in one interval.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TopReport {
    /// The interval's actual length.
    pub interval_us: u64,
    /// Requests that are missing from the figures, because the watcher fell behind.
    pub lost: u64,
    /// The requests that were being handled at its end, by operation.
    pub in_flight: BTreeMap<String, u64>,
    /// All requests.
    pub total: Load,
    /// The busiest operations.
    pub operations: Vec<TopRow>,
    /// The busiest processes, as `NAME[PID]`.
    pub processes: Vec<TopRow>,
    /// The busiest users and agents.
    pub agents: Vec<TopRow>,
    /// The busiest files.
    pub paths: Vec<TopRow>,
}

/// The requests of one operation, process, agent or path.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TopRow {
    /// What they have in common.
    pub name: String,
    /// Their figures.
    #[serde(flatten)]
    pub load: Load,
}

/// The figures of a group of requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Load {
    /// How many there were.
    pub requests: u64,
    /// How many failed.
    pub errors: u64,
    /// The content that they read.
    pub read_bytes: u64,
    /// The content that they wrote or copied.
    pub written_bytes: u64,
    /// Their total duration.
    pub total_ns: u64,
    /// The duration of the slowest.
    pub max_ns: u64,
}

/// The dashboard's certificate. The sender reads the files, so it cannot make the daemon open any.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsIdentity {
    /// The certificate chain, in PEM format.
    pub chain: String,
    /// Its private key, in PEM format. The `Debug` form leaves it out.
    pub key: String,
}

impl std::fmt::Debug for TlsIdentity {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("TlsIdentity").finish_non_exhaustive()
    }
}
