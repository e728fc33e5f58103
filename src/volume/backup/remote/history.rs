//! [`History`]: a volume's record of its kept backups, and of the objects that only they need.
//!
//! The record is saved before anything is deleted because of it. If it is lost or behind, it is rebuilt from the index
//! in the store, and then errs on the side of keeping objects.
//!
//! For example, a blob is in backups 4 and 5, and its file is deleted before 6. Recording 6 notes that the blob was
//! last seen in 5, and it is later retired with that number. That note is only in memory. After a restart, any backup
//! of the previous process may have the blob, so it can be retired with a higher number, and stay longer.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use nexus_kernel::util::state_file;
use nexus_kernel::{BlobId, Result};
use serde::{Deserialize, Serialize};

use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::chains::{Dependencies, Expected, Span};
use crate::volume::backup::clock::Moment;
use crate::volume::backup::index::{decode_hashed, encode_hashed};
use crate::volume::backup::listing::Listing;
use crate::volume::backup::policy::{DAY_S, KeepPolicy, MAX_BACKUPS};
use crate::volume::backup::retention::{Kept, NextIds, Retention, Retired, Takeover};
use crate::volume::backup::verdict::{Findings, Verdict};

/// The file with the record.
pub(super) const FILE: &str = "backup.history";
/// The file with the setting: `default`, or an encoded [`KeepPolicy`].
pub(crate) const KEEP_FILE: &str = "backup.keep";
/// The default keeps at least this many bytes of earlier backups.
const MIN_CAP_BYTES: u64 = 10 << 30;

/// How long earlier backups stay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Keep {
    /// A day, within a cap in bytes, and until an explicit `gc` or a full store.
    Default,
    /// What the user has set.
    Chosen(KeepPolicy),
}

impl Keep {
    /// Only the newest backup, as in a volume of an earlier release.
    pub(crate) const NEWEST: Keep = Keep::Chosen(KeepPolicy::NEWEST);

    pub(super) fn read(data: &Path) -> std::io::Result<Option<Keep>> {
        state_file::read_text(&data.join(KEEP_FILE), |text| match text.strip_suffix('\n')? {
            "default" => Some(Keep::Default),
            line => KeepPolicy::decode(line).map(Keep::Chosen),
        })
    }

    pub(crate) fn write(&self, data: &Path) -> Result<()> {
        let text = match self {
            Keep::Default => "default".to_owned(),
            Keep::Chosen(policy) => policy.encode(),
        };
        write_atomically(&data.join(KEEP_FILE), format!("{text}\n").as_bytes())
    }

    pub(super) fn policy(&self) -> KeepPolicy {
        match self {
            Keep::Default => KeepPolicy::all_for(DAY_S),
            Keep::Chosen(policy) => policy.clone(),
        }
    }
}

/// The kept backups of a volume.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct History {
    pub retention: Retention,
    pub retired: BTreeMap<BlobId, Retired>,
    /// The number of the newest backup, which has no entry if it only records an expiry.
    pub head: u64,
    /// When it was saved.
    pub moment: Option<Moment>,
    /// What checks have found. It has a file of its own, since earlier releases read this one.
    #[serde(skip)]
    pub findings: Findings,
    /// Whether it has been compared with the store.
    #[serde(skip)]
    pub is_current: bool,
    /// Whether the newest entry was made for an fsync, so that the next one replaces it.
    #[serde(skip)]
    pub is_last_transient: bool,
    /// For each blob, the last backup of this process that has it. An entry for a live blob of the volume's own zone may
    /// be too low, and is corrected when the blob dies.
    #[serde(skip)]
    last_seen: BTreeMap<BlobId, u64>,
    /// The last backup whose blobs this process does not know.
    #[serde(skip)]
    last_unknown: u64,
}

impl History {
    /// Reads the saved record, which is empty if there is none.
    pub(crate) fn read(data: &Path) -> std::io::Result<History> {
        Ok(state_file::read(&data.join(FILE), decode_hashed)?.unwrap_or_default())
    }

    /// Reads the saved record. One that is unreadable is empty until [`History::catch_up`] has rebuilt it.
    pub(super) fn load(data: &Path) -> History {
        History::read(data).unwrap_or_else(|error| {
            tracing::warn!("{error}; rebuilding it from the store");
            History::default()
        })
    }

    pub(crate) fn save(&self, data: &Path) -> Result<()> {
        write_atomically(&data.join(FILE), &encode_hashed(self)?)
    }

