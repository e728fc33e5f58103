//! How an open volume is: what `status` tells of its zones, its content and its disk.

mod health;

use std::ops::ControlFlow;
use std::time::Duration;

use nexus_kernel::disk::DiskSpace;
use nexus_kernel::metastore::Table;
use nexus_kernel::model::{Blob, BlobState, Usage, ZoneInfo, decode};
use nexus_kernel::scan::find_blob;
use nexus_kernel::zone::ZoneStats;
use nexus_kernel::{BlobId, ContentStore, Zone, ZoneIndex};

use crate::backup::Backups;
use crate::boot::Volume;
use crate::stores::DEFAULT_STORE;
use crate::zones::ZoneReport;

pub use health::{Condition, ConditionKind, Severity, problems};

/// How long the next backup of the metadata waits for a store before that is told, and before it is a problem: much that
/// is written in a hurry may take a while to get there.
const SLOW: Duration = Duration::from_secs(60);
const LATE: Duration = Duration::from_secs(24 * 3600);

/// How a volume is.
#[derive(Clone, Debug, Default)]
pub struct VolumeState {
    /// Its zones.
    pub zones: Vec<ZoneState>,
    /// Its content.
    pub content: ContentState,
    /// The disk below.
    pub space: DiskSpace,
    /// The messages of the conditions that are errors.
    pub problems: Vec<String>,
    /// Everything that is wrong. Covers the members of zones only after [`Volume::probe_members`].
    pub conditions: Vec<Condition>,
    /// The replicated zones, as the conditions saw them.
    pub zone_reports: Vec<ZoneReport>,
}

/// How a zone is.
#[derive(Clone, Debug)]
pub struct ZoneState {
    /// Its place in the mount table.
    pub index: ZoneIndex,
    /// What never changes.
    pub info: ZoneInfo,
    /// What it holds.
    pub usage: Usage,
    /// Its log and metastore.
    pub stats: ZoneStats,
}

/// What content takes on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContentState {
    /// Segments that are not sealed yet.
    pub segments: u64,
    /// Bytes that they take.
    pub segment_bytes: u64,
    /// Sealed blobs.
    pub blobs: u64,
    /// Bytes in them.
    pub blob_bytes: u64,
    /// Bytes of both that files refer to.
    pub live_bytes: u64,
}

impl Volume {
    /// How it is, without waiting for anything slow.
    pub fn state(&self) -> VolumeState {
        use ConditionKind::{ContentMissing, DiskError, DiskFull};
        let (zone_reports, conditions) = self.zone_health();
        let mut state = VolumeState { zone_reports, conditions, ..VolumeState::default() };
        let mut errors = Vec::new();
        for (index, zone) in self.fs.router().zones() {
            match zone.usage().and_then(|usage| Ok((usage, zone.stats()?))) {
                Ok((usage, stats)) => state.zones.push(ZoneState { index, info: zone.info(), usage, stats }),
                Err(error) => errors.push(format!("zone {index}: {error}")),
            }
            if let Err(error) = count_content(&*zone, &mut state.content) {
                errors.push(format!("content of zone {index}: {error}"));
            }
        }
        if let Err(error) = self.log.check() {
            errors.push(format!("log: {error}"));
        }
        match self.content.space() {
            Ok(space) => state.space = space,
            Err(error) => errors.push(format!("content: {error}")),
        }
        state.conditions.extend(errors.into_iter().map(|error| Condition::new(DiskError, error)));
        let missing = [self.missing_problem(), self.never_sent_problem(), self.damage_problem()];
        state.conditions.extend(missing.into_iter().flatten().map(|problem| Condition::new(ContentMissing, problem)));
        if self.content.check_space(1).is_err() {
            let problem = "the disk below is full, so writes are refused until there is space";
            state.conditions.push(Condition::new(DiskFull, problem));
        }
        state.conditions.extend(self.store_conditions());
        state.problems = problems(&state.conditions);
        state
    }

    fn store_conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        let backup = self.backups().and_then(Backups::problem).map(str::to_owned).or_else(|| {
            let why = self.backups()?.failure()?;
            Some(format!("the metadata could not be backed up, which is retried: {why}"))
        });
        conditions.extend(backup.map(|why| Condition::new(ConditionKind::BackupFailing, why).of_store(DEFAULT_STORE)));
        if let Some(store) = self.late_store(LATE) {
            let meanwhile = match store == DEFAULT_STORE {
                true => "the metadata is not backed up, and what was deleted takes up space in every store",
                false => "that is lost if this disk is",
            };
            let message = format!(
                "store {store} has not taken all that was written for it since yesterday: until it has, {meanwhile}"
            );
            conditions.push(Condition::new(ConditionKind::StoreBehind, message).of_store(&store));
        } else if let Some(store) = self.slow_store() {
            let message = format!("content has waited more than a minute for store {store}, and is only on this disk");
            conditions.push(Condition::new(ConditionKind::StoreBehind, message).of_store(&store).warning());
        }
        let others = self.stores();
        let stores = others.iter().map(|other| (other.store.name.as_str(), other.traffic));
        for (name, traffic) in stores.chain(self.traffic().map(|traffic| (DEFAULT_STORE, traffic))) {
            if traffic.is_taken_over {
                let message = format!(
                    "store {name} was taken over by another copy of this volume: nothing more gets there from here. \
                     Unmount it; if the other is gone for good, `nexus-fuse restore` brings back the newest backup"
                );
                conditions.push(Condition::new(ConditionKind::StoreFenced, message).of_store(name));
            }
        }
        conditions
    }

    /// The store that backups of the metadata lack content of: the next one waits for the volume's own store, and is made
    /// without what others have not taken.
    pub fn slow_store(&self) -> Option<String> {
        self.late_store(SLOW)
    }

    /// What is said of content that a backup was made without, while files have any of it.
    fn never_sent_problem(&self) -> Option<String> {
        let has_files =
            |id: &BlobId| find_blob(&*self.root, *id).is_ok_and(|blob| blob.is_some_and(|blob| blob.live > 0));
        let missing = self.content.never_sent().into_iter().filter(has_files).collect::<Vec<_>>();
        let store = self.stores.lock().name(missing.first()?.store())?.to_owned();
        Some(format!(
            "store {store} lacks content that was not sent before the volume was lost, and reading it fails: unmount, and \
             `nexus-fuse fsck --repair` tells which files it is of"
        ))
    }

    fn late_store(&self, longer: Duration) -> Option<String> {
        let store = *self.backups()?.late(longer).first()?;
        self.stores.lock().name(store).map(str::to_owned)
    }
}

/// Adds a zone's blobs to `content`.
fn count_content(zone: &dyn Zone, content: &mut ContentState) -> nexus_kernel::Result<()> {
    zone.read(&mut |state| {
        state.try_scan(Table::Blob, &[], &[0xff; 9], &mut |_, value| {
            let blob: Blob = decode("blob", value)?;
            let (count, bytes) = match blob.state {
                BlobState::Open => (&mut content.segments, &mut content.segment_bytes),
                BlobState::Sealed => (&mut content.blobs, &mut content.blob_bytes),
            };
            *count += 1;
            *bytes = bytes.saturating_add(blob.len);
            content.live_bytes = content.live_bytes.saturating_add(blob.live);
            Ok(ControlFlow::Continue(()))
        })
    })
}
