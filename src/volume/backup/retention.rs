//! [`Retention`]: which backups stay, and which objects they need. Volumes and zones share these rules.
//!
//! Nobody lists a backup's objects. Two numbers bound them instead: a backup records the first id that was still unused,
//! and an object that the live files no longer need is *retired* with the last backup that may refer to it.
//!
//! ```text
//! backup            1        2        3        kept: 1 and 3
//! object 10    |--------|                      retired with 1: backup 1 needs it
//! object 20              |------|              retired with 2, and younger than 1: it is deleted
//! ```
//!
//! An expiry takes effect only after a backup that names it is in the store, so a listed backup has its objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nexus_kernel::BlobId;
use serde::{Deserialize, Serialize};

use super::policy::KeepPolicy;

/// How long a new owner deletes nothing that was in the store at its takeover.
const TAKEOVER_TIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// An upper bound on the ids that a fenced owner may take, beyond those that are known.
pub(crate) const UNKNOWN_IDS: u64 = 1 << 20;

/// The first ids that were unused at some moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct NextIds {
    /// The counter of content.
    pub blob: u64,
    /// The number of the next copy of other members' content.
    pub copy: u64,
}

impl NextIds {
    /// Whether an object may have existed at that moment.
    pub(super) fn covers(self, id: BlobId) -> bool {
        if id <= BlobId::BEFORE_CONTENT { id.0 < self.copy } else { id.origin().1 < self.blob }
    }
}

/// A backup that has not expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Kept {
    pub number: u64,
    /// It builds on no backup with a lower number.
    pub chain_start: u64,
    pub time_ms: i64,
    /// The elapsed time at which the next backup was made. Its age counts from then, or the first mistake after an idle
    /// day would expire the only backup from before it.
    pub replaced_ms: Option<u64>,
    pub next_ids: NextIds,
    pub is_complete: bool,
    /// The size of its files.
    pub live_bytes: u64,
    /// The size of its own object.
    pub stored_bytes: u64,
}

impl Kept {
    /// A backup of which little is known, so that it may need any earlier backup and any object.
    pub(crate) fn unknown(number: u64) -> Kept {
        Kept {
            number,
            chain_start: 0,
            time_ms: 0,
            replaced_ms: None,
            next_ids: NextIds { blob: u64::MAX, copy: u64::MAX },
            is_complete: true,
            live_bytes: 0,
            stored_bytes: 0,
        }
    }

    fn is_younger(&self, age: Duration, elapsed_ms: u64) -> bool {
        self.replaced_ms.is_none_or(|replaced_ms| Duration::from_millis(elapsed_ms.saturating_sub(replaced_ms)) < age)
    }
}

/// The latest change of the store's owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Takeover {
    pub elapsed_ms: u64,
    /// The newest backup at that moment.
    pub last_backup: u64,
    pub next_ids: NextIds,
    /// Whether the other side can still count on all of its objects.
    pub is_reversible: bool,
}

impl Takeover {
    /// How much longer it is reversible.
    pub(crate) fn time_left(&self, elapsed_ms: u64) -> Option<Duration> {
        let age = Duration::from_millis(elapsed_ms.saturating_sub(self.elapsed_ms));
        if self.is_reversible { TAKEOVER_TIME.checked_sub(age) } else { None }
    }
}

/// An object that only backups may need.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Retired {
    pub last_backup: u64,
    pub len: u64,
}

/// The kept backups of one store, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Retention {
    pub backups: Vec<Kept>,
    pub takeover: Option<Takeover>,
}

impl Retention {
    /// Adds the newest backup.
    pub(crate) fn push(&mut self, backup: Kept, elapsed_ms: u64) {
        for earlier in self.backups.iter_mut().rev().take_while(|earlier| earlier.replaced_ms.is_none()) {
            earlier.replaced_ms = Some(elapsed_ms);
        }
        self.backups.push(backup);
    }

