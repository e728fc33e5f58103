//! The list of metrics, and how each is read from a daemon's status. The reference page is generated from it.

use nexus::state::Condition;
use nexus_control::BOUNDS_US;
use nexus_control::{
    Activity, AttachmentStatus, Health, OperationCounters, SharedZoneStatus, Status, StoreStatus, ZoneMember,
};
use prometheus_client::metrics::MetricType;
use serde::Serialize;

/// A value, with the label (if any) that distinguishes it from the metric's other values for the same subject.
pub type Sample = (Option<(&'static str, &'static str)>, Number);

/// A metric's value. Whole numbers are kept apart so that they print without a fraction.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum Number {
    Whole(u64),
    Real(f64),
    /// Each bucket has its upper bound and its own count. Only `count` includes the values above the last bound.
    Histogram {
        sum: f64,
        count: u64,
        buckets: Vec<(f64, u64)>,
    },
}

/// What a metric describes, which determines its labels, and how it is read.
pub enum Source {
    Volume(fn(&Status) -> Vec<Sample>),
    Store(fn(&StoreStatus) -> Vec<Sample>),
    /// Also reported for a mount whose daemon does not respond.
    Health(fn(&Health) -> Vec<Sample>),
    Conditions,
    /// Reported under the same name by a service, while it is loaded.
    Service,
    StoreHealth,
    Attachment(fn(&AttachmentStatus) -> Vec<Sample>),
    Zone(fn(&SharedZoneStatus) -> Vec<Sample>),
    Member(fn(&ZoneMember) -> Vec<Sample>),
    Activity(fn(&Activity) -> Vec<Sample>),
    Operation(fn(&OperationCounters) -> Vec<Sample>),
    OperationErrors,
    LoadedServices,
}

/// A metric. Its name ends with its unit, and with `_total` if it is a counter. Durations are histograms.
pub struct Metric {
    pub name: &'static str,
    pub help: &'static str,
    pub source: Source,
}

impl Metric {
    /// The metric's type.
    pub fn kind(&self) -> MetricType {
        match self.name {
            name if name.ends_with("_total") => MetricType::Counter,
            name if name.ends_with("_duration_seconds") => MetricType::Histogram,
            _ => MetricType::Gauge,
        }
    }
}

