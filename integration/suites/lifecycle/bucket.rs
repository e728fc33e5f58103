//! The zone's own store: MinIO, which each machine reaches through a proxy on its own loopback interface.
//!
//! A proxy can hold one request back. That stops a member at a known step of its work, and lets the request arrive
//! after another member has taken that work over.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use nexus_harness::failure::Check;
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::proxy::{Link, Proxy};
use nexus_harness::scratch::Scratch;

use crate::clouds::emulator::{Cloud, Emulator};

/// The proxy's address in each network namespace.
const ADDRESS: &str = "127.0.0.1:9000";

/// A kind of request that a collection makes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// The upload of a compacted object or a backup.
    Upload,
    /// The deletion of an object or a backup.
    Deletion,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum GateState {
    #[default]
    Open,
    Awaiting(Request),
    Holding {
        member: usize,
    },
}

/// What all requests pass through.
#[derive(Default)]
struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
}

pub struct Bucket {
    gate: Arc<Gate>,
    proxies: Vec<Proxy>,
    pub server: Emulator,
    _scratch: Scratch,
}

impl Bucket {
    /// Starts the server, and a proxy on each of the first `count` hosts.
    pub fn start(lab: &Lab, hosts: &Hosts, count: usize) -> Check<Bucket> {
        let scratch = Scratch::new(&lab.scratch, "minio")?;
        let server = Emulator::start(lab, Cloud::Minio, &scratch)?;
        let gate = Arc::new(Gate::default());
        let mut proxies = Vec::new();
        for member in 0..count {
            let proxy = Proxy::on(hosts.listen(member, ADDRESS)?, server.endpoint().trim_start_matches("http://"))?;
            let gate = gate.clone();
            proxy.observe(move || {
                let gate = gate.clone();
                Box::new(move |bytes: &[u8]| gate.pass(member, bytes))
            });
            proxies.push(proxy);
        }
        Ok(Bucket { gate, proxies, server, _scratch: scratch })
    }

    pub fn url(&self) -> String {
        self.server.url("zone")
    }

    pub fn endpoint(&self) -> String {
        format!("http://{ADDRESS}")
    }

    pub fn with_credentials(&self, mount: Mount) -> Mount {
        self.server.with_credentials(mount)
    }

    /// Sets the state of the network between all machines and the server.
    pub fn set(&self, link: Link) {
        for proxy in &self.proxies {
            proxy.set(link);
        }
    }

    /// Holds back the next request of this kind, until [`Bucket::release`].
    pub fn hold_next(&self, request: Request) {
        *self.gate.lock() = GateState::Awaiting(request);
    }

    /// The member whose request is held back.
    pub fn held_member(&self) -> Option<usize> {
        match *self.gate.lock() {
            GateState::Holding { member } => Some(member),
            GateState::Open | GateState::Awaiting(_) => None,
        }
    }

    pub fn release(&self) {
        *self.gate.lock() = GateState::Open;
        self.gate.changed.notify_all();
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        self.release();
    }
}

impl Gate {
    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when these bytes of a member may go on to the server.
    fn pass(&self, member: usize, bytes: &[u8]) {
        let Some(request) = Request::starting_with(bytes) else { return };
        let mut state = self.lock();
        if *state == GateState::Awaiting(request) {
            *state = GateState::Holding { member };
            drop(self.changed.wait_while(state, |state| *state == GateState::Holding { member }));
        }
    }
}

impl Request {
    fn starting_with(bytes: &[u8]) -> Option<Request> {
        let mut words = bytes.split(|byte| *byte == b' ').map(str::from_utf8);
        match (words.next()?.ok()?, words.next()?.ok()?) {
            ("PUT", path) if path.contains("/blobs/") => Some(Request::Upload),
            ("DELETE", path) if path.contains("/blobs/") => Some(Request::Deletion),
            ("POST", path) if path.contains("?delete") => Some(Request::Deletion),
            _ => None,
        }
    }
}
