//! [`RedbZones`]: the metastore files of a volume's replicated zones.

use std::collections::HashMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::{MemoryMetastore, RedbMetastore, RedbOptions, SharedReserve};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::ports::metastore::Table;
use nexus_kernel::query::scan::pages;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::{Ino, Metastore, Result as KernelResult, Zone, ZoneIndex};
use nexus_zone::cluster::node::ZoneMetastores;
use nexus_zone::cluster::raft::Metastores;
use parking_lot::Mutex;

/// The page cache of a zone that is opened after many others. Linux caches the rest of its file.
const MIN_CACHE_BYTES: usize = 128 << 10;

/// The metastores that are in use, by zone and generation. A zone that is reopened while readers still use its
/// metastore gets the same instance.
type OpenMetastores = HashMap<(ZoneIndex, u64), Weak<dyn Metastore>>;

/// The metastores of zones, as files named `zone-<index>-<generation>.redb`. Installing a Raft snapshot creates a new
/// generation, and `zone-<index>.current` names the current one.
pub(crate) struct RedbZones {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    cache_bytes: usize,
    open: Arc<Mutex<OpenMetastores>>,
    reserve: Arc<OnceLock<SharedReserve>>,
}

impl RedbZones {
    /// Keeps the metastores in `dir`, the first with a page cache of `cache_bytes`.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, cache_bytes: u64) -> RedbZones {
        let cache_bytes = usize::try_from(cache_bytes).unwrap_or(usize::MAX);
        RedbZones { disk, dir, cache_bytes, open: Arc::default(), reserve: Arc::default() }
    }

    fn slot(&self, index: ZoneIndex) -> Slot {
        let RedbZones { disk, dir, cache_bytes, open, reserve } = self;
        Slot {
            disk: disk.clone(),
            dir: dir.clone(),
            cache_bytes: *cache_bytes,
            open: open.clone(),
            reserve: reserve.clone(),
            index,
        }
    }
}

/// The metastore files of one zone.
struct Slot {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    cache_bytes: usize,
    open: Arc<Mutex<OpenMetastores>>,
    reserve: Arc<OnceLock<SharedReserve>>,
    index: ZoneIndex,
}

impl Slot {
    fn current_path(&self) -> PathBuf {
        self.dir.join(format!("zone-{}.current", self.index))
    }

    fn path(&self, generation: u64) -> PathBuf {
        self.dir.join(format!("zone-{}-{generation}.redb", self.index))
    }

    fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> nexus_kernel::Error {
        let what = format!("write {}", path.display());
        move |error| nexus_kernel::Error::from_io(what, &error)
    }

    fn generation(&self) -> KernelResult<u64> {
        let path = self.current_path();
        match fs::read_to_string(&path) {
            Ok(text) => text
                .trim()
                .parse()
                .map_err(|_| nexus_kernel::Error::Corrupt(format!("{} does not contain a number", path.display()))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(nexus_kernel::Error::from_io(format_args!("read {}", path.display()), &error)),
        }
    }

    /// Generations that have a file.
    fn generations(&self) -> KernelResult<Vec<u64>> {
        let names = match self.disk.list(&self.dir) {
            Err(nexus_kernel::Error::NotFound) => return Ok(Vec::new()),
            other => other?,
        };
        let prefix = format!("zone-{}-", self.index);
        let generation = |name: &str| name.strip_prefix(&prefix)?.strip_suffix(".redb")?.parse().ok();
        Ok(names.iter().filter_map(|(name, _)| generation(name)).collect())
    }

    fn open(&self, open: &mut OpenMetastores, generation: u64) -> KernelResult<Arc<dyn Metastore>> {
        if let Some(metastore) = open.get(&(self.index, generation)).and_then(Weak::upgrade) {
            return Ok(metastore);
        }
        self.disk.create_dir_all(&self.dir)?;
        open.retain(|_, other| other.strong_count() > 0);
        let earlier = open.keys().filter(|(index, _)| *index < self.index).count();
        let cache_bytes = page_cache_bytes(self.cache_bytes, earlier);
        let options = RedbOptions { cache_bytes, reserve_bytes: 0, ..RedbOptions::default() };
        let reserve = self.reserve.get_or_init(|| self.open_reserve()).clone();
        let metastore = RedbMetastore::open_or_create(self.disk.clone(), &self.path(generation), options)?;
        let metastore: Arc<dyn Metastore> = Arc::new(metastore.with_reserve(reserve));
        open.insert((self.index, generation), Arc::downgrade(&metastore));
        Ok(metastore)
    }

    /// Opens the reserve of all zones. Releases up to 0.2.0 made one for each generation of each zone, and removed none.
    fn open_reserve(&self) -> SharedReserve {
        for (name, _) in self.disk.list(&self.dir).unwrap_or_default() {
            if name.starts_with("zone-")
                && name.ends_with(".redb.reserve")
                && let Err(error) = self.disk.remove(&self.dir.join(&name))
            {
                tracing::warn!("cannot remove the unused file {name} from {}: {error}", self.dir.display());
            }
        }
        SharedReserve::open(self.disk.clone(), &self.dir.join("shared"), RedbOptions::default().reserve_bytes)
    }

    fn remove(&self, open: &mut OpenMetastores, generation: u64) -> KernelResult<()> {
        open.remove(&(self.index, generation));
        match self.disk.remove(&self.path(generation)) {
            Err(nexus_kernel::Error::NotFound) => Ok(()),
            other => other,
        }
    }
}

/// The page cache of a zone that follows `earlier` others. redb can neither share nor resize a cache, so each zone gets
/// three quarters of the one before, and all together four times the first.
fn page_cache_bytes(first_bytes: usize, earlier: usize) -> usize {
    (0..earlier).fold(first_bytes, |bytes, _| bytes / 4 * 3).max(MIN_CACHE_BYTES)
}

impl Metastores for Slot {
    fn stage(&self) -> KernelResult<Arc<dyn Metastore>> {
        let mut open = self.open.lock();
        let current = self.generation()?;
        let mut next = current + 1;
        for generation in self.generations()?.into_iter().filter(|generation| *generation != current) {
            let in_use = open.get(&(self.index, generation)).is_some_and(|other| other.strong_count() > 0);
            if in_use {
                next = next.max(generation + 1);
            } else {
                self.remove(&mut open, generation)?;
            }
        }
        self.open(&mut open, next)
    }

