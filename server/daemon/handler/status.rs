//! Builds the [`Status`] of a daemon.

use nexus::config::{StoreLimits, StoreLocation};
use nexus::data_dir::id_text;
use nexus::state::ConditionKind;
use nexus::stores::{DEFAULT_STORE, StoreState};
use nexus_control::{
    Activity, AttachmentStatus, BackupStatus, ContentStatus, Health, SpaceStatus, Status, StoreStatus, ZoneStatus,
    ZoneStoreMap,
};
use nexus_kernel::ports::object_store::StoreStats;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Clock, StoreId, SystemClock};

use super::VolumeServer;
use crate::health::{attachment_conditions, certificate_conditions, service_condition};

impl VolumeServer {
    /// The state of the daemon and its volume.
    pub fn status(&self) -> Status {
        let identity = self.volume().identity();
        self.volume().zone_manager().probe_members();
        let state = self.volume().state();
        let attachments = self.served.attachments.list();
        let mut conditions = state.conditions;
        conditions.extend(self.stores.sample(self.volume(), &attachments));
        conditions.extend(self.served.zones.conditions());
        conditions.extend(attachment_conditions(&attachments));
        conditions.extend(self.volume().service_manager().troubles().into_iter().map(service_condition));
        let certificate = self.clients.certificate_status();
        if let Some(certificate) = &certificate {
            conditions.extend(certificate_conditions(certificate, SystemClock.now().sec));
        }
        let certificate_end = certificate.map(|certificate| certificate.not_after.max(0).unsigned_abs());
        conditions.extend(self.served.attachments.warnings());
        conditions.extend(self.served.attachments.list_condition());
        conditions.extend(self.runs.conditions());
        for error in self.volume().snapshots().notes().unreadable() {
            conditions
                .push(nexus::state::Condition::unreadable(&error, "its branch is kept: repair or delete that note"));
        }
        conditions.extend(self.daemon.conditions());
        let mut backup = self.backup();
        // No zone is listed while the WAL is stalled, and the scan would wait for it.
        if !state.zones.is_empty()
            && let Some(kept) = backup.as_mut().and_then(|backup| backup.kept.as_mut())
        {
            // Unreadable records are among the conditions.
            kept.dead_bytes = self.volume().gc().dead_bytes_in_stores().ok();
        }
        Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            uptime_sec: self.started.elapsed().as_secs(),
            data: self.volume().path().to_owned(),
            volume: id_text(&identity.id),
            metastore: identity.drivers.metastore.to_string(),
            object_store: identity.drivers.object_store.to_string(),
            shared_zones: self.served.zones.statuses(&state.zone_reports, &conditions),
            health: Health::from(conditions),
            mounts: self.daemon.mount_statuses(),
            attachments: attachments.into_iter().map(attachment_status).collect(),
            zones: state
                .zones
                .iter()
                .map(|zone| ZoneStatus {
                    index: zone.index.0,
                    id: id_text(&zone.info.id),
                    inodes: zone.usage.inodes,
                    content_bytes: zone.usage.allocated,
                    log_last: zone.stats.last.0,
                    log_durable: zone.stats.durable.0,
                    log_checkpoint: zone.stats.checkpoint.0,
                    log_bytes: zone.stats.log_bytes,
                    pending_bytes: zone.stats.pending_bytes,
                    metastore_bytes: zone.stats.metastore_bytes,
                })
                .collect(),
            elsewhere: self.served.zones.elsewhere(),
            backup,
            content: ContentStatus {
                segments: state.content.segments,
                segment_bytes: state.content.segment_bytes,
                blobs: state.content.blobs,
                blob_bytes: state.content.blob_bytes,
                live_bytes: state.content.live_bytes,
            },
            store: self.store(),
            stores: self.stores(),
            space: SpaceStatus { total_bytes: state.space.total, available_bytes: state.space.available },
            snapshots: None,
            memory_limit_bytes: self.config.memory,
            memory_used_bytes: memory_used(),
            service_metrics: self
                .volume()
                .service_manager()
                .metrics()
                .iter()
                .map(|metric| (metric.name.to_owned(), metric.value))
                .chain(certificate_end.map(|sec| ("nexus_certificate_expiry_timestamp_seconds".to_owned(), sec)))
                .collect(),
            services: self.volume().services().list(),
            server: self.clients.status(),
            activity: Activity {
                operations: self.daemon.operation_counters()(),
                wal_syncs: state.wal.syncs,
                wal_bytes: state.wal.bytes,
                wal_unsynced_records: state.wal.last.0.saturating_sub(state.wal.durable.0),
                gc_passes: state.gc.passes,
                gc_failures: state.gc.failures,
                gc_freed_bytes: state.gc.freed_bytes,
                gc_copied_bytes: state.gc.copied_bytes,
                cache_limit_bytes: self.volume().cache_manager().limit_bytes(),
            },
        }
    }

    /// The stores of the volume's zones.
    pub fn zone_stores(&self) -> ZoneStoreMap {
        crate::zones::store::statuses(self.volume())
    }

    /// A sentence for each zone and attached bucket that could not be mounted.
    pub fn unmounted(&self) -> Vec<String> {
        let buckets = attachment_conditions(&self.served.attachments.list());
        let kinds = [ConditionKind::ZoneNotMounted, ConditionKind::AttachmentNotMounted];
        let all =
            self.served.zones.conditions().into_iter().chain(buckets).chain(self.served.attachments.list_condition());
        all.filter(|found| kinds.contains(&found.kind)).map(|found| printable(&found.message).to_string()).collect()
    }

    fn store(&self) -> Option<StoreStatus> {
        let place = self.volume().identity().cloud.as_ref()?;
        let traffic = self.volume().store_manager().default_traffic().unwrap_or_default();
        let limits = self.volume().store_manager().limits(StoreId(0));
        Some(store_status(
            DEFAULT_STORE,
            place,
            limits,
            self.volume().store_manager().default_waiting_bytes(),
            &traffic,
        ))
    }

    fn backup(&self) -> Option<BackupStatus> {
        if let Some(shown) = self.volume().shown_backup() {
            return Some(BackupStatus { shown: Some(shown.clone()), ..BackupStatus::default() });
        }
        let backups = self.volume().backups()?;
        let manager = self.volume().zone_manager();
        let mut zones = manager.running_node().map(|node| node.zones()).unwrap_or_default();
        zones.retain(|joined| !joined.is_witness() && !manager.lifecycle().is_backed_up(joined));
        // A zone with a store backs itself up.
        zones.retain(|joined| !matches!(manager.stores().status(joined), Ok(Some(_))));
        Some(BackupStatus {
            age_sec: backups.age_s(),
            store: self.volume().store_manager().backup_store(),
            kept: Some(backups.summary()),
            shown: None,
            late_store: self.volume().store_manager().lagging_store(),
            zones_left_out: zones.iter().map(|joined| joined.name().to_owned()).collect(),
        })
    }

    fn stores(&self) -> Vec<StoreStatus> {
        let stores = self.volume().store_manager().added();
        let status = |state: &StoreState| {
            store_status(&state.store.name, &state.store.place, state.limits, state.waiting_bytes, &state.traffic)
        };
        stores.iter().map(status).collect()
    }
}

