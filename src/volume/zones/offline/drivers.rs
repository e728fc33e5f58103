//! [`Drivers`]: serves a volume's zones, and runs the threads of those that need them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_history::offline::{Member, base};
use nexus_kernel::query::history::read;
use nexus_kernel::util::worker::{Stop, Worker};
use nexus_kernel::{Error, Result, ZoneIndex};
use nexus_zone::BranchCache;
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::replication::SharedContent;
use parking_lot::Mutex;

use super::driver::{Driver, TICK};
use crate::volume::engine::Engine;

/// How often the zones' modes are checked.
const INTERVAL: Duration = Duration::from_millis(500);

/// A thread of a driver, which ends by itself when it has nothing to do.
#[derive(Default)]
struct Thread {
    worker: Option<Worker>,
    /// The thread holds the only strong reference.
    running: Weak<()>,
}

impl Thread {
    /// Joins the thread if it has ended, and starts one if it is needed.
    fn adjust(&mut self, is_needed: bool, name: &str, driver: &Arc<Driver>, work: fn(&Driver, &Stop)) {
        if self.running.strong_count() > 0 {
            return;
        }
        self.worker = None;
        if !is_needed {
            return;
        }
        let running = Arc::new(());
        self.running = Arc::downgrade(&running);
        let owned = driver.clone();
        let spawned = Worker::spawn_detachable(name, move |stop| {
            work(&owned, stop);
            drop(running);
        });
        match spawned {
            Ok(worker) => self.worker = Some(worker),
            Err(error) => tracing::warn!("zone {} cannot go offline: {error}", driver.joined.name()),
        }
    }
}

#[derive(Default)]
struct Threads {
    watching: Thread,
    working: Thread,
}

struct Slot {
    driver: Arc<Driver>,
    /// `None` unless the zone is eventual, or has a branch or bases left.
    threads: Option<Threads>,
    /// Whether the zone had bases when it was attached, which must expire whatever its mode.
    has_bases: bool,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.threads = None;
        self.driver.joined.zone().switch().release();
    }
}

type Slots = Arc<Mutex<BTreeMap<ZoneIndex, Slot>>>;

pub(crate) struct Drivers {
    /// `None` until [`Drivers::start`], and then the thread once there is a zone.
    supervisor: Mutex<Option<Option<Worker>>>,
    slots: Slots,
    engine: Arc<Engine>,
    content: Arc<SharedContent>,
    cache: Arc<BranchCache>,
    node_name: String,
}

impl Drivers {
    pub(crate) fn new(
        engine: Arc<Engine>,
        content: Arc<SharedContent>,
        cache: Arc<BranchCache>,
        node_name: String,
    ) -> Drivers {
        Drivers { supervisor: Mutex::default(), slots: Slots::default(), engine, content, cache, node_name }
    }

    /// Adds a zone to the file system, with the offline changes that this node has of it.
    pub(crate) fn attach(&self, joined: &Arc<JoinedZone>) -> Result<()> {
        let members = joined.zone().group().status().membership.members;
        let member = Member {
            id: joined.member().0,
            name: members.get(&joined.member()).map_or(&self.node_name, |about| &about.name).clone(),
            shared: joined.zone().clone(),
            host: self.engine.root.clone(),
            content: self.engine.all_content.clone(),
            cache: self.cache.clone(),
        };
        if self.slots.lock().contains_key(&joined.index()) {
            return Err(Error::Exists);
        }
        let driver = Arc::new(Driver::new(self.engine.clone(), self.content.clone(), joined.clone(), member)?);
        let slot = Slot { driver, threads: None, has_bases: !read(&**joined.zone(), base::all)?.is_empty() };
        self.engine.fs.attach_at(joined.index(), joined.served())?;
        self.slots.lock().insert(joined.index(), slot);
        self.supervise()
    }

    /// Removes a zone from the file system. Its offline changes stay on disk.
    pub(crate) fn detach(&self, index: ZoneIndex) -> Result<()> {
        let detached = self.engine.fs.router().detach(index);
        let slot = self.slots.lock().remove(&index);
        drop(slot);
        detached.map(drop)
    }

    pub(super) fn get(&self, joined: &JoinedZone) -> Option<Arc<Driver>> {
        self.slots.lock().get(&joined.index()).map(|slot| slot.driver.clone())
    }

    /// Allows background work.
    pub(crate) fn start(&self) -> Result<()> {
        self.supervisor.lock().get_or_insert(None);
        self.supervise()
    }

    fn supervise(&self) -> Result<()> {
        if let Some(supervisor @ None) = &mut *self.supervisor.lock()
            && !self.slots.lock().is_empty()
        {
            let slots = self.slots.clone();
            let worker = Worker::spawn_detachable("nexus-modes", move |stop| {
                let mut modes_checked = Instant::now();
                let mut pause = INTERVAL;
                while stop.sleep(pause) {
                    let mut slots = slots.lock();
                    let now = Instant::now();
                    if now >= modes_checked + INTERVAL {
                        modes_checked = now;
                        slots.values_mut().for_each(Slot::follow_mode);
                    }
                    for slot in slots.values_mut() {
                        slot.adjust_threads(now);
                    }
                    pause = if slots.values().any(|slot| slot.threads.is_some()) { TICK } else { INTERVAL };
                }
            });
            *supervisor = Some(worker?);
        }
        Ok(())
    }

    /// Ends background work. Zones that are offline stay so.
    pub(crate) fn stop(&self) {
        self.supervisor.lock().take();
        let threads: Vec<_> = self.slots.lock().values_mut().map(|slot| slot.threads.take()).collect();
        drop(threads);
    }
}

impl Slot {
    fn adjust_threads(&mut self, now: Instant) {
        let Some(threads) = &mut self.threads else { return };
        let driver = &self.driver;
        let needs_watching = driver.needs_watching();
        threads.watching.adjust(needs_watching, "nexus-quorum", driver, Driver::watch);
        threads.working.adjust(needs_watching || driver.is_work_due(now), "nexus-offline", driver, Driver::work);
    }

    /// Decides whether the zone may need threads at all.
    fn follow_mode(&mut self) {
        let is_needed =
            self.driver.is_eventual() || self.driver.branch().is_some() || std::mem::take(&mut self.has_bases);
        if is_needed && self.threads.is_none() {
            self.driver.is_idle.store(false, Ordering::Relaxed);
            self.driver.request_work();
            self.threads = Some(Threads::default());
        } else if !is_needed && self.driver.is_idle.load(Ordering::Relaxed) {
            self.threads = None;
        }
    }
}
