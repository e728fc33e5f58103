//! Keeps a volume's earlier backups: its settings, the deletion of what has expired, and taking its stores back.
//!
//! Content is deleted in two steps. After a backup, each dead blob is *retired* in the [`History`] with the last backup
//! that may need it. Once no kept backup does, the history is saved, and the blob is *released* to the collector.
//!
//! For example, a file is in backups 4 and 5, and is deleted before 6. Its blob is retired with 5. A day later, backup
//! 90 is the first that lists neither 4 nor 5, and when the store has it, the blob is released. A crash forgets the
//! release, but the blob is then found dead again, and is released after another backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use nexus_content::checksum_transfer;
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{BlobId, Result, StoreId, Zone};
use serde::{Deserialize, Serialize};

use super::history::{History, KEEP_FILE, Keep};
use super::{Backups, Chain, Occasion};
use crate::volume::backup::REQUEST_TIMEOUT;
use crate::volume::backup::chain_state::{last_number, record_last_number};
use crate::volume::backup::clock::Moment;
use crate::volume::backup::listing::{ListedBackup, Listing, put_times_in_order};
use crate::volume::backup::policy::{KeepPolicy, KeepTier};
use crate::volume::backup::retention::NextIds;
use crate::volume::data_dir::Layout;

/// What a volume keeps beside its newest backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptSummary {
    /// The number of backups that can be mounted or restored.
    pub count: u64,
    /// The Unix time of the oldest, rounded up so that `--at` finds it.
    pub oldest: Option<i64>,
    /// How many of them are known to have lost something.
    pub damaged: u64,
    /// The Unix time at which their chains were last checked.
    pub checked: Option<i64>,
    /// How long a backup stays after the next one was made, in the longest tier.
    pub keep_seconds: u64,
    /// Empty for a plain time.
    pub keep_tiers: Vec<KeepTier>,
    /// Whether that time is the default, which has a cap in bytes and gives way to `gc`.
    pub is_default: bool,
    /// The size of the objects that only backups still need, before compression.
    pub retained_bytes: u64,
    /// The deleted content in all other objects. Counting it takes a scan, so only a status has it.
    pub dead_bytes: Option<u64>,
    /// How much longer the previous owner can take the store back.
    pub takeover_seconds: Option<u64>,
}

impl KeptSummary {
    /// Estimates the deleted and overwritten content that the stores still have.
    pub fn old_bytes(&self) -> u64 {
        self.retained_bytes.saturating_add(self.dead_bytes.unwrap_or(0))
    }
}

impl Backups {
    /// The kept backups, oldest first.
    pub fn list(&self) -> Vec<ListedBackup> {
        let mut listed = Vec::new();
        for kept in &self.history.lock().retention.backups {
            listed.push(ListedBackup { number: kept.number, time_ms: kept.time_ms, is_complete: kept.is_complete });
        }
        put_times_in_order(&mut listed);
        listed
    }

    pub fn summary(&self) -> KeptSummary {
        let keep = self.keep(Occasion::Regular);
        let listed = self.list();
        let history = self.history.lock();
        let time_left = history.retention.takeover.and_then(|takeover| takeover.time_left(self.elapsed_ms()));
        KeptSummary {
            count: listed.len() as u64,
            oldest: listed.first().map(|oldest| oldest.time_ms.saturating_add(999) / 1000),
            damaged: history.findings.count_damaged(&history.retention),
            checked: self.checked.lock().map(|time| time.sec),
            keep_seconds: keep.policy().keep_seconds(),
            keep_tiers: keep.policy().tiers(),
            is_default: keep == Keep::Default,
            retained_bytes: history.retired.values().map(|object| object.len).sum(),
            dead_bytes: None,
            takeover_seconds: time_left.map(|time| time.as_secs()),
        }
    }

    /// The age of the newest backup in seconds.
    pub fn age_s(&self) -> Option<u64> {
        Some(u64::try_from(self.clock.correct(self.root.now()).sec - self.newest()?.sec).unwrap_or(0))
    }

    /// Sets which earlier backups are kept.
    pub fn set_keep_policy(&self, policy: KeepPolicy) -> Result<()> {
        if !policy.tiers().is_empty() {
            self.format.allow_tiers()?;
        }
        Keep::Chosen(policy).write(&self.parts.dir)?;
        self.format.allow_earlier_backups()
    }

