//! [`Drivers`]: serves a volume's zones, and runs the threads of those that need them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_history::offline::{Member, base};
use nexus_kernel::query::history::read;
use nexus_kernel::util::worker::Worker;
use nexus_kernel::{Error, Result, ZoneIndex};
use nexus_zone::BranchCache;
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::replication::SharedContent;
use parking_lot::Mutex;

use super::driver::Driver;
use crate::volume::engine::Engine;

/// How often the zones' modes are checked.
const INTERVAL: Duration = Duration::from_millis(500);

struct Slot {
    driver: Arc<Driver>,
    threads: Option<[Worker; 2]>,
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

pub struct Drivers {
    /// `None` until [`Drivers::start`], and then the thread once there is a zone.
    supervisor: Mutex<Option<Option<Worker>>>,
    slots: Slots,
    engine: Arc<Engine>,
    content: Arc<SharedContent>,
    cache: Arc<BranchCache>,
    node_name: String,
}

impl Drivers {
    pub fn new(
        engine: Arc<Engine>,
        content: Arc<SharedContent>,
        cache: Arc<BranchCache>,
        node_name: String,
    ) -> Drivers {
        Drivers { supervisor: Mutex::default(), slots: Slots::default(), engine, content, cache, node_name }
    }

    /// Adds a zone to the file system, with the offline changes that this node has of it.
    pub fn attach(&self, joined: &Arc<JoinedZone>) -> Result<()> {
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
    pub fn detach(&self, index: ZoneIndex) -> Result<()> {
        let detached = self.engine.fs.router().detach(index);
        let slot = self.slots.lock().remove(&index);
        drop(slot);
        detached.map(drop)
    }

    pub(super) fn get(&self, joined: &JoinedZone) -> Option<Arc<Driver>> {
        self.slots.lock().get(&joined.index()).map(|slot| slot.driver.clone())
    }

    /// Allows background work.
    pub fn start(&self) -> Result<()> {
        self.supervisor.lock().get_or_insert(None);
        self.supervise()
    }

    fn supervise(&self) -> Result<()> {
        if let Some(supervisor @ None) = &mut *self.supervisor.lock()
            && !self.slots.lock().is_empty()
        {
            let slots = self.slots.clone();
            let worker = Worker::spawn_detachable("nexus-modes", move |stop| {
                while stop.sleep(INTERVAL) {
                    slots.lock().values_mut().for_each(Slot::adjust);
                }
            });
            *supervisor = Some(worker?);
        }
        Ok(())
    }

    /// Ends background work. Zones that are offline stay so.
    pub fn stop(&self) {
        self.supervisor.lock().take();
        let threads: Vec<_> = self.slots.lock().values_mut().map(|slot| slot.threads.take()).collect();
        drop(threads);
    }
}

impl Slot {
    /// Starts or ends the zone's threads.
    fn adjust(&mut self) {
        let is_needed =
            self.driver.is_eventual() || self.driver.branch().is_some() || std::mem::take(&mut self.has_bases);
        if is_needed && self.threads.is_none() {
            match self.driver.start() {
                Ok(threads) => self.threads = Some(threads),
                Err(error) => tracing::warn!("zone {} cannot go offline: {error}", self.driver.joined.name()),
            }
        } else if !is_needed && self.driver.is_idle.load(Ordering::Relaxed) {
            self.threads = None;
        }
    }
}
