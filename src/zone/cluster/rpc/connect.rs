//! Establishes client connections: races the addresses and a tunnel, runs TLS, and backs off after failures.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower_service::Service;

use super::cork::Corked;
use super::idle_timeout::IdleTimeoutStream;
use super::tunnel::{Tunnel, Tunnels};
use crate::cluster::latency::MAX_ROUND_TRIP;
use crate::cluster::pki::tls;
use crate::cluster::raft::{ASSUMED, MemberId, Replica, too_old};

/// How long to wait for an address to accept or refuse a connection, beyond the round trip.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(200);
/// A tunnel takes up to this many times the round trips of a direct connection, so its timeouts are that much longer.
const TUNNEL_FACTOR: u32 = 3;
/// The attempts to connect to one member start one after another, and all within this time.
const STAGGER_TIME: Duration = Duration::from_millis(500);
/// HTTP/2 ping timeout. It matters only while other data is flowing: on a silent connection, [`IdleTimeoutStream`]
/// times out sooner.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum HTTP/2 frame size. With the default of 16 KiB, each frame costs a system call at both ends.
pub(super) const MAX_FRAME_SIZE: u32 = 256 << 10;
/// HTTP/2 flow-control window of one call. It must hold several content messages, or the two ends take turns waiting.
pub(super) const CALL_WINDOW: u32 = 4 << 20;
/// HTTP/2 flow-control window of a connection: twice the content in flight, since it is replenished in large steps.
pub(super) const CONNECTION_WINDOW: u32 = 16 << 20;
/// Maximum number of concurrent calls of one client.
const MAX_CALLS: usize = 256;

/// A client's timeouts and reconnect backoff.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// Timeout for connecting to one address, including the TLS handshake.
    pub connect: Duration,
    /// The backoff after the first failure. It doubles with each further failure.
    pub backoff: Duration,
    /// The maximum backoff. Each delay is jittered to between half and all of its nominal value.
    pub max_backoff: Duration,
    /// Interval between keepalive pings while calls are in flight.
    pub keepalive: Duration,
    /// How long to wait for a reply to a ping before closing the connection.
    pub keepalive_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            connect: Duration::from_secs(1),
            backoff: Duration::from_millis(50),
            max_backoff: Duration::from_secs(1),
            keepalive: Duration::from_millis(750),
            keepalive_timeout: Duration::from_secs(1),
        }
    }
}

/// How a connection reaches its member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Route {
    Direct(SocketAddr),
    /// The member has opened it on request.
    Reversed,
    /// Another member forwards it.
    Forwarded,
}

/// A connection whose other end has shown the right certificate.
struct Established {
    stream: TlsStream<IdleTimeoutStream>,
    route: Route,
}

/// One way to connect. It fails with a description, or without one if there was nothing to try.
type Attempt<'a> = BoxFuture<'a, Result<Established, Option<String>>>;

/// What a member's zone adds to its addresses: the tunnels that may lead to it, and its announcement.
struct InZone {
    tunnels: Weak<Tunnels>,
    replica: Weak<Replica>,
    member: MemberId,
}

/// A member's addresses, and the TLS configuration for it.
struct Destination {
    addresses: Vec<String>,
    tls: Arc<ClientConfig>,
    /// Counts the changes of the addresses.
    version: u64,
}

/// A connection's destination and backoff state.
pub(super) struct Target {
    name: String,
    /// Shared with the other connection of the client.
    destination: Arc<Mutex<Destination>>,
    zone: Arc<OnceLock<InZone>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    failures: u32,
    not_before: Option<Instant>,
    /// The version of the addresses that those failures concern.
    version: u64,
    connected: Option<Instant>,
    /// The route of the last connection.
    route: Option<Route>,
    /// Whether that connection is known to have ended.
    is_route_stale: bool,
    /// Whether its handshake was that of a release after 0.5.0.
    is_marked: bool,
    /// How long the last TCP handshake took.
    round_trip: Duration,
}

