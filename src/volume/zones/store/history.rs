//! A zone's kept backups: the records from which the shared [`Retention`] is built.
//!
//! Earlier releases know only the horizon, which is never above a kept backup. So they keep all that these rules do.

use std::collections::BTreeMap;
use std::time::Duration;

use nexus_kernel::{Result, Zone};
use nexus_zone::cluster::store::records::{self, BACKUPS, Backup, HORIZON, Numbered, Single};
use serde::{Deserialize, Serialize};

use super::access;
use super::zone_store::ZoneStore;
use crate::volume::backup::client::StoreClient;
use crate::volume::backup::clock::Moment;
use crate::volume::backup::listing::Listing;
use crate::volume::backup::manifest::Exceptions;
use crate::volume::backup::retention::{Kept, NextIds, Retention, Takeover};

/// By the backup's number. Those of earlier releases have none.
pub const DETAILS: Numbered<Details> = Numbered::at("store/backup-details/");
const STATE: Single<State> = Single::at("store/history");

/// A backup whose number is within this of its time counts as made at the time of its number.
const MAX_DRIFT_S: u64 = 60;

/// What a backup's own record lacks.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    pub moment: Moment,
    /// The counter of the first object that it cannot need.
    pub next_id: u64,
    pub is_complete: bool,
}

impl Details {
    fn time_s(&self, number: u64) -> u64 {
        let time_s = u64::try_from(self.moment.time_ms / 1000).unwrap_or(0);
        if time_s.abs_diff(number) <= MAX_DRIFT_S { number } else { time_s }
    }

    fn kept(&self, number: u64, chain_start: u64) -> Kept {
        let next_ids = NextIds { blob: self.next_id, copy: 0 };
        Kept { chain_start, next_ids, is_complete: self.is_complete, ..Kept::unknown(number) }
    }
}

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct State {
    /// What has expired, and the exceptions among the backups from before the takeover.
    exceptions: Exceptions,
    takeover: Option<Takeover>,
}

/// The kept backups as of now, or as of a backup that is about to be stored.
pub struct History {
    pub retention: Retention,
    pub exceptions: Exceptions,
}

impl History {
    /// Reads the backups with numbers below `end`.
    pub fn read(store: &ZoneStore, end: u64) -> Result<History> {
        let State { mut exceptions, takeover } = store.read(|state| STATE.get(state))?.unwrap_or_default();
        exceptions.expire(0..store.read(|state| HORIZON.get(state))?.unwrap_or(0));
        let mut backups = BTreeMap::new();
        BACKUPS.for_each(store.zone(), |number, backup| backups.extend([(number, backup)]))?;
        let mut details = BTreeMap::new();
        DETAILS.for_each(store.zone(), |number, about| details.extend([(number, about)]))?;
        let mut retention = Retention { backups: Vec::new(), takeover };
        // One record stands for all backups of the previous owner.
        let first = takeover.map_or(0, |takeover| takeover.last_backup);
        let mut chain_start = 0;
        for (&number, backup) in backups.range(first.min(end)..end) {
            if matches!(backup, Backup::Stored { is_full: true, .. }) {
                chain_start = number;
            }
            match details.get(&number).filter(|_| *backup != Backup::Begun || number == first) {
                Some(details) => {
                    retention.push(details.kept(number, chain_start), details.moment.elapsed_ms);
                    exceptions.note(number, details.time_s(number), details.is_complete);
                }
                None => {
                    let is_complete = matches!(backup, Backup::Stored { missing_bytes: 0, .. });
                    retention.backups.push(Kept { chain_start, is_complete, ..Kept::unknown(number) });
                }
            }
        }
        retention.backups.retain(|backup| !exceptions.has_expired(backup.number));
        Ok(History { retention, exceptions })
    }

    /// Adds the next backup, and expires the others by the zone's setting.
    pub fn add(&mut self, number: u64, details: Details, keep_s: u64) {
        self.retention.push(details.kept(number, number), details.moment.elapsed_ms);
        self.exceptions.note(number, details.time_s(number), details.is_complete);
        let oldest = self.retention.backups.first().map(|backup| backup.number);
        let before = self.retention.backups.clone();
        self.retention.expire(Duration::from_secs(keep_s), details.moment.elapsed_ms);
        for pair in before.windows(2) {
            if let [backup, next] = pair
                && self.retention.backups.binary_search_by_key(&backup.number, |kept| kept.number).is_err()
            {
                self.exceptions.expire(if Some(backup.number) == oldest { 0 } else { backup.number }..next.number);
            }
        }
    }

