//! [`EventBus`]: tells this node and others that the record store has changed. A lost message only delays them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::ports::cache_store::{CacheStore, Message};
use parking_lot::{Condvar, Mutex};

use crate::host::Host;
use crate::registry::{Context, Service, Trouble, TroubleKind};
use crate::util::{Stop, Worker};

/// How often the cache store is tested.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const CHANNEL: &str = "nexus:changes";
/// How long the listener waits for a message before it checks whether to stop.
const POLL: Duration = Duration::from_millis(100);
/// The pause after a subscription has failed or ended.
const RETRY: Duration = Duration::from_secs(1);

/// What has changed.
#[derive(Clone, Copy)]
pub(crate) enum Topic {
    Rights,
    Log,
    /// A job has become ready, has ended, or has been cancelled.
    Jobs,
}

/// Counts the changes that this node has heard of.
pub(crate) struct EventBus {
    host: Arc<dyn Host>,
    counts: Arc<Counts>,
    is_running: AtomicBool,
    worker: Mutex<Option<Worker>>,
}

#[derive(Default)]
struct Counts {
    rights: AtomicU64,
    log: AtomicU64,
    jobs: AtomicU64,
    waiting: Mutex<()>,
    changed: Condvar,
    /// Why the last attempt to reach the cache store failed.
    failure: Mutex<Option<nexus_kernel::Error>>,
}

impl Counts {
    fn of(&self, topic: Topic) -> &AtomicU64 {
        match topic {
            Topic::Rights => &self.rights,
            Topic::Log => &self.log,
            Topic::Jobs => &self.jobs,
        }
    }

    fn raise(&self, topic: Topic) {
        self.of(topic).fetch_add(1, Ordering::SeqCst);
        let _waiting = self.waiting.lock();
        self.changed.notify_all();
    }
}

impl EventBus {
    pub(crate) const NAME: &str = "event-bus";

    pub(crate) fn new(host: Arc<dyn Host>) -> EventBus {
        EventBus { host, counts: Arc::default(), is_running: AtomicBool::new(false), worker: Mutex::default() }
    }

    /// A number that grows with each change that this node makes or hears of.
    pub(crate) fn count(&self, topic: Topic) -> u64 {
        self.counts.of(topic).load(Ordering::SeqCst)
    }

    /// Waits up to `timeout` for the count to differ from `seen`.
    pub(crate) fn wait(&self, topic: Topic, seen: u64, timeout: Duration) {
        let (deadline, mut waiting) = (Instant::now() + timeout, self.counts.waiting.lock());
        while self.count(topic) == seen && !self.counts.changed.wait_until(&mut waiting, deadline).timed_out() {}
    }

    /// Wakes those who wait on this node.
    pub(crate) fn wake(&self, topic: Topic) {
        self.counts.raise(topic);
    }

    /// Announces a change that has been committed.
    pub(crate) fn signal(&self, topic: Topic) {
        self.counts.raise(topic);
        if self.is_running.load(Ordering::Relaxed)
            && let Err(error) = self.host.cache().publish(CHANNEL, Bytes::from(vec![topic as u8]))
        {
            tracing::debug!("other nodes will learn of a change by polling: {error}");
        }
    }
}

fn listen(cache: &dyn CacheStore, counts: &Counts, stop: &Stop) {
    let receive = |messages: Receiver<Message>| {
        let mut probed = Instant::now();
        while !stop.is_due() {
            // A subscription reconnects by itself, and so does not tell of an outage.
            if probed.elapsed() >= PROBE_INTERVAL {
                let failure = cache.get(CHANNEL.as_bytes()).err();
                *counts.failure.lock() = failure;
                probed = Instant::now();
            }
            let topic = match messages.recv_timeout(POLL) {
                Ok(message) if *message == [Topic::Log as u8] => Topic::Log,
                Ok(message) if *message == [Topic::Jobs as u8] => Topic::Jobs,
                Ok(_) => Topic::Rights,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => break,
            };
            counts.raise(topic);
        }
    };
    loop {
        let subscribed = cache.subscribe(CHANNEL);
        *counts.failure.lock() = subscribed.as_ref().err().cloned();
        subscribed.into_iter().for_each(receive);
        if !stop.sleep(RETRY) {
            return;
        }
    }
}

impl Service for EventBus {
    fn name(&self) -> &str {
        EventBus::NAME
    }

    fn summary(&self) -> &str {
        "tells other nodes of changes through the cache store"
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        let (cache, counts) = (self.host.cache(), self.counts.clone());
        *self.worker.lock() = Some(Worker::spawn(EventBus::NAME, move |stop| listen(&*cache, &counts, stop))?);
        self.is_running.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn stop(&self) {
        self.is_running.store(false, Ordering::Relaxed);
        self.worker.lock().take();
    }

    fn troubles(&self) -> Vec<Trouble> {
        let describe = |error| format!("{error}; changes on other nodes take up to a second to arrive");
        let failure = self.counts.failure.lock().clone();
        failure.map(|error| Trouble::new(TroubleKind::CacheStoreUnreachable, describe(error))).into_iter().collect()
    }
}
