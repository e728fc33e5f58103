//! Opens and closes a volume: puts the drivers, the zone, the content store and the
//! syscalls together in the order that they need each other.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use nexus_content::{ContentConfig, ReclaimConfig, ReclaimHandle, Reclaimer, RepairPlan, SegmentStore, ZoneSet};
use nexus_drivers::disk::RealDisk;
use nexus_drivers::object_store::{Limiter, LocalDiskStore, MemoryStore, TransferMemory};
use nexus_kernel::disk::Disk;
use nexus_kernel::fs::FsOptions;
use nexus_kernel::interrupt::let_go_on;
use nexus_kernel::metastore::{Durability, WriteBatch};
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::{Clock, Metastore, NexusFs, ObjectStore, StoreId, SystemClock, Zone, ZoneIndex};
use nexus_services::{Context, ServiceRegistry, UsageLog};
use nexus_zone::node::{SharedContent, ZoneNode};
use nexus_zone::raft::Patience;
use nexus_zone::{Access, Cut, LocalZone, LogConfig, NodeLog, ZoneConfig, ZoneParts};
use parking_lot::Mutex;

use crate::backup::{self, Backups, Stop, Worker};
use crate::config::{BackupTimes, Config, MetastoreKind, ObjectStoreKind};
use crate::error::{Error, Result};
use crate::folder::{DataFolder, Identity, Layout};
use crate::limits::SharedLimiter;
use crate::memory::MemoryPlan;
use crate::rescue::{self, Rescue};
use crate::root_zone;
use crate::stores::StoreList;
use crate::zones::{self, NodeMakings, Watch};

/// Findings that a check tells one by one.
pub const MAX_FINDINGS: usize = 10_000;
/// Passes of the collector that one `reclaim` makes at the most.
const RECLAIM_PASSES: usize = 10_000;
/// Bytes that one step of a flush sends, about: enough that two segments are under way in it.
const FLUSH_BYTES: u64 = 128 << 20;
/// How long somebody who asked for a backup waits for it.
const BACKUP_PATIENCE: Duration = Duration::from_secs(60);
/// How often the usage log looks.
const USAGE_INTERVAL: Duration = Duration::from_secs(600);

/// An open volume.
pub struct Volume {
    pub(crate) config: Config,
    pub(crate) stores: Mutex<StoreList>,
    pub(crate) limiters: Mutex<BTreeMap<StoreId, SharedLimiter>>,
    pub(crate) transfers: Arc<TransferMemory>,
    away: Vec<String>,
    services: ServiceRegistry,
    collector: Mutex<Option<ReclaimHandle>>,
    backups: Option<Arc<Backups>>,
    backup_worker: Mutex<Option<Worker>>,
    pub(crate) rescue: Option<Arc<Rescue>>,
    rescue_worker: Mutex<Option<Worker>>,
    pub(crate) fs: Arc<NexusFs>,
    pub(crate) root: Arc<LocalZone>,
    pub(crate) node: Mutex<Option<Arc<ZoneNode>>>,
    pub(crate) watch: Arc<Watch>,
    pub(crate) patience: Arc<Patience>,
    pub(crate) zone_async: Arc<AtomicBool>,
    pub(crate) shared: Arc<SharedContent>,
    /// Held while a directory becomes a zone.
    pub(crate) sharing: Mutex<()>,
    pub(crate) log: Arc<NodeLog>,
    pub(crate) content: Arc<SegmentStore>,
    pub(crate) zones: ZoneSet,
    pub(crate) clock: Arc<dyn Clock>,
    // Last, so that the lock is let go of when all files are closed.
    pub(crate) folder: DataFolder,
}

/// How far a flush has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flushed {
    /// Bytes that were written before the flush began and are still only on this disk.
    pub left_bytes: u64,
    /// What tells them from what was written since.
    pub mark: u64,
}

/// What a check found.
#[derive(Clone, Debug, Default)]
pub struct CheckReport {
    /// A line for each finding, beginning with `damage:` or `note:`.
    pub findings: Vec<String>,
    /// What was looked at.
    pub checked: String,
}