    /// Returns the backups that no limit may expire: the newest, the newest one that restores, those of a fenced owner, and
    /// those that a tier wants. Ends a takeover whose time is up.
    ///
    /// `is_whole` gives the verdict. Where it differs from what was known when a backup was made, both choices stay, since
    /// damage never deletes.
    pub(crate) fn protect(
        &mut self,
        policy: &KeepPolicy,
        is_whole: &dyn Fn(&Kept) -> bool,
        elapsed_ms: u64,
    ) -> BTreeSet<u64> {
        if let Some(takeover) = &mut self.takeover {
            takeover.is_reversible = takeover.time_left(elapsed_ms).is_some();
        }
        let newest_or_inherited = |backup: &&Kept| backup.replaced_ms.is_none() || self.is_inherited(backup.number);
        let essential = self.backups.iter().filter(newest_or_inherited).chain(self.backups.last());
        let mut protected = BTreeSet::from_iter(essential.map(|backup| backup.number));
        let complete = Vec::from_iter(self.backups.iter().filter(|backup| backup.is_complete));
        let whole = Vec::from_iter(complete.iter().copied().filter(|backup| is_whole(backup)));
        for candidates in [complete, whole] {
            protected.extend(candidates.last().map(|backup| backup.number));
            for tier in policy.sparse_tiers() {
                let interval = |backup: &Kept| backup.time_ms.unsigned_abs() / 1000 / tier.every_seconds;
                let keep = Duration::from_secs(tier.keep_seconds);
                // A backup without a date may be the only one of its interval.
                let is_same = |one: &&Kept, next: &&Kept| one.time_ms != 0 && interval(one) == interval(next);
                let last_of_each = candidates.chunk_by(is_same).filter_map(<[_]>::last);
                protected.extend(last_of_each.filter(|last| last.is_younger(keep, elapsed_ms)).map(|last| last.number));
            }
        }
        protected
    }

    /// Expires the backups that were replaced at least `keep` ago.
    pub(crate) fn expire(&mut self, keep: Duration, protected: &BTreeSet<u64>, elapsed_ms: u64) {
        self.backups.retain(|backup| protected.contains(&backup.number) || backup.is_younger(keep, elapsed_ms));
    }

    /// Expires as few of the oldest backups as free `wanted_bytes` of `retired` and of their own objects, or else as much as
    /// can be freed. The largest state stays.
    pub(crate) fn make_room(
        &mut self,
        wanted_bytes: u64,
        protected: &BTreeSet<u64>,
        retired: &BTreeMap<BlobId, Retired>,
    ) {
        let largest = self.largest().map(|backup| backup.number);
        let without_up_to = |last: u64| {
            let mut rest = self.clone();
            let stays = |number| number > last || protected.contains(&number) || Some(number) == largest;
            rest.backups.retain(|backup| stays(backup.number));
            rest
        };
        let freed_bytes = |rest: &Retention| {
            let content = retired.iter().filter(|(id, object)| !rest.needs_object(**id, object.last_backup));
            let backups = self.backups.iter().filter(|backup| !rest.needs_backup(backup.number));
            content.map(|(_, object)| object.len).chain(backups.map(|backup| backup.stored_bytes)).sum::<u64>()
        };
        // The goal is limited to what can be freed at all, so that no backup goes without freeing anything.
        let goal = wanted_bytes.min(freed_bytes(&without_up_to(u64::MAX)));
        if freed_bytes(self) >= goal {
            return;
        }
        let too_few = self.backups.partition_point(|backup| freed_bytes(&without_up_to(backup.number)) < goal);
        // An incomplete backup may be only a note of an expiry, which has the state of the one before it.
        let notes = self.backups.iter().skip(too_few + 1).take_while(|backup| !backup.is_complete);
        if let Some(last) = notes.last().or(self.backups.get(too_few)) {
            *self = without_up_to(last.number);
        }
    }

