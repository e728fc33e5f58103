//! [`VolumeState`]: the usage and health that `status` reports for an open volume.

use std::time::Duration;

use nexus_content::GcTotals;
use nexus_kernel::model::{Usage, ZoneInfo};
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::ports::zone::ZoneStats;
use nexus_kernel::query::blob_log::blob_totals;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::{BlobId, ContentStore, Zone, ZoneIndex};
use nexus_zone::WalStats;

use super::backup::remote::{Backups, TAKEN_OVER};
use super::backup::{BackupManager, lost_files};
use super::engine::Engine;
use super::health::{Condition, ConditionKind, garbage_warnings, problems};
use super::store_manager::StoreManager;
use super::stores::{DEFAULT_STORE, unclaimed};
use super::zones::{ZoneManager, ZoneReport};
use super::{full_disk, scrub, stalls};

/// A store that content has waited for this long makes the volume unhealthy. Shorter delays are only warnings, because
/// a burst of writes takes time to upload.
const UPLOAD_OVERDUE: Duration = Duration::from_secs(24 * 3600);
/// How long the state of a stalled volume waits for the WAL's counters.
const WAL_TIMEOUT: Duration = Duration::from_millis(500);

/// The usage and health of a volume.
#[derive(Clone, Debug, Default)]
pub struct VolumeState {
    /// The open zones, including the root zone.
    pub zones: Vec<ZoneState>,
    /// The content of all zones.
    pub content: ContentState,
    /// The space on the disk of the data directory.
    pub space: DiskSpace,
    /// The messages of the conditions that are errors.
    pub problems: Vec<String>,
    /// Everything that is wrong. Covers the members of zones only after `ZoneManager::probe_members`.
    pub conditions: Vec<Condition>,
    /// The reports of the replicated zones, from which their conditions were derived.
    pub zone_reports: Vec<ZoneReport>,
    /// The WAL that all zones share.
    pub wal: WalStats,
    /// What garbage collection has done since the volume was opened.
    pub gc: GcTotals,
}

/// The usage of one zone.
#[derive(Clone, Debug)]
pub struct ZoneState {
    /// Its index in the router.
    pub index: ZoneIndex,
    /// Its immutable properties.
    pub info: ZoneInfo,
    /// Its inode and byte counts.
    pub usage: Usage,
    /// The statistics of its WAL and metastore.
    pub stats: ZoneStats,
}

/// The amount of stored content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContentState {
    /// Open segments.
    pub segments: u64,
    /// Bytes in open segments.
    pub segment_bytes: u64,
    /// Sealed blobs.
    pub blobs: u64,
    /// Bytes in sealed blobs.
    pub blob_bytes: u64,
    /// Bytes in segments and blobs that files refer to.
    pub live_bytes: u64,
}

/// Collects the state of a volume without waiting for stores or other nodes.
pub(super) fn collect(
    engine: &Engine,
    stores: &StoreManager,
    backups: &BackupManager,
    zones: &ZoneManager,
) -> VolumeState {
    use ConditionKind::{ContentMissing, DiskError};
    let stall = stalls::of_root_zone(engine);
    if stall.is_some() && engine.wal.is_stalled(WAL_TIMEOUT) {
        // Everything else would wait for the WAL too.
        let conditions = Vec::from_iter(stall);
        return VolumeState { problems: problems(&conditions), conditions, ..VolumeState::default() };
    }
    let (zone_reports, mut conditions) = zones.health();
    conditions.extend(stall.into_iter().chain(stalls::of_locked_directories(engine)));
    let (wal, gc) = (engine.wal.stats(), engine.content.gc_totals());
    let mut state = VolumeState { zone_reports, conditions, wal, gc, ..VolumeState::default() };
    let mut errors = Vec::new();
    for (index, zone) in engine.fs.router().zones() {
        match zone.usage().and_then(|usage| Ok((usage, zone.stats()?))) {
            Ok((usage, stats)) => state.zones.push(ZoneState { index, info: zone.info(), usage, stats }),
            Err(error) => errors.push(format!("zone {index}: {error}")),
        }
        if let Err(error) = count_content(&*zone, &mut state.content) {
            errors.push(format!("content of zone {index}: {error}"));
        }
    }
    if let Err(error) = engine.wal.check() {
        errors.push(format!("WAL: {error}"));
    }
    match engine.content.space() {
        Ok(space) => state.space = space,
        Err(error) => errors.push(format!("content: {error}")),
    }
    state.conditions.extend(errors.into_iter().map(|error| Condition::new(DiskError, error)));
    let missing = [never_uploaded(engine, stores), lost_ranges(engine)];
    state.conditions.extend(missing.into_iter().flatten().map(|problem| Condition::new(ContentMissing, problem)));
    state.conditions.extend(scrub::conditions(engine, zones));
    state.conditions.extend(lost_files::condition(engine));
    state.conditions.extend(full_disk::condition(engine));
    state.conditions.extend(store_conditions(stores, backups.remote()));
    state.conditions.extend(kept_garbage(engine, stores));
    state.problems = problems(&state.conditions);
    state
}