/// What a volume is opened for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    Serve,
    Check,
    /// To plan a repair: a damaged log is read as far as it can be.
    PlanRepair,
    /// To make one: the log is drained, and nobody is served.
    Repair,
}

/// What is called with a plan before it is carried out.
pub(crate) type BeforeRepair<'a> = dyn FnMut(&RepairPlan) -> Result<()> + 'a;

/// What every purpose needs of a volume, with its zone recovered.
struct Parts {
    clock: Arc<dyn Clock>,
    content: Arc<SegmentStore>,
    stores: StoreList,
    limiters: BTreeMap<StoreId, SharedLimiter>,
    transfers: Arc<TransferMemory>,
    away: Vec<String>,
    metastore: Arc<dyn Metastore>,
    log: Arc<NodeLog>,
    /// What a damaged log has lost, if it is to be repaired.
    cut: Option<Cut>,
    root: Arc<LocalZone>,
    backup: Option<backup::Parts>,
    rescue: Option<rescue::Parts>,
}

impl Volume {
    /// Opens the volume in `folder`, making what is missing if it is a new one.
    pub fn open(folder: DataFolder, config: &Config, options: FsOptions) -> Result<Volume> {
        Self::open_as(folder, config, options, Purpose::Serve)
    }

    /// Opens the volume in `folder` for looking only. What the log is ahead of the metastore
    /// is seen, but written nowhere.
    pub fn open_to_check(folder: DataFolder, config: &Config) -> Result<Volume> {
        let options = FsOptions { read_only: true, ..FsOptions::default() };
        Self::open_as(folder, config, options, Purpose::Check)
    }

    /// What is to be repaired in the volume in `folder`; `apply` is called before the changes are
    /// made, and may refuse. `None` only looks.
    pub(crate) fn repair(
        folder: &DataFolder,
        config: &Config,
        apply: Option<&mut BeforeRepair<'_>>,
    ) -> Result<RepairPlan> {
        let purpose = if apply.is_some() { Purpose::Repair } else { Purpose::PlanRepair };
        let parts = Self::open_parts(folder, config, purpose)?;
        let failed = |error| Error::kernel(folder.path(), format!("repair {}", folder.path().display()), error);
        if apply.is_some() {
            parts.root.checkpoint().map_err(failed)?;
        }
        let mut plan = nexus_content::plan_repair(&*parts.root, &parts.content).map_err(failed)?;
        if let Some(cut) = &parts.cut {
            plan.repairs.insert(0, crate::repair::told(cut));
        }
        let Some(apply) = apply else { return Ok(plan) };
        parts.root.close().map_err(failed)?;
        parts.log.close().map_err(failed)?;
        if !plan.repairs.is_empty() {
            apply(&plan)?;
            // Nothing notes these changes for the backups that build on the last one.
            let layout = Layout::of(folder.path());
            backup::forget(&layout.backup).and_then(|()| rescue::forget(&layout)).map_err(failed)?;
            let batch = WriteBatch { expect: Vec::new(), writes: plan.writes.clone() };
            parts.metastore.commit(&batch, Durability::Durable).map_err(failed)?;
        }
        Ok(plan)
    }

