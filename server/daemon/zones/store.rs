//! Executes the requests about the stores of zones.

use std::sync::Arc;

use nexus::Volume;
use nexus::backup::{KeepPolicy, Verdict};
use nexus::config::{CredentialsFile, StoreUrl};
use nexus::zones::{Invite, JoinedZone, NewZoneStore, StoreApproval};
use nexus_control::{BackupFlaw, NewShare, Reply, StoreAccess, StorePlace, ZoneRequest, ZoneStoreMap, ZoneStoreSetup};
use nexus_errors::{CodedResult, ErrorCode, OrCode};
use nexus_kernel::FileId;

use crate::stores::{check_outside_mounts, location, parse};

/// The stores of all zones that have one.
pub(crate) fn statuses(volume: &Volume) -> ZoneStoreMap {
    let manager = volume.zone_manager();
    let mut all = ZoneStoreMap::new();
    for joined in manager.running_node().map(|node| node.zones()).unwrap_or_default() {
        match manager.stores().status(&joined) {
            Ok(Some(status)) => drop(all.insert(joined.id().to_string(), status)),
            Ok(None) => {}
            // One zone must not hide the others, nor look as if it had no store.
            Err(error) => {
                let status = nexus::zones::ZoneStoreStatus { problem: Some(error.to_string()), ..Default::default() };
                all.insert(joined.id().to_string(), status);
            }
        }
    }
    all
}

/// Checks the store, has `execute` share the directory as it does without one, and gives the store to the new zone.
pub(crate) fn share(
    volume: &Volume,
    share: NewShare,
    setup: &ZoneStoreSetup,
    execute: impl FnOnce(ZoneRequest) -> CodedResult<Reply>,
) -> CodedResult<Reply> {
    check(volume, setup)?;
    let reply = execute(ZoneRequest::Share(share))?;
    let Reply::Text { text } = &reply else { return Err(nexus_control::calls::unexpected(&reply)) };
    let id = Invite::parse_any_age(text).or_code(ErrorCode::Protocol)?.zone;
    set_first(volume, &volume.zone_manager().find(&id.to_string())?, setup)?;
    Ok(reply)
}

/// Fails unless a new zone could use the store.
pub(super) fn check(volume: &Volume, setup: &ZoneStoreSetup) -> CodedResult<()> {
    Ok(volume.zone_manager().stores().check_new(&new_store(&setup.place)?)?)
}

/// Sets the store of a zone that this request has made. The error says that the zone remains.
pub(super) fn set_first(volume: &Volume, joined: &Arc<JoinedZone>, setup: &ZoneStoreSetup) -> CodedResult<()> {
    set(volume, joined, setup).map_err(|error| {
        error
            .context(format!("zone {} exists, but setting up its store failed", joined.name()))
            .hint("finish with `nexus-fuse zone store ZONE URL`, then use `nexus-fuse zone invite`")
    })
}

/// Sets the zone's store, or starts a move to another.
pub(super) fn set(volume: &Volume, joined: &Arc<JoinedZone>, setup: &ZoneStoreSetup) -> CodedResult<()> {
    let stores = volume.zone_manager().stores();
    let new = new_store(&setup.place)?;
    let has_url = stores.status(joined)?.is_some_and(|old| old.url == new.location.url.to_string());
    stores.set(joined, &new)?;
    if has_url {
        // Setting the present store changes nothing, but this member's credentials and key must take effect.
        let StorePlace { url, endpoint, region, key, credentials, profile, .. } = setup.place.clone();
        approve(volume, joined, StoreAccess { url: Some(url), endpoint, region, key, credentials, profile })?;
    }
    if let Some(sec) = setup.keep_backups_sec {
        stores.set_keep_policy(joined, &KeepPolicy::new(sec, setup.keep_tiers.clone())?)?;
    }
    Ok(())
}

/// Lets this member use the zone's store directly.
pub(super) fn approve(volume: &Volume, joined: &Arc<JoinedZone>, access: StoreAccess) -> CodedResult<()> {
    let url: Option<StoreUrl> = parse(access.url.as_deref(), str::parse)?;
    if let Some(url) = &url {
        check_outside_mounts(url)?;
    }
    let approval = StoreApproval {
        url,
        endpoint: access.endpoint,
        region: access.region,
        credentials: access.credentials.map(|file| CredentialsFile { file, profile: access.profile }),
        key: parse(access.key.as_deref(), str::parse)?,
    };
    Ok(volume.zone_manager().stores().approve(joined, &approval)?)
}

/// Lists the backups in a zone's store.
pub(super) fn backups(volume: &Volume, place: StorePlace) -> CodedResult<Reply> {
    let backups = volume.zone_manager().stores().judge_backups(&location(place)?)?;
    let times = backups.iter().map(|judged| judged.backup.time().sec).collect();
    let flawed = backups.iter().filter(|judged| judged.verdict != Verdict::Complete);
    let flaws = flawed.map(|judged| BackupFlaw { time: judged.backup.time().sec, state: judged.verdict.to_string() });
    Ok(Reply::StoreBackups { times, flaws: flaws.collect() })
}

/// Makes a zone at the empty directory `dir` from the newest backup in a store that is no later than `until`.
pub(super) fn restore(volume: &Volume, place: StorePlace, until: Option<i64>, dir: FileId) -> CodedResult<Reply> {
    let stores = volume.zone_manager().stores();
    let location = location(place)?;
    // The backup is chosen here, so that the reply names the one that was restored.
    let taken = stores.backups(&location)?.into_iter().filter(|time| *time <= until.unwrap_or(i64::MAX)).max();
    let restored = stores.restore(&location, taken.or(until), dir)?;
    Ok(Reply::RestoredZone {
        name: restored.zone.name().to_owned(),
        id: restored.zone.id().to_string(),
        taken,
        notes: restored.notes,
    })
}

fn new_store(place: &StorePlace) -> CodedResult<NewZoneStore> {
    Ok(NewZoneStore { location: location(place.clone())?, fencing: !place.no_fencing })
}