    /// Makes the expiries final. A backup that names them must be in the store.
    pub fn commit(&self, store: &ZoneStore) -> Result<()> {
        let planned = self.retention.takeover;
        store.update(&STATE, |old| {
            let mut state = old.unwrap_or_default();
            if state.takeover.map(|takeover| takeover.last_backup) != planned.map(|takeover| takeover.last_backup) {
                return Err(nexus_kernel::Error::Conflict);
            }
            for range in &self.exceptions.expired {
                state.exceptions.expire(range.clone());
            }
            state.takeover = planned.filter(|takeover| !takeover.is_reversible).or(state.takeover);
            Ok(state)
        })?;
        store.update(&HORIZON, |horizon| Ok(self.exceptions.horizon().max(horizon.unwrap_or(0)))).map(drop)
    }
}

/// Describes the content that earlier backups had lost at the last listing.
pub fn describe_lost_objects(store: &ZoneStore) -> Result<Option<String>> {
    if store.lost_objects.0.lock().is_empty() {
        return Ok(None);
    }
    Ok(store.lost_objects.describe(&History::read(store, u64::MAX)?.retention))
}

/// Reads the clock of the zone's backups.
pub fn now(store: &ZoneStore) -> Result<Moment> {
    access::with_bucket(store, store.setting()?.current.generation, |bucket| now_at(store, &*bucket.client))
}

fn now_at(store: &ZoneStore, client: &dyn StoreClient) -> Result<Moment> {
    resume_clock(store)?;
    Ok(store.clock.read(store.resources.clock.now(), client))
}

fn resume_clock(store: &ZoneStore) -> Result<()> {
    if let Some(last) = store.read(|state| DETAILS.get(state, DETAILS.last(state, u64::MAX, |_| true)?.unwrap_or(0)))? {
        store.clock.resume(last.moment);
    }
    Ok(())
}

/// The Unix time of a backup.
pub fn time_s(store: &ZoneStore, number: u64) -> Result<u64> {
    Ok(store.read(|state| DETAILS.get(state, number))?.map_or(number, |details| details.time_s(number)))
}

/// Makes the zone keep all that the store's previous owner had. Its own objects begin at the counter `first_id`.
pub fn inherit(store: &ZoneStore, client: &dyn StoreClient, listing: &Listing, first_id: u64) -> Result<()> {
    let moment = now_at(store, client)?;
    let last_backup = listing.newest().max(store.read(records::last_backup)?) + 1;
    store.zone().propose(&BACKUPS.swap(last_backup, None, Some(&Backup::Begun))?)?;
    let details = Details { moment, next_id: first_id, is_complete: true };
    store.zone().propose(&DETAILS.swap(last_backup, None, Some(&details))?)?;
    let next_ids = NextIds { blob: first_id, copy: 0 };
    let takeover = Takeover { elapsed_ms: moment.elapsed_ms, last_backup, next_ids, is_reversible: true };
    let exceptions = Exceptions::of(&listing.header)?;
    store.update(&HORIZON, |horizon| Ok(exceptions.horizon().max(horizon.unwrap_or(0))))?;
    store.update(&STATE, |_| Ok(State { exceptions: exceptions.clone(), takeover: Some(takeover) })).map(drop)
}

/// How much longer the previous owner can take the store back.
pub fn takeover_time_left(store: &ZoneStore) -> Result<Option<Duration>> {
    resume_clock(store)?;
    let takeover = store.read(|state| STATE.get(state))?.and_then(|state| state.takeover);
    Ok(takeover.and_then(|takeover| takeover.time_left(store.clock.estimate().unwrap_or_default().elapsed_ms)))
}

/// Gives up what was kept for the store's previous owner.
pub fn end_takeover(store: &ZoneStore) -> Result<()> {
    if takeover_time_left(store)?.is_none() {
        return Ok(());
    }
    let ended = store.update(&STATE, |old| {
        let state = old.unwrap_or_default();
        Ok(State { takeover: state.takeover.map(|takeover| Takeover { is_reversible: false, ..takeover }), ..state })
    });
    ended.map(drop)
}
