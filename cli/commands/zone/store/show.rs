//! Fetches the status of the stores of zones, and describes it.

use std::time::Duration;

use nexus::zones::ZoneStoreStatus;
use nexus_client::find;
use nexus_control::{ZoneStoreMap, calls};
use nexus_errors::CodedResult;
use nexus_kernel::Timestamp;
use nexus_mount::daemon::logger::rfc3339;

use crate::backup_args::describe_keep;
use crate::output::{count, field, size};
use nexus::backup::KeepTier;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The stores of a volume's zones.
pub(crate) fn stores_of(volume: &find::Volume) -> CodedResult<ZoneStoreMap> {
    volume.call_within(calls::zone_stores(), TIMEOUT)
}

/// The store's URL, with its endpoint if it has one.
pub(crate) fn address(store: &ZoneStoreStatus) -> String {
    match &store.endpoint {
        Some(endpoint) => format!("{} at {endpoint}", store.url),
        None => store.url.clone(),
    }
}

/// One line about a store, for `status`.
pub(crate) fn summary(store: &ZoneStoreStatus) -> String {
    let mut text = format!("{} in {}, {} pending", size(store.stored_bytes), store.url, size(store.pending_bytes));
    if !store.moving_from.is_empty() {
        text += &format!(", {} left to move there", size(store.moving_bytes));
    }
    if store.retained_bytes > 0 || store.dead_bytes > 0 {
        text += &format!(", {}", old_content(store));
    }
    if !store.direct {
        text += "; through other members";
    }
    text
}

/// The fields about a store, for `zone store` and `zone status`.
pub(crate) fn fields(store: &ZoneStoreStatus) -> Vec<String> {
    let encryption = if store.encrypted { "encrypted" } else { "not encrypted" };
    let own = if store.direct { "direct" } else { "through other members (see `nexus-fuse zone store --help`)" };
    let members =
        if store.members_with_access.is_empty() { "none".to_owned() } else { store.members_with_access.join(", ") };
    let objects = count(store.objects, "object");
    let limit = size(store.backlog_limit_bytes);
    let mut lines = vec![
        field("Store", format!("{} (compression {}, {encryption})", address(store), store.compression)),
        field("Access", format!("{own}; members with access: {members}")),
        field("Stored", format!("{} in {objects}; {}", size(store.stored_bytes), old_content(store))),
        field("Pending", format!("{} on all members; this one may have {limit}", size(store.pending_bytes))),
    ];
    if !store.moving_from.is_empty() {
        let from = store.moving_from.join(", ");
        lines.push(field("Moving", format!("{} left in {from}; no backups until then", size(store.moving_bytes))));
    }
    let newest = store.last_backup.map_or_else(|| "none yet".to_owned(), |sec| rfc3339(Timestamp { sec, nsec: 0 }));
    lines.push(field("Backup", format!("{newest}; {}", kept_backups(store.keep_backups_seconds, &store.keep_tiers))));
    lines
}

/// Says how much deleted and overwritten content a store still has.
pub(crate) fn old_content(store: &ZoneStoreStatus) -> String {
    format!("about {} of old content", size(store.retained_bytes.saturating_add(store.dead_bytes)))
}

/// Says which backups are kept.
pub(crate) fn kept_backups(keep_sec: u64, tiers: &[KeepTier]) -> String {
    match keep_sec {
        0 => "only the newest backup is kept".to_owned(),
        sec => format!("earlier backups are kept {}", describe_keep(sec, tiers)),
    }
}
