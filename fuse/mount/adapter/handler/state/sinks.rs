//! [`Sinks`]: the zones that report their changes to one connection, and what those reports have to wait for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use nexus_kernel::ZoneIndex;
use parking_lot::{Mutex, RwLock};

use crate::adapter::coherence::{Call, InFlight};
use crate::adapter::handler::sink::ZoneSink;
use crate::adapter::patch::Progress;

#[derive(Default)]
pub(crate) struct Sinks {
    /// One for each zone that Linux has seen through this connection.
    registered: RwLock<Vec<Arc<ZoneSink>>>,
    has_other_mounts: AtomicBool,
    /// The requests in replicated zones whose reply can hand Linux an inode.
    in_flight: InFlight,
    /// The page invalidations of the latest merge or restore in a replicated zone.
    dropping_pages: Mutex<Option<Progress>>,
}

impl Sinks {
    /// Returns the sink of a zone. `register` makes it on first use, under a lock, so that no zone gets two.
    pub(crate) fn get_or_register(&self, zone: ZoneIndex, register: impl FnOnce() -> Arc<ZoneSink>) -> Arc<ZoneSink> {
        let find = |sinks: &[Arc<ZoneSink>]| sinks.iter().find(|sink| sink.zone == zone).cloned();
        if let Some(sink) = find(&self.registered.read()) {
            return sink;
        }
        let mut sinks = self.registered.write();
        if let Some(sink) = find(&sinks) {
            return sink;
        }
        let sink = register();
        sinks.push(sink.clone());
        sink
    }

    pub(crate) fn has(&self, zone: ZoneIndex) -> bool {
        self.registered.read().iter().any(|sink| sink.zone == zone)
    }

    pub(crate) fn zones(&self) -> Vec<ZoneIndex> {
        self.registered.read().iter().map(|sink| sink.zone).collect()
    }

    /// Whether another mount can change the local files.
    pub(crate) fn has_other_mounts(&self) -> bool {
        self.has_other_mounts.load(Ordering::SeqCst)
    }

    pub(crate) fn set_has_other_mounts(&self, has_other_mounts: bool) {
        self.has_other_mounts.store(has_other_mounts, Ordering::SeqCst);
    }

    /// Marks a request whose reply can hand Linux an inode of a replicated zone, until the result is dropped.
    pub(crate) fn begin_inode_reply(&self) -> Call<'_> {
        self.in_flight.begin()
    }

    /// Waits for the requests of [`Sinks::begin_inode_reply`] that have begun by now. Returns `false` on a timeout.
    pub(crate) fn await_inode_replies(&self, until: Instant) -> bool {
        self.in_flight.await_earlier(until)
    }

    pub(crate) fn set_dropping_pages(&self, progress: Progress) {
        *self.dropping_pages.lock() = Some(progress);
    }

    pub(crate) fn take_dropping_pages(&self) -> Option<Progress> {
        self.dropping_pages.lock().take()
    }
}
