//! [`Server`]: serves file systems to clients.
//!
//! ```text
//! connection    TLS, HTTP/2, tokens and quotas
//! service       the gRPC calls; starts and resumes sessions
//! session       slots, ordering and backpressure
//! execute       one request -> FileSystem
//! files, zones  handles, references and the client's file ids
//! outbox        grants, revocations and replies
//! delegation    what a client that is alone in a branch may know and do
//! recall        taking that back
//! prefetch      small files in batches, for such a client
//! saved         a session across a restart
//! ```

mod backend;
mod client_cache;
mod connection;
mod delegation;
mod execute;
mod files;
pub mod fuzz;
mod outbox;
mod prefetch;
mod quota;
mod recall;
mod saved;
mod service;
mod session;
mod zones;

use std::collections::HashMap;
use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nexus_kernel::ZoneIndex;
use nexus_kernel::util::text::printable;
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use tokio::runtime::{Handle, Runtime};
use tokio_rustls::TlsAcceptor;
use tonic::Status;

use crate::tls::Identity;
pub use backend::{
    Backend, Delegator, Export, FileRights, Fork, Login, Observer, Refusal, WorkspaceExport, WorkspaceRequest,
};
pub use client_cache::ClientCache;
use connection::Connection;
use quota::{Quota, Ticket};
pub use saved::SavedSession;
use session::ClientSession;

/// How often leases and rights are checked.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);
/// How often a pause looks for requests that are still running.
const DRAIN_INTERVAL: Duration = Duration::from_millis(2);
/// Each takes 2 KiB.
const MAX_ENDED_SESSIONS: usize = 1024;
/// How long requests get to finish when the server stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping server waits for its clients to take its last message. One that has stalled never hangs up.
const HANG_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The most connections without a valid token, in all and from one address. Further ones are closed at once.
const MAX_ANONYMOUS: (usize, usize) = (256, 64);
/// The most requests that wait for a lock, in all and of one principal. Each occupies a thread.
const MAX_LOCK_WAITS: (usize, usize) = (2048, 256);
/// The most commands that run at once, in all and of one principal.
const MAX_COMMANDS: (usize, usize) = (256, 32);
/// More threads than all the limits allow together, so that no client waits for another's.
const MAX_THREADS: usize = 16_384;

/// The settings of a [`Server`].
#[derive(Clone, Debug)]
pub struct Limits {
    /// How long a client that is not heard from keeps its locks, its handles and what it has cached.
    pub lease: Duration,
    /// The most connections, and sessions, of all clients.
    pub connections: usize,
    /// The most connections, and sessions, of one user or agent.
    pub connections_per_principal: usize,
    /// The most open files and directories of one session.
    pub handles: usize,
    /// The most branches that a user who is no admin may have, together with its agents. The [`Backend`] applies it, and
    /// has the default.
    pub branches: Option<usize>,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            lease: Duration::from_secs(30),
            connections: 1024,
            connections_per_principal: 64,
            handles: 16_384,
            branches: None,
        }
    }
}

/// A session of a [`Server`].
#[derive(Clone, Debug)]
pub struct ClientInfo {
    /// The user or agent.
    pub principal: String,
    /// The IP address from which it last connected, or `local`.
    pub address: String,
    /// False while the session waits for its client to come back.
    pub is_connected: bool,
    /// Its open files and directories.
    pub handles: usize,
    /// The branch or snapshot that it has open, as in `branch NAME`.
    pub workspace: Option<String>,
}

/// Counts since the server started.
#[derive(Clone, Copy, Debug)]
pub struct ServerStats {
    /// File operations.
    pub requests: u64,
    /// Connections that were turned away, for their token or for a limit.
    pub refusals: u64,
}

/// A gRPC server with threads of its own. Dropping it stops it.
pub struct Server {
    shared: Arc<Shared>,
    handle: Handle,
    runtime: Mutex<Option<Runtime>>,
}

/// What a returning client needs to tell which of its requests had no effect.
struct EndedSession {
    secret: Vec<u8>,
    /// The last sequence number of each slot.
    reached: Vec<u64>,
}

pub(crate) struct Shared {
    backend: Arc<dyn Backend>,
    limits: Limits,
    /// Random.
    run: [u8; 16],
    /// By their secrets.
    sessions: Mutex<HashMap<Vec<u8>, Arc<ClientSession>>>,
    /// The sessions that have ended while their clients may return, oldest first.
    ended: Mutex<std::collections::VecDeque<EndedSession>>,
    started: Instant,
    is_stopping: AtomicBool,
    is_paused: AtomicBool,
    next_connection: AtomicU64,
    anonymous: Quota,
    connections: Quota,
    session_quota: Quota,
    commands: Quota,
    lock_waits: Quota,
    requests: AtomicU64,
    refusals: AtomicU64,
}

