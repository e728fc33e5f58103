//! [`Registry`]: the stores of all zones of this node, and the thread that starts their tasks.
//!
//! A task has a thread only while it runs, so a zone that is idle has none, and one whose store hangs delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_content::ZoneBacklog;
use nexus_kernel::util::text::printable;
use nexus_kernel::util::worker::Worker;
use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, ZoneIndex, machine};
use nexus_zone::cluster::node::{JoinedZone, ZoneNode};
use nexus_zone::cluster::rpc::BlobRange;
use nexus_zone::cluster::store::ObjectAccess;
use nexus_zone::or_tiny;
use parking_lot::{Mutex, RwLock};

use super::backup::checks;
use super::resources::{Resources, VolumeParts};
use super::zone_store::ZoneStore;
use super::{access, backlog, reader, status, tasks, verify};
use crate::volume::backup::chains::Depth;
use crate::volume::check::Checker;
use crate::volume::health::{Condition, ConditionKind};
use crate::volume::zones::backup::ZoneBackups;

/// How often the zones are looked at while one with a store is in use, and otherwise.
const TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_millis(500);
/// How soon a task that has work left runs again if its zone does not change.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The least time between two runs of maintenance.
const MAINTENANCE_GAP: Duration = Duration::from_millis(300);
/// The most tasks that start in one tick.
const MAX_STARTS: usize = 16;

/// The stores of a node's zones.
pub(crate) struct Registry {
    pub resources: Arc<Resources>,
    node: RwLock<Weak<ZoneNode>>,
    volume_backups: OnceLock<Weak<ZoneBackups>>,
    /// By the writer id in the ids of their objects.
    stores: RwLock<BTreeMap<u32, Arc<ZoneStore>>>,
    thread: Mutex<Option<Worker>>,
}

impl Registry {
    pub(crate) fn new(parts: VolumeParts<'_>) -> Arc<Registry> {
        Arc::new_cyclic(|this| Registry {
            resources: Arc::new(Resources::new(parts, Arc::new(reader::AllObjects(this.clone())))),
            node: RwLock::default(),
            volume_backups: OnceLock::new(),
            stores: RwLock::default(),
            thread: Mutex::default(),
        })
    }

    /// Follows the zones of `node` from now on.
    pub(crate) fn attach(self: &Arc<Self>, node: &Arc<ZoneNode>) {
        *self.node.write() = Arc::downgrade(node);
        let weak = Arc::downgrade(self);
        self.resources.content.set_zone_backlog_counter(Box::new(move || {
            let stores = weak.upgrade().map(|this| this.all()).unwrap_or_default();
            let mut total = ZoneBacklog::default();
            // A zone that cannot be read uploads nothing.
            for backlog in stores.iter().filter_map(|store| backlog::hurry_for_space(store).ok()) {
                total.bytes += backlog.bytes;
                total.advancing_bytes += backlog.advancing_bytes;
            }
            total
        }));
    }

    /// Lets go of the zones, which are about to close.
    pub(crate) fn detach(&self) {
        *self.node.write() = Weak::new();
        self.stores.write().clear();
    }

    pub(in crate::volume::zones) fn start(self: &Arc<Self>, volume_backups: &Arc<ZoneBackups>) -> Result<()> {
        self.volume_backups.get_or_init(|| Arc::downgrade(volume_backups));
        for store in self.all() {
            store.is_in_volume_backups.store(self.is_in_volume_backups(&store.joined), Ordering::Relaxed);
        }
        let weak = Arc::downgrade(self);
        let thread = Worker::spawn_detachable("nexus-zone-stores", move |stop| {
            let mut schedules = BTreeMap::new();
            let mut pause = TICK;
            while stop.sleep(pause)
                && let Some(this) = weak.upgrade()
            {
                pause = this.tick(&mut schedules);
            }
        })?;
        *self.thread.lock() = Some(thread);
        Ok(())
    }

    pub(crate) fn stop(&self) {
        let thread = self.thread.lock().take();
        drop(thread);
    }

    /// The open zones that have a store and files on this node.
    fn zones(&self) -> Vec<Arc<JoinedZone>> {
        let mut zones = self.node.read().upgrade().map(|node| node.zones()).unwrap_or_default();
        zones.retain(|joined| joined.store_writer().is_some() && !joined.is_witness());
        zones
    }

    pub(super) fn all(&self) -> Vec<Arc<ZoneStore>> {
        self.zones().iter().filter_map(|joined| self.of_zone(joined).ok()).collect()
    }

    /// Fails with [`Error::NoStore`] if the zone has none.
    pub(super) fn of_zone(&self, joined: &Arc<JoinedZone>) -> Result<Arc<ZoneStore>> {
        let writer = joined.store_writer().ok_or(Error::NoStore)?;
        let store = self.of_object(BlobId::zone_objects(writer).start)?;
        if Arc::ptr_eq(&store.joined, joined) { Ok(store) } else { Err(same_ids()) }
    }

