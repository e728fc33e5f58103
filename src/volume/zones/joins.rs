//! [`Joins`]: lets the requests to join one zone take turns, so that a repeated one finds the work of the first.

use std::collections::BTreeSet;

use nexus_zone::cluster::pki::ZoneId;
use parking_lot::{Condvar, Mutex};

/// The zones that are being joined.
#[derive(Default)]
pub(super) struct Joins {
    running: Mutex<BTreeSet<ZoneId>>,
    ended: Condvar,
}

/// Keeps other joins of a zone waiting until it is dropped.
pub(super) struct JoinGuard<'a> {
    joins: &'a Joins,
    zone: ZoneId,
}

impl Joins {
    /// Waits until no other join of `zone` is running.
    pub(super) fn begin(&self, zone: ZoneId) -> JoinGuard<'_> {
        let mut running = self.running.lock();
        while !running.insert(zone) {
            self.ended.wait(&mut running);
        }
        JoinGuard { joins: self, zone }
    }
}

impl Drop for JoinGuard<'_> {
    fn drop(&mut self) {
        self.joins.running.lock().remove(&self.zone);
        self.joins.ended.notify_all();
    }
}