impl Server {
    /// Starts a server that does not listen yet.
    pub fn start(backend: Arc<dyn Backend>, limits: Limits) -> io::Result<Server> {
        let workers = std::thread::available_parallelism().map_or(2, usize::from).min(8);
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(workers).max_blocking_threads(MAX_THREADS).thread_name("remote").enable_all();
        let runtime = builder.build()?;
        let shared = Arc::new(Shared {
            backend,
            run: random()?,
            sessions: Mutex::default(),
            ended: Mutex::default(),
            started: Instant::now(),
            is_stopping: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            next_connection: AtomicU64::new(1),
            anonymous: Quota::new(MAX_ANONYMOUS.0, MAX_ANONYMOUS.1),
            connections: Quota::new(limits.connections, limits.connections_per_principal),
            session_quota: Quota::new(limits.connections, limits.connections_per_principal),
            commands: Quota::new(MAX_COMMANDS.0, MAX_COMMANDS.1),
            lock_waits: Quota::new(MAX_LOCK_WAITS.0, MAX_LOCK_WAITS.1),
            requests: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            limits,
        });
        runtime.spawn(maintain(shared.clone()));
        Ok(Server { shared, handle: runtime.handle().clone(), runtime: Mutex::new(Some(runtime)) })
    }

    /// Serves the clients that connect to `listener`, over TLS.
    pub fn listen(&self, listener: TcpListener, identity: Identity) -> io::Result<()> {
        let _entered = self.handle.enter();
        listener.set_nonblocking(true)?;
        let (listener, tls) = (tokio::net::TcpListener::from_std(listener)?, Arc::new(identity.into_config()?));
        self.handle.spawn(connection::accept_all(self.shared.clone(), listener, TlsAcceptor::from(tls)));
        Ok(())
    }

    /// Serves a client on this machine that the caller has identified.
    pub fn accept_local(&self, stream: UnixStream, login: Arc<dyn Login>) -> io::Result<()> {
        let _entered = self.handle.enter();
        stream.set_nonblocking(true)?;
        let stream = tokio::net::UnixStream::from_std(stream)?;
        self.handle.spawn(Connection::local(self.shared.clone(), login).serve(stream));
        Ok(())
    }

    /// The sessions, ordered by principal and address.
    pub fn clients(&self) -> Vec<ClientInfo> {
        let describe = |session: Arc<ClientSession>| ClientInfo {
            principal: session.login().principal().to_owned(),
            address: session.address(),
            handles: session.files().map_or(0, |files| files.handle_count()),
            workspace: session.files().and_then(|files| Some(files.fork.as_ref()?.description.clone())),
            is_connected: session.outbox.lock().connection() != 0,
        };
        let mut clients: Vec<_> = self.shared.all().into_iter().map(describe).collect();
        clients.sort_by(|a, b| (&a.principal, &a.address).cmp(&(&b.principal, &b.address)));
        clients
    }

    /// Returns the server's counters.
    pub fn stats(&self) -> ServerStats {
        let Shared { requests, refusals, .. } = &*self.shared;
        ServerStats { requests: requests.load(Ordering::Relaxed), refusals: refusals.load(Ordering::Relaxed) }
    }

    /// Has all clients drop their caches, because a zone or bucket was mounted or unmounted.
    pub fn revoke_all(&self) {
        self.shared.all().iter().for_each(|session| session.revoke_all());
    }

    /// Whether a client has a file open in a zone or attached bucket, or has its root there.
    pub fn has_open_files_in(&self, zone: ZoneIndex) -> bool {
        self.shared.all().iter().filter_map(|session| session.files()).any(|files| files.has_open_files_in(zone))
    }

    /// Disconnects all clients, which keep their sessions and try to come back until [`Server::resume`]. Returns whether
    /// their requests have finished by the deadline.
    pub fn pause(&self, deadline: Instant) -> bool {
        self.shared.is_paused.store(true, Ordering::SeqCst);
        let sessions = self.shared.all();
        sessions.iter().for_each(|session| session.set_paused(true));
        while !sessions.iter().all(|session| session.is_idle()) {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(DRAIN_INTERVAL);
        }
        true
    }

    /// Lets clients connect again.
    pub fn resume(&self) {
        self.shared.all().iter().for_each(|session| session.set_paused(false));
        self.shared.is_paused.store(false, Ordering::SeqCst);
    }

