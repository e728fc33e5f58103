//! The metrics of a zone's store. They are apart from the catalog because a `Status` does not have their values.

use nexus::zones::ZoneStoreStatus;
use nexus_kernel::{Clock, SystemClock};

/// A gauge with the labels `zone` and `zone_id`.
pub struct ZoneStoreMetric {
    pub name: &'static str,
    pub help: &'static str,
    pub(super) read: fn(&ZoneStoreStatus) -> Option<u64>,
}

/// All metrics of a zone's store.
pub const ZONE_STORE_METRICS: &[ZoneStoreMetric] = &[
    ZoneStoreMetric {
        name: "nexus_zone_store_direct",
        help: "1 if this member uses the zone's store directly, else 0",
        read: |store| Some(store.direct.into()),
    },
    ZoneStoreMetric {
        name: "nexus_zone_store_members_with_access",
        help: "Members that use the zone's store directly",
        read: |store| Some(store.members_with_access.len() as u64),
    },
    ZoneStoreMetric {
        name: "nexus_zone_store_objects",
        help: "Objects with content in the zone's store",
        read: |store| Some(store.objects),
    },
    ZoneStoreMetric {
        name: "nexus_zone_store_stored_bytes",
        help: "Content in the zone's store, before compression",
        read: |store| Some(store.stored_bytes),
    },
    ZoneStoreMetric {
        name: "nexus_zone_store_retained_bytes",
        help: "Content that the zone's store keeps only for backups",
        read: |store| Some(store.retained_bytes),
    },
    ZoneStoreMetric {
        name: "nexus_zone_store_pending_bytes",
        help: "Content of all members that awaits upload to the zone's store",
        read: |store| Some(store.pending_bytes),
    },
    ZoneStoreMetric {
        name: "nexus_zone_store_backlog_limit_bytes",
        help: "The most content of this member that may await upload",
        read: |store| Some(store.backlog_limit_bytes),
    },
    ZoneStoreMetric {
        name: "nexus_zone_store_moving_bytes",
        help: "Content that is still in an earlier store of the zone",
        read: |store| Some(store.moving_bytes),
    },
    ZoneStoreMetric {
        name: "nexus_zone_store_backup_age_seconds",
        help: "Age of the newest backup in the zone's store. It also grows while nothing changes",
        read: |store| Some(SystemClock.now().sec.saturating_sub(store.last_backup?).max(0).unsigned_abs()),
    },
];