/// All metrics. Names, types and labels are a stable interface.
pub const METRICS: &[Metric] = &[
    Metric {
        name: "nexus_healthy",
        help: "1 if no health condition of the volume is an error, else 0",
        source: Source::Health(|health| flag(health.ok)),
    },
    Metric {
        name: "nexus_condition",
        help: "1 for each current error or warning, by kind, severity and subject",
        source: Source::Conditions,
    },
    Metric {
        name: "nexus_store_healthy",
        help: "1 if no error concerns the store or attached bucket, else 0",
        source: Source::StoreHealth,
    },
    Metric {
        name: "nexus_attachment_waiting_files",
        help: "Files of an attached bucket that could not be uploaded yet",
        source: Source::Attachment(|attached| one(attached.waiting_files as u64)),
    },
    Metric {
        name: "nexus_backup_age_seconds",
        help: "Age of the newest metadata backup, if there is one",
        source: Source::Volume(|status| optional(status.backup.as_ref().and_then(|backup| backup.age_sec))),
    },
    Metric {
        name: "nexus_zone_healthy",
        help: "1 if no error concerns the zone or its members, else 0",
        source: Source::Zone(|zone| flag(!zone.conditions.iter().any(Condition::is_error))),
    },
    Metric {
        name: "nexus_zone_has_quorum",
        help: "1 if the zone has a quorum, else 0",
        source: Source::Zone(|zone| flag(zone.has_quorum)),
    },
    Metric {
        name: "nexus_zone_is_leader",
        help: "1 if this node is the zone's leader, else 0",
        source: Source::Zone(|zone| flag(zone.members.iter().any(|member| member.here && member.leads))),
    },
    Metric {
        name: "nexus_zone_term",
        help: "The zone's Raft term, which rises with each election",
        source: Source::Zone(|zone| one(zone.term)),
    },
    Metric {
        name: "nexus_zone_unapplied_entries",
        help: "Committed log entries that this node has yet to apply",
        source: Source::Zone(|zone| one(zone.committed.unwrap_or(0).saturating_sub(zone.applied.unwrap_or(0)))),
    },
    Metric {
        name: "nexus_zone_log_bytes",
        help: "Log entries that this node retains for other members",
        source: Source::Zone(|zone| one(zone.log_bytes)),
    },
    Metric {
        name: "nexus_zone_under_replicated_bytes",
        help: "Content that has fewer copies than the zone requires",
        source: Source::Zone(|zone| one(zone.under_replicated_bytes)),
    },
    Metric {
        name: "nexus_zone_offline",
        help: "1 if this node works offline in the zone, else 0",
        source: Source::Zone(|zone| flag(zone.offline.is_some())),
    },
    Metric {
        name: "nexus_zone_unsent_changes",
        help: "Files and directories that this node has changed offline, and not merged yet",
        source: Source::Zone(|zone| one(zone.offline.as_ref().map_or(0, |offline| offline.changes))),
    },
    Metric {
        name: "nexus_zone_conflicts",
        help: "Unresolved conflicts from merges of offline changes",
        source: Source::Zone(|zone| one(zone.conflicts)),
    },
    Metric {
        name: "nexus_zone_member_up",
        help: "1 if the member responds to this node, else 0",
        source: Source::Member(|member| optional(member.reachable.map(u64::from))),
    },
    Metric {
        name: "nexus_zone_member_lag_entries",
        help: "Log entries that the member is behind, if known",
        source: Source::Member(|member| optional(member.lag)),
    },
    Metric {
        name: "nexus_operation_duration_seconds",
        help: "Time that the daemon took for the FUSE requests of all its mounts",
        source: Source::Operation(latency),
    },
    Metric {
        name: "nexus_operation_errors_total",
        help: "Requests that failed. Many errors are normal, such as ENOENT for a lookup",
        source: Source::OperationErrors,
    },
    Metric {
        name: "nexus_operation_bytes_total",
        help: "Content that requests have read, written or copied",
        source: Source::Operation(|counters| optional(Some(counters.bytes).filter(|bytes| *bytes > 0))),
    },
    Metric {
        name: "nexus_operations_in_flight",
        help: "Requests that the daemon is handling",
        source: Source::Operation(|counters| one(counters.in_flight)),
    },
    Metric {
        name: "nexus_uptime_seconds",
        help: "Time since the daemon started, which resets all counters",
        source: Source::Volume(|status| one(status.uptime_sec)),
    },
    Metric {
        name: "nexus_memory_used_bytes",
        help: "Resident memory of the daemon",
        source: Source::Volume(|status| one(status.memory_used_bytes)),
    },
    Metric {
        name: "nexus_memory_limit_bytes",
        help: "The daemon's memory limit",
        source: Source::Volume(|status| one(status.memory_limit_bytes)),
    },
    Metric {
        name: "nexus_disk_size_bytes",
        help: "Size of the data directory's file system",
        source: Source::Volume(|status| one(status.space.total_bytes)),
    },
    Metric {
        name: "nexus_disk_available_bytes",
        help: "Free space on the data directory's file system",
        source: Source::Volume(|status| one(status.space.available_bytes)),
    },
    Metric {
        name: "nexus_inodes",
        help: "Inodes in all zones",
        source: Source::Volume(|status| one(status.zones.iter().map(|zone| zone.inodes).sum())),
    },
    Metric {
        name: "nexus_content_live_bytes",
        help: "Content that files refer to, in any store",
        source: Source::Volume(|status| one(status.content.live_bytes)),
    },
    Metric {
        name: "nexus_content_stored_bytes",
        help: "Content including garbage. The label `in` is segments (on the local disk) or blobs (in any store)",
        source: Source::Volume(|status| {
            let content = &status.content;
            vec![
                (Some(("in", "segments")), Number::Whole(content.segment_bytes)),
                (Some(("in", "blobs")), Number::Whole(content.blob_bytes)),
            ]
        }),
    },
    Metric {
        name: "nexus_wal_size_bytes",
        help: "Size of the WAL on disk, including spare segments",
        source: Source::Activity(|activity| one(activity.wal_bytes)),
    },
    Metric {
        name: "nexus_wal_syncs_total",
        help: "Syncs of the WAL; concurrent callers share one",
        source: Source::Activity(|activity| one(activity.wal_syncs)),
    },
    Metric {
        name: "nexus_wal_unsynced_records",
        help: "Records of the WAL that a power loss would lose",
        source: Source::Activity(|activity| one(activity.wal_unsynced_records)),
    },
    Metric {
        name: "nexus_memtable_bytes",
        help: "Changes in all zones that are not yet flushed to a metastore",
        source: Source::Volume(|status| one(status.zones.iter().map(|zone| zone.pending_bytes).sum())),
    },
    Metric {
        name: "nexus_metastore_bytes",
        help: "Size of the metastores of all zones",
        source: Source::Volume(|status| one(status.zones.iter().map(|zone| zone.metastore_bytes).sum())),
    },
    Metric {
        name: "nexus_gc_passes_total",
        help: "Passes of garbage collection",
        source: Source::Activity(|activity| one(activity.gc_passes)),
    },
    Metric {
        name: "nexus_gc_failures_total",
        help: "Passes of garbage collection that ended with an error",
        source: Source::Activity(|activity| one(activity.gc_failures)),
    },
    Metric {
        name: "nexus_gc_freed_bytes_total",
        help: "Size of the blobs that garbage collection has deleted",
        source: Source::Activity(|activity| one(activity.gc_freed_bytes)),
    },
    Metric {
        name: "nexus_gc_copied_bytes_total",
        help: "Live content that garbage collection has copied",
        source: Source::Activity(|activity| one(activity.gc_copied_bytes)),
    },
    Metric {
        name: "nexus_cache_limit_bytes",
        help: "Capacity of the disk caches of all stores, if there are any",
        source: Source::Activity(|activity| optional(activity.cache_limit_bytes)),
    },
    Metric {
        name: "nexus_store_requests_total",
        help: "Requests by `operation`: put, get, head, list or delete. Starting a multipart upload, each part and \
               completing it count as puts; a retried request counts once",
        source: Source::Store(|store| {
            vec![
                (Some(("operation", "put")), Number::Whole(store.puts)),
                (Some(("operation", "get")), Number::Whole(store.gets)),
                (Some(("operation", "head")), Number::Whole(store.heads)),
                (Some(("operation", "list")), Number::Whole(store.lists)),
                (Some(("operation", "delete")), Number::Whole(store.deletes)),
            ]
        }),
    },
    Metric {
        name: "nexus_store_bytes_total",
        help: "Bytes of content transferred, after compression, by `direction`: up or down",
        source: Source::Store(|store| {
            vec![
                (Some(("direction", "up")), Number::Whole(store.bytes_up)),
                (Some(("direction", "down")), Number::Whole(store.bytes_down)),
            ]
        }),
    },
    Metric {
        name: "nexus_store_request_failures_total",
        help: "Requests that failed after all retries",
        source: Source::Store(|store| one(store.failures)),
    },
    Metric {
        name: "nexus_store_failed_tries_total",
        help: "Attempts that got no response, or 408, 429 or 5xx; nearly all are retried",
        source: Source::Store(|store| one(store.failed_tries)),
    },
    Metric {
        name: "nexus_store_throttled_requests_total",
        help: "Requests that were delayed by the store's limits",
        source: Source::Store(|store| one(store.throttled)),
    },
    Metric {
        name: "nexus_store_throttled_seconds_total",
        help: "Total delay of throttled requests; several can wait at once",
        source: Source::Store(|store| vec![(None, Number::Real(store.throttled_ms as f64 / 1000.0))]),
    },
    Metric {
        name: "nexus_store_cache_reads_total",
        help: "Reads of stored content by `result`: hit if the local cache had all of it, else miss",
        source: Source::Store(|store| hits(store.cache_hits, store.cache_misses)),
    },
    Metric {
        name: "nexus_store_cache_read_bytes_total",
        help: "Bytes of stored content read, by `result`: hit or miss",
        source: Source::Store(|store| hits(store.cache_hit_bytes, store.cache_miss_bytes)),
    },
    Metric {
        name: "nexus_store_cached_bytes",
        help: "Stored content that is cached on the local disk",
        source: Source::Store(|store| one(store.cached_bytes)),
    },
    Metric {
        name: "nexus_store_waiting_bytes",
        help: "Content that awaits upload to the store",
        source: Source::Store(|store| one(store.waiting_bytes)),
    },
    Metric {
        name: "nexus_store_limit_bytes_per_second",
        help: "The store's bandwidth limits by `direction`, if set",
        source: Source::Store(|store| {
            let up = store.upload_limit.map(|rate| (Some(("direction", "up")), Number::Whole(rate)));
            let down = store.download_limit.map(|rate| (Some(("direction", "down")), Number::Whole(rate)));
            up.into_iter().chain(down).collect()
        }),
    },
    Metric {
        name: "nexus_store_limit_requests",
        help: "The store's limit on concurrent requests, if set",
        source: Source::Store(|store| optional(store.max_requests.map(u64::from))),
    },
    Metric { name: "nexus_service_loaded", help: "1 for each service that is loaded", source: Source::LoadedServices },
    Metric { name: "nexus_searches_total", help: "Searches that this daemon has answered", source: Source::Service },
    Metric {
        name: "nexus_indexed_files_total",
        help: "Files that this daemon has read into an index",
        source: Source::Service,
    },
    Metric {
        name: "nexus_index_failures_total",
        help: "Updates of an index that failed, and files that could not be read",
        source: Source::Service,
    },
    Metric {
        name: "nexus_embedded_passages_total",
        help: "Passages whose vectors this daemon has stored",
        source: Source::Service,
    },
    Metric {
        name: "nexus_embedding_failures_total",
        help: "Failed attempts to embed passages or a query",
        source: Source::Service,
    },
    Metric {
        name: "nexus_audit_events_total",
        help: "Events that this daemon has added to the audit log",
        source: Source::Service,
    },
    Metric {
        name: "nexus_audit_spooled_events",
        help: "Audit events that wait for the record store",
        source: Source::Service,
    },
    Metric {
        name: "nexus_audit_unclosed_files",
        help: "Written files whose close has not been recorded yet",
        source: Source::Service,
    },
    Metric {
        name: "nexus_trigger_jobs_total",
        help: "Jobs that triggers have submitted on this daemon",
        source: Source::Service,
    },
    Metric {
        name: "nexus_trigger_losses_total",
        help: "Gaps, expired events and cut chains that triggers have met",
        source: Source::Service,
    },
    Metric {
        name: "nexus_triggers_waiting",
        help: "Triggers that wait because of an error or a full queue",
        source: Source::Service,
    },
    Metric {
        name: "nexus_trigger_backlog_events",
        help: "Events that the slowest trigger has yet to look at",
        source: Source::Service,
    },
    Metric { name: "nexus_rules_lapsed", help: "Hooks and triggers that do not run", source: Source::Service },
    Metric {
        name: "nexus_tokens_expiring",
        help: "Tokens that are in use near or after their end",
        source: Source::Service,
    },
    Metric {
        name: "nexus_certificate_expiry_timestamp_seconds",
        help: "When the certificate of --tls-cert expires, in seconds since 1970",
        source: Source::Service,
    },
    Metric { name: "nexus_jobs_queued", help: "Jobs that wait in the queue", source: Source::Service },
    Metric {
        name: "nexus_jobs_running",
        help: "Jobs that this daemon and its workers are running",
        source: Source::Service,
    },
    Metric { name: "nexus_jobs_dead", help: "Jobs that have used up their retries", source: Source::Service },
    Metric {
        name: "nexus_jobs_succeeded_total",
        help: "Jobs whose success this daemon has recorded",
        source: Source::Service,
    },
    Metric {
        name: "nexus_job_failures_total",
        help: "Attempts that failed, timed out or had a conflict",
        source: Source::Service,
    },
    Metric {
        name: "nexus_job_leases_lost_total",
        help: "Attempts whose worker was not heard from in time",
        source: Source::Service,
    },
    Metric { name: "nexus_views", help: "Views that are being served", source: Source::Service },
    Metric { name: "nexus_contexts_resolved_total", help: "Manifests that were resolved", source: Source::Service },
    Metric {
        name: "nexus_context_failures_total",
        help: "Manifests that could not be resolved",
        source: Source::Service,
    },
    Metric {
        name: "nexus_access_denials_total",
        help: "File operations that a view has denied",
        source: Source::Service,
    },
    Metric {
        name: "nexus_hook_calls_total",
        help: "Events that the handlers of hooks were given",
        source: Source::Service,
    },
    Metric {
        name: "nexus_hook_vetoes_total",
        help: "File operations and merges that a guard has denied",
        source: Source::Service,
    },
    Metric {
        name: "nexus_hook_deliveries_total",
        help: "Events that observers have accepted",
        source: Source::Service,
    },
    Metric {
        name: "nexus_hook_delivery_failures_total",
        help: "Failed deliveries to observers",
        source: Source::Service,
    },
    Metric {
        name: "nexus_hook_dropped_events_total",
        help: "Events that observers will never get",
        source: Source::Service,
    },
    Metric {
        name: "nexus_skill_approvals_total",
        help: "Versions of skills that were approved",
        source: Source::Service,
    },
    Metric {
        name: "nexus_skill_opens_total",
        help: "Files of skills that agents have opened",
        source: Source::Service,
    },
    Metric {
        name: "nexus_login_failures_total",
        help: "Tokens and user ids that were not accepted",
        source: Source::Service,
    },
    Metric {
        name: "nexus_cache_store_hits_total",
        help: "Lookups of rights and logins that the cache store answered",
        source: Source::Service,
    },
    Metric {
        name: "nexus_cache_store_misses_total",
        help: "Lookups of rights and logins that found no valid entry in the cache store",
        source: Source::Service,
    },
    Metric {
        name: "nexus_cache_store_rejected_total",
        help: "Entries of the cache store that were ignored because they had been altered",
        source: Source::Service,
    },
    Metric {
        name: "nexus_server_clients",
        help: "Sessions of the server's clients, including those that wait for a reconnect",
        source: Source::Volume(|status| optional(status.server.as_ref().map(|server| server.clients.len() as u64))),
    },
    Metric {
        name: "nexus_server_disconnected_clients",
        help: "Sessions that wait for their client to reconnect",
        source: Source::Volume(|status| {
            optional(
                status.server.as_ref().map(|server| server.clients.iter().filter(|one| !one.connected).count() as u64),
            )
        }),
    },
    Metric {
        name: "nexus_server_handles",
        help: "Files and directories that the server's clients have open",
        source: Source::Volume(|status| {
            optional(status.server.as_ref().map(|server| server.clients.iter().map(|client| client.handles).sum()))
        }),
    },
    Metric {
        name: "nexus_server_requests_total",
        help: "Requests of the server's clients",
        source: Source::Volume(|status| optional(status.server.as_ref().map(|server| server.requests))),
    },
    Metric {
        name: "nexus_server_refusals_total",
        help: "Connections and requests that the server has refused",
        source: Source::Volume(|status| optional(status.server.as_ref().map(|server| server.refusals))),
    },
];

fn latency(counters: &OperationCounters) -> Vec<Sample> {
    let buckets = BOUNDS_US.iter().zip(&counters.buckets).map(|(bound, count)| (*bound as f64 / 1e6, *count)).collect();
    let (sum, count) = (counters.total_ns as f64 / 1e9, counters.buckets.iter().sum());
    vec![(None, Number::Histogram { sum, count, buckets })]
}

pub(super) fn one(value: u64) -> Vec<Sample> {
    vec![(None, Number::Whole(value))]
}

pub(super) fn flag(value: bool) -> Vec<Sample> {
    one(value.into())
}

pub(super) fn optional(value: Option<u64>) -> Vec<Sample> {
    value.map(one).unwrap_or_default()
}

fn hits(hits: u64, misses: u64) -> Vec<Sample> {
    vec![(Some(("result", "hit")), Number::Whole(hits)), (Some(("result", "miss")), Number::Whole(misses))]
}
