//! [`BackupView`]: a volume that only shows one backup, for `mount --from`.
//!
//! Its data directory is temporary, and has the backup's metadata and a cache. It claims no store, starts no background
//! work and contacts no member. The store's owner does not know of it, so the backup can expire while it is mounted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nexus_content::{OthersContent, SegmentStore};
use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::{RedbMetastore, RedbOptions};
use nexus_kernel::model::{Blob, BlobSlice, Extent, decode, keys};
use nexus_kernel::ports::content::{ContentSync, Staged, WriteHint};
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::query::scan::{BlobExtent, blob_extents, pages};
use nexus_kernel::util::state_file;
use nexus_kernel::{BlobId, ContentStore, Error, Ino, NexusFs, Result, SystemClock, Table, Zone};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::affected::HISTORY;
use super::backup::flaw::Flaw;
use super::backup::listing::{ListedBackup, Listing};
use super::backup::lost_files::{mount_points, paths_of};
use super::backup::repository::{BackupRepository, is_damage};
use super::check::{CheckReport, MAX_FINDINGS};
use super::data_dir::Layout;
use super::engine::Engine;
use super::health::{Condition, ConditionKind};
#[cfg(feature = "cluster")]
use super::zones::backup::{copy_reader::LazyCopyReader, kept::damaged_kept_backups};

/// The least time between two listings that look for the cause of failed reads.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(10);
/// The size of the reads of a deep check.
const READ_BYTES: u64 = 4 << 20;
/// The cache of each zone's metadata.
const ZONE_CACHE_BYTES: usize = 8 << 20;

/// The backup that a mount shows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShownBackup {
    /// Its store.
    pub url: String,
    /// Its number and time.
    pub backup: ListedBackup,
}

/// The file that makes a data directory that of a view.
#[derive(Serialize, Deserialize)]
pub(super) struct ViewRecord {
    pub shown: ShownBackup,
    /// The metastores of the zones in a volume's backup.
    pub zones: Vec<PathBuf>,
}

/// The content of the backup, and what has gone wrong with it.
pub(super) struct BackupView {
    pub record: ViewRecord,
    content: Arc<SegmentStore>,
    repository: BackupRepository,
    #[cfg(feature = "cluster")]
    copies: Mutex<LazyCopyReader>,
    /// When a failed read was last looked into.
    diagnosed: Mutex<Option<Instant>>,
    has_expired: AtomicBool,
}

impl BackupView {
    pub(super) fn open(data: &Path, content: Arc<SegmentStore>, repository: BackupRepository) -> Result<BackupView> {
        let record = state_file::read(&Layout::of(data).view(), |bytes| decode("view of a backup", bytes));
        Ok(BackupView {
            record: record.map_err(|error| Error::from_io("open a backup", &error))?.ok_or(Error::NotFound)?,
            content,
            #[cfg(feature = "cluster")]
            copies: Mutex::new(LazyCopyReader::new(repository.clone())),
            repository,
            diagnosed: Mutex::default(),
            has_expired: AtomicBool::new(false),
        })
    }

    /// Adds the zones of a volume's backup to the file system.
    pub(super) fn attach_zones(self: &Arc<Self>, fs: &NexusFs) -> Result<()> {
        for path in &self.record.zones {
            let options = RedbOptions { cache_bytes: ZONE_CACHE_BYTES, ..RedbOptions::default() };
            let metastore = Arc::new(RedbMetastore::open(Arc::new(RealDisk::new()), path, options)?);
            let zone = DirectZone::open_or_format(metastore, self.clone(), Arc::new(SystemClock), (0, 0))?;
            fs.router().attach(Arc::new(zone))?;
        }
        Ok(())
    }

    pub(super) fn conditions(&self) -> Vec<Condition> {
        let problem = if self.has_expired.load(Ordering::Relaxed) {
            "this backup has expired since it was mounted, so reads can fail: unmount it, and mount a newer one"
        } else if self.diagnosed.lock().is_some() {
            "content of this backup is missing or damaged in the store: `nexus-fuse fsck --deep` lists the files"
        } else if !self.record.shown.backup.is_complete {
            "this backup lacked content when it was made: `nexus-fuse fsck --deep` lists the files"
        } else {
            return Vec::new();
        };
        vec![Condition::new(ConditionKind::ContentMissing, problem)]
    }

