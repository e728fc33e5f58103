//! Reports the state and the health of a zone's store.

use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Result};
use nexus_zone::cluster::store::records::{Address, RETIRED, Setting};
use serde::{Deserialize, Serialize};

use super::zone_store::ZoneStore;
use super::{access, backlog, backup, history, migration, verify};
use crate::config::ByteSize;
use crate::volume::backup::policy::KeepTier;
use crate::volume::health::{Condition, ConditionKind, garbage_warnings};

/// How long content may wait without any upload, and changes without a backup, before `status` says so.
const UPLOAD_WARNING: Duration = Duration::from_secs(60);
const BACKUP_WARNING: Duration = Duration::from_secs(15 * 60);

/// A zone's store, as one member sees it. Sizes are before compression.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneStoreStatus {
    pub url: String,
    pub endpoint: Option<String>,
    pub compression: String,
    pub encrypted: bool,
    /// Whether this member has approved it.
    pub direct: bool,
    /// The names of those who can use it at present.
    pub members_with_access: Vec<String>,
    pub objects: u64,
    pub stored_bytes: u64,
    /// The size of the objects that only backups still need.
    pub retained_bytes: u64,
    /// An estimate of the deleted content within `stored_bytes`.
    pub dead_bytes: u64,
    /// The live content that this member has copied in compactions since it started.
    pub gc_copied_bytes: u64,
    /// What waits for upload, on all members.
    pub pending_bytes: u64,
    /// The most that this member may have waiting.
    pub backlog_limit_bytes: u64,
    /// The earlier stores that are still needed.
    pub moving_from: Vec<String>,
    /// What is left to copy from them.
    pub moving_bytes: u64,
    /// The Unix time of the newest backup in this store.
    pub last_backup: Option<i64>,
    /// The time of the longest tier.
    pub keep_backups_seconds: u64,
    /// Empty for a plain time.
    pub keep_tiers: Vec<KeepTier>,
    /// How much longer the previous owner can take the store back.
    pub takeover_seconds: Option<u64>,
    pub problem: Option<String>,
}

pub(super) fn status(store: &ZoneStore) -> Result<ZoneStoreStatus> {
    let Setting { current, earlier, keep_s, .. } = store.setting()?;
    let mut status = ZoneStoreStatus {
        direct: !matches!(access::connection(store, current.generation), Ok(None)),
        url: current.url,
        endpoint: current.endpoint,
        compression: current.compression,
        encrypted: current.key_fingerprint.is_some(),
        members_with_access: store.uploaders()?.into_iter().map(|member| member.about.name).collect(),
        pending_bytes: store.pending()?.values().sum(),
        backlog_limit_bytes: backlog::limit_bytes(store)?,
        moving_from: earlier.into_iter().map(|address| address.url).collect(),
        moving_bytes: migration::remaining(store)?.values().sum(),
        last_backup: backup::newest(store)?
            .map(|number| history::time_s(store, number))
            .transpose()?
            .map(u64::cast_signed),
        takeover_seconds: history::takeover_time_left(store)?.map(|time| time.as_secs()),
        keep_backups_seconds: keep_s,
        keep_tiers: history::keep(store)?.policy.tiers(),
        gc_copied_bytes: store.uploads.copied_bytes.load(Ordering::Relaxed),
        problem: conditions(store)?.into_iter().find(Condition::is_error).map(|condition| condition.message),
        ..ZoneStoreStatus::default()
    };
    // The census makes the condition for this.
    if status.problem.is_none() && verify::has_lost_content(store)? {
        status.problem = Some("some objects are missing or damaged: see `nexus-fuse zone lost`".to_owned());
    }
    store.for_each_object(|_, blob| {
        status.objects += 1;
        status.stored_bytes += blob.len;
        status.dead_bytes += blob.len.saturating_sub(blob.live);
    })?;
    RETIRED.for_each(store.zone(), |_, retired| status.retained_bytes += retired.len)?;
    Ok(status)
}

/// Fails if no member can write to the store.
pub(super) fn check_reachable(store: &ZoneStore) -> Result<()> {
    let problem = store.access.problem(store.setting()?.current.generation);
    let has_uploader = store.uploaders()?.iter().any(|member| member.id != store.joined.member() || problem.is_none());
    match problem {
        Some(access::Problem::Fenced) => Err(access::Problem::Fenced.to_error()),
        _ if has_uploader => Ok(()),
        Some(problem) => Err(problem.to_error()),
        None if access::is_usable(store)? => Ok(()),
        None => Err(Error::Unavailable(
            "no member that responds can use it; see `nexus-fuse status` on those that have access, or give this one \
             access with `nexus-fuse zone store ZONE --approve`"
                .into(),
        )),
    }
}

