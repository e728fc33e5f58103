//! The RPC server: one listener for all of a node's zones.
//!
//! The TLS server name selects the zone. HTTP/2 then runs over the connection, and each request is bound to the
//! connection's certificate.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use nexus_kernel::{Clock, Error, Result};
use nexus_net::{Acceptor, WhenFull};
use parking_lot::{Mutex, RwLock};
use rustls::{CertificateError, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::body::Body;

use super::connect::{CALL_WINDOW, CONNECTION_WINDOW, MAX_FRAME_SIZE};
use super::cork::Corked;
use super::peer::{Caller, Peer, PeerAuthorizer};
use super::refusals::{Reason, Refusals};
use super::service::Service;
use super::tunnel::{Reversed, Switchboard, Tunnels};
use crate::cluster::pki::certificates::{NodeIdentity, PeerCertificate, PkiError};
use crate::cluster::pki::identity::{ZoneId, parse_dns_name};
use crate::cluster::pki::tls;
use crate::cluster::raft::MemberId;

/// The server's limits and timeouts. The stream limits are per connection; the others are per node.
#[derive(Clone, Debug)]
pub(crate) struct Limits {
    /// Maximum number of connections, including those still in the handshake.
    pub connections: usize,
    /// Maximum number of anonymous connections, which have no client certificate.
    pub strangers: usize,
    /// Maximum lifetime of an anonymous connection.
    pub stranger_life: Duration,
    /// Maximum number of requests in flight.
    pub requests: usize,
    /// Maximum number of concurrent HTTP/2 streams on a member's connection.
    pub streams: u32,
    /// Maximum number of concurrent HTTP/2 streams on an anonymous connection.
    pub stranger_streams: u32,
    /// Timeout of the TLS handshake.
    pub handshake: Duration,
    /// Timeout of a handler, and of each chunk of a Raft snapshot or a blob.
    pub answer: Duration,
    /// Interval between keepalive pings on a quiet connection.
    pub keepalive: Duration,
    /// How long to wait for a reply to a ping before closing the connection.
    pub keepalive_timeout: Duration,
    /// Grace period for requests in flight at shutdown.
    pub shutdown: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections: 1024,
            strangers: 64,
            stranger_life: Duration::from_secs(60),
            requests: 1024,
            streams: 128,
            stranger_streams: 4,
            handshake: Duration::from_secs(5),
            answer: Duration::from_secs(30),
            keepalive: Duration::from_secs(20),
            keepalive_timeout: Duration::from_secs(5),
            shutdown: Duration::from_secs(2),
        }
    }
}

/// The most connections that are in their handshake, and so are not authenticated yet.
const MAX_HANDSHAKES: usize = 1024;
/// A dormant zone's connection is closed after this time without a request. Monitoring usually asks more often.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(18);
/// The fraction of a certificate's remaining lifetime for which its connection stays open.
const LIFETIME_FRACTION: f64 = 5.0 / 6.0;
/// Bounds on the lifetime of a member's connection.
const LIFETIME_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30 * 24 * 3600));

/// The zones that a node serves, each with its TLS identity. It can be changed while the server runs.
#[derive(Default)]
pub(crate) struct ServedZones {
    served: RwLock<HashMap<ZoneId, ZoneTls>>,
    /// One element for each live [`Opening`].
    opening: Mutex<Vec<ZoneId>>,
    dormant: Mutex<HashSet<ZoneId>>,
    tunnels: Mutex<HashMap<ZoneId, Weak<Tunnels>>>,
    switchboard: Arc<Switchboard>,
}

/// Marks a zone as about to be served, until it is dropped.
pub(crate) struct Opening<'a>(&'a ServedZones, ZoneId);

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        let mut opening = self.0.opening.lock();
        if let Some(index) = opening.iter().position(|zone| *zone == self.1) {
            opening.swap_remove(index);
        }
    }
}

#[derive(Clone)]
struct ZoneTls {
    member: MemberId,
    config: Arc<ServerConfig>,
}

impl ServedZones {
    /// Starts to serve a zone, or replaces its certificate for new connections. Fails if `identity` cannot be used for
    /// TLS.
    pub(crate) fn put(&self, identity: &NodeIdentity, clock: &Arc<dyn Clock>) -> std::result::Result<(), PkiError> {
        let config = tls::server(identity, clock).map_err(|error| PkiError::Certificate(error.to_string()))?;
        let member = identity.certificate().member;
        self.served.write().insert(identity.certificate().zone, ZoneTls { member, config: Arc::new(config) });
        Ok(())
    }

    /// Stops serving a zone. New connections, and requests on existing ones, are refused.
    pub(crate) fn remove(&self, zone: ZoneId) {
        self.served.write().remove(&zone);
        self.tunnels.lock().remove(&zone);
    }