    pub(super) fn of_object(&self, id: BlobId) -> Result<Arc<ZoneStore>> {
        let writer = id.origin().0;
        if let Some(store) = self.stores.read().get(&writer)
            && !store.members.is_closed()
        {
            return Ok(store.clone());
        }
        let mut zones = self.zones();
        zones.retain(|joined| joined.has_object(id));
        let joined = zones.pop().ok_or(Error::NotFound)?;
        if !zones.is_empty() {
            return Err(same_ids());
        }
        self.resources.prepare_cache();
        let new = Arc::new(ZoneStore::new(
            joined.clone(),
            writer,
            self.resources.clone(),
            self.is_in_volume_backups(&joined),
        ));
        let mut stores = self.stores.write();
        let store = stores.entry(writer).or_insert_with(|| new.clone());
        if !Arc::ptr_eq(&store.joined, &joined) {
            *store = new;
        }
        Ok(store.clone())
    }

    fn is_in_volume_backups(&self, joined: &JoinedZone) -> bool {
        self.volume_backups
            .get()
            .and_then(Weak::upgrade)
            .is_some_and(|backups| backups.is_active(joined.id()) == Ok(true))
    }

    /// Takes a zone out of the volume's backups once it has one of its own.
    pub(super) fn end_volume_backups(&self, store: &ZoneStore) -> Result<()> {
        if store.is_in_volume_backups.load(Ordering::Relaxed)
            && super::backs_itself_up(&store.joined)
            && let Some(backups) = self.volume_backups.get().and_then(Weak::upgrade)
        {
            backups.choose(store.joined.id(), false)?;
            store.is_in_volume_backups.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut found = Vec::new();
        for joined in self.zones() {
            match self.of_zone(&joined).and_then(|store| status::conditions(&store)) {
                Ok(conditions) => found.extend(conditions),
                Err(error) => {
                    let message = in_zone(&joined, &error).to_string();
                    found.push(
                        Condition::new(ConditionKind::StoreUnreachable, message)
                            .of_zone(joined.name(), Some(joined.id())),
                    );
                }
            }
        }
        found
    }

    /// Has each store checked soon.
    pub(crate) fn request_checks(&self) {
        for store in self.all() {
            store.access.request_check();
        }
    }

    pub(crate) fn flush(&self) -> Result<()> {
        self.for_each(tasks::flush)
    }

    pub(crate) fn finish_backups(&self) -> Result<()> {
        self.for_each(tasks::finish_backups)
    }

    /// Reads the chains of the zones' backups, and describes what any backup has lost. Their content has been scrubbed.
    pub(crate) fn scrub_backups(&self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        self.for_each(|store| {
            if access::connection(store, store.setting()?.current.generation)?.is_some() {
                verify::list(store)?;
                let newest = checks::check_chains(store, Depth::AllChains)?
                    .map(|problem| format!("{problem}; it is being made again"));
                let name = printable(store.joined.name());
                found.extend(
                    newest.into_iter().chain(checks::earlier_loss(store)?).map(|loss| format!("zone {name}: {loss}")),
                );
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the bytes of a zone's files that its store lacks. With `upload`, waits until there are none.
    pub(crate) fn flush_files(&self, zone: ZoneIndex, files: &[Ino], upload: bool) -> Result<u64> {
        let Some(joined) = self.zones().into_iter().find(|joined| joined.index() == zone) else { return Ok(0) };
        let store = self.of_zone(&joined)?;
        let mut bytes = 0;
        for ino in files {
            // Offline, this is the branch, whose content reaches the store only after the merge.
            joined.served().read_buffered(&mut |state| {
                for (_, extent) in machine::extents(state, *ino, 0, u64::MAX, usize::MAX)? {
                    if extent.blob.is_some() && !extent.blob.is_zone_object() {
                        bytes += extent.len;
                    }
                }
                Ok(())
            })?;
        }
        if !upload || bytes == 0 {
            return Ok(bytes);
        }
        tasks::flush(&store).map(|()| 0).map_err(|error| in_zone(&joined, &error))
    }

    /// Returns the bytes freed.
    pub(crate) fn collect(&self) -> Result<u64> {
        let mut freed = 0;
        self.for_each(|store| tasks::collect_now(store).map(|bytes| freed += bytes))?;
        Ok(freed)
    }

    pub(in crate::volume) fn fsck(&self, checker: &mut Checker) -> Result<()> {
        self.for_each(|store| verify::fsck(store, checker))
    }

    /// Goes on after an error, and returns the first.
    fn for_each(&self, mut work: impl FnMut(&ZoneStore) -> Result<()>) -> Result<()> {
        let mut result = Ok(());
        for joined in self.zones() {
            let done = self.of_zone(&joined).and_then(|store| work(&store));
            result = result.and(done.map_err(|error| in_zone(&joined, &error)));
        }
        result
    }

    /// Starts the tasks that are due. Returns the time until the next tick.
    fn tick(&self, schedules: &mut BTreeMap<BlobId, Schedule>) -> Duration {
        let stores = self.all();
        self.stores.write().retain(|_, store| !store.members.is_closed());
        let open: BTreeSet<BlobId> = stores.iter().map(|store| store.ids.start).collect();
        for (first, _) in schedules.extract_if(.., |first, _| !open.contains(first)) {
            if self.node.read().strong_count() > 0
                && let Err(error) = self.resources.evict_all(|id| id.origin().0 == first.origin().0)
            {
                tracing::warn!("cannot evict the objects of a zone that this node has left: {error}");
            }
        }
        let mut starts = 0;
        let mut is_active = false;
        for store in stores {
            if let Err(error) = self.end_volume_backups(&store) {
                tracing::debug!("zone {} stays in the volume's backups: {error}", store.joined.name());
            }
            let schedule = schedules.entry(store.ids.start).or_default();
            if starts < MAX_STARTS {
                let is_urgent = store.access.is_check_urgent();
                starts += usize::from(schedule.upload.start_if_due(&store, Duration::ZERO, is_urgent, tasks::upload));
                let is_urgent = !store.suspects.lock().is_empty();
                starts +=
                    usize::from(schedule.maintenance.start_if_due(&store, MAINTENANCE_GAP, is_urgent, tasks::maintain));
            }
            is_active |=
                *schedule.upload.outlook.lock() != Some(tasks::Outlook::Idle) && schedule.upload.last.is_some();
        }
        if is_active { TICK } else { IDLE_TICK }
    }
}

fn same_ids() -> Error {
    Error::Unavailable(
        "another zone of this node has the same object ids, as a restored copy does: leave one of them".into(),
    )
}

fn in_zone(joined: &JoinedZone, error: &Error) -> Error {
    Error::Unavailable(format!("the store of zone {}: {error}", printable(joined.name())))
}

/// The tasks of one zone. They are separate, so that a long backup delays no upload.
#[derive(Default)]
struct Schedule {
    upload: Task,
    maintenance: Task,
}

#[derive(Default)]
struct Task {
    last: Option<Run>,
    /// The result of the last run, once it has ended.
    outlook: Arc<Mutex<Option<tasks::Outlook>>>,
}

struct Run {
    began: Instant,
    /// The zone's applied index at that time.
    applied: u64,
    _thread: Worker,
}

impl Task {
    /// Returns whether it has started a run. Two runs begin at least `gap` apart.
    fn start_if_due(
        &mut self,
        store: &Arc<ZoneStore>,
        gap: Duration,
        is_urgent: bool,
        work: fn(&ZoneStore) -> tasks::Outlook,
    ) -> bool {
        let applied = store.zone().replica().applied();
        if let Some(last) = &self.last {
            let delay = match *self.outlook.lock() {
                None => return false,
                Some(_) if applied != last.applied => gap,
                Some(tasks::Outlook::Idle) if !is_urgent => or_tiny(access::CHECK_INTERVAL, RETRY_DELAY),
                Some(_) => RETRY_DELAY,
            };
            if last.began.elapsed() < delay {
                return false;
            }
        }
        if store.members.obstacle().is_some() && !store.zone().switch().follows_log_offline() {
            return false;
        }
        *self.outlook.lock() = None;
        let outlook = self.outlook.clone();
        let store = store.clone();
        let thread = Worker::spawn_detachable("nexus-zone-store", move |_| {
            let result = work(&store);
            *outlook.lock() = Some(result);
        });
        // If no thread can be started, the next tick tries again.
        self.last = thread.ok().map(|thread| Run { began: Instant::now(), applied, _thread: thread });
        true
    }
}

impl ObjectAccess for Registry {
    fn read(&self, object: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        reader::read(&*self.of_object(object)?, object, offset, buf)
    }

    fn serve(&self, joined: &Arc<JoinedZone>, range: BlobRange) -> Result<Bytes> {
        reader::serve(&*self.of_zone(joined)?, range)
    }

    fn prefetch(&self, object: BlobId, range: Range<u64>) -> bool {
        // The read that needs the range reports any error.
        let Ok(record) = self.of_object(object).and_then(|store| store.object(object)) else { return true };
        self.resources.cache().ok().is_none_or(|cache| cache.prefetch(object, record.len, range))
    }

    fn is_cached(&self, object: BlobId, range: Range<u64>) -> bool {
        let len = range.end - range.start;
        self.resources.cache().is_ok_and(|cache| cache.cached(object, range) >= len)
    }

    fn prefetch_window(&self) -> u64 {
        self.resources.cache().map_or(0, |cache| cache.prefetch_window())
    }

    fn admit(&self, joined: &Arc<JoinedZone>, len: u64) -> Result<Option<StoreId>> {
        let store = self.of_zone(joined)?;
        // The volume's backups have only what is in its own stores, and they also cover offline work.
        if store.is_in_volume_backups.load(Ordering::Relaxed) || joined.zone().switch().is_offline() {
            return Ok(None);
        }
        backlog::admit(&store, len)?;
        self.resources.staging()
    }
}