    /// The record of a new owner, which keeps all that the store has.
    pub(crate) fn after_takeover(listing: Option<&Listing>, next_ids: NextIds, now: Moment) -> History {
        let mut history = History { moment: Some(now), ..History::default() };
        history.catch_up(listing, next_ids, now);
        history.begin_takeover(next_ids, now);
        if let Some(listing) = listing {
            history.findings =
                Findings::inherited(Dependencies::of(&listing.header).unwrap_or_default().losses, history.head);
        }
        history
    }

    fn begin_takeover(&mut self, next_ids: NextIds, now: Moment) {
        let takeover = Takeover { elapsed_ms: now.elapsed_ms, last_backup: self.head, next_ids, is_reversible: true };
        self.retention.takeover = Some(takeover);
    }

    /// Adds the backups that the store lists and the record lacks.
    pub(super) fn catch_up(&mut self, listing: Option<&Listing>, next_ids: NextIds, now: Moment) {
        if let Some(listing) = listing {
            let mut chain_start = self.chain_start();
            let spans = Dependencies::of(&listing.header).unwrap_or_default().spans;
            for listed in listing.backups.iter().filter(|listed| listed.number > self.head) {
                if let Some(span) = spans.iter().rfind(|span| span.first <= listed.number) {
                    chain_start = chain_start.max(span.first);
                }
                let known = Kept { chain_start, next_ids, ..Kept::unknown(listed.number) };
                let backup = Kept { time_ms: listed.time_ms, is_complete: listed.is_complete, ..known };
                self.retention.push(backup, now.elapsed_ms);
            }
            let was_lost = self.head == 0;
            self.head = self.head.max(listing.newest());
            if was_lost && listing.index.as_ref().is_some_and(|index| index.is_takeover_reversible) {
                self.begin_takeover(next_ids, now);
            }
        }
        self.last_unknown = self.head;
        self.is_current = true;
    }

    /// The start of the newest backup's chain.
    pub(super) fn chain_start(&self) -> u64 {
        self.retention.backups.last().map_or(0, |last| last.chain_start)
    }

    /// The chains, as far as kept backups or the newest one need them.
    pub(super) fn spans(&self) -> Vec<Span> {
        let mut ends = BTreeMap::from_iter(self.retention.backups.iter().map(|kept| (kept.chain_start, kept.number)));
        ends.insert(self.chain_start(), self.head);
        let known = ends.into_iter().filter(|(first, last)| (1..=*last).contains(first));
        known.map(|(first, last)| Span { first, last, count: last - first + 1 }).collect()
    }

    /// What the store must have.
    pub(super) fn expected(&self) -> Expected {
        let mut kept = Vec::from_iter(self.retention.backups.iter().map(|backup| backup.number));
        // The newest backup has no entry if it only records an expiry.
        if kept.last().is_some_and(|last| *last < self.head) {
            kept.push(self.head);
        }
        let spans = self.spans();
        let newest = spans.last().filter(|span| span.last == self.head);
        Expected { kept, newest_chain: newest.into_iter().flat_map(|span| span.first..=span.last).collect(), spans }
    }

    /// The backups of `retention` that no limit may expire.
    pub(super) fn protect(&self, retention: &mut Retention, keep: &Keep, elapsed_ms: u64) -> BTreeSet<u64> {
        // The default's limits in bytes come before any tier.
        let policy = if *keep == Keep::Default { KeepPolicy::NEWEST } else { keep.policy() };
        retention.protect(&policy, &|kept| self.findings.verdict(kept.number, true) == Verdict::Complete, elapsed_ms)
    }

    /// What stays once the next backup is stored. That has no entry if its state is unchanged.
    pub(super) fn plan(&self, next: Option<Kept>, keep: &Keep, elapsed_ms: u64) -> Retention {
        let mut retention = self.retention.clone();
        if let Some(mut next) = next {
            // A backup for an fsync gives way to the next one, unless that lacks content.
            let replaced = if self.is_last_transient && next.is_complete { retention.backups.pop() } else { None };
            // Within one chain its object stays, because the next backup builds on it.
            if let Some(replaced) = replaced
                && replaced.chain_start == next.chain_start
            {
                next.stored_bytes += replaced.stored_bytes;
            }
            retention.push(next, elapsed_ms);
        }
        let protected = self.protect(&mut retention, keep, elapsed_ms);
        retention.expire(keep.policy().time_for_all(), &protected, elapsed_ms);
        if *keep == Keep::Default {
            retention.cap_bytes(MIN_CAP_BYTES, &protected, &self.retired);
        }
        retention.thin(MAX_BACKUPS as usize, &protected, elapsed_ms);
        retention
    }