    /// Creates the tunnels of a zone in which this node is `member`.
    pub(crate) fn add_tunnels(&self, zone: ZoneId, member: MemberId) -> Arc<Tunnels> {
        let tunnels = Arc::new(Tunnels::new(zone, member, self.switchboard.clone()));
        self.tunnels.lock().insert(zone, Arc::downgrade(&tunnels));
        tunnels
    }

    pub(super) fn tunnels(&self, zone: ZoneId) -> Option<Arc<Tunnels>> {
        self.tunnels.lock().get(&zone)?.upgrade()
    }

    /// Sets the zones whose unused connections are closed.
    pub(crate) fn set_dormant(&self, zones: HashSet<ZoneId>) {
        *self.dormant.lock() = zones;
    }

    pub(super) fn contains(&self, zone: ZoneId) -> bool {
        self.served.read().contains_key(&zone)
    }

    /// Announces that `zone` is being joined or opened. Connections for it are expected during that time, from the
    /// leader and from this node's own check for a clone, so refusing them is not worth a warning.
    pub(crate) fn opening(&self, zone: ZoneId) -> Opening<'_> {
        self.opening.lock().push(zone);
        Opening(self, zone)
    }

    /// Returns whether a TLS server name belongs to a zone that is being joined or opened.
    fn is_opening(&self, name: &str) -> bool {
        parse_dns_name(name).is_some_and(|(zone, _)| self.opening.lock().contains(&zone))
    }

    /// Looks up a TLS server name.
    fn find(&self, name: &str) -> Option<(ZoneId, ZoneTls)> {
        let (zone, member) = parse_dns_name(name)?;
        let found = self.served.read().get(&zone).cloned()?;
        // The client may want another member that had this address before.
        member.is_none_or(|member| member == found.member).then_some((zone, found))
    }
}

/// The dependencies and settings of a [`Server`].
pub(crate) struct ServerParts {
    /// Handles the requests.
    pub peer: Arc<dyn Peer>,
    /// Decides which certificates belong to members.
    pub guard: Arc<dyn PeerAuthorizer>,
    /// The zones to serve.
    pub zones: Arc<ServedZones>,
    /// The clock against which certificates are checked.
    pub clock: Arc<dyn Clock>,
    /// Limits and timeouts.
    pub limits: Limits,
}

/// State shared by all connections.
pub(super) struct Shared {
    pub(super) parts: ServerParts,
    pub(super) refusals: Arc<Refusals>,
    pub(super) requests: Semaphore,
    handshakes: Semaphore,
}

/// A connection after its handshake.
pub(super) struct Connection {
    pub(super) shared: Arc<Shared>,
    pub(super) remote: SocketAddr,
    pub(super) zone: ZoneId,
    /// The caller and its certificate's expiry time. `None` on an anonymous connection.
    pub(super) caller: Option<(Caller, i64)>,
    /// Whether the caller has shown that its release is later than 0.5.0.
    pub(super) is_marked: bool,
    last_request: Mutex<Instant>,
}

/// A running server. Dropping it stops it without waiting.
pub(crate) struct Server {
    address: SocketAddr,
    #[cfg(test)]
    refusals: Arc<Refusals>,
    stop: watch::Sender<bool>,
    task: Option<JoinHandle<()>>,
}

impl Server {
    /// Serves `listener` on the runtime of `handle`, which must have I/O and timers enabled. Fails if the listener
    /// cannot be registered with it.
    pub(crate) fn start(listener: std::net::TcpListener, handle: &Handle, parts: ServerParts) -> Result<Server> {
        let failed = |error| Error::from_io("cannot listen for other nodes", &error);
        listener.set_nonblocking(true).map_err(failed)?;
        let _entered = handle.enter();
        let listener = TcpListener::from_std(listener).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let (stop, stopped) = watch::channel(false);
        let refusals = Arc::<Refusals>::default();
        let requests = Semaphore::new(parts.limits.requests);
        let shared = Arc::new(Shared {
            parts,
            refusals: Arc::clone(&refusals),
            requests,
            handshakes: Semaphore::new(MAX_HANDSHAKES),
        });
        let reversed = shared.parts.zones.switchboard.attach(address);
        let task = Some(handle.spawn(accept(listener, reversed, shared, stopped)));
        Ok(Server {
            address,
            #[cfg(test)]
            refusals,
            stop,
            task,
        })
    }