    /// Expires the oldest backups until the rest take no more than the largest state does, or `min_cap_bytes`. That
    /// state stays and is not counted, since it is the one from before an `rm -rf`.
    pub(super) fn cap_bytes(
        &mut self,
        min_cap_bytes: u64,
        protected: &BTreeSet<u64>,
        retired: &BTreeMap<BlobId, Retired>,
    ) {
        let Some(largest) = self.largest() else { return };
        let mut essential = protected.clone();
        essential.insert(largest.number);
        let mut staying = self.clone();
        staying.backups.retain(|backup| essential.contains(&backup.number));
        // Each object is charged to the newest backup that needs it, since it stays until that one goes.
        let mut costs = BTreeMap::<u64, u64>::new();
        for (id, object) in retired {
            if !staying.needs_object(*id, object.last_backup)
                && let Some(backup) = self.last_to_need(*id, object.last_backup)
            {
                *costs.entry(backup.number).or_default() += object.len;
            }
        }
        let mut total = 0;
        for backup in self.backups.iter().rev() {
            if !essential.contains(&backup.number) {
                total += backup.stored_bytes + costs.get(&backup.number).unwrap_or(&0);
                if total <= min_cap_bytes.max(largest.live_bytes) {
                    essential.insert(backup.number);
                }
            }
        }
        self.backups.retain(|backup| essential.contains(&backup.number));
    }

    /// Beyond `most` backups, expires the one that leaves the smallest gap for its age.
    pub(super) fn thin(&mut self, most: usize, protected: &BTreeSet<u64>, elapsed_ms: u64) {
        let mut essential = protected.clone();
        essential.extend(self.largest().map(|backup| backup.number));
        if self.backups.len() <= most + essential.len() {
            return;
        }
        let age = |backup: &Kept| u128::from(elapsed_ms.saturating_sub(backup.replaced_ms.unwrap_or(elapsed_ms)));
        let mut by_gap = BTreeMap::new();
        for three in self.backups.windows(3) {
            if let [older, backup, newer] = three
                && !essential.contains(&backup.number)
            {
                // The key is the gap between the neighbours divided by the age, as a fixed-point number.
                by_gap.insert((age(older).abs_diff(age(newer)) << 32) / (age(backup) + 1), backup.number);
            }
        }
        let densest = by_gap.into_values().next();
        self.backups.retain(|backup| Some(backup.number) != densest);
    }

    /// Whether an object that was retired with `last_backup` must stay.
    pub(crate) fn needs_object(&self, id: BlobId, last_backup: u64) -> bool {
        self.takeover.is_some_and(|takeover| takeover.is_reversible && takeover.next_ids.covers(id))
            || self.last_to_need(id, last_backup).is_some()
    }

    /// Whether the object of a backup must stay, because it is kept, or a kept or future one may build on it.
    pub(crate) fn needs_backup(&self, number: u64) -> bool {
        // Only the first kept backup from this number on matters, since the chains of later ones start no earlier.
        let next = self.backups.get(self.backups.partition_point(|backup| backup.number < number));
        self.is_inherited(number) || next.is_none_or(|next| next.chain_start <= number)
    }

    /// The newest kept backup that may refer to a retired object.
    pub(super) fn last_to_need(&self, id: BlobId, mut last_backup: u64) -> Option<&Kept> {
        // The other side may have used what this one had retired.
        if let Some(takeover) = self.takeover {
            last_backup = last_backup.max(takeover.last_backup);
        }
        let count = self.backups.partition_point(|backup| backup.number <= last_backup);
        self.backups.iter().take(count).rfind(|backup| backup.next_ids.covers(id))
    }

    fn is_inherited(&self, number: u64) -> bool {
        self.takeover.is_some_and(|takeover| takeover.is_reversible && number <= takeover.last_backup)
    }