impl Target {
    pub(super) fn new(name: String, addresses: Vec<String>, tls: ClientConfig) -> Target {
        let destination = Arc::new(Mutex::new(Destination { addresses, tls: Arc::new(tls), version: 0 }));
        Target { name, destination, zone: Arc::default(), state: Mutex::default() }
    }

    /// The target of a second connection to the same member. It follows this one's addresses and identity.
    pub(super) fn twin(&self) -> Target {
        let state = Mutex::new(State { route: self.state.lock().route, ..State::default() });
        Target { name: self.name.clone(), destination: self.destination.clone(), zone: self.zone.clone(), state }
    }

    /// Lets connections go through a tunnel to `member`, and refuses them if `replica` says that it may be too old.
    pub(super) fn set_zone(&self, tunnels: &Arc<Tunnels>, replica: Weak<Replica>, member: MemberId) {
        self.zone.get_or_init(|| InZone { tunnels: Arc::downgrade(tunnels), replica, member });
    }

    /// Whether the member has shown, in the last handshake, that its release is later than 0.5.0.
    pub(super) fn is_marked(&self) -> bool {
        self.state.lock().is_marked
    }

    fn check_release(&self, established: Established) -> io::Result<Established> {
        if !tls::is_marked(established.stream.get_ref().1)
            && let Some(zone) = self.zone.get()
            && let Some(replica) = zone.replica.upgrade()
            && replica.announcements().of(zone.member) == Some(ASSUMED)
        {
            return Err(io::Error::other(too_old("it")));
        }
        Ok(established)
    }

    /// The other end of the current connection, unless that is a tunnel.
    pub(super) fn direct_address(&self) -> Option<SocketAddr> {
        let state = self.state.lock();
        match state.route {
            Some(Route::Direct(address)) if !state.is_route_stale => Some(address),
            _ => None,
        }
    }

    /// Whether the last connection was a tunnel. The member's addresses may then be those of other machines here, so
    /// neither an accepted nor a refused connection says anything about it.
    fn was_tunnelled(&self) -> bool {
        matches!(self.state.lock().route, Some(Route::Reversed | Route::Forwarded))
    }

    pub(super) fn set_addresses(&self, addresses: Vec<String>) {
        let mut destination = self.destination.lock();
        if destination.addresses != addresses {
            destination.addresses = addresses;
            destination.version += 1;
        }
    }

    pub(super) fn reset_backoff(&self) {
        let mut state = self.state.lock();
        (state.connected, state.not_before) = (None, None);
    }

    /// Reads wait for this in an outage, so near members do not get the time that the most distant would need.
    fn refusal_timeout(&self) -> Duration {
        REFUSAL_TIMEOUT + self.state.lock().round_trip.min(MAX_ROUND_TRIP)
    }

    pub(super) async fn is_gone(&self) -> bool {
        if self.was_tunnelled() {
            return false;
        }
        let addresses = self.destination.lock().addresses.clone();
        let refused = addresses.iter().map(|address| async move {
            let tried = tokio::time::timeout(self.refusal_timeout(), TcpStream::connect(address)).await;
            matches!(tried, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
        });
        !addresses.is_empty() && join_all(refused).await.into_iter().all(|refused| refused)
    }

    pub(super) async fn is_listening(&self) -> bool {
        let addresses = self.destination.lock().addresses.clone();
        let probes = FuturesUnordered::new();
        if self.was_tunnelled() {
            probes.push(succeeds(self.refusal_timeout(), self.find_address()).boxed());
        } else {
            for address in &addresses {
                probes.push(succeeds(self.refusal_timeout(), self.dial(address)).boxed());
            }
        }
        probes.push(succeeds(TUNNEL_FACTOR * REFUSAL_TIMEOUT, self.through_tunnel(Timing::default())).boxed());
        probes.any(std::future::ready).await
    }

    pub(super) fn set_tls(&self, tls: ClientConfig) {
        self.destination.lock().tls = Arc::new(tls);
    }

    /// Returns an address at which the member completes a handshake now.
    pub(super) async fn find_address(&self) -> io::Result<SocketAddr> {
        race(self.direct_attempts(Timing::default()), STAGGER_TIME).await?.stream.get_ref().0.peer_addr()
    }

    async fn establish(&self, timing: Timing) -> io::Result<Established> {
        let mut attempts = self.direct_attempts(timing);
        attempts.push(self.through_tunnel(timing).boxed());
        // A direct connection needs fewer round trips, so it still wins if the member has become reachable.
        race(attempts, if self.was_tunnelled() { Duration::ZERO } else { STAGGER_TIME }).await
    }

    fn direct_attempts(&self, timing: Timing) -> Vec<Attempt<'_>> {
        let addresses = self.destination.lock().addresses.clone();
        addresses.into_iter().map(|address| self.directly(address, timing).boxed()).collect()
    }

