//! A zone's kept backups: the records from which the shared [`Retention`] is built.
//!
//! Earlier releases know only the horizon, which is never above a kept backup. So they keep all that these rules do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nexus_kernel::{Error, Result, Zone};
use nexus_zone::backup::Header;
use nexus_zone::cluster::store::records::{
    self, BACKUPS, Backup, Generation, HORIZON, Numbered, SETTING, Setting, Single,
};
use serde::{Deserialize, Serialize};

use super::access;
use super::zone_store::ZoneStore;
use crate::volume::backup::chains::{Dependencies, Expected, Span};
use crate::volume::backup::client::StoreClient;
use crate::volume::backup::clock::Moment;
use crate::volume::backup::listing::Listing;
use crate::volume::backup::manifest::{Exceptions, Manifest};
use crate::volume::backup::policy::KeepPolicy;
use crate::volume::backup::retention::{Kept, NextIds, Retention, Takeover};
use crate::volume::backup::verdict::{Findings, Verdict};
use crate::volume::zones::backup::kept::KEEP_TIME;

/// By the backup's number. Those of earlier releases have none.
pub(super) const DETAILS: Numbered<Details> = Numbered::at("store/backup-details/");
/// What checks have found, for all members.
const FINDINGS: Single<Findings> = Single::at("store/findings");
/// [`DEFAULT_KEEP`], or an encoded [`KeepPolicy`].
///
/// The zone's setting has the time of the longest tier, and this record applies only while it does. Releases before 0.5.0
/// set the time without it.
const KEEP: Single<String> = Single::at("store/keep");
const DEFAULT_KEEP: &str = "default";
/// The entry of a backup's header with that record.
const KEEP_ENTRY: &str = "keep-1";
const STATE: Single<State> = Single::at("store/history");

/// A backup whose number is within this of its time counts as made at the time of its number.
const MAX_DRIFT_S: u64 = 60;

/// What a backup's own record lacks.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Details {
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
        Kept {
            chain_start,
            next_ids,
            time_ms: self.moment.time_ms,
            is_complete: self.is_complete,
            ..Kept::unknown(number)
        }
    }
}

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct State {
    /// What has expired, and the exceptions among the backups from before the takeover.
    exceptions: Exceptions,
    takeover: Option<Takeover>,
}

/// The kept backups as of now, or as of a backup that is about to be stored.
pub(crate) struct History {
    pub retention: Retention,
    pub exceptions: Exceptions,
    pub findings: Findings,
    /// The records of the backups, also of those that have expired.
    records: BTreeMap<u64, Backup>,
}

