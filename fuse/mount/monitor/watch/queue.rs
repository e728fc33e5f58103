//! Passes events to the watchers through bounded queues. A full queue loses events, and never makes a request wait.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use nexus_errors::{CodedResult, error};
use parking_lot::RwLock;

use super::Event;

/// The most watchers at a time.
const MAX_WATCHERS: usize = 8;
/// The most events that wait for one watcher.
const QUEUE_EVENTS: usize = 16_384;

/// The watchers of this process.
pub(crate) static WATCHERS: Watchers = Watchers::new();

pub(crate) struct Watchers {
    /// Whether `queues` has any.
    any: AtomicBool,
    queues: RwLock<Vec<Arc<Queue>>>,
}

struct Queue {
    sender: SyncSender<Arc<Event>>,
    lost: AtomicU64,
}

/// The receiving end of a queue. Dropping it ends the watch.
pub(super) struct Subscription<'a> {
    watchers: &'a Watchers,
    queue: Arc<Queue>,
    receiver: Receiver<Arc<Event>>,
}

impl Watchers {
    const fn new() -> Watchers {
        Watchers { any: AtomicBool::new(false), queues: RwLock::new(Vec::new()) }
    }

    /// Whether somebody watches. This is all that a request pays while nobody does.
    #[inline]
    pub(crate) fn any(&self) -> bool {
        self.any.load(Relaxed)
    }

    pub(crate) fn publish(&self, event: &Arc<Event>) {
        for queue in self.queues.read().iter() {
            if queue.sender.try_send(event.clone()).is_err() {
                queue.lost.fetch_add(1, Relaxed);
            }
        }
    }

    pub(super) fn subscribe(&self) -> CodedResult<Subscription<'_>> {
        let (sender, receiver) = sync_channel(QUEUE_EVENTS);
        let (queue, mut queues) = (Arc::new(Queue { sender, lost: AtomicU64::new(0) }), self.queues.write());
        if queues.len() >= MAX_WATCHERS {
            return Err(error!(LimitExceeded, "{MAX_WATCHERS} `top` or `trace` commands are watching already")
                .hint("end one of them"));
        }
        queues.push(queue.clone());
        self.any.store(true, Relaxed);
        Ok(Subscription { watchers: self, queue, receiver })
    }
}

impl Subscription<'_> {
    /// Takes up to `limit` events, and the number of those that were lost since the last call.
    pub(super) fn take(&self, limit: usize) -> (Vec<Arc<Event>>, u64) {
        (self.receiver.try_iter().take(limit).collect(), self.queue.lost.swap(0, Relaxed))
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut queues = self.watchers.queues.write();
        queues.retain(|queue| !Arc::ptr_eq(queue, &self.queue));
        self.watchers.any.store(!queues.is_empty(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use nexus_fuse_transport::Header;
    use nexus_kernel::FileId;

    use super::super::Origin;
    use super::*;

    #[test]
    fn a_slow_watcher_is_told_how_many_events_it_lost_and_the_others_lose_none() {
        let watchers = Watchers::new();
        let (slow, fast) = (watchers.subscribe().unwrap(), watchers.subscribe().unwrap());
        let origin = Arc::new(Origin { target: "/m".into(), root: FileId::ROOT, principal: None, is_sandboxed: false });
        let event = Arc::new(Event::new(origin, &Header::default(), FileId::ROOT));
        let counts = |(events, lost): (Vec<_>, u64)| (events.len(), lost);
        for _ in 0..QUEUE_EVENTS + 7 {
            watchers.publish(&event);
            assert_eq!(counts(fast.take(10)), (1, 0));
        }
        assert_eq!(counts(slow.take(usize::MAX)), (QUEUE_EVENTS, 7));
        assert_eq!(counts(slow.take(usize::MAX)), (0, 0));
    }

    #[test]
    fn watchers_are_limited_and_the_last_one_switches_events_off() {
        let watchers = Watchers::new();
        assert!(!watchers.any());
        let mut all: Vec<_> = (0..MAX_WATCHERS).map(|_| watchers.subscribe().unwrap()).collect();
        assert!(watchers.subscribe().is_err());
        all.truncate(1);
        assert!(watchers.any() && watchers.subscribe().is_ok());
        all.clear();
        assert!(!watchers.any());
    }
}