    /// Whether a client has yet to learn that buffered writes were lost. [`Server::save`] cannot keep that.
    pub fn has_unreported_errors(&self) -> bool {
        self.shared.all().iter().filter_map(|session| session.files()).any(|files| files.has_unreported_error())
    }

    /// Returns the sessions of a paused server. The process must end without stopping it, which would release their locks.
    pub fn save(&self) -> Vec<SavedSession> {
        let sessions = self.shared.sessions.lock().clone();
        sessions.iter().filter_map(|(secret, session)| SavedSession::of(secret, session)).collect()
    }

    /// Adds a session of an earlier process, whose volume has been resumed in this one. After a failure, the session must
    /// be [discarded](SavedSession::discard).
    pub fn restore(&self, saved: &SavedSession) -> Result<(), Refusal> {
        saved.restore(&self.shared)
    }

    /// Ends all sessions, and waits for their requests.
    pub fn stop(&self) {
        let Some(runtime) = self.runtime.lock().take() else { return };
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        drain(&self.shared.all());
        for session in self.shared.all() {
            self.shared.end(&session, Status::unavailable("the server is stopping"));
        }
        runtime.shutdown_timeout(STOP_TIMEOUT);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn all(&self) -> Vec<Arc<ClientSession>> {
        self.sessions.lock().values().cloned().collect()
    }

    fn end(&self, session: &Arc<ClientSession>, status: Status) {
        self.remove(session);
        session.end(status);
    }

    fn remove(&self, session: &Arc<ClientSession>) {
        self.sessions.lock().retain(|_, other| !Arc::ptr_eq(other, session));
    }

    /// Removes a session whose client may return, and remembers which of its requests have run.
    fn retire(&self, session: &Arc<ClientSession>) {
        let mut sessions = self.sessions.lock();
        let mut ended = self.ended.lock();
        for (secret, _) in sessions.extract_if(|_, other| Arc::ptr_eq(other, session)) {
            ended.push_back(EndedSession { secret, reached: session.seal() });
        }
        if ended.len() > MAX_ENDED_SESSIONS {
            ended.pop_front();
        }
    }

    /// Ends the lease of a principal's oldest disconnected session, and returns its place. Processes that exit without a
    /// goodbye, as forked workers do, would otherwise use up the quota.
    fn evict_session(&self, principal: &str) -> Option<Ticket> {
        let mut sessions = self.all();
        sessions.retain(|session| session.login().principal() == principal);
        sessions.sort_by_cached_key(|session| session.last_heard());
        for session in sessions {
            if let Some(quota) = session.yield_quota() {
                self.retire(&session);
                session.end(Status::aborted("the lease has ended"));
                return Some(quota);
            }
        }
        None
    }

    fn count_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }
}

/// Answers the requests that have arrived, and tells each client which those were. It can then send all others to the
/// next server, instead of failing them as changes that may have been made.
fn drain(sessions: &[Arc<ClientSession>]) {
    let await_all = |timeout: Duration, is_done: fn(&ClientSession) -> bool| {
        let deadline = Instant::now() + timeout;
        while !sessions.iter().all(|session| is_done(session)) && Instant::now() < deadline {
            std::thread::sleep(DRAIN_INTERVAL);
        }
    };
    let reached: Vec<_> = sessions.iter().map(|session| session.seal()).collect();
    await_all(STOP_TIMEOUT, ClientSession::is_drained);
    for (session, reached) in sessions.iter().zip(reached) {
        session.announce_stop(reached);
    }
    await_all(HANG_UP_TIMEOUT, |session| session.outbox.lock().connection() == 0);
}

/// Ends the sessions whose lease or token has ended.
async fn maintain(server: Arc<Shared>) {
    loop {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        let (server, sessions) = (server.clone(), server.all());
        if sessions.is_empty() || server.is_paused.load(Ordering::SeqCst) {
            continue;
        }
        let pass = tokio::task::spawn_blocking(move || {
            for session in sessions {
                let Some(status) = session.maintain(server.limits.lease) else { continue };
                let login = session.login();
                let (principal, reason) = (printable(login.principal()), printable(status.message()));
                tracing::info!("ending the session of {principal} from {}: {reason}", session.address());
                server.retire(&session);
                // Closing its files can wait for an upload.
                tokio::task::spawn_blocking(move || session.end(status));
            }
        });
        let _ = pass.await;
    }
}

fn random() -> io::Result<[u8; 16]> {
    let bytes = ring::rand::generate(&SystemRandom::new());
    bytes.map(ring::rand::Random::expose).map_err(|_| io::Error::other("the system has no source of random numbers"))
}