impl History {
    /// Reads the backups with numbers below `end`.
    pub(super) fn read(store: &ZoneStore, end: u64) -> Result<History> {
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
                    let mut kept = details.kept(number, chain_start);
                    if number == first {
                        // Without a date, it stays for the longest tier.
                        kept.time_ms = 0;
                    }
                    retention.push(kept, details.moment.elapsed_ms);
                    exceptions.note(number, details.time_s(number), details.is_complete);
                }
                None => {
                    let is_complete = matches!(backup, Backup::Stored { missing_bytes: 0, .. });
                    retention.backups.push(Kept { chain_start, is_complete, ..Kept::unknown(number) });
                }
            }
        }
        retention.backups.retain(|backup| !exceptions.has_expired(backup.number));
        backups.retain(|number, _| (first..end).contains(number));
        // A full backup ends the losses of the chain before it as soon as it is stored. Their record follows later.
        let mut findings = findings(store)?;
        findings.tidy(&retention);
        Ok(History { retention, exceptions, findings, records: backups })
    }

    /// The number of the newest backup in the store of a generation, or 0 if there is none.
    pub(super) fn newest(&self, current: Generation) -> u64 {
        let is_stored = |record: &Backup| matches!(record, Backup::Stored { generation, .. } if *generation == current);
        self.records.iter().rfind(|(_, record)| is_stored(record)).map_or(0, |(number, _)| *number)
    }

    /// What the store of a generation must have.
    pub(super) fn expected(&self, current: Generation) -> Expected {
        let mut expected = Expected { kept: Vec::new(), spans: Vec::new(), newest_chain: Vec::new() };
        for (&number, record) in &self.records {
            let Backup::Stored { generation, is_full, .. } = *record else { continue };
            if generation != current || !self.retention.needs_backup(number) {
                continue;
            }
            if is_full {
                expected.newest_chain.clear();
                expected.spans.push(Span { first: number, last: number, count: 1 });
            } else if let Some(span) = expected.spans.last_mut() {
                *span = Span { last: number, count: span.count + 1, ..*span };
            }
            expected.newest_chain.push(number);
            expected.kept.extend((!self.exceptions.has_expired(number)).then_some(number));
        }
        expected
    }

    /// Adds the next backup, and expires the others.
    pub(super) fn add(&mut self, number: u64, details: Details, policy: &KeepPolicy) {
        self.retention.push(details.kept(number, number), details.moment.elapsed_ms);
        self.exceptions.note(number, details.time_s(number), details.is_complete);
        self.expire(policy, details.moment.elapsed_ms, |_, _| {});
    }

    /// Expires what `policy` does not keep. `further` may expire more, except the protected backups that it is given.
    pub(super) fn expire(
        &mut self,
        policy: &KeepPolicy,
        elapsed_ms: u64,
        further: impl FnOnce(&mut Retention, &BTreeSet<u64>),
    ) {
        let oldest = self.retention.backups.first().map(|backup| backup.number);
        let before = self.retention.backups.clone();
        let is_whole = |kept: &Kept| self.findings.verdict(kept.number, true) == Verdict::Complete;
        // A zone's backups are not thinned, so a plain time needs no daily tier.
        let tiers = if policy.tiers().is_empty() { &KeepPolicy::NEWEST } else { policy };
        let protected = self.retention.protect(tiers, &is_whole, elapsed_ms);
        self.retention.expire(policy.time_for_all(), &protected, elapsed_ms);
        further(&mut self.retention, &protected);
        for pair in before.windows(2) {
            if let [backup, next] = pair
                && self.retention.backups.binary_search_by_key(&backup.number, |kept| kept.number).is_err()
            {
                self.exceptions.expire(if Some(backup.number) == oldest { 0 } else { backup.number }..next.number);
            }
        }
    }

    /// Puts what other machines need to know of the kept backups into the header of the next one.
    pub(super) fn describe_in(&self, store: &ZoneStore, header: &mut Header) -> Result<()> {
        header
            .files
            .extend(store.read(|state| KEEP.get(state))?.map(|keep| (KEEP_ENTRY.to_owned(), keep.into_bytes())));
        let spans = self.expected(store.setting()?.current.generation).spans;
        Dependencies { spans, losses: self.findings.losses.clone() }.add_to(header)
    }

    /// Makes the expiries final. A backup that names them must be in the store.
    pub(super) fn commit(&self, store: &ZoneStore) -> Result<()> {
        let planned = self.retention.takeover;
        store.update(&STATE, |old| {
            let mut state = old.unwrap_or_default();
            if state.takeover.map(|takeover| takeover.last_backup) != planned.map(|takeover| takeover.last_backup) {
                return Err(Error::Conflict);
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

/// The findings as they are recorded. Only those of a [`History`] say which backups a loss affects.
pub(super) fn findings(store: &ZoneStore) -> Result<Findings> {
    Ok(store.read(|state| FINDINGS.get(state))?.unwrap_or_default())
}

/// Changes the findings for all members. Returns whether they differ from before.
pub(super) fn update_findings(store: &ZoneStore, change: impl Fn(&mut Findings, &Retention)) -> Result<bool> {
    let retention = History::read(store, u64::MAX)?.retention;
    let before = findings(store)?;
    // One record stands for all backups of the previous owner.
    let inherited = retention.takeover.map(|takeover| takeover.last_backup);
    let oldest = retention.backups.first().map(|oldest| oldest.number).filter(|number| Some(*number) != inherited);
    let oldest = oldest.unwrap_or(0);
    let changed = |mut findings: Findings| {
        change(&mut findings, &retention);
        findings.tidy(&retention);
        findings.losses.retain(|_, loss| loss.last >= oldest);
        findings
    };
    if changed(before.clone()) == before {
        return Ok(false);
    }
    store.update(&FINDINGS, |old| Ok(changed(old.unwrap_or_default()))).map(|_| true)
}

/// Which backups the zone keeps.
pub(crate) struct Keep {
    pub policy: KeepPolicy,
    /// Whether no user has chosen that. It is not known of a zone that an earlier release has given its store.
    pub is_default: bool,
}

pub(super) fn keep(store: &ZoneStore) -> Result<Keep> {
    let keep_s = store.setting()?.keep_s;
    let record = store.read(|state| KEEP.get(state))?.unwrap_or_default();
    let policy = KeepPolicy::decode(&record).filter(|policy| policy.keep_seconds() == keep_s);
    let is_default = record == DEFAULT_KEEP && keep_s == KEEP_TIME.as_secs();
    Ok(Keep { policy: policy.unwrap_or_else(|| KeepPolicy::all_for(keep_s)), is_default })
}

/// Records the user's choice, or with `None` that a new store has the default.
pub(super) fn set_keep(store: &ZoneStore, policy: Option<&KeepPolicy>) -> Result<()> {
    store.update(&KEEP, |_| Ok(policy.map_or(DEFAULT_KEEP.to_owned(), KeepPolicy::encode)))?;
    let Some(policy) = policy else { return Ok(()) };
    let set = store.update(&SETTING, |old| Ok(Setting { keep_s: policy.keep_seconds(), ..old.ok_or(Error::NoStore)? }));
    set.map(drop)
}

/// Gives a restored zone the setting of the newest backup, so that an earlier one brings no shorter time back.
pub(super) fn restore_keep(store: &ZoneStore, header: &Header) -> Result<()> {
    let entry = header.files.iter().find(|(name, _)| name == KEEP_ENTRY);
    let record = entry.map(|(_, bytes)| String::from_utf8_lossy(bytes).into_owned()).unwrap_or_default();
    let keep_s = Manifest::of(header)?.setting.keep_s;
    store.update(&KEEP, |_| Ok(record.clone()))?;
    store.update(&SETTING, |old| Ok(Setting { keep_s, ..old.ok_or(Error::NoStore)? })).map(drop)
}

/// The time by which backups age, without a request.
pub(super) fn elapsed_ms(store: &ZoneStore) -> Result<u64> {
    resume_clock(store)?;
    Ok(store.clock.estimate().unwrap_or_default().elapsed_ms)
}

/// Reads the clock of the zone's backups.
pub(super) fn now(store: &ZoneStore) -> Result<Moment> {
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
pub(super) fn time_s(store: &ZoneStore, number: u64) -> Result<u64> {
    Ok(store.read(|state| DETAILS.get(state, number))?.map_or(number, |details| details.time_s(number)))
}

/// Makes the zone keep all that the store's previous owner had. Its own objects begin at the counter `first_id`.
pub(super) fn inherit(store: &ZoneStore, client: &dyn StoreClient, listing: &Listing, first_id: u64) -> Result<()> {
    let moment = now_at(store, client)?;
    let last_backup = listing.newest().max(store.read(records::last_backup)?) + 1;
    store.zone().propose(&BACKUPS.swap(last_backup, None, Some(&Backup::Begun))?)?;
    let details = Details { moment, next_id: first_id, is_complete: true };
    store.zone().propose(&DETAILS.swap(last_backup, None, Some(&details))?)?;
    let next_ids = NextIds { blob: first_id, copy: 0 };
    let takeover = Takeover { elapsed_ms: moment.elapsed_ms, last_backup, next_ids, is_reversible: true };
    let exceptions = Exceptions::of(&listing.header)?;
    let findings = Findings::inherited(Dependencies::of(&listing.header)?.losses, listing.newest());
    store.update(&FINDINGS, |_| Ok(findings.clone()))?;
    store.update(&HORIZON, |horizon| Ok(exceptions.horizon().max(horizon.unwrap_or(0))))?;
    store.update(&STATE, |_| Ok(State { exceptions: exceptions.clone(), takeover: Some(takeover) })).map(drop)
}

/// How much longer the previous owner can take the store back.
pub(super) fn takeover_time_left(store: &ZoneStore) -> Result<Option<Duration>> {
    let elapsed_ms = elapsed_ms(store)?;
    let takeover = store.read(|state| STATE.get(state))?.and_then(|state| state.takeover);
    Ok(takeover.and_then(|takeover| takeover.time_left(elapsed_ms)))
}

/// Gives up what was kept for the store's previous owner.
pub(super) fn end_takeover(store: &ZoneStore) -> Result<()> {
    if takeover_time_left(store)?.is_none() {
        return Ok(());
    }
    let ended = store.update(&STATE, |old| {
        let state = old.unwrap_or_default();
        Ok(State { takeover: state.takeover.map(|takeover| Takeover { is_reversible: false, ..takeover }), ..state })
    });
    ended.map(drop)
}
