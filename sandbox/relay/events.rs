//! Records the open connections, and queues the events that the caller takes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use crate::error::Refusal;

/// The number of connections that one sandbox can have open through the relay.
const MAX_CONNECTIONS: usize = 1024;
/// The number of connections, and separately of denials, that are kept until the caller takes them.
const MAX_EVENTS: usize = 4096;
/// The reason of a denial that a further rule would lift.
pub const NOT_ALLOWED: &str = "not allowed";
/// The reason of a failure that only the end of the command has caused.
pub const SANDBOX_ENDED: &str = "the sandbox ended first";
/// The host of a connection that came in through a published port.
pub const PUBLISHED_HOST: &str = "(published)";
/// The host of the event that reports how many events were dropped.
pub const OVERFLOW_HOST: &str = "(overflow)";

/// Identical denials within this time count once.
const FOLD_TIME: Duration = Duration::from_secs(1);

/// A connection that has ended, or a denial.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Connection {
    /// A name, or an address without brackets. It is printable ASCII of at most 255 bytes.
    pub host: String,
    /// `None` for a DNS query.
    pub port: Option<u16>,
    /// The bytes that left the sandbox.
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Why the relay refused it.
    pub denied: Option<String>,
    /// Why it did not work, although it was allowed.
    pub failed: Option<String>,
}

impl Connection {
    pub(crate) fn new(host: &str, port: Option<u16>) -> Self {
        let host = host.chars().take(255).map(|letter| if letter.is_ascii_graphic() { letter } else { '?' }).collect();
        Self { host, port, ..Self::default() }
    }

    pub(crate) fn refused(self, refusal: Refusal) -> Self {
        match refusal {
            Refusal::Denied(reason) => Self { denied: Some(reason), ..self },
            Refusal::Failed(reason) => Self { failed: Some(reason), ..self },
        }
    }
}

/// A request that was forwarded to a host with a secret. All its fields are printable ASCII.
#[derive(Clone)]
pub struct SentRequest {
    pub method: String,
    pub host: String,
    /// Without the query.
    pub path: String,
    /// The names of those that it has used.
    pub secrets: Vec<String>,
}

/// The bytes that an open connection has carried.
#[derive(Default)]
pub(crate) struct Traffic {
    pub sent_bytes: AtomicU64,
    pub received_bytes: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionId(u64);

struct Open {
    /// `None` for a connection that is not reported.
    event: Option<Connection>,
    traffic: Arc<Traffic>,
}

#[derive(Default)]
struct State {
    open: HashMap<ConnectionId, Open>,
    next_id: u64,
    queue: Vec<Connection>,
    queued_denials: usize,
    requests: Vec<SentRequest>,
    dropped: u64,
    recent: HashMap<Connection, Instant>,
}

impl State {
    fn push(&mut self, event: Connection, now: Instant) {
        let is_denial = event.denied.is_some();
        if is_denial && self.recent.get(&event).is_some_and(|seen| now.duration_since(*seen) < FOLD_TIME) {
            return;
        }
        // Each kind has its own bound, so that a flood of denials cannot hide a connection.
        let queued = if is_denial { self.queued_denials } else { self.queue.len() - self.queued_denials };
        if queued >= MAX_EVENTS {
            self.dropped += 1;
            return;
        }
        if is_denial {
            if self.recent.len() >= MAX_EVENTS {
                self.recent.clear();
            }
            self.recent.insert(event.clone(), now);
            self.queued_denials += 1;
        }
        self.queue.push(event);
    }

    fn close(&mut self, id: ConnectionId, refusal: Option<Refusal>) {
        let Some(Open { event: Some(mut event), traffic }) = self.open.remove(&id) else { return };
        event.sent_bytes = traffic.sent_bytes.load(Ordering::Relaxed);
        event.received_bytes = traffic.received_bytes.load(Ordering::Relaxed);
        if let Some(refusal) = refusal {
            event = event.refused(refusal);
        }
        self.push(event, Instant::now());
    }
}

#[derive(Default)]
pub(crate) struct Events {
    state: Mutex<State>,
    closed: Condvar,
}

impl Events {
    pub(crate) fn deny(&self, host: &str, port: Option<u16>, reason: &str) {
        self.push(Connection::new(host, port).refused(Refusal::Denied(reason.to_owned())));
    }