/// Fails if a backup lacks content.
pub(super) fn check_complete(store: &ZoneStore, number: u64) -> Result<()> {
    match backup::missing_bytes(store, number)? {
        0 => Ok(()),
        bytes => Err(Error::Unavailable(format!(
            "the newest backup lacks {} that no member could supply: see `nexus-fuse zone lost`",
            ByteSize(bytes)
        ))),
    }
}

pub(super) fn conditions(store: &ZoneStore) -> Result<Vec<Condition>> {
    // The zone's own conditions say what is wrong.
    if store.members.obstacle().is_some() {
        return Ok(Vec::new());
    }
    let setting = store.setting()?;
    let name = store.joined.name();
    let about = |address: &Address, kind: ConditionKind, what: String| {
        let message = format!("the store of zone {} ({}) {what}", printable(name), printable(&address.url));
        Condition::new(kind, message).of_zone(name, Some(store.joined.id()))
    };
    let current = |kind, what| about(&setting.current, kind, what);
    let own_problem = store.access.problem(setting.current.generation);
    if own_problem == Some(access::Problem::Fenced) {
        let what = "was taken over by a restored or recovered copy of the zone, so nothing more is uploaded or backed up. \
                    Take it back within 7 days with `nexus-fuse zone store ZONE --claim`, or copy out what that copy lacks, \
                    then leave this zone and join that one";
        return Ok(vec![current(ConditionKind::StoreFenced, what.to_owned())]);
    }
    if let Err(error) = check_reachable(store) {
        let what = format!(
            "cannot be used: {error}. Only cached content can be read. New writes stay on the members' disks: this member has {} \
             waiting, and accepts none beyond {}",
            ByteSize(backlog::own_bytes(store)?),
            ByteSize(backlog::limit_bytes(store)?)
        );
        return Ok(vec![current(ConditionKind::StoreUnreachable, what)]);
    }
    let mut found = Vec::new();
    for address in setting.addresses() {
        if let Some(problem) = store.access.problem(address.generation) {
            found.push(about(
                address,
                ConditionKind::StoreUnreachable,
                format!("cannot be used from this member: {}", problem.to_error()),
            ));
        }
    }
    if let Some(error) = store.access.missing_key() {
        let what = format!(
            "has content that this member cannot decrypt: {error}. Add that key, and approve the store again with \
             `nexus-fuse zone store ZONE --approve`"
        );
        found.push(current(ConditionKind::StoreUnreachable, what));
    }
    if let Some(warning) = store.clock.warning() {
        found.push(current(ConditionKind::BackupSetting, format!("shows another time: {warning}")).warning());
    }
    for condition in backup::checks::conditions(store)? {
        found.push(Condition {
            severity: condition.severity,
            ..current(condition.kind, format!("has a problem: {}", condition.message))
        });
    }
    let failures = store.failures.lock().clone();
    let mut observed = access::observed(store)?;
    // Only the maintainer tries again, and so learns that the garbage has gone.
    if !failures.is_deletion_refused || !store.is_maintainer()? {
        observed.refused_deletion = None;
    }
    found.extend(garbage_warnings(observed).into_iter().map(|warning| warning.of_zone(name, Some(store.joined.id()))));
    let is_stalled = failures.stalled_since.is_some_and(|since| since.elapsed() >= UPLOAD_WARNING);
    match failures.upload {
        Some(error) if is_stalled => {
            found.push(current(ConditionKind::StoreBehind, format!("gets no uploads: {error}")))
        }
        None if is_stalled => {
            let what =
                format!("lacks {} that have waited for over a minute", ByteSize(store.pending()?.values().sum()));
            found.push(current(ConditionKind::StoreBehind, what).warning());
        }
        _ => {}
    }
    if let Some(error) = failures.maintenance {
        found.push(current(ConditionKind::StoreBehind, format!("cannot be maintained: {error}")));
    }
    let incomplete = backup::newest(store)?.and_then(|number| check_complete(store, number).err());
    if let Some(error) = failures.backup.or(incomplete) {
        found.push(current(ConditionKind::BackupFailing, format!("has no complete, current backup: {error}")));
    } else if let Some(since) = failures.unsaved_since.filter(|since| since.elapsed() >= BACKUP_WARNING) {
        let what = format!("has no backup of the changes of the last {} minutes", since.elapsed().as_secs() / 60);
        found.push(current(ConditionKind::BackupFailing, what).warning());
    }
    Ok(found)
}