    /// Gives up what was kept for the store's previous owner.
    pub fn end_takeover(&self) -> Result<()> {
        let _chain = self.lock_chain(&Stop::after(REQUEST_TIMEOUT))?;
        self.catch_up(self.read_clock())?;
        if let Some(takeover) = &mut self.history.lock().retention.takeover {
            takeover.is_reversible = false;
            self.is_index_outdated.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Backups {
    /// Makes a backup for an explicit `gc`, after which only those stay that the user has asked for.
    pub(crate) fn make_and_drop_default(&self) -> Result<()> {
        let stop = Stop::after(REQUEST_TIMEOUT);
        self.make_next(&mut *self.lock_chain(&stop)?, &stop, Occasion::Collect)
    }

    /// Expires the earlier backups with content in a store that is to be removed, and returns their number. Returns
    /// `None` instead if the user has asked to keep them.
    pub(crate) fn expire_users_of(&self, store: StoreId) -> Result<Option<usize>> {
        let _chain = self.lock_chain(&Stop::after(REQUEST_TIMEOUT))?;
        // This holds unless the user has set a time, because `Collect` overrides the default.
        let may_expire = self.keep(Occasion::Collect) == Keep::NEWEST;
        let mut history = self.history.lock();
        let there = history.retired.iter().filter(|(id, _)| **id > BlobId::BEFORE_CONTENT && id.store() == store);
        let users = there.filter_map(|(id, object)| history.retention.last_to_need(*id, object.last_backup));
        let Some(last) = users.map(|backup| backup.number).max() else { return Ok(Some(0)) };
        if !may_expire {
            return Ok(None);
        }
        self.is_index_outdated.store(true, Ordering::Relaxed);
        Ok(Some(history.retention.backups.extract_if(.., |backup| backup.number <= last).count()))
    }

    /// Calls `claim`, and from then on keeps all that the other side had stored. New blobs begin at `first_id`.
    pub(crate) fn take_over(&self, first_id: u64, claim: &dyn Fn() -> Result<()>) -> Result<()> {
        // The backup in progress waits for uploads that only the claim can allow.
        let mut chain = self.take_chain()?;
        // The other side may have stored backups of its own, so the next one is full.
        *chain = Chain::default();
        self.raise_format()?;
        let inherit = || {
            let listing = Listing::read_if_intact(&self.parts.repository)?;
            let next_ids = NextIds { blob: first_id, copy: self.parts.repository.next_copy()? };
            let history = History::after_takeover(listing.as_ref(), next_ids, self.read_clock());
            history.save(&self.parts.dir)?;
            self.save_findings(&history.findings);
            let path = Layout::of(&self.parts.dir).last_backup;
            record_last_number(&path, history.head.max(last_number(&path)?))?;
            *self.history.lock() = history;
            Result::Ok(())
        };
        // This precedes the claim, so that a crash cannot leave an owner whose history lacks the other side's backups.
        inherit()?;
        // A claim that fails may have taken some of the stores, so the rest runs in either case.
        let claimed = claim();
        self.is_newest.store(true, Ordering::Relaxed);
        self.is_outdated.store(false, Ordering::Relaxed);
        if let Some(zones) = self.shared() {
            zones.forget_listing();
        }
        *self.checked.lock() = None;
        // The other side could store another backup until it was fenced.
        let inherited = inherit();
        claimed?;
        inherited
    }

    /// Says why no backup expires, or that a clock is wrong.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let unreadable = self.setting().err().map(|error| {
            format!("no backup expires, because {error}: use `nexus-fuse store set STORE --keep-backups TIME`")
        });
        unreadable.into_iter().chain(self.clock.warning()).collect()
    }

    fn setting(&self) -> std::io::Result<Keep> {
        match Keep::read(&self.parts.dir)? {
            Some(keep) => Ok(keep),
            None if self.format.allows_earlier_backups() => {
                Err(std::io::Error::other(format!("{KEEP_FILE} is missing")))
            }
            None => Ok(Keep::NEWEST),
        }
    }

    /// The setting that applies on this occasion.
    pub(super) fn keep(&self, occasion: Occasion) -> Keep {
        match self.setting() {
            Ok(Keep::Default) if occasion == Occasion::Collect => Keep::NEWEST,
            Ok(keep) => keep,
            // No backup expires while the setting cannot be read, since it may ask for any time.
            Err(_) => Keep::Chosen(KeepPolicy::all_for(u32::MAX.into())),
        }
    }

    /// Raises the volume's format to lock out earlier releases, which would delete all but the newest backup.
    pub(super) fn raise_format(&self) -> Result<()> {
        // The setting is written first, because in the newer format a missing file stops all expiry.
        if self.keep(Occasion::Regular) == Keep::NEWEST {
            Keep::NEWEST.write(&self.parts.dir)?;
        }
        self.format.allow_earlier_backups()
    }

    pub(super) fn read_clock(&self) -> Moment {
        self.clock.read(self.root.now(), &*self.parts.store.client)
    }

    pub(super) fn elapsed_ms(&self) -> u64 {
        self.clock.estimate().unwrap_or_default().elapsed_ms
    }