    async fn directly(&self, address: String, timing: Timing) -> Result<Established, Option<String>> {
        let attempt = async {
            let tcp = self.dial(&address).await?;
            let route = Route::Direct(tcp.peer_addr()?);
            self.handshake(tcp, route, timing).await
        };
        describe_failure(&address, timing.connect, attempt).await
    }

    async fn through_tunnel(&self, mut timing: Timing) -> Result<Established, Option<String>> {
        let Some(zone) = self.zone.get() else { return Err(None) };
        let Some(tunnels) = zone.tunnels.upgrade() else { return Err(None) };
        let Some(opened) = tunnels.open(zone.member).await else { return Err(None) };
        let attempt = async move {
            let Tunnel { tcp, route } = opened?;
            if route == Route::Forwarded {
                // Pings also wait in the forwarder's buffers, which this socket cannot see.
                timing.keepalive_timeout *= TUNNEL_FACTOR;
            }
            self.handshake(tcp, route, timing).await
        };
        describe_failure("through a tunnel", TUNNEL_FACTOR * timing.connect, attempt).await
    }

    async fn dial(&self, address: &str) -> io::Result<TcpStream> {
        let began = Instant::now();
        let tcp = TcpStream::connect(address).await?;
        self.state.lock().round_trip = began.elapsed();
        if let Some(zone) = self.zone.get()
            && zone.tunnels.upgrade().is_some_and(|tunnels| tunnels.is_misdirected(zone.member, &tcp))
        {
            return Err(io::Error::other("this node has that address too"));
        }
        Ok(tcp)
    }

    async fn handshake(&self, tcp: TcpStream, route: Route, timing: Timing) -> io::Result<Established> {
        let name = tls::server_name(&self.name).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.destination.lock().tls));
        let stream = connector.connect(name, IdleTimeoutStream::new(tcp, timing)?).await?;
        Ok(Established { stream, route })
    }
}

async fn succeeds<T, E>(timeout: Duration, attempt: impl Future<Output = Result<T, E>>) -> bool {
    matches!(tokio::time::timeout(timeout, attempt).await, Ok(Ok(_)))
}

async fn describe_failure(
    way: &str,
    timeout: Duration,
    attempt: impl Future<Output = io::Result<Established>>,
) -> Result<Established, Option<String>> {
    match tokio::time::timeout(timeout, attempt).await {
        Ok(Ok(established)) => Ok(established),
        Ok(Err(error)) => Err(Some(format!("{way}: {}", explain(&error)))),
        Err(_) => Err(Some(format!("{way}: no answer in {} s", timeout.as_secs_f32()))),
    }
}

/// Returns the first attempt that succeeds, as in Happy Eyeballs. The next one starts when one has failed, or after an
/// equal share of `stagger_time`.
async fn race(attempts: Vec<Attempt<'_>>, stagger_time: Duration) -> io::Result<Established> {
    let head_start = stagger_time / attempts.len().max(1) as u32;
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut failures: Vec<String> = Vec::new();
    loop {
        running.extend(waiting.next());
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some(Ok(established)) => return Ok(established),
                Some(Err(failure)) => failures.extend(failure),
                None if failures.is_empty() => return Err(io::Error::other("no known address")),
                None => return Err(io::Error::other(failures.join("; "))),
            },
            () = tokio::time::sleep(head_start), if !waiting.as_slice().is_empty() => {}
        }
    }
}