    /// Finds the files whose objects the stores lack. A `deep` check reads all content.
    pub(super) fn check(&self, engine: &Engine, deep: bool) -> Result<CheckReport> {
        let stored = self.content.stored_blobs()?;
        let places = mount_points(engine)?;
        let mut findings = Vec::new();
        let mut inodes = 0;
        let mut verified = BTreeMap::new();
        for (_, zone) in engine.fs.router().zones() {
            let blobs = self.check_blobs(&*zone, &stored, deep.then_some(&mut verified))?;
            let mut damaged = BTreeSet::new();
            pages(&*zone, Table::Extent, 0, u64::MAX, &mut |key, value| {
                let extent: Extent = decode("extent", value)?;
                let is_listed = || stored.get(&extent.blob).is_some_and(|len| *len >= extent.blob_offset + extent.len);
                let is_intact = match extent.blob {
                    BlobId::NONE => true,
                    BlobId::LOST => false,
                    blob if self.is_copied(blob) => self.is_readable(extent)?,
                    // A zone's backup has no record of the objects that were uploaded for it.
                    blob => blobs.get(&blob) == Some(&true) || is_listed() && (!deep || self.is_readable(extent)?),
                };
                if !is_intact {
                    damaged.insert(Ino(keys::parse_pair(key)?.0));
                }
                Ok(ControlFlow::Continue(()))
            })?;
            inodes += zone.usage()?.inodes;
            let place = places.get(&zone.info().id).map_or("", String::as_str);
            for (_, path) in paths_of(&*zone, &damaged)? {
                findings.push(format!("damage: {place}{path} has content that is missing or damaged in the store"));
            }
            if self.lacks_history(&*zone, &blobs, &stored)? {
                findings.push(format!(
                    "damage: snapshots or branches in {place}/ have content that is missing or damaged in the store"
                ));
            }
        }
        #[cfg(feature = "cluster")]
        for name in damaged_kept_backups(engine.path(), &self.repository, &|id| self.is_intact(id, &stored, deep))? {
            findings.push(format!("damage: the kept backup of zone {name} is damaged, or lacks content"));
        }
        if !findings.is_empty() {
            self.diagnose();
        }
        if findings.len() > MAX_FINDINGS {
            let more = findings.split_off(MAX_FINDINGS).len();
            findings.push(format!("damage: {more} more findings"));
        }
        let how = if deep { "read" } else { "listed" };
        Ok(CheckReport { findings, checked: format!("{inodes} files and directories, with their content {how}") })
    }

