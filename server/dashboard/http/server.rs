//! The HTTP server of the metrics and the dashboard, with its limits. One thread serves all connections.

use std::io;
use std::net::TcpListener;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use nexus_net::{Acceptor, WhenFull};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tower_service::Service;

/// The most connections. A further one closes the oldest, so that idle clients cannot lock others out.
pub(super) const MAX_CONNECTIONS: usize = 64;
/// The largest request. hyper allows no lower limit.
pub(super) const MAX_REQUEST_BYTES: usize = 8192;
/// How long a client may take for the TLS handshake, and then to send its request.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// What a server serves, and how.
#[derive(Clone)]
pub(crate) struct Site {
    /// They must never block.
    pub routes: Router,
    pub tls: Option<TlsAcceptor>,
    /// How long a connection may last, which bounds a client that does not read.
    pub connection_timeout: Duration,
}

/// A running server. Dropping it closes the port and all connections.
pub(crate) struct HttpServer {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl HttpServer {
    pub(crate) fn start(listener: TcpListener, site: Site) -> io::Result<HttpServer> {
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
        let listener = {
            let _context = runtime.enter();
            tokio::net::TcpListener::from_std(listener)?
        };
        runtime.spawn(accept_all(listener, Site { routes: site.routes.layer(from_fn(refuse_bodies)), ..site }));
        let (stop, stopped) = oneshot::channel();
        let thread = Builder::new().name("http".to_owned()).spawn(move || runtime.block_on(stopped).unwrap_or(()))?;
        Ok(HttpServer { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn accept_all(listener: tokio::net::TcpListener, site: Site) {
    let mut acceptor = Acceptor::new(listener, MAX_CONNECTIONS, WhenFull::CloseOldest);
    acceptor.run(|stream, _| connect(stream, site.clone())).await;
}

async fn connect(stream: TcpStream, site: Site) {
    let Some(tls) = &site.tls else { return serve(stream, site).await };
    if let Ok(Ok(stream)) = timeout(READ_TIMEOUT, tls.accept(stream)).await {
        serve(stream, site).await;
    }
}

/// Answers one request, and closes the connection.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, site: Site) {
    let service = service_fn(move |request: Request<Incoming>| site.routes.clone().call(request));
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_REQUEST_BYTES);
    builder.keep_alive(false).half_close(true);
    // An error only ends this client's connection.
    let _ = timeout(site.connection_timeout, builder.serve_connection(TokioIo::new(stream), service)).await;
}

async fn refuse_bodies(request: Request, next: Next) -> Response {
    if !request.body().is_end_stream() {
        return (StatusCode::PAYLOAD_TOO_LARGE, "a request must have no body\n").into_response();
    }
    next.run(request).await
}