    /// Adds the backups that only the store knows of to the history, unless that has been done.
    pub(super) fn catch_up(&self, now: Moment) -> Result<()> {
        let head = match &*self.history.lock() {
            History { is_current: true, .. } => return Ok(()),
            history => history.head,
        };
        let mut listing = None;
        let mut next_ids = NextIds { blob: self.first_blob, copy: 0 };
        // Each number is recorded before its backup is stored, so this tells without a request whether the history may
        // be behind the store.
        if head < last_number(&Layout::of(&self.parts.dir).last_backup)? {
            listing = Listing::read_if_intact(&self.parts.repository)?;
            next_ids.copy = self.parts.repository.next_copy()?;
        }
        self.history.lock().catch_up(listing.as_ref(), next_ids, now);
        Ok(())
    }

    /// Whether the store lists backups that have expired. Only another backup can say so.
    pub(super) fn lists_expired_backups(&self, occasion: Occasion) -> bool {
        let keep = self.keep(occasion);
        let history = self.history.lock();
        self.is_index_outdated.load(Ordering::Relaxed)
            || history.plan(None, &keep, self.elapsed_ms()) != history.retention
    }

    /// The size of the objects that have lost their records, but that no backup has retired yet.
    pub(crate) fn unretired_bytes(&self) -> u64 {
        self.lengths_of_new(&self.content.retained()).values().sum()
    }

    /// Whether any content has died since the last backup was made.
    pub(super) fn has_new_garbage(&self) -> bool {
        let unused = self.not_needed_by_zones(self.content.retained());
        let history = self.history.lock();
        unused.iter().any(|id| !history.retired.contains_key(id))
    }

    /// Retires the `dead` blobs, saves the history, and deletes what no kept backup needs.
    ///
    /// The newest backup must refer to none of `dead`. If it has held a zone back, that cannot be known: pass `None`, and
    /// only expired backups are deleted.
    pub(super) fn release(&self, dead: Option<BTreeSet<BlobId>>) -> Result<()> {
        let Some(dead) = dead else { return self.delete_unneeded(BTreeSet::new()) };
        let mut unused = self.not_needed_by_zones(dead);
        unused.extend(self.shared().iter().flat_map(|zones| zones.unused_copies()).map(BlobId));
        let lengths = self.lengths_of_new(&unused);
        let unneeded = self.history.lock().retire(&unused, &lengths);
        self.delete_unneeded(unneeded)
    }

    /// Saves the history after a note, and deletes what no kept backup needs. A note has no new state, so only objects
    /// that are already retired can go.
    pub(super) fn release_expired(&self) -> Result<()> {
        let retired = self.history.lock().retired.keys().copied().collect();
        // A zone may have come to need a retired blob or copy again.
        let mut unused = self.not_needed_by_zones(retired);
        let unused_copies = self.shared().map(|zones| zones.unused_copies()).unwrap_or_default();
        unused.retain(|id| *id > BlobId::BEFORE_CONTENT || unused_copies.contains(&id.0));
        let unneeded = self.history.lock().retire(&unused, &BTreeMap::new());
        self.delete_unneeded(unneeded)
    }

    fn delete_unneeded(&self, mut unneeded: BTreeSet<BlobId>) -> Result<()> {
        let repository = &self.parts.repository;
        let mut history = self.history.lock();
        history.is_last_transient = false;
        history.moment = self.clock.estimate();
        // The history is saved before anything is deleted because of it.
        if self.format.allows_earlier_backups() {
            history.save(&self.parts.dir)?;
        }
        let retention = history.retention.clone();
        drop(history);
        let content = unneeded.split_off(&BlobId::BEFORE_CONTENT);
        let copies = unneeded;
        self.content.release_retained(content);
        if let Some(zones) = self.shared() {
            zones.delete_copies(repository, &Vec::from_iter(copies.iter().map(|id| id.0)));
        }
        // A listing can be expensive, so it waits until a whole chain has expired.
        let chains: BTreeSet<u64> = retention.backups.iter().map(|backup| backup.chain_start).collect();
        let mut swept = self.swept_chains.lock();
        if swept.as_ref() != Some(&chains) && repository.delete_unless(&|number| retention.needs_backup(number)) {
            *swept = Some(chains);
        }
        Ok(())
    }

    /// The lengths of those objects that are not retired yet, as far as they can be told.
    fn lengths_of_new(&self, unused: &BTreeSet<BlobId>) -> BTreeMap<BlobId, u64> {
        let mut lengths = BTreeMap::new();
        for id in unused.iter().filter(|id| !self.history.lock().retired.contains_key(id)) {
            let len = match *id <= BlobId::BEFORE_CONTENT {
                true => self.parts.repository.size(id.0),
                false => checksum_transfer::blob_len(&self.content, *id),
            };
            lengths.insert(*id, len.unwrap_or(0));
        }
        lengths
    }

    /// Those of `blobs` that no kept backup of a zone needs.
    fn not_needed_by_zones(&self, blobs: BTreeSet<BlobId>) -> BTreeSet<BlobId> {
        match self.shared() {
            Some(zones) => &blobs - &zones.kept_blobs(),
            None => blobs,
        }
    }
}