    fn open_parts(folder: &DataFolder, config: &Config, purpose: Purpose) -> Result<Parts> {
        let path = folder.path().to_owned();
        let layout = Layout::of(&path);
        let drivers = folder.identity().drivers;
        if folder.identity().is_throwaway() {
            root_zone::clear(&layout)?;
        }
        let failed = |what: &'static str| {
            let path = path.clone();
            move |error| Error::kernel(&path, format!("{what} in {}", path.display()), error)
        };
        let plan = MemoryPlan::divide(config.memory, config.cache);
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        if drivers.object_store != ObjectStoreKind::Cloud {
            crate::cloud::check_local(config)?;
        }
        let transfers = TransferMemory::new(plan.content);
        let share = |limiter| crate::cloud::Share { limiter, memory: transfers.share() };
        let mut stores = StoreList::load(&path)?;
        let (mut limiters, mut away, mut below) = (BTreeMap::new(), Vec::new(), None);
        let blobs: Arc<dyn ObjectStore> = match drivers.object_store {
            ObjectStoreKind::Local => {
                Arc::new(LocalDiskStore::open(disk.clone(), &layout.blobs).map_err(failed("open the object store"))?)
            }
            ObjectStoreKind::Memory => Arc::new(MemoryStore::new()),
            ObjectStoreKind::Cloud => {
                let access = match purpose {
                    Purpose::Serve => crate::cloud::Access::Change { new: !folder.is_finished() },
                    Purpose::Check | Purpose::PlanRepair | Purpose::Repair => crate::cloud::Access::Look,
                };
                let limits = config.store_limits.over(stores.default_limits());
                if purpose == Purpose::Serve {
                    stores.set_limits(StoreId(0), limits)?;
                }
                let limiter = Limiter::new(limits);
                limiters.insert(StoreId(0), limiter.clone());
                let opened = crate::cloud::open(folder, config, &layout, access, share(limiter))?;
                away.extend(opened.away);
                below = Some(opened.below);
                opened.objects
            }
        };
        let far = drivers.object_store == ObjectStoreKind::Cloud;
        let content_config = if far { crate::cloud::content_config() } else { ContentConfig::default() };
        let content_config = ContentConfig {
            writer: folder.identity().writer,
            restored_below: restored_below(&layout)?,
            look_only: purpose != Purpose::Serve,
            fsync_uploads: config.store_fsync != FsyncLevel::Local,
            ..content_config
        };
        let content = SegmentStore::open(disk.clone(), blobs, clock.clone(), &path, content_config)
            .map_err(failed("open the content store"))?;
        for store in stores.stores() {
            let access = match purpose {
                Purpose::Serve => crate::cloud::Access::Change { new: false },
                Purpose::Check | Purpose::PlanRepair | Purpose::Repair => crate::cloud::Access::Look,
            };
            let limiter = Limiter::new(store.limits);
            limiters.insert(store.id, limiter.clone());
            let place = (store.id, &store.place);
            let opened = crate::cloud::open_place(folder, config, place, &layout, access, share(limiter))?;
            away.extend(opened.away);
            content
                .mount_store(store.id, opened.objects, crate::cloud::shape(store.fsync, &store.place))
                .map_err(failed("mount a store"))?;
        }
        let mut metastore = root_zone::open_metastore(folder, &layout, &disk, &plan)?;
        let is_copied = drivers.metastore == MetastoreKind::Redb && !folder.identity().is_throwaway();
        let rescue = match is_copied && purpose == Purpose::Serve {
            true => rescue::Parts::open(&layout, folder.identity().id, &mut metastore)
                .inspect_err(|error| tracing::warn!("the metadata has no second copy until the next start: {error}"))
                .ok(),
            false => None,
        };
        let backup = match below {
            Some(below) if purpose == Purpose::Serve && !folder.identity().is_throwaway() => {
                backup::Parts::open(folder, config, below, &mut metastore)?
            }
            _ => None,
        };
        let log_config = LogConfig::default();
        let (log, cut) = match purpose {
            // In zones, the others count on what this node has confirmed in the same log.
            Purpose::PlanRepair | Purpose::Repair if !zones::has_zones(&path) => LocalZone::applied(&*metastore)
                .and_then(|has| NodeLog::open_damaged(disk, &layout.log, content.clone(), log_config, has)),
            _ => NodeLog::open(disk, &layout.log, content.clone(), log_config).map(|log| (log, None)),
        }
        .map_err(failed("open the log"))?;
        if purpose == Purpose::Repair && cut.is_some() {
            crate::repair::keep_log(&layout.log)?;
        }
        if is_copied && matches!(purpose, Purpose::Serve | Purpose::Repair) {
            rescue::keep(&layout, &log).map_err(failed("look at the copies of the metadata"))?;
        }
        let zone_config = ZoneConfig {
            access: match purpose {
                Purpose::Serve | Purpose::Repair => Access::ReadWrite,
                Purpose::Check | Purpose::PlanRepair => Access::ReadOnly,
            },
            memtable_bytes: plan.pending / 3,
            cache_bytes: plan.inode_cache,
            ..ZoneConfig::default()
        };
        let zone = ZoneIndex(0);
        let parts = ZoneParts { zone, log: log.clone(), metastore: metastore.clone(), clock: clock.clone() };
        let root = Arc::new(root_zone::open_zone(folder, parts, zone_config)?);
        Ok(Parts { clock, content, stores, limiters, transfers, away, metastore, log, cut, root, backup, rescue })
    }

    fn open_as(mut folder: DataFolder, config: &Config, options: FsOptions, purpose: Purpose) -> Result<Volume> {
        let path = folder.path().to_owned();
        let failed = |what: &'static str| {
            let path = path.clone();
            move |error| Error::kernel(&path, format!("{what} in {}", path.display()), error)
        };
        let far = folder.identity().drivers.object_store == ObjectStoreKind::Cloud;
        let Parts { clock, content, stores, limiters, transfers, away, log, root, backup, rescue, .. } =
            Self::open_parts(&folder, config, purpose)?;
        let mut zones: Vec<Arc<dyn Zone>> = vec![root.clone()];
        let writer = folder.identity().writer;
        let (shared, watch) = (SharedContent::new(content.clone(), writer), Arc::<Watch>::default());
        watch.holds(shared.clone());
        let (patience, zone_async) = (Arc::<Patience>::default(), Arc::<AtomicBool>::default());
        let mut joined = Vec::new();
        let node = match purpose {
            Purpose::Serve if zones::has_zones(&path) => {
                let makings = NodeMakings {
                    log: log.clone(),
                    content: content.clone(),
                    shared: shared.clone(),
                    writer,
                    memory: config.memory,
                    name: config.node_name(),
                    watch: watch.clone(),
                    clock: clock.clone(),
                    patience: patience.clone(),
                    zone_async: zone_async.clone(),
                };
                let node = zones::make_node(&path, &makings).map_err(failed("take part in zones"))?;
                joined = node.open();
                Some(node)
            }
            _ => None,
        };
        // A witness has no files to show, nor content to keep.
        let joined: Vec<_> = joined.into_iter().filter(|joined| !joined.is_witness()).collect();
        zones.extend(joined.iter().map(|joined| joined.zone().clone() as Arc<dyn Zone>));
        let zones = ZoneSet::new(zones);
        let closed = node.as_ref().map(|node| node.closed()).unwrap_or_default();
        zones::hold_closed(&zones, &closed);
        content.attach_held(&zones).map_err(failed("attach the content store"))?;
        let fs = NexusFs::with_zone(root.clone(), shared.clone(), options).map_err(failed("start the file system"))?;
        let fs = Arc::new(fs);
        fs.router().set_closed(closed.iter().map(|zone| zone.id.map(|id| id.0)).collect());
        watch.of(&fs);
        if purpose == Purpose::Serve
            && !fs.is_read_only()
            && let Err(error) = fs.empty_detached(ZoneIndex(0))
        {
            tracing::warn!("what a zone was put in place of is not removed yet: {error}");
        }
        let collector = Reclaimer::new(content.clone(), zones.clone(), clock.clone(), reclaim_config(far));
        let (collector, weak) = (collector.reading(shared.clone()), Arc::downgrade(&fs));
        watch.adopt_with(Arc::new(move |index, writer| {
            let fs = weak.upgrade().ok_or(nexus_kernel::Error::Stale)?;
            collector.adopt(&fs.router().zone(index)?, writer).map(drop)
        }));
        for joined in &joined {
            fs.attach_at(joined.index(), joined.zone().clone()).map_err(failed("attach a zone"))?;
        }
        let rescue = rescue.map(|parts| Arc::new(Rescue::new(parts, root.clone(), log.clone())));
        if purpose == Purpose::Serve && !folder.is_finished() {
            root.checkpoint().map_err(failed("write the new volume"))?;
            rescue.as_ref().map_or(Ok(()), |rescue| rescue.make()).map_err(failed("copy the metadata"))?;
            folder.finish()?;
        }
        if rescue.is_some() {
            rescue::keep_format(&path);
        }
        let backups = backup.map(|parts| Arc::new(Backups::new(parts, root.clone(), content.clone())));
        if config.store_backup == BackupTimes::Fsync
            && let Some(backups) = backups.clone()
        {
            fs.back_up_with(Box::new(move || {
                let backups = backups.clone();
                // It goes on if the caller is killed meanwhile: others may wait for the same.
                let_go_on(move || backups.ensure()).unwrap_or(Err(nexus_kernel::Error::Interrupted))
            }));
        }
        let backup_worker = match (&backups, config.store_backup.every()) {
            (Some(backups), Some(every)) => Some(
                Worker::start(backups.clone(), every)
                    .map_err(|error| Error::io("start the thread that makes backups", error))?,
            ),
            _ => None,
        };
        let rescue_worker = rescue.as_ref().map(Rescue::start).transpose();
        let rescue_worker =
            rescue_worker.map_err(|error| Error::io("start the thread that copies the metadata", error))?;
        let collector = match purpose {
            Purpose::Serve => Some(
                Reclaimer::new(content.clone(), zones.clone(), clock.clone(), reclaim_config(far))
                    .spawn()
                    .map_err(failed("start the collector"))?,
            ),
            Purpose::Check | Purpose::PlanRepair | Purpose::Repair => None,
        };
        let services = ServiceRegistry::new(Context { router: fs.router().clone() });
        if purpose == Purpose::Serve {
            services.load(Arc::new(UsageLog::new(USAGE_INTERVAL))).map_err(failed("start the usage log"))?;
        }
        Ok(Volume {
            config: config.clone(),
            stores: Mutex::new(stores),
            limiters: Mutex::new(limiters),
            transfers,
            away,
            services,
            collector: Mutex::new(collector),
            backups,
            backup_worker: Mutex::new(backup_worker),
            rescue,
            rescue_worker: Mutex::new(rescue_worker),
            fs,
            node: Mutex::new(node),
            watch,
            patience,
            zone_async,
            shared,
            sharing: Mutex::new(()),
            root,
            log,
            content,
            zones,
            clock,
            folder,
        })
    }

    /// The syscalls.
    pub fn fs(&self) -> &Arc<NexusFs> {
        &self.fs
    }

    /// The services that run beside it.
    pub fn services(&self) -> &ServiceRegistry {
        &self.services
    }

    /// The data folder.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Who this volume is.
    pub fn identity(&self) -> &Identity {
        self.folder.identity()
    }

    /// What is to be told of stores that did not answer when the volume was opened, a sentence each.
    pub fn away(&self) -> &[String] {
        &self.away
    }

    /// Tells others where the volume is mounted.
    pub fn note_mounts(&self, mounts: &[PathBuf]) -> Result<()> {
        self.folder.note_mounts(mounts)
    }

    /// Makes everything durable.
    pub fn sync(&self) -> Result<()> {
        self.root.sync().map_err(|error| self.failed("sync", error))
    }

    /// Writes the newest state into the metastore.
    pub fn checkpoint(&self) -> Result<()> {
        self.root.checkpoint().map_err(|error| self.failed("checkpoint", error))
    }

    /// Frees what nobody uses any more, now; answers how many bytes of the disk that gave back.
    pub fn reclaim(&self) -> Result<u64> {
        self.fs.reap_now().map_err(|error| self.failed("reap", error))?;
        self.checkpoint()?;
        let far = self.identity().drivers.object_store == ObjectStoreKind::Cloud;
        let config = ReclaimConfig { drop_grace_ms: 0, idle_seal_ms: 0, ..reclaim_config(far) };
        let collector = self.collector(config);
        let collect = || -> Result<u64> {
            let mut freed = 0u64;
            for _ in 0..RECLAIM_PASSES {
                let progress = collector.make_room().map_err(|error| self.failed("collect", error))?;
                freed = freed.saturating_add(progress.freed_bytes);
                if !progress.more {
                    break;
                }
            }
            Ok(freed)
        };
        let freed = collect()?;
        if self.content.retained().is_empty() {
            return Ok(freed);
        }
        // What only the newest backup still refers to.
        self.back_up()?;
        Ok(freed.saturating_add(collect()?))
    }

    /// Has the metadata as it is now in the volume's store, too, if backups of it are made there.
    pub fn back_up(&self) -> Result<()> {
        let Some(backups) = &self.backups else { return Ok(()) };
        backups.make(&Stop::after(BACKUP_PATIENCE)).map_err(|error| self.failed("back up the metadata of", error))
    }

    /// The backups of the metadata, if any are made.
    pub fn backups(&self) -> Option<&Backups> {
        self.backups.as_deref()
    }

    /// Has a part of what is only on this disk sealed, which for a store in the cloud means to
    /// send it there. To be called until nothing is left of what there was at first: with no
    /// `mark`, then with the one of the first answer.
    pub fn flush(&self, mark: Option<u64>) -> Result<Flushed> {
        let newest = mark.unwrap_or_else(|| self.content.newest_segment());
        let config =
            ReclaimConfig { idle_seal_ms: 0, idle_seal_bytes: 1, pass_bytes: FLUSH_BYTES, ..ReclaimConfig::default() };
        let collector = self.collector(config);
        let done = collector.seal_once().map_err(|error| self.failed("flush", error))?;
        let left_bytes = self.content.unsealed_bytes(newest);
        if left_bytes > 0 && done.sealed == 0 && self.zones.holds_everything() {
            // No open zone knows it, so nobody sends it, nor deletes it.
            let problem = "what is left may be of a zone that can't be opened: see `nexus-fuse status`";
            return Err(self.failed("flush", nexus_kernel::Error::Unavailable(problem.to_owned())));
        }
        if left_bytes == 0 {
            // Only now: what has left meanwhile need not be brought to this disk first.
            self.sync()?;
            self.back_up()?;
        }
        Ok(Flushed { left_bytes, mark: newest })
    }

    /// Ends the services and the collector, takes no more changes, and leaves the metastore up to date, so
    /// that the next start has nothing to recover.
    pub fn close(&self) -> Result<()> {
        self.limiters.lock().values().for_each(|limiter| limiter.begin_closing());
        self.services.unload_all();
        drop(self.backup_worker.lock().take());
        drop(self.rescue_worker.lock().take());
        // Whoever waits for other nodes, which may be gone, is to wait no longer.
        if let Some(node) = self.node_if_any() {
            node.stop_waiting();
        }
        if let Some(collector) = self.collector.lock().take() {
            collector.stop();
        }
        if !self.fs.is_read_only()
            && let Err(error) = self.fs.reap_now()
        {
            tracing::warn!("what was deleted but still in use is freed at the next start: {error}");
        }
        self.fs.set_read_only(true).map_err(|error| self.failed("close", error))?;
        if let Some(node) = self.node.lock().take() {
            node.close().map_err(|error| self.failed("close the zones of", error))?;
        }
        self.root.close().map_err(|error| self.failed("close the root zone of", error))?;
        if let Some(backups) = &self.backups {
            backups.close().map_err(|error| self.failed("note the backups of", error))?;
        }
        if let Some(rescue) = &self.rescue {
            rescue.close();
        }
        self.log.close().map_err(|error| self.failed("close the log of", error))
    }

    /// A collector beside the one that runs by itself.
    pub(crate) fn collector(&self, config: ReclaimConfig) -> Reclaimer {
        Reclaimer::new(self.content.clone(), self.zones.clone(), self.clock.clone(), config)
    }

    pub(crate) fn failed(&self, what: &str, error: nexus_kernel::Error) -> Error {
        Error::kernel(self.path(), format!("{what} {}", self.path().display()), error)
    }
}

/// Below which number blobs were sent before the volume was restored; 0 if it was not.
pub(crate) fn restored_below(layout: &Layout) -> Result<u64> {
    match std::fs::read_to_string(&layout.restored) {
        Ok(text) => text.trim().parse().map_err(|_| Error::Damaged {
            path: layout.folder.clone(),
            problem: format!("{} has no number in it", layout.restored.display()),
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(Error::io(format!("read {}", layout.restored.display()), error)),
    }
}

fn reclaim_config(far: bool) -> ReclaimConfig {
    if far { crate::cloud::reclaim_config() } else { ReclaimConfig::default() }
}

#[cfg(test)]
mod tests;