    pub(crate) fn push(&self, event: Connection) {
        self.state.lock().push(event, Instant::now());
    }

    pub(crate) fn push_request(&self, request: SentRequest) {
        let mut state = self.state.lock();
        if state.requests.len() < MAX_EVENTS {
            state.requests.push(request);
        } else {
            state.dropped += 1;
        }
    }

    pub(crate) fn take_requests(&self) -> Vec<SentRequest> {
        std::mem::take(&mut self.state.lock().requests)
    }

    /// Registers a connection, or reports a denial and returns `None` if too many are open.
    pub(crate) fn open(&self, event: Option<Connection>, traffic: Arc<Traffic>) -> Option<ConnectionId> {
        let mut state = self.state.lock();
        if state.open.len() >= MAX_CONNECTIONS {
            state.push(event?.refused(Refusal::Denied("too many connections".to_owned())), Instant::now());
            return None;
        }
        let id = ConnectionId(state.next_id);
        state.next_id += 1;
        state.open.insert(id, Open { event, traffic });
        Some(id)
    }

    pub(crate) fn close(&self, id: ConnectionId, refusal: Option<Refusal>) {
        self.state.lock().close(id, refusal);
        self.closed.notify_all();
    }

    /// Waits until `deadline` for the open connections to end, and then reports those that have not.
    pub(crate) fn close_all(&self, deadline: Instant) {
        let mut state = self.state.lock();
        self.closed.wait_while_until(&mut state, |state| !state.open.is_empty(), deadline);
        for id in state.open.keys().copied().collect::<Vec<_>>() {
            state.close(id, Some(Refusal::Failed(SANDBOX_ENDED.to_owned())));
        }
    }

    pub(crate) fn take(&self) -> Vec<Connection> {
        let mut state = self.state.lock();
        let mut events = std::mem::take(&mut state.queue);
        state.queued_denials = 0;
        let dropped = std::mem::take(&mut state.dropped);
        if dropped > 0 {
            let reason = format!("too many events: {dropped} not recorded");
            events.push(Connection::new(OVERFLOW_HOST, None).refused(Refusal::Failed(reason)));
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identical_denials_are_folded_for_a_second() {
        let mut state = State::default();
        let denial = Connection::new("a.test", None).refused(Refusal::Denied(NOT_ALLOWED.into()));
        let start = Instant::now();
        for milliseconds in [0, 1, 999, 1000] {
            state.push(denial.clone(), start + Duration::from_millis(milliseconds));
        }
        assert_eq!(state.queue.len(), 2);
    }

    #[test]
    fn a_flood_of_denials_is_reported_and_hides_no_connection() {
        let events = Events::default();
        (0..MAX_EVENTS + 5).for_each(|index| events.deny(&index.to_string(), None, NOT_ALLOWED));
        events.push(Connection::new("a.test", Some(443)));
        let taken = events.take();
        assert_eq!(taken[MAX_EVENTS].host, "a.test");
        assert_eq!(taken[MAX_EVENTS + 1].failed.as_deref(), Some("too many events: 5 not recorded"));
        assert!(events.take().is_empty());
    }

    #[test]
    fn open_connections_are_bounded_and_reported_at_the_end() {
        let events = Events::default();
        let open = || events.open(Some(Connection::new("a.test", Some(1))), Arc::default());
        assert!((0..MAX_CONNECTIONS).all(|_| open().is_some()));
        assert!(open().is_none());
        events.close_all(Instant::now());
        assert_eq!(events.take().len(), MAX_CONNECTIONS + 1);
    }
}