    /// Says of each of the zone's blobs whether the stores have it. With `verified`, the results so far, it is also read.
    fn check_blobs(
        &self,
        zone: &dyn Zone,
        stored: &BTreeMap<BlobId, u64>,
        mut verified: Option<&mut BTreeMap<BlobId, bool>>,
    ) -> Result<BTreeMap<BlobId, bool>> {
        let mut blobs = BTreeMap::new();
        pages(zone, Table::Blob, 0, u64::MAX, &mut |key, value| {
            blobs.insert(BlobId(keys::parse_one(key)?), decode::<Blob>("blob", value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        blobs.retain(|id, blob| blob.live > 0 && !self.is_copied(*id));
        let mut checked = BTreeMap::new();
        for (id, blob) in blobs {
            let mut is_intact = stored.get(&id).is_some_and(|len| *len >= blob.len);
            if let Some(verified) = verified.as_deref_mut().filter(|_| is_intact) {
                is_intact = verified.get(&id).map_or_else(|| self.is_intact(id, stored, true), |known| Ok(*known))?;
                verified.insert(id, is_intact);
            }
            checked.insert(id, is_intact);
        }
        Ok(checked)
    }

    /// A `deep` check reads the object from its store, whatever the cache has.
    fn is_intact(&self, id: BlobId, stored: &BTreeMap<BlobId, u64>, deep: bool) -> Result<bool> {
        if !stored.contains_key(&id) || !deep {
            return Ok(stored.contains_key(&id));
        }
        self.content.verify_object(id).map(|_| true).or_else(|error| Flaw::of(error).map(|_| false))
    }

    /// Whether snapshots or branches need unreadable bytes of the `blobs` that are not intact.
    fn lacks_history(
        &self,
        zone: &dyn Zone,
        blobs: &BTreeMap<BlobId, bool>,
        stored: &BTreeMap<BlobId, u64>,
    ) -> Result<bool> {
        for (&blob, _) in blobs.iter().filter(|(_, is_intact)| !**is_intact) {
            for BlobExtent { ino, blob_offset, len, .. } in blob_extents(zone, blob, usize::MAX)?.0 {
                let is_listed = stored.get(&blob).is_some_and(|stored| *stored >= blob_offset + len);
                if ino == HISTORY && !(is_listed && self.is_readable(Extent { len, blob, blob_offset })?) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn is_readable(&self, extent: Extent) -> Result<bool> {
        for skip in (0..extent.len).step_by(READ_BYTES as usize) {
            let mut bytes = vec![0; READ_BYTES.min(extent.len - skip) as usize];
            match self.read(extent.blob, extent.blob_offset + skip, &mut bytes) {
                Err(error) if is_damage(&error) => return Ok(false),
                read => read?,
            }
        }
        Ok(true)
    }

    /// Whether another member of a zone wrote a blob, so that the store has only copies of its parts.
    fn is_copied(&self, blob: BlobId) -> bool {
        blob.origin().0 != self.content.config().writer
    }

    /// Finds out whether content is missing because the backup has expired.
    fn diagnose(&self) {
        {
            let mut diagnosed = self.diagnosed.lock();
            if diagnosed.is_some_and(|at| at.elapsed() < DIAGNOSIS_INTERVAL) {
                return;
            }
            *diagnosed = Some(Instant::now());
        }
        if let Ok(listing) = Listing::read(&self.repository) {
            let mut backups = listing.into_iter().flat_map(|listing| listing.backups);
            let is_listed = backups.any(|backup| backup.number == self.record.shown.backup.number);
            self.has_expired.store(!is_listed, Ordering::Relaxed);
        }
    }

    fn fetch(&self, blob: BlobId, offset: u64, out: &mut [u8]) -> Result<()> {
        #[cfg(feature = "cluster")]
        if self.is_copied(blob) {
            return self.copies.lock().read(blob, offset, out);
        }
        self.content.read(blob, offset, out)
    }
}

/// What other members wrote to a zone in a volume's backup. It is read from the store each time.
pub(super) struct UncachedCopies;

impl OthersContent for UncachedCopies {
    fn has(&mut self, _: BlobId, _: Range<u64>) -> Result<u64> {
        Ok(0)
    }

    fn keep(&self, ranges: Vec<(BlobId, Range<u64>)>) -> Result<()> {
        let why = "a volume's backup does not cache what other members wrote to a zone: copy those files instead";
        if ranges.is_empty() { Ok(()) } else { Err(Error::Io(why.to_owned())) }
    }
}

impl ContentSync for BackupView {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, _: &BlobSlice) -> Result<bool> {
        Err(Error::NotSupported)
    }
}

impl ContentStore for BackupView {
    fn write(&self, _: WriteHint, _: &[u8]) -> Result<Staged> {
        Err(Error::ReadOnly)
    }

    fn read(&self, blob: BlobId, offset: u64, out: &mut [u8]) -> Result<()> {
        match self.fetch(blob, offset, out) {
            Ok(()) => Ok(()),
            Err(error @ (Error::Unavailable(_) | Error::Interrupted)) if !self.is_copied(blob) => Err(error),
            Err(error) => {
                self.diagnose();
                // `NotFound` would make the file system look for a newer extent.
                Err(Error::Io(format!("cannot read blob {:016x} of the backup: {error}", blob.0)))
            }
        }
    }

    fn is_remote(&self, blob: BlobId) -> bool {
        !self.is_copied(blob) && self.content.is_remote(blob)
    }

    fn is_cached(&self, blob: BlobId, range: Range<u64>) -> bool {
        !self.is_copied(blob) && self.content.is_cached(blob, range)
    }

    fn prefetch(&self, blob: BlobId, range: Range<u64>) -> bool {
        self.is_copied(blob) || self.content.prefetch(blob, range)
    }

    fn prefetch_window(&self, blob: BlobId) -> u64 {
        self.content.prefetch_window(blob)
    }

    fn closed(&self, _: Ino) {}

    fn note_fragmented(&self, _: Ino, _: Range<u64>) {}

    fn check_space(&self, _: u64) -> Result<()> {
        Err(Error::ReadOnly)
    }

    fn space(&self) -> Result<DiskSpace> {
        self.content.space()
    }
}
