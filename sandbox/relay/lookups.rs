//! [`Lookups`]: resolves allowed names on this machine's network, and caches the results.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::address::{internal_class, own_addresses};

const CACHE_TIME: Duration = Duration::from_secs(30);
/// How long a connection through a proxy waits for a lookup, which it needs only as a check. An office's DNS server
/// answers at once for internal names, and often never for the others.
const PROXY_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Resolved {
    pub address: IpAddr,
    /// See [`internal_class`].
    pub class: Option<&'static str>,
}

#[derive(Default)]
struct State {
    /// Empty if the name does not resolve.
    addresses: Vec<Resolved>,
    resolved_at: Option<Instant>,
    /// Whether the last lookup took longer than [`PROXY_WAIT`].
    was_slow: bool,
    /// The start of the lookup in flight, which concurrent connections share.
    pending_since: Option<Instant>,
}

#[derive(Default)]
struct Entry {
    state: Mutex<State>,
    resolved: Condvar,
}

/// Holds only names that have a stand-in address, which bounds it and its threads.
#[derive(Default)]
pub(crate) struct Lookups(Mutex<HashMap<String, Arc<Entry>>>);

impl Lookups {
    /// Behind a proxy, public names often do not resolve here, so the failure is cached too.
    pub(crate) fn resolve(&self, name: &str, has_proxy: bool) -> io::Result<Vec<Resolved>> {
        let entry = self.0.lock().entry(name.to_owned()).or_default().clone();
        let mut state = entry.state.lock();
        let is_fresh = state.resolved_at.is_some_and(|time| time.elapsed() < CACHE_TIME);
        if is_fresh && (has_proxy || !state.addresses.is_empty()) {
            return Ok(state.addresses.clone());
        }
        if state.pending_since.is_none() {
            start(name.to_owned(), entry.clone())?;
        }
        let since = *state.pending_since.get_or_insert_with(Instant::now);
        let is_pending = |state: &mut State| state.pending_since == Some(since);
        if !has_proxy {
            entry.resolved.wait_while(&mut state, is_pending);
        } else if !state.was_slow {
            entry.resolved.wait_while_until(&mut state, is_pending, since + PROXY_WAIT);
        }
        Ok(state.addresses.clone())
    }
}

/// Resolves on another thread, because getaddrinfo(3) has no timeout.
fn start(name: String, entry: Arc<Entry>) -> io::Result<()> {
    let own = own_addresses()?;
    let resolve = move || {
        let started = Instant::now();
        let found = (name.as_str(), 0).to_socket_addrs().into_iter().flatten().map(|found| found.ip().to_canonical());
        let addresses = found.map(|address| Resolved { address, class: internal_class(address, &own) }).collect();
        let was_slow = started.elapsed() > PROXY_WAIT;
        *entry.state.lock() = State { addresses, resolved_at: Some(Instant::now()), was_slow, pending_since: None };
        entry.resolved.notify_all();
    };
    std::thread::Builder::new().name("relay-lookup".into()).spawn(resolve).map(drop)
}
