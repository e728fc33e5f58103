//! [`History`]: a volume's record of its kept backups, and of the objects that only they need.
//!
//! The record is saved before anything is deleted because of it. If it is lost or behind, it is rebuilt from the index
//! in the store, and then errs on the side of keeping objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use nexus_kernel::util::state_file;
use nexus_kernel::{BlobId, Result};
use serde::{Deserialize, Serialize};

use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::clock::Moment;
use crate::volume::backup::index::{decode_hashed, encode_hashed};
use crate::volume::backup::listing::Listing;
use crate::volume::backup::retention::{Kept, NextIds, Retention, Retired, Takeover};

/// The file with the record.
pub const FILE: &str = "backup.history";
/// The file with the setting: `default`, or a number of seconds.
pub const KEEP_FILE: &str = "backup.keep";
const DEFAULT_TIME: Duration = Duration::from_secs(24 * 3600);
/// The default keeps at least this many bytes of earlier backups.
const MIN_CAP_BYTES: u64 = 10 << 30;
/// Every backup lists the kept ones, so they are thinned beyond this number.
const MAX_BACKUPS: usize = 2000;

/// How long earlier backups stay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keep {
    /// A day, within a cap in bytes, and until an explicit `gc`.
    Default,
    /// The time that the user has set.
    For(Duration),
}

impl Keep {
    /// Only the newest backup, as in a volume of an earlier release.
    pub const NEWEST: Keep = Keep::For(Duration::ZERO);

    pub fn read(data: &Path) -> std::io::Result<Option<Keep>> {
        state_file::read(&data.join(KEEP_FILE), |bytes| match String::from_utf8_lossy(bytes).strip_suffix('\n') {
            Some("default") => Ok(Keep::Default),
            line => line.unwrap_or_default().parse().map(|seconds| Keep::For(Duration::from_secs(seconds))),
        })
    }

    pub fn write(self, data: &Path) -> Result<()> {
        let text = match self {
            Keep::Default => "default\n".to_owned(),
            Keep::For(time) => format!("{}\n", time.as_secs()),
        };
        write_atomically(&data.join(KEEP_FILE), text.as_bytes())
    }

    pub fn time(self) -> Duration {
        match self {
            Keep::Default => DEFAULT_TIME,
            Keep::For(time) => time,
        }
    }
}

/// The kept backups of a volume.
#[derive(Default, Serialize, Deserialize)]
pub struct History {
    pub retention: Retention,
    pub retired: BTreeMap<BlobId, Retired>,
    /// The number of the newest backup, which has no entry if it only records an expiry.
    pub head: u64,
    /// When it was saved.
    pub moment: Option<Moment>,
    /// Whether it has been compared with the store.
    #[serde(skip)]
    pub is_current: bool,
    /// Whether the newest entry was made for an fsync, so that the next one replaces it.
    #[serde(skip)]
    pub is_last_transient: bool,
    /// The last backup of this process that has a blob. For one that the volume's own zone still has, it is outdated.
    #[serde(skip)]
    last_seen: BTreeMap<BlobId, u64>,
    /// The last backup whose blobs this process does not know.
    #[serde(skip)]
    last_unknown: u64,
}

impl History {
    pub fn load(data: &Path) -> History {
        match state_file::read(&data.join(FILE), decode_hashed) {
            Ok(saved) => saved.unwrap_or_default(),
            Err(error) => {
                tracing::warn!("{error}; rebuilding it from the store");
                History::default()
            }
        }
    }

    pub fn save(&self, data: &Path) -> Result<()> {
        write_atomically(&data.join(FILE), &encode_hashed(self)?)
    }

    /// The record of a new owner, which keeps all that the store has.
    pub fn after_takeover(listing: Option<&Listing>, next_ids: NextIds, now: Moment) -> History {
        let mut history = History { moment: Some(now), ..History::default() };
        history.catch_up(listing, next_ids, now);
        history.begin_takeover(next_ids, now);
        history
    }

    fn begin_takeover(&mut self, next_ids: NextIds, now: Moment) {
        let takeover = Takeover { elapsed_ms: now.elapsed_ms, last_backup: self.head, next_ids, is_reversible: true };
        self.retention.takeover = Some(takeover);
    }

    /// Adds the backups that the store lists and the record lacks.
    pub fn catch_up(&mut self, listing: Option<&Listing>, next_ids: NextIds, now: Moment) {
        if let Some(listing) = listing {
            let chain_start = self.chain_start();
            for listed in listing.backups.iter().filter(|listed| listed.number > self.head) {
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
    pub fn chain_start(&self) -> u64 {
        self.retention.backups.last().map_or(0, |last| last.chain_start)
    }

    /// What stays once the next backup is stored. That has no entry if its state is unchanged.
    pub fn plan(&self, next: Option<Kept>, keep: Keep, elapsed_ms: u64) -> Retention {
        let mut retention = self.retention.clone();
        if let Some(mut next) = next {
            if self.is_last_transient
                && next.is_complete
                && let Some(replaced) = retention.backups.pop()
                && replaced.chain_start == next.chain_start
            {
                next.stored_bytes += replaced.stored_bytes;
            }
            retention.push(next, elapsed_ms);
        }
        retention.expire(keep.time(), elapsed_ms);
        if keep == Keep::Default {
            retention.cap_bytes(MIN_CAP_BYTES, &self.retired);
        }
        retention.thin(MAX_BACKUPS, elapsed_ms);
        retention
    }

    /// Records a stored backup. The volume's own zone has lost the blobs `died` since the previous one. `blobs` are those
    /// that it has changed, and all of the other zones'. They are unknown if it has left a zone as an earlier one has it.
    pub fn record(
        &mut self,
        number: u64,
        retention: Retention,
        died: &BTreeSet<BlobId>,
        blobs: Option<&BTreeSet<BlobId>>,
    ) {
        let oldest = retention.backups.first().map_or(0, |oldest| oldest.number);
        let has_expired = self.retention.backups.first().is_some_and(|before| before.number < oldest);
        self.last_seen.extend(died.iter().map(|blob| (*blob, self.head)));
        self.retention = retention;
        self.head = number;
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
    pub fn retire(&mut self, unused: &BTreeSet<BlobId>, lengths: &BTreeMap<BlobId, u64>) -> BTreeSet<BlobId> {
        let before_newest = self.retention.backups.last().map_or(0, |last| last.number.saturating_sub(1));
        for id in unused {
            let seen = if *id <= BlobId::BEFORE_CONTENT { Some(self.head) } else { self.last_seen.remove(id) };
            let last_backup = seen.unwrap_or(0).max(self.last_unknown).min(before_newest);
            self.retired.entry(*id).or_insert(Retired { last_backup, len: lengths.get(id).copied().unwrap_or(0) });
        }
        self.retired.retain(|id, object| self.retention.needs_object(*id, object.last_backup));
        unused.iter().filter(|id| !self.retired.contains_key(id)).copied().collect()
    }
}