fn store_conditions(stores: &StoreManager, backups: Option<&Backups>) -> Vec<Condition> {
    let mut conditions = Vec::new();
    let backup = backups.and_then(Backups::problem).map(str::to_owned).or_else(|| {
        let why = backups?.failure()?;
        Some(format!("the metadata could not be backed up (retrying): {why}"))
    });
    let of_backups = stores.backup_store().unwrap_or_default();
    conditions.extend(backup.map(|why| Condition::new(ConditionKind::BackupFailing, why).of_store(&of_backups)));
    for warning in backups.map(Backups::warnings).unwrap_or_default() {
        conditions.push(Condition::new(ConditionKind::BackupSetting, warning).of_store(&of_backups).warning());
    }
    conditions.extend(backups.into_iter().flat_map(Backups::conditions).map(|found| found.of_store(&of_backups)));
    if let Some(store) = stores.lagging_for(UPLOAD_OVERDUE) {
        let meanwhile = match store == of_backups {
            true => "the metadata is not backed up, and deleted content takes up space in every store",
            false => "that content exists only on this disk",
        };
        let message =
            format!("content has waited more than a day for store {store}: until it is uploaded, {meanwhile}");
        conditions.push(Condition::new(ConditionKind::StoreBehind, message).of_store(&store));
    } else if let Some(store) = stores.lagging_store() {
        let message = format!("content has waited more than a minute for store {store}, and is only on this disk");
        conditions.push(Condition::new(ConditionKind::StoreBehind, message).of_store(&store).warning());
    }
    let added = stores.added();
    for name in added.iter().filter(|other| stores.is_unclaimed(other.store.id)).map(|other| &other.store.name) {
        conditions
            .push(Condition::new(ConditionKind::StoreUnclaimed, unclaimed::warning(name)).of_store(name).warning());
    }
    let traffic = added.iter().map(|other| (other.store.name.as_str(), other.traffic));
    for (name, traffic) in traffic.chain(stores.default_traffic().map(|traffic| (DEFAULT_STORE, traffic))) {
        if traffic.is_taken_over {
            // The other troubles of that store follow from this one.
            conditions.retain(|condition| condition.store.as_deref() != Some(name));
            let message = format!("store {name} {TAKEN_OVER}");
            conditions.push(Condition::new(ConditionKind::StoreFenced, message).of_store(name));
        }
    }
    conditions
}

fn kept_garbage(engine: &Engine, stores: &StoreManager) -> Vec<Condition> {
    let list = stores.list();
    let mut conditions = Vec::new();
    for id in list.ids() {
        let (Some(name), Some(observed)) = (list.name(id), engine.content.observed(id)) else { continue };
        conditions.extend(garbage_warnings(observed).into_iter().map(|warning| warning.of_store(name)));
    }
    conditions
}

/// Reports content that a restored backup refers to but that was never uploaded, as long as a file uses it.
fn never_uploaded(engine: &Engine, stores: &StoreManager) -> Option<String> {
    let is_used = |id: &BlobId| find_blob(&*engine.root, *id).is_ok_and(|blob| blob.is_some_and(|blob| blob.live > 0));
    let blob = engine.content.never_sent().into_iter().find(is_used)?;
    let store = stores.list().name(blob.store())?.to_owned();
    Some(format!(
        "store {store} lacks content that had not been uploaded when the volume was lost, so reading it fails: unmount \
         and run `nexus-fuse fsck --repair` to list the affected files"
    ))
}

/// Reports zone content that this disk lost in a power failure, until it is repaired.
fn lost_ranges(engine: &Engine) -> Option<String> {
    let bytes: u64 = engine.content.damaged().iter().map(|slice| slice.len).sum();
    (bytes > 0).then(|| {
        format!(
            "{bytes} bytes that were written to zones are lost from this disk after a power failure: they are read and \
             restored from other members' copies; bytes without a copy can't be read"
        )
    })
}

/// Adds a zone's blobs to `content`.
fn count_content(zone: &dyn Zone, content: &mut ContentState) -> nexus_kernel::Result<()> {
    for sums in blob_totals(zone)?.values() {
        content.segments += sums.open;
        content.segment_bytes = content.segment_bytes.saturating_add(sums.open_bytes);
        content.blobs += sums.sealed;
        content.blob_bytes = content.blob_bytes.saturating_add(sums.sealed_bytes);
        content.live_bytes = content.live_bytes.saturating_add(sums.live_bytes);
    }
    Ok(())
}
