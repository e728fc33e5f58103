//! The relay's life cycle, and the thread that accepts connections and answers DNS queries.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::event::epoll;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit};

use crate::dns;
use crate::error::Error;
use crate::events::{Connection, NOT_ALLOWED, SentRequest};
use crate::gateway::{Gateway, Inside, Route, Source};
use crate::monitor::Monitor;
use crate::outside::Outside;
use crate::proxy::Proxies;
use crate::pump::{Ending, reset_on_close};
use crate::rules::{self, Policy, Rules};
use crate::secrets::Interceptor;
use crate::services::listening_address;
use crate::session::{self, Shared};

/// The pause after an error such as a lack of descriptors, which would otherwise repeat at once.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// The most that is read from one socket after the sandbox has ended.
const MAX_FINAL_READS: usize = 8192;

/// Carries the allowed connections of one sandbox. Dropping it calls [`Relay::finish`].
pub struct Relay {
    shared: Arc<Shared>,
    /// `None` once the relay has finished.
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Relay {
    /// Starts to relay what every element of `rules` allows. Without any element, nothing is allowed. An
    /// `interceptor` puts secrets into the requests to their hosts.
    ///
    /// `monitor` is what [`prepare_namespace`](crate::prepare_namespace) returned. This reads the process's proxy
    /// variables, and raises its soft limit on open files to the hard limit.
    pub fn start(
        rules: &[Rules],
        inside: Inside,
        monitor: Option<OwnedFd>,
        interceptor: Option<Arc<Interceptor>>,
    ) -> Result<Relay, Error> {
        let policy = Policy::new(rules)?;
        if let Some(interceptor) = &interceptor {
            interceptor.check_allowed(&policy)?;
        }
        let limit = rustix::process::getrlimit(Resource::Nofile);
        let _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        let proxies = Proxies::new(|name| std::env::var(name).ok());
        let mut gateway = Gateway::open(policy, proxies.endpoints(), inside)?;
        gateway.interceptor = interceptor;
        Self::serve(gateway, Outside::new(proxies), monitor).map_err(Error::Start)
    }

    fn serve(gateway: Gateway, outside: Outside, monitor: Option<OwnedFd>) -> io::Result<Self> {
        for monitor in monitor.map(Monitor::unpack).transpose()?.unwrap_or_default() {
            gateway.add(Source::Monitor(monitor))?;
        }
        let ending = Ending::new()?;
        // No source has this key. The signal only wakes the thread.
        epoll::add(&gateway.epoll, &ending.signal, epoll::EventData::new_u64(u64::MAX), epoll::EventFlags::IN)?;
        let shared = Arc::new(Shared { gateway, outside, ending });
        let for_thread = shared.clone();
        let thread = thread::Builder::new().name("relay".into()).spawn(move || run(&for_thread))?;
        Ok(Self { shared, thread: Mutex::new(Some(thread)) })
    }

    /// Allows a further host, whatever the rules say.
    pub fn allow(&self, host: &str) -> Result<(), Error> {
        let rules = rules::parse(host)?;
        self.change(|gateway| gateway.allow(rules))
    }

    /// Allows a further port of this machine, whatever the rules say. Repeating it is harmless.
    pub fn allow_local(&self, port: u16) -> Result<(), Error> {
        self.change(|gateway| gateway.allow_local(port))
    }

    /// Publishes a further port, whatever the rules say. Repeating it is harmless.
    pub fn publish(&self, port: u16) -> Result<(), Error> {
        self.change(|gateway| gateway.publish(port))
    }

    /// The ports of the command's servers that could be published. `table` has the sandbox's /proc/net/tcp and tcp6.
    pub fn unpublished_ports(&self, table: &str) -> BTreeSet<u16> {
        let listeners = table.lines().filter_map(listening_address);
        listeners.filter(|address| self.shared.gateway.could_publish(*address)).map(|address| address.port()).collect()
    }

    fn change(&self, apply: impl FnOnce(&Gateway) -> Result<(), Error>) -> Result<(), Error> {
        // The lock keeps `finish` from running while listeners are added.
        let thread = self.thread.lock();
        if thread.is_none() {
            return Err(Error::Finished);
        }
        apply(&self.shared.gateway)
    }

    /// Returns the connections that have ended and the denials since the last call.
    pub fn take_events(&self) -> Vec<Connection> {
        self.shared.gateway.events.take()
    }

    /// Returns the requests to hosts with a secret since the last call.
    pub fn take_requests(&self) -> Vec<SentRequest> {
        self.shared.gateway.events.take_requests()
    }

    /// Closes everything after the sandbox has ended. Data that the command sent gets half a second to leave, and the
    /// open connections become events.
    pub fn finish(&self) {
        let mut thread = self.thread.lock();
        let Some(thread) = thread.take() else { return };
        let deadline = self.shared.ending.begin();
        let _ = thread.join();
        for source in self.shared.gateway.take_sources() {
            // A command that sends and exits at once may not have been accepted yet.
            if !matches!(*source, Source::Published(_)) {
                let _ = (0..MAX_FINAL_READS).try_for_each(|_| serve_one(&self.shared, &source));
            }
        }
        self.shared.gateway.events.close_all(deadline);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.finish();
    }
}

fn run(shared: &Arc<Shared>) {
    let mut ready = Vec::with_capacity(64);
    while shared.ending.deadline().is_none() {
        ready.clear();
        match epoll::wait(&shared.gateway.epoll, spare_capacity(&mut ready), None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(_) => thread::sleep(ERROR_PAUSE),
        }
        for source in ready.iter().filter_map(|event| shared.gateway.source(event.data.u64())) {
            if serve_one(shared, &source).is_err_and(|error| error.kind() != ErrorKind::WouldBlock) {
                thread::sleep(ERROR_PAUSE);
            }
        }
    }
}

/// Handles one query, packet or new connection, without waiting for it.
fn serve_one(shared: &Arc<Shared>, source: &Source) -> io::Result<()> {
    let gateway = &shared.gateway;
    match source {
        Source::Resolver(socket) => {
            let mut buffer = [0; 1500];
            let (length, client) = socket.recv_from(&mut buffer)?;
            let query = buffer.get(..length).unwrap_or_default();
            if let Some(reply) = dns::reply(query, |name, family| gateway.look_up(name, family)) {
                let _ = socket.send_to(&reply, client);
            }
        }
        Source::Monitor(monitor) => {
            if let Some(destination) = monitor.read()? {
                gateway.deny(destination, if monitor.is_for_udp() { "UDP is not relayed" } else { NOT_ALLOWED });
            }
        }
        Source::Outbound(listener) => {
            let (client, _) = listener.accept()?;
            // Every address is local in the sandbox, so this is the address that the command asked for.
            let local = client.local_addr()?;
            let destination = SocketAddr::new(local.ip().to_canonical(), local.port());
            match gateway.route(destination) {
                Some(route) => session::spawn(shared, client, route, None),
                None => {
                    gateway.deny(destination, NOT_ALLOWED);
                    reset_on_close(&client);
                }
            }
        }
        Source::Published(listener) => {
            let (client, _) = listener.accept()?;
            session::spawn(shared, client, Route::Published(listener.local_addr()?), None);
        }
    }
    Ok(())
}
