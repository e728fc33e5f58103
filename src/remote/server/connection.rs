//! [`Connection`]: HTTP/2 on one socket, and the admission of its client.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use nexus_net::{Acceptor, WhenFull};
use parking_lot::Mutex;
use pb::file_system_server::{FileSystemServer, SERVICE_NAME};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic_health::ServingStatus;
use tower_service::Service;

use super::quota::Ticket;
use super::{Login, MAX_ANONYMOUS, Refusal, Shared};
use crate::wire::{FRAME_BYTES, KEEPALIVE, MAX_REQUEST_BYTES, WINDOW_BYTES, pb};

/// How long a connection may stay open without a session or a command.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes of headers. A bearer token with many claims has a few kilobytes.
const MAX_HEADER_BYTES: u32 = 80 << 10;

pub(crate) struct Connection {
    pub server: Arc<Shared>,
    /// The client's IP address, or `local`.
    pub address: String,
    /// Set for a local client, which the daemon has identified.
    local: Option<Arc<dyn Login>>,
    /// Each session or command in progress has a clone.
    pub activity: Arc<()>,
    admission: Arc<Mutex<Admission>>,
}

#[derive(Default)]
struct Admission {
    /// What the connection counts against: its address at first, and then its principal.
    quota: Option<Ticket>,
    is_admitted: bool,
    /// A login is running or has failed, so that no other may start.
    is_blocked: bool,
}

/// Accepts connections until the runtime stops.
pub(super) async fn accept_all(server: Arc<Shared>, listener: TcpListener, tls: TlsAcceptor) {
    // The quotas refuse clients before this limit is reached. The excess is for the tasks that close refused sockets.
    let max_connections = server.limits.connections.saturating_add(2 * MAX_ANONYMOUS.0);
    let mut acceptor = Acceptor::new(listener, max_connections, WhenFull::Wait);
    acceptor.run(|socket, peer| connect(server.clone(), socket, peer, tls.clone())).await;
}

/// Takes the ticket at once, so that clients are admitted in the order of their arrival, and returns the task.
fn connect(server: Arc<Shared>, socket: TcpStream, peer: SocketAddr, tls: TlsAcceptor) -> impl Future<Output = ()> {
    let address = peer.ip().to_canonical().to_string();
    let quota = server.anonymous.take(&address);
    async move {
        if quota.is_none() {
            server.refusals.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let admission = Arc::new(Mutex::new(Admission { quota, ..Admission::default() }));
        let connection = Connection { server, address, local: None, activity: Arc::default(), admission };
        let _ = socket.set_nodelay(true);
        match tokio::time::timeout(LOGIN_TIMEOUT, tls.accept(socket)).await {
            Ok(Ok(stream)) => connection.serve(stream).await,
            _ => tracing::debug!("the TLS handshake with {} has failed", connection.address),
        }
    }
}

impl Connection {
    pub(super) fn local(server: Arc<Shared>, login: Arc<dyn Login>) -> Connection {
        Connection {
            server,
            address: "local".to_owned(),
            local: Some(login),
            activity: Arc::default(),
            admission: Arc::default(),
        }
    }

    pub(super) async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let this = Arc::new(self);
        let files = FileSystemServer::from_arc(this.clone()).max_decoding_message_size(MAX_REQUEST_BYTES);
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter.set_service_status(SERVICE_NAME, ServingStatus::Serving).await;
        let health = health.max_decoding_message_size(1024);
        let route = service_fn(move |request: http::Request<hyper::body::Incoming>| {
            match request.uri().path().starts_with("/grpc.health.") {
                true => health.clone().call(request),
                false => files.clone().call(request),
            }
        });
        let mut http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        http.timer(TokioTimer::new()).keep_alive_interval(KEEPALIVE * 2).keep_alive_timeout(KEEPALIVE * 4);
        http.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        // With one call at a time, the limits on connections also bound calls and their memory.
        http.max_frame_size(FRAME_BYTES).max_header_list_size(MAX_HEADER_BYTES).max_concurrent_streams(1);
        let mut serving = std::pin::pin!(http.serve_connection(TokioIo::new(stream), route));
        let mut was_idle = true;
        let result = loop {
            if let Ok(result) = tokio::time::timeout(LOGIN_TIMEOUT, &mut serving).await {
                break result;
            }
            // A call that has just ended gets time to deliver its last message.
            let is_idle = Arc::strong_count(&this.activity) == 1;
            if is_idle && was_idle {
                break Ok(());
            }
            was_idle = is_idle;
        };
        if let Err(error) = result {
            tracing::debug!("the connection of {} has failed: {error}", this.address);
        }
    }

    /// Identifies the caller, and counts the connection against its quota.
    pub(super) async fn admit(&self, headers: &MetadataMap) -> Result<Arc<dyn Login>, Status> {
        let login = match &self.local {
            Some(login) => login.clone(),
            None => {
                let header = headers.get("authorization").and_then(|value| value.to_str().ok());
                let token = header.and_then(|value| value.strip_prefix("Bearer "));
                let token = crate::tls::strip_pin(token.ok_or_else(|| Status::unauthenticated("a token is needed"))?);
                let (backend, token, address) = (self.server.backend.clone(), token.to_owned(), self.address.clone());
                let admission = self.admission.clone();
                if std::mem::replace(&mut admission.lock().is_blocked, true) {
                    return Err(Status::unavailable("a login on this connection has failed: connect again"));
                }
                // It keeps the connection's quota even if the client goes away.
                let login = move || backend.login(&token, &address).inspect(|_| admission.lock().is_blocked = false);
                blocking(move || login().map_err(status_of)).await?
            }
        };
        let (mut admission, connections) = (self.admission.lock(), &self.server.connections);
        if !admission.is_admitted {
            let refusal = || Status::resource_exhausted(connections.explain(login.principal(), "connections"));
            admission.quota = Some(connections.take(login.principal()).ok_or_else(refusal)?);
            admission.is_admitted = true;
        }
        Ok(login)
    }
}

pub(super) fn status_of(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Denied(reason) => Status::unauthenticated(reason),
        Refusal::Unavailable(reason) => Status::unavailable(reason),
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|_| Status::unavailable("the server is stopping"))?
}
