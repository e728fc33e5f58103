//! Establishes client connections: tries each address in turn, runs the TLS handshake, and backs off after failures.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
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
use crate::cluster::pki::tls;

/// How long to wait for an address to accept or refuse a connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(200);
/// HTTP/2 ping timeout. It matters only while other data is flowing: on a silent connection, [`IdleTimeoutStream`]
/// times out sooner.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum HTTP/2 frame size. With the default of 16 KiB, each frame costs a system call at both ends.
pub(super) const MAX_FRAME_SIZE: u32 = 256 << 10;
/// HTTP/2 flow-control window of one call. It must hold several content messages, or the two ends take turns waiting.
pub(super) const CALL_WINDOW: u32 = 4 << 20;
/// HTTP/2 flow-control window of a connection.
pub(super) const CONNECTION_WINDOW: u32 = 8 << 20;
/// Maximum number of concurrent calls of one client.
const MAX_CALLS: usize = 256;

/// A client's timeouts and reconnect backoff.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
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

/// A client's destination, TLS configuration and backoff state.
pub(super) struct Target {
    name: String,
    state: Mutex<State>,
}

struct State {
    addresses: Vec<String>,
    tls: Arc<ClientConfig>,
    failures: u32,
    not_before: Option<Instant>,
    connected: Option<Instant>,
}

impl Target {
    pub(super) fn new(name: String, addresses: Vec<String>, tls: ClientConfig) -> Target {
        let tls = Arc::new(tls);
        Target { name, state: Mutex::new(State { addresses, tls, failures: 0, not_before: None, connected: None }) }
    }

    pub(super) fn set_addresses(&self, addresses: Vec<String>) {
        let mut state = self.state.lock();
        if state.addresses != addresses {
            state.addresses = addresses;
            (state.failures, state.not_before) = (0, None);
        }
    }

    pub(super) fn reset_backoff(&self) {
        let mut state = self.state.lock();
        (state.connected, state.not_before) = (None, None);
    }

    pub(super) async fn is_gone(&self) -> bool {
        let addresses = self.state.lock().addresses.clone();
        let refused = addresses.iter().map(|address| async move {
            let tried = tokio::time::timeout(REFUSAL_TIMEOUT, TcpStream::connect(address)).await;
            matches!(tried, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
        });
        !addresses.is_empty() && join_all(refused).await.into_iter().all(|refused| refused)
    }

    pub(super) async fn is_listening(&self) -> bool {
        let addresses = self.state.lock().addresses.clone();
        let accepted = addresses.iter().map(|address| async move {
            matches!(tokio::time::timeout(REFUSAL_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
        });
        join_all(accepted).await.contains(&true)
    }

    pub(super) fn set_tls(&self, tls: ClientConfig) {
        self.state.lock().tls = Arc::new(tls);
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
        let (addresses, config) = {
            let mut state = self.target.state.lock();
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
            (state.addresses.clone(), Arc::clone(&state.tls))
        };
        let mut failures = Vec::new();
        for address in &addresses {
            match tokio::time::timeout(self.timing.connect, self.attempt(address, &config)).await {
                Ok(Ok(stream)) => {
                    self.target.state.lock().connected = Some(Instant::now());
                    return Ok(TokioIo::new(Corked::new(stream)));
                }
                Ok(Err(error)) => failures.push(format!("{address}: {}", explain(&error))),
                Err(_) => failures.push(format!("{address}: no answer in {} s", self.timing.connect.as_secs_f32())),
            }
        }
        self.failed(&mut self.target.state.lock());
        match failures.is_empty() {
            true => Err(io::Error::other("no known address")),
            false => Err(io::Error::other(failures.join("; "))),
        }
    }

    fn failed(&self, state: &mut State) {
        let max_delay = self.timing.backoff.saturating_mul(1 << state.failures.min(16)).min(self.timing.max_backoff);
        // Jitter: between half and all of the delay.
        let random = RandomState::new().hash_one(state.failures) % 1024;
        let pause = max_delay / 2 + (max_delay / 2).mul_f64(random as f64 / 1024.0);
        state.failures = state.failures.saturating_add(1);
        state.not_before = Some(Instant::now() + pause);
    }

    async fn attempt(&self, address: &str, config: &Arc<ClientConfig>) -> io::Result<TlsStream<IdleTimeoutStream>> {
        let stream = IdleTimeoutStream::new(TcpStream::connect(address).await?, self.timing)?;
        let name = tls::server_name(&self.target.name).map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(config)).connect(name, stream).await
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