    /// Records a stored backup.
    ///
    /// `died` are the blobs that the volume's own zone has stopped using since the previous backup. `blobs` are that
    /// zone's live blobs whose records have changed, and all blobs of the other zones. It is `None` if a zone was held
    /// back, so that the backup may refer to any blob.
    pub(super) fn record(
        &mut self,
        number: u64,
        retention: Retention,
        died: &BTreeSet<BlobId>,
        blobs: Option<&BTreeSet<BlobId>>,
    ) {
        let oldest = retention.backups.first().map_or(0, |oldest| oldest.number);
        let has_expired = self.retention.backups.first().is_some_and(|before| before.number < oldest);
        // `head` is still the previous backup here, which is the last one that has these blobs.
        self.last_seen.extend(died.iter().map(|blob| (*blob, self.head)));
        self.retention = retention;
        self.head = number;
        self.findings.tidy(&self.retention);
        if blobs.is_none() {
            self.last_unknown = number;
        }
        for blob in blobs.into_iter().flatten() {
            self.last_seen.insert(*blob, number);
            // A zone that is restored from a kept backup revives its blobs.
            self.retired.remove(blob);
        }
        if has_expired {
            self.last_seen.retain(|_, last| *last >= oldest);
        }
    }

    /// Retires objects that the newest backup does not have, and returns those that no kept one needs either.
    pub(super) fn retire(&mut self, unused: &BTreeSet<BlobId>, lengths: &BTreeMap<BlobId, u64>) -> BTreeSet<BlobId> {
        let before_newest = self.retention.backups.last().map_or(0, |last| last.number.saturating_sub(1));
        for id in unused {
            // Copies are not tracked in `last_seen`, so any earlier backup may have one.
            let seen = if *id <= BlobId::BEFORE_CONTENT { Some(self.head) } else { self.last_seen.remove(id) };
            // Any backup whose blobs are unknown may need the object, but the newest one is known not to.
            let last_backup = seen.unwrap_or(0).max(self.last_unknown).min(before_newest);
            self.retired.entry(*id).or_insert(Retired { last_backup, len: lengths.get(id).copied().unwrap_or(0) });
        }
        self.retired.retain(|id, object| self.retention.needs_object(*id, object.last_backup));
        unused.iter().filter(|id| !self.retired.contains_key(id)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const DAY_MS: u64 = 24 * HOUR_MS;

    /// Makes a backup at each interval, and returns the ages of those that are left.
    fn ages_after(policy: &str, days: u64, interval_ms: u64) -> Vec<u64> {
        let keep = Keep::Chosen(KeepPolicy::parse(policy).unwrap());
        let mut history = History::default();
        let count = days * DAY_MS / interval_ms;
        for number in 1..=count {
            let now_ms = number * interval_ms;
            let backup = Kept { time_ms: 1_800_000_000_000 + now_ms.cast_signed(), ..Kept::unknown(number) };
            history.retention = history.plan(Some(backup), &keep, now_ms);
        }
        history.retention.backups.iter().rev().map(|backup| (count - backup.number) * interval_ms).collect()
    }

    /// The longest time without a backup, up to an age.
    fn widest_gap(ages: &[u64], days: u64) -> u64 {
        ages.windows(2).filter(|pair| pair[1] <= days * DAY_MS).map(|pair| pair[1] - pair[0]).max().unwrap()
    }

    #[test]
    fn tiers_keep_years_of_backups_without_a_gap() {
        let ages = ages_after("2d,daily:90d,monthly:730d", 1000, HOUR_MS);
        assert_eq!([2, 90, 730].map(|days| widest_gap(&ages, days)), [HOUR_MS, DAY_MS, 30 * DAY_MS]);
        assert!((700..=730).contains(&(ages.last().unwrap() / DAY_MS)), "{ages:?}");
        assert!((156..=162).contains(&ages.len()), "{} backups", ages.len());
    }

    #[test]
    fn thinning_leaves_a_backup_of_each_day() {
        let ages = ages_after("365d", 400, 3 * HOUR_MS);
        assert!(ages.len() < 365 * 8 - 400, "{} backups are not thinned", ages.len());
        assert!(widest_gap(&ages, 365) <= DAY_MS && *ages.last().unwrap() >= 364 * DAY_MS);
    }
}
