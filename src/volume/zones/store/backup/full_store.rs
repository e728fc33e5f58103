//! Frees a zone's store that is full, with a note as [a volume does](crate::volume::backup::remote::full_store).
//!
//! The note's record stays that of an abandoned backup. A stored one would say that the zone's state has moved on, and let the
//! objects of the newest real backup go.

use std::collections::BTreeMap;

use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::{BlobId, Metastore, ReadSet, Result, Zone};
use nexus_zone::backup::{Changes, Header};
use nexus_zone::cluster::store::records::{self, BACKUPS, Backup, HORIZON, RETIRED};

use super::super::history::{self, History};
use super::super::zone_store::ZoneStore;
use super::super::{access, collect};
use super::{missing_bytes, newest};
use crate::volume::backup::manifest::Manifest;
use crate::volume::backup::remote::full_store::{Expiry, SPARE_BYTES};
use crate::volume::backup::repository::write_file;
use crate::volume::backup::retention::{Retention, Retired};

/// If this member has found the store full, expires backups and deletes what only they needed. Returns the bytes of that.
pub(crate) fn free(store: &ZoneStore, expiry: Expiry) -> Result<u64> {
    if !access::observed(store)?.is_full {
        return Ok(0);
    }
    store.zone().read_barrier(ReadSet::Anything)?;
    // The volume's backups still cover the zone.
    if store.read(|state| HORIZON.get(state))?.is_none() {
        return Ok(0);
    }
    let bucket = access::connection(store, store.setting()?.current.generation)?.ok_or_else(access::not_approved)?;
    // Uploads are paused, so deletions can be backed up only if no content waits.
    if expiry == Expiry::All
        && store.pending()?.is_empty()
        && collect::retire_dead(store)?
        && let Err(error) = bucket.client.use_ballast(&mut || super::make(store, &mut None).map(drop))
    {
        tracing::debug!("cannot back up the deletions before the store is freed: {error}");
    }
    let Some(base) = newest(store)? else { return Ok(0) };
    let mut history = History::read(store, u64::MAX)?;
    let count_before = history.retention.backups.len();
    let early = plan(store, &mut history, expiry)?;
    let has_expired = history.retention.backups.len() < count_before;
    if !has_expired && collect::unneeded(store, &history.retention, base)?.is_empty() {
        return Ok(0);
    }
    let mut freed_bytes = 0;
    bucket.client.use_ballast(&mut || {
        // Nothing is deleted unless the note that names the expiries is in the store.
        if has_expired && !store_note(store, &mut history, base)? {
            return Ok(());
        }
        if early > 0 && expiry == Expiry::Oldest {
            tracing::warn!(
                "the store of zone {} is full, so its oldest {early} backups are dropped early",
                store.joined.name()
            );
            let elapsed_ms = history::elapsed_ms(store)?;
            history::update_findings(store, |findings, _| findings.note_early_expiry(early, elapsed_ms))?;
        }
        while let Some(bytes) = collect::delete_expired(store)? {
            freed_bytes += bytes;
        }
        Ok(())
    })?;
    if freed_bytes > 0 {
        store.uploads.backoff.end_pause();
    }
    store.access.request_check();
    Ok(freed_bytes)
}

/// Expires backups in `history`. Returns how many of them go before their time.
fn plan(store: &ZoneStore, history: &mut History, expiry: Expiry) -> Result<u64> {
    let keep = history::keep(store)?;
    let wanted_bytes = store.pending()?.values().sum::<u64>() + SPARE_BYTES;
    let mut retired = BTreeMap::new();
    RETIRED.for_each(store.zone(), |id, object| {
        retired.insert(BlobId(id), Retired { last_backup: object.last_backup, len: object.len });
    })?;
    estimate_sizes(store, &mut history.retention, &retired)?;
    let mut early = 0;
    history.expire(&keep.policy, history::elapsed_ms(store)?, |retention, protected| {
        let count_before = retention.backups.len();
        match expiry {
            // Backups that the user has asked to keep are never dropped early.
            _ if !keep.is_default => {}
            Expiry::Oldest => retention.make_room(wanted_bytes, protected, &retired),
            Expiry::All => retention.backups.retain(|backup| protected.contains(&backup.number)),
        }
        early = count_before - retention.backups.len();
    });
    Ok(early as u64)
}

/// Gives each backup the size of the objects that it may need, since a zone does not record that of its files.
fn estimate_sizes(store: &ZoneStore, retention: &mut Retention, retired: &BTreeMap<BlobId, Retired>) -> Result<()> {
    let mut objects = retired.clone();
    store.for_each_object(|id, blob| {
        objects.insert(id, Retired { last_backup: u64::MAX, len: blob.len });
    })?;
    for backup in retention.backups.iter_mut().filter(|backup| backup.is_complete) {
        let existing = objects.iter().take_while(|(id, _)| id.origin().1 < backup.next_ids.blob);
        backup.live_bytes =
            existing.filter(|(_, object)| object.last_backup >= backup.number).map(|(_, object)| object.len).sum();
    }
    Ok(())
}

/// Stores a backup with the state of `base` and the expiries of `history`. Returns `false` if another member has begun one.
fn store_note(store: &ZoneStore, history: &mut History, base: u64) -> Result<bool> {
    let number = store.read(records::last_backup)? + 1;
    if !store.try_commit(&BACKUPS.swap(number, None, Some(&Backup::Begun))?)? || newest(store)? != Some(base) {
        return Ok(false);
    }
    history.exceptions.note(number, history::time_s(store, base)?, missing_bytes(store, base)? == 0);
    access::with_bucket(store, store.setting()?.current.generation, |bucket| {
        let earlier = bucket.backups.header(base)?;
        let manifest = Manifest { horizon: history.exceptions.horizon(), ..Manifest::of(&earlier)? };
        let mut header = Header { base: Some(base), files: manifest.entries(&history.exceptions)?, ..earlier };
        history.describe_in(store, &mut header)?;
        let empty = MemoryMetastore::default().snapshot()?;
        bucket.backups.put(number, write_file(&store.resources.scratch_file()?, &header, &Changes::default(), &*empty)?)
    })?;
    history.commit(store).map(|()| true)
}