fn attachment_status(found: crate::attachments::Listed) -> AttachmentStatus {
    AttachmentStatus {
        store: requests(&found.target.to_string_lossy(), &found.spec.url, found.spec.limits.into(), &found.traffic),
        target: found.target,
        url: found.spec.url,
        read_only: found.spec.read_only,
        mounted: found.is_served,
        waiting_files: found.waiting_files,
        limits: found.spec.limits,
    }
}

fn store_status(
    name: &str,
    place: &StoreLocation,
    limits: StoreLimits,
    waiting_bytes: u64,
    traffic: &StoreStats,
) -> StoreStatus {
    StoreStatus {
        volatile: place.url.is_volatile(),
        encrypted: place.coding.key.is_some(),
        waiting_bytes,
        ..requests(name, &place.url.to_string(), limits, traffic)
    }
}

/// The limits and request statistics of a store or an attached bucket.
fn requests(name: &str, url: &str, limits: StoreLimits, traffic: &StoreStats) -> StoreStatus {
    StoreStatus {
        name: name.to_owned(),
        url: url.to_owned(),
        volatile: false,
        encrypted: false,
        max_requests: limits.max_requests,
        upload_limit: limits.upload,
        download_limit: limits.download,
        waiting_bytes: 0,
        cached_bytes: traffic.cached_bytes,
        puts: traffic.puts,
        gets: traffic.gets,
        heads: traffic.heads,
        lists: traffic.lists,
        deletes: traffic.deletes,
        failures: traffic.failures,
        failed_tries: traffic.failed_tries,
        throttled: traffic.throttled,
        throttled_ms: traffic.throttled_ms,
        cache_hits: traffic.cache_hits,
        cache_hit_bytes: traffic.cache_hit_bytes,
        cache_misses: traffic.cache_misses,
        cache_miss_bytes: traffic.cache_miss_bytes,
        bytes_up: traffic.bytes_up,
        bytes_down: traffic.bytes_down,
    }
}

/// The resident memory of this process in bytes, or 0 if it is unavailable.
fn memory_used() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .and_then(|rest| rest.split_ascii_whitespace().next().and_then(|number| number.parse::<u64>().ok()));
    kib.unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests {
    #[test]
    fn this_process_uses_memory() {
        assert!(super::memory_used() > 1 << 20);
    }
}