    /// Returns the bound address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the counts of refused connections and requests.
    #[cfg(test)]
    pub(crate) fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// Stops accepting connections, and waits up to [`Limits::shutdown`] for the requests in flight.
    pub(crate) async fn shutdown(mut self) {
        self.stop.send_replace(true);
        if let Some(task) = self.task.take() {
            // This fails only if the runtime has already cancelled the task.
            let _ended = task.await;
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

/// Accepts connections until the server is stopped.
async fn accept(
    listener: TcpListener,
    mut reversed: mpsc::Receiver<Reversed>,
    shared: Arc<Shared>,
    mut stopped: watch::Receiver<bool>,
) {
    let limits = &shared.parts.limits;
    let strangers = Arc::new(Semaphore::new(limits.strangers));
    let refusals = Arc::clone(&shared.refusals);
    let refuse = move |remote| refusals.note(Reason::TooManyConnections, remote, "the limit is reached");
    let mut acceptor = Acceptor::new(listener, limits.connections, WhenFull::Refuse(Box::new(refuse)));
    let signal = stopped.clone();
    let serve =
        |tcp, remote, origin| run(tcp, remote, origin, Arc::clone(&shared), Arc::clone(&strangers), signal.clone());
    let mut tunnels = JoinSet::new();
    let serve_tunnels = async {
        while let Some(Reversed { tcp, remote, zone }) = reversed.recv().await {
            while tunnels.try_join_next().is_some() {}
            if tunnels.len() < limits.connections {
                tunnels.spawn(serve(tcp, remote, Origin::Tunnel(zone)));
            } else {
                shared.refusals.note(Reason::TooManyConnections, remote, "the limit of tunnels is reached");
            }
        }
    };
    tokio::select! {
        _ = stopped.changed() => {}
        _ = async { tokio::join!(acceptor.run(|tcp, remote| serve(tcp, remote, Origin::Listener)), serve_tunnels) } => {}
    }
    let tunnels_ended = tokio::time::timeout(limits.shutdown, async { while tunnels.join_next().await.is_some() {} });
    let _all_ended = tokio::join!(acceptor.shutdown(limits.shutdown), tunnels_ended);
    tunnels.shutdown().await;
}

/// Where a connection comes from.
#[derive(Clone, Copy)]
enum Origin {
    Listener,
    /// This node has opened it, for a member of this zone.
    Tunnel(ZoneId),
}

/// Serves one connection, starting with its handshake.
async fn run(
    tcp: TcpStream,
    remote: SocketAddr,
    origin: Origin,
    shared: Arc<Shared>,
    strangers: Arc<Semaphore>,
    mut stopped: watch::Receiver<bool>,
) {
    let limits = shared.parts.limits.clone();
    let handshake_result = tokio::select! {
        _ = stopped.changed() => return,
        handshake_result = tokio::time::timeout(limits.handshake, handshake(tcp, remote, origin, &shared)) => handshake_result,
    };
    let (stream, connection) = match handshake_result {
        Ok(Ok(Some(done))) => done,
        Ok(Ok(None)) => return,
        Ok(Err((Reason::WrongName, name))) if shared.parts.zones.is_opening(&name) => {
            shared.refusals.add(Reason::WrongName);
            return tracing::debug!("refused {remote}: {name} is not open yet");
        }
        Ok(Err((reason, text))) => return shared.refusals.note(reason, remote, text),
        Err(_) => return shared.refusals.note(Reason::Handshake, remote, "timed out"),
    };
    let is_anonymous = connection.caller.is_none();
    let _slot = match is_anonymous.then(|| strangers.try_acquire_owned()).transpose() {
        Ok(slot) => slot,
        Err(_) => return shared.refusals.note(Reason::TooManyConnections, remote, "too many have no certificate"),
    };
    let lifetime = connection.caller.as_ref().map_or(limits.stranger_life, |(_, not_after_s)| {
        member_connection_lifetime(not_after_s.saturating_sub(shared.parts.clock.now().sec))
    });
    let connection = Arc::new(connection);
    let unused = until_unused(Arc::clone(&connection));
    let service = service_fn(move |request| answer(Arc::clone(&connection), request));
    let mut http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .max_concurrent_streams(if is_anonymous { limits.stranger_streams } else { limits.streams })
        .initial_stream_window_size(if is_anonymous { 64 << 10 } else { CALL_WINDOW })
        .initial_connection_window_size(if is_anonymous { 128 << 10 } else { CONNECTION_WINDOW })
        .max_frame_size(if is_anonymous { None } else { Some(MAX_FRAME_SIZE) })
        .max_header_list_size(16 << 10)
        .max_send_buf_size(1 << 20)
        .keep_alive_interval(limits.keepalive)
        .keep_alive_timeout(limits.keepalive_timeout);
    let serving = http.serve_connection(TokioIo::new(Corked::new(stream)), service);
    let mut serving = std::pin::pin!(serving);
    // Connection errors are ignored here, because the affected requests report them.
    tokio::select! {
        _ended = serving.as_mut() => return,
        () = tokio::time::sleep(lifetime) => if is_anonymous { return },
        () = unused, if !is_anonymous => {}
        _ = stopped.changed() => {}
    }
    serving.as_mut().graceful_shutdown();
    let _ended = serving.await;
}

/// Resolves once a connection's zone is dormant, and it has had no request for [`UNUSED_TIMEOUT`].
async fn until_unused(connection: Arc<Connection>) {
    loop {
        tokio::time::sleep(UNUSED_TIMEOUT / 3).await;
        if connection.last_request.lock().elapsed() >= UNUSED_TIMEOUT
            && connection.shared.parts.zones.dormant.lock().contains(&connection.zone)
        {
            return;
        }
    }
}

/// Returns the lifetime of a connection whose certificate expires in `left_s` seconds. The member has renewed the
/// certificate by then and reconnects, so no request runs into the expiry.
fn member_connection_lifetime(left_s: i64) -> Duration {
    Duration::from_secs(u64::try_from(left_s).unwrap_or(0))
        .mul_f64(LIFETIME_FRACTION)
        .clamp(LIFETIME_BOUNDS.0, LIFETIME_BOUNDS.1)
}

/// Runs the TLS handshake for the zone that the client names, and identifies the client. Returns `None` if the
/// connection is not for the server.
async fn handshake(
    tcp: TcpStream,
    remote: SocketAddr,
    origin: Origin,
    shared: &Arc<Shared>,
) -> std::result::Result<Option<(TlsStream<TcpStream>, Connection)>, (Reason, String)> {
    let Ok(_slot) = shared.handshakes.try_acquire() else {
        return Err((Reason::TooManyConnections, "too many are in their handshake".into()));
    };
    let failed = |error: std::io::Error| (classify(&error), error.to_string());
    super::idle_timeout::tune(&tcp).map_err(failed)?;
    // Members probe with connections on which they send nothing.
    if tcp.peek(&mut [0]).await.map_err(failed)? == 0 {
        shared.refusals.add(Reason::Handshake);
        return Ok(None);
    }
    let Some(tcp) = shared.parts.zones.switchboard.divert(tcp).await.map_err(failed)? else { return Ok(None) };
    let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp).await.map_err(failed)?;
    let name = hello.client_hello().server_name().map(str::to_owned);
    let name = name.ok_or((Reason::WrongName, "none given".to_owned()))?;
    let (zone, found) = shared.parts.zones.find(&name).ok_or((Reason::WrongName, name))?;
    if matches!(origin, Origin::Tunnel(only) if only != zone) {
        return Err((Reason::OtherZone, format!("its tunnel is not for zone {zone}")));
    }
    let stream = hello.into_stream(found.config).await.map_err(failed)?;
    let (_, session) = stream.get_ref();
    if session.alpn_protocol().is_none() {
        return Err((Reason::Handshake, "the client does not offer HTTP/2".into()));
    }
    let is_marked = tls::is_marked(session);
    let caller = match session.peer_certificates().and_then(|chain| chain.first()) {
        None if matches!(origin, Origin::Tunnel(_)) => {
            return Err((Reason::NoCertificate, "tunnels are for members only".into()));
        }
        None => None,
        Some(der) => {
            let certificate =
                PeerCertificate::parse(der).map_err(|error| (Reason::BadCertificate, error.to_string()))?;
            if certificate.zone != zone {
                return Err((Reason::BadCertificate, format!("it is for zone {}", certificate.zone)));
            }
            let PeerCertificate { member, fingerprint, key, proofs, .. } = certificate;
            let caller = Caller { zone, member, certificate: fingerprint, key, proofs };
            Some((caller, certificate.not_after_s))
        }
    };
    Ok(Some((
        stream,
        Connection {
            shared: Arc::clone(shared),
            remote,
            zone,
            caller,
            is_marked,
            last_request: Mutex::new(Instant::now()),
        },
    )))
}

fn classify(error: &std::io::Error) -> Reason {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => Reason::Expired,
        Some(rustls::Error::InvalidCertificate(_)) => Reason::BadCertificate,
        _ => Reason::Handshake,
    }
}

/// Serves one request. Limits and authorisation are checked before the body is read.
async fn answer(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> std::result::Result<Response<Body>, Infallible> {
    *connection.last_request.lock() = Instant::now();
    let Ok(_permit) = connection.shared.requests.try_acquire() else {
        return Ok(connection.refuse(Reason::Busy, "the limit is reached").into_http());
    };
    Ok(Service::new(Arc::clone(&connection)).call(request).await)
}