/// Opens connections on behalf of a tonic channel.
#[derive(Clone)]
pub(super) struct Connector {
    target: Arc<Target>,
    timing: Timing,
}

impl Connector {
    pub(super) fn new(target: Arc<Target>, timing: Timing) -> Connector {
        Connector { target, timing }
    }

    /// Returns a channel that connects on first use.
    pub(super) fn channel(self, handle: &Handle) -> Channel {
        let _entered = handle.enter();
        // The URI is a placeholder: the connector has the real addresses.
        Endpoint::from_static("http://zone.nexus")
            .http2_keep_alive_interval(self.timing.keepalive)
            .keep_alive_timeout(PING_TIMEOUT)
            // Connections of idle zones send nothing.
            .keep_alive_while_idle(false)
            .concurrency_limit(MAX_CALLS)
            .buffer_size(MAX_CALLS)
            .initial_stream_window_size(CALL_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(MAX_FRAME_SIZE)
            .http2_max_header_list_size(16 << 10)
            .connect_with_connector_lazy(self)
    }

    async fn connect(self) -> io::Result<TokioIo<Corked<TlsStream<IdleTimeoutStream>>>> {
        {
            let version = self.target.destination.lock().version;
            let mut state = self.target.state.lock();
            if state.version != version {
                (state.version, state.failures, state.not_before) = (version, 0, None);
            }
            state.is_route_stale = true;
            let now = Instant::now();
            // A connection that broke immediately, most likely because the peer rejected it, counts as a failure.
            match state.connected.take() {
                Some(at) if now.duration_since(at) < self.timing.max_backoff => self.failed(&mut state),
                Some(_) => (state.failures, state.not_before) = (0, None),
                None => {}
            }
            if let Some(pause) = state.not_before.and_then(|at| at.checked_duration_since(now)) {
                return Err(io::Error::other(format!(
                    "the last connection failed; retrying in {} ms",
                    pause.as_millis()
                )));
            }
        }
        let result = self.target.establish(self.timing).await.and_then(|new| self.target.check_release(new));
        let mut state = self.target.state.lock();
        let Established { stream, route } = result.inspect_err(|_| self.failed(&mut state))?;
        state.connected = Some(Instant::now());
        state.route = Some(route);
        state.is_route_stale = false;
        state.is_marked = tls::is_marked(stream.get_ref().1);
        Ok(TokioIo::new(Corked::new(stream)))
    }

    fn failed(&self, state: &mut State) {
        let max_delay = self.timing.backoff.saturating_mul(1 << state.failures.min(16)).min(self.timing.max_backoff);
        // Jitter: between half and all of the delay.
        let random = RandomState::new().hash_one(state.failures) % 1024;
        let pause = max_delay / 2 + (max_delay / 2).mul_f64(random as f64 / 1024.0);
        state.failures = state.failures.saturating_add(1);
        state.not_before = Some(Instant::now() + pause);
    }
}

/// Describes a connection error. rustls prints its errors as Rust values, so those are reworded.
pub(super) fn explain(error: &(dyn std::error::Error + 'static)) -> String {
    let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    let Some(tls) = inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) else { return error.to_string() };
    tracing::debug!("TLS with another node failed: {tls}");
    let reason = match tls {
        rustls::Error::InvalidCertificate(_) => {
            "its certificate is not valid for this zone and member: check the address, and both machines' clocks"
        }
        rustls::Error::AlertReceived(_) => {
            "it rejected the connection: check that the zone is open there (`nexus-fuse zone ls`), and both machines' clocks"
        }
        _ => "what listens there is not a Nexus node: check the address and the port",
    };
    reason.to_owned()
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Corked<TlsStream<IdleTimeoutStream>>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        // Connect in a separate task, so that it completes even if the caller times out first, as a vote request to a
        // distant member does.
        let connecting = tokio::spawn(self.clone().connect());
        Box::pin(async move { connecting.await? })
    }
}