    fn promote(&self, staged: &Arc<dyn Metastore>) -> KernelResult<()> {
        let mut open = self.open.lock();
        let is_staged = |other: &Weak<dyn Metastore>| other.upgrade().is_some_and(|other| Arc::ptr_eq(&other, staged));
        let found = open.iter().find(|((index, _), other)| *index == self.index && is_staged(other));
        let next = found.map(|((_, generation), _)| *generation).ok_or(nexus_kernel::Error::Invalid)?;
        let (old, path) = (self.generation()?, self.current_path());
        if next == old {
            return Ok(());
        }
        let text = format!("{next}\n");
        AtomicFile::new(&path).write(text.as_bytes(), SyncScope::Content).map_err(Self::failed(&path))?;
        self.disk.sync_dir(&self.dir)?;
        self.remove(&mut open, old)
    }
}

impl ZoneMetastores for RedbZones {
    fn open(&self, index: ZoneIndex) -> KernelResult<(Arc<dyn Metastore>, Arc<dyn Metastores>)> {
        let slot = self.slot(index);
        let metastore = slot.open(&mut self.open.lock(), slot.generation()?)?;
        Ok((metastore, Arc::new(slot)))
    }

    fn remove(&self, index: ZoneIndex) -> KernelResult<()> {
        let slot = self.slot(index);
        for generation in slot.generations()? {
            slot.remove(&mut self.open.lock(), generation)?;
        }
        match fs::remove_file(slot.current_path()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(Self::remove_failed(&error)),
            _ => Ok(()),
        }
    }

    fn exists(&self, index: ZoneIndex) -> KernelResult<bool> {
        Ok(!self.slot(index).generations()?.is_empty())
    }
}

impl RedbZones {
    /// Opens a zone's metastore read-only. A zone that was never flushed gets an empty one. With `deep`, the page
    /// checksums are verified first.
    pub(super) fn open_to_check(&self, index: ZoneIndex, deep: bool) -> KernelResult<Arc<dyn Metastore>> {
        let slot = self.slot(index);
        let path = slot.path(slot.generation()?);
        if !path.exists() {
            return Ok(Arc::new(MemoryMetastore::new()));
        }
        if deep {
            RedbMetastore::check_integrity(&RealDisk::new(), &path)?;
        }
        let options = RedbOptions { cache_bytes: self.cache_bytes, ..RedbOptions::default() };
        Ok(Arc::new(RedbMetastore::open_read_only(self.disk.clone(), &path, options)?))
    }

    fn remove_failed(error: &std::io::Error) -> nexus_kernel::Error {
        nexus_kernel::Error::from_io("remove a zone's metastore", error)
    }
}

/// All inodes of a zone except its root.
pub(super) fn inodes_below_root(zone: &dyn Zone) -> KernelResult<Vec<Ino>> {
    let mut found = Vec::new();
    pages(zone, Table::Inode, 0, u64::MAX, &mut |key, _| {
        found.extend(key.try_into().ok().map(u64::from_be_bytes).map(Ino).filter(|ino| *ino != Ino::ROOT));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use nexus_kernel::ports::metastore::{Durability, Key, WriteBatch};

    use super::*;

    const NAMES: [&[u8]; 2] = [b"one", b"other"];

    fn write_name(metastore: &Arc<dyn Metastore>, name: &'static [u8]) {
        let writes = vec![(Table::Sys, Key::from(b"name"), Some(name.into()))];
        metastore.commit(&WriteBatch { writes, ..WriteBatch::default() }, Durability::Durable).unwrap();
    }

    /// A deposed leader and its successor may both send a Raft snapshot.
    #[test]
    fn of_concurrent_raft_snapshots_the_last_promoted_survives_a_restart() {
        let index = ZoneIndex(3);
        for taken in 1..=2 {
            let dir = tempfile::tempdir().unwrap();
            let zones = || RedbZones::new(Arc::new(RealDisk::new()), dir.path().join("meta"), 1 << 20);
            let (current, generations) = zones().open(index).unwrap();
            drop(generations.stage().unwrap());
            let staged = [generations.stage().unwrap(), generations.stage().unwrap()];
            staged.iter().zip(NAMES).for_each(|(metastore, name)| write_name(metastore, name));
            staged.iter().take(taken).for_each(|metastore| generations.promote(metastore).unwrap());
            drop((current, generations, staged));
            let (metastore, generations) = zones().open(index).unwrap();
            let found = metastore.snapshot().unwrap().get(Table::Sys, b"name").unwrap();
            assert_eq!(found.as_deref(), Some(NAMES[taken - 1]));
            // A generation that was never promoted is deleted when the next one is staged.
            let _next = generations.stage().unwrap();
            assert_eq!(zones().slot(index).generations().unwrap().len(), 2);
        }
    }
}