    /// The complete backup with the largest files, or the largest of all if none is complete.
    fn largest(&self) -> Option<Kept> {
        self.backups.iter().max_by_key(|backup| (backup.is_complete, backup.live_bytes)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    /// Backup N is made at minute N, when the objects up to N exist.
    fn backups(sizes: &[u64]) -> Retention {
        let mut retention = Retention::default();
        for (number, live_bytes) in (1..).zip(sizes.iter().copied()) {
            let next_ids = NextIds { blob: number + 1, copy: 0 };
            retention
                .push(Kept { chain_start: number, next_ids, live_bytes, ..Kept::unknown(number) }, number * MINUTE);
        }
        retention
    }

    fn expire(retention: &mut Retention, keep: Duration, elapsed_ms: u64) {
        let protected = retention.protect(&KeepPolicy::all_for(keep.as_secs()), &|_| true, elapsed_ms);
        retention.expire(keep, &protected, elapsed_ms);
    }

    fn numbers(retention: &Retention) -> Vec<u64> {
        retention.backups.iter().map(|backup| backup.number).collect()
    }

    fn object(counter: u64) -> BlobId {
        BlobId::new(1, counter)
    }

    #[test]
    fn a_backup_ages_from_the_time_of_the_next_one() {
        let mut retention = backups(&[0, 0]);
        retention.push(Kept::unknown(3), 5000 * MINUTE);
        expire(&mut retention, Duration::from_secs(3600), 5001 * MINUTE);
        assert_eq!(numbers(&retention), [2, 3]);
    }

    #[test]
    fn lost_content_holds_back_only_the_last_complete_backup() {
        let mut retention = backups(&[0; 4]);
        retention.backups[2].is_complete = false;
        retention.backups[3].is_complete = false;
        expire(&mut retention, Duration::ZERO, 4 * MINUTE);
        assert_eq!(numbers(&retention), [2, 4]);
        assert_eq!([1, 2, 3].map(|number| retention.needs_object(object(number), number)), [false, true, false]);
        assert_eq!([1, 2, 3, 4, 5].map(|number| retention.needs_backup(number)), [false, true, false, true, true]);
    }

    #[test]
    fn the_cap_expires_the_oldest_but_never_the_largest() {
        let mut retention = backups(&[10, 25, 10, 10, 10, 0]);
        let retired = |backup: &Kept| Retired { last_backup: backup.number, len: backup.live_bytes };
        let retired = retention.backups.iter().map(|backup| (object(backup.number), retired(backup))).collect();
        retention.cap_bytes(5, &BTreeSet::from([6]), &retired);
        assert_eq!(numbers(&retention), [2, 4, 5, 6]);
        expire(&mut retention, Duration::from_secs(180), 6 * MINUTE);
        assert_eq!(numbers(&retention), [4, 5, 6]);
    }

    #[test]
    fn damage_holds_back_the_last_backup_that_restores() {
        let mut retention = backups(&[0; 4]);
        let protected = retention.protect(&KeepPolicy::NEWEST, &|backup| backup.number <= 2, 4 * MINUTE);
        assert_eq!(protected, BTreeSet::from([2, 4]));
    }

    #[test]
    fn a_full_store_loses_only_the_oldest_backups_that_free_something() {
        let after = |wanted_bytes, len| {
            let mut retention = backups(&[10, 25, 10, 10, 10, 10]);
            let retired = (1..6).map(|last_backup| (object(last_backup), Retired { last_backup, len })).collect();
            retention.make_room(wanted_bytes, &BTreeSet::from([6]), &retired);
            numbers(&retention)
        };
        assert_eq!(after(1, 10), [2, 3, 4, 5, 6]);
        assert_eq!(after(11, 10), [2, 4, 5, 6]);
        assert_eq!(after(1000, 10), [2, 6]);
        assert_eq!(after(1000, 0), [1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn a_takeover_keeps_what_existed_for_seven_days() {
        let mut retention = backups(&[0; 4]);
        let next_ids = NextIds { blob: 3, copy: 0 };
        retention.takeover = Some(Takeover { elapsed_ms: 0, last_backup: 2, next_ids, is_reversible: true });
        expire(&mut retention, Duration::ZERO, 6 * 1440 * MINUTE);
        assert_eq!(numbers(&retention), [1, 2, 4]);
        assert!(retention.needs_object(object(2), 0) && !retention.needs_object(object(3), 3));
        expire(&mut retention, Duration::ZERO, 8 * 1440 * MINUTE);
        assert_eq!(numbers(&retention), [4]);
        assert!(!retention.needs_object(object(2), 0));
    }

    #[test]
    fn thinning_keeps_the_whole_period_and_recent_minutes() {
        let mut retention = Retention::default();
        for number in 1..=1000 {
            retention.push(Kept::unknown(number), number * MINUTE);
            retention.thin(100, &BTreeSet::from([number]), number * MINUTE);
        }
        let kept = numbers(&retention);
        assert!(kept.len() <= 101 && kept[0] == 1 && kept.ends_with(&[995, 996, 997, 998, 999, 1000]), "{kept:?}");
        assert!(kept.windows(2).all(|pair| pair[1] - pair[0] <= 100), "{kept:?}");
    }
}
