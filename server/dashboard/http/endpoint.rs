//! The HTTP endpoint of `--http`: `/metrics`, `/healthz` and `/readyz`.
//!
//! One thread serves all connections and never blocks. Another collects the daemon's status, once for all the requests
//! that wait for it. Neither is a thread that handles file operations.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::Builder;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use nexus::config::input;
use nexus::state::{Condition, ConditionKind};
use nexus_control::{Status, ZoneStoreMap};
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::server::{HttpServer, Site};
use crate::metrics::{Report, Subject};

/// The most requests that wait for the next collection. Even with those of the current one, connections stay free.
const MAX_WAITING: usize = 16;
/// How long a request waits for the status. Prometheus gives up after ten seconds.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a connection may last, which bounds a client that does not read.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause after a collection, so that a flood of requests cannot keep the volume busy.
const COLLECT_PAUSE: Duration = Duration::from_millis(200);
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Parses the address to listen on. Without a host, it is on the loopback interface.
pub fn parse_address(text: &str) -> CodedResult<SocketAddr> {
    let text = input::clean(text);
    let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
    let Ok(port) = port.parse::<u16>() else {
        return Err(error!(
            InvalidInput,
            "invalid address {text:?}: expected PORT or HOST:PORT, such as 9742 or 0.0.0.0:9742"
        ));
    };
    if host.is_empty() {
        Ok((Ipv4Addr::LOCALHOST, port).into())
    } else {
        input::listen_address(text).or_code(ErrorCode::InvalidInput)
    }
}

/// What the endpoint reports about a daemon.
pub struct Snapshot {
    metrics: CodedResult<String>,
    /// The kinds of the conditions that make it unready.
    obstacles: Vec<&'static str>,
}

impl Snapshot {
    /// The metrics of a process without a volume, and the reasons why it is not ready.
    pub fn new(metrics: CodedResult<String>, obstacles: Vec<&'static str>) -> Snapshot {
        Snapshot { metrics, obstacles }
    }

    /// Takes the metrics and the readiness from a status, and from the stores of its zones.
    pub fn of(status: &Status, stores: &ZoneStoreMap) -> Snapshot {
        let metrics = Report::of(&[Subject::running(status, stores)]).into_text();
        Snapshot { metrics, obstacles: obstacles(&status.health.conditions) }
    }
}

/// The kinds of the errors that make file operations on this node fail. Trouble with backups, copies or other members
/// does not count: it would take all nodes out of service at once.
fn obstacles(conditions: &[Condition]) -> Vec<&'static str> {
    use ConditionKind::*;
    let of_volume = [DiskError, DiskFull, StoreUnreachable, StoreFenced, AttachmentNotMounted, MountDead];
    let of_services = [RecordStoreUnreachable, AuditLogStuck, ServiceFailing, CertificateInvalid];
    let kinds = of_volume.into_iter().chain(of_services).chain([
        ZoneNotOpen,
        ZoneNotMounted,
        ZoneRemoved,
        ZoneNoQuorum,
        ZoneChangesStranded,
    ]);
    let is_present = |kind: &ConditionKind| conditions.iter().any(|found| found.kind == *kind && found.is_error());
    kinds.filter(is_present).map(ConditionKind::as_str).collect()
}

/// Takes a snapshot, which may block. Returns `None` if the daemon is gone.
type Source = Arc<dyn Fn() -> Option<Snapshot> + Send + Sync>;
/// Why there is no snapshot.
type Unavailable = &'static str;
type Waiter = oneshot::Sender<Result<Arc<Snapshot>, Unavailable>>;

const STARTING: Unavailable = "the daemon is starting";
const STOPPING: Unavailable = "the daemon is stopping";

/// A listening endpoint. Dropping it closes the port and all connections.
pub struct Endpoint {
    address: SocketAddr,
    source: Arc<Mutex<Result<Source, Unavailable>>>,
    _server: HttpServer,
}

impl Endpoint {
    /// Listens on `address`. Only `/healthz` succeeds until [`Endpoint::set_ready`].
    pub fn start(address: SocketAddr) -> CodedResult<Endpoint> {
        TcpListener::bind(address)
            .and_then(Endpoint::on)
            .with_context(|| format!("cannot listen for HTTP on {address}"))
            .map_err(|error| error.hint("give --http another address"))
    }

    fn on(listener: TcpListener) -> io::Result<Endpoint> {
        let (address, source) = (listener.local_addr()?, Arc::new(Mutex::new(Err(STARTING))));
        let ((waiters, waiting), for_collector) = (sync_channel(MAX_WAITING), source.clone());
        Builder::new().name("http-collect".to_owned()).spawn(move || collect(&waiting, &for_collector))?;

        let site = Site { routes: routes(waiters), tls: None, connection_timeout: CONNECTION_TIMEOUT };
        Ok(Endpoint { address, source, _server: HttpServer::start(listener, site)? })
    }

    /// The address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts to report what `source` returns.
    pub fn set_ready(&self, source: impl Fn() -> Option<Snapshot> + Send + Sync + 'static) {
        *self.source.lock() = Ok(Arc::new(source));
    }

    /// Reports from now on that the daemon is stopping.
    pub fn set_stopping(&self) {
        *self.source.lock() = Err(STOPPING);
    }
}

/// Answers the waiting requests with a snapshot that was taken after they arrived, until the routes are gone.
fn collect(waiting: &Receiver<Waiter>, source: &Mutex<Result<Source, Unavailable>>) {
    while let Ok(first) = waiting.recv() {
        let waiters: Vec<_> = std::iter::once(first).chain(waiting.try_iter()).take(MAX_WAITING).collect();
        let source = source.lock().clone();
        let snapshot = source.and_then(|source| source().map(Arc::new).ok_or(STOPPING));
        for waiter in waiters {
            // Its client may be gone.
            let _ = waiter.send(snapshot.clone());
        }
        std::thread::sleep(COLLECT_PAUSE);
    }
}

fn routes(waiters: SyncSender<Waiter>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readiness))
        .fallback(|| async { (StatusCode::NOT_FOUND, "the paths are /metrics, /healthz and /readyz\n") })
        .with_state(waiters)
}

async fn metrics(State(waiters): State<SyncSender<Waiter>>) -> Result<Response, (StatusCode, String)> {
    match &snapshot(waiters).await?.metrics {
        Ok(text) => Ok(([(CONTENT_TYPE, METRICS_TYPE)], text.clone()).into_response()),
        Err(problem) => Err((StatusCode::INTERNAL_SERVER_ERROR, format!("{problem}\n"))),
    }
}

async fn readiness(State(waiters): State<SyncSender<Waiter>>) -> Result<&'static str, (StatusCode, String)> {
    match snapshot(waiters).await?.obstacles.as_slice() {
        [] => Ok("ready\n"),
        obstacles => Err(unavailable(&format!("not ready: {}", obstacles.join(", ")))),
    }
}

async fn snapshot(waiters: SyncSender<Waiter>) -> Result<Arc<Snapshot>, (StatusCode, String)> {
    let (waiter, answer) = oneshot::channel();
    waiters.try_send(waiter).map_err(|_| unavailable("too many requests at once: try again"))?;
    match timeout(COLLECT_TIMEOUT, answer).await {
        Ok(answer) => answer.unwrap_or(Err(STOPPING)).map_err(unavailable),
        Err(_) => Err(unavailable("the daemon did not report its status in time")),
    }
}

fn unavailable(reason: &str) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use super::*;
    use crate::http::server::{MAX_CONNECTIONS, MAX_REQUEST_BYTES};

    fn endpoint() -> Endpoint {
        Endpoint::start(parse_address("0").unwrap()).unwrap()
    }

    fn send(endpoint: &Endpoint, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(endpoint.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }

    fn ask(endpoint: &Endpoint, path: &str) -> TcpStream {
        send(endpoint, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n"))
    }

    /// Reads until the server closes the connection, and returns the status and the body.
    fn answer(mut stream: TcpStream) -> String {
        let mut bytes = Vec::new();
        // Closing with unread input resets the connection.
        if let Err(error) = stream.read_to_end(&mut bytes) {
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
        let text = String::from_utf8(bytes).unwrap();
        text.split_once("\r\n\r\n").map(|(head, body)| format!("{} {body}", &head[9..12])).unwrap_or(text)
    }

    #[test]
    fn an_address_without_a_host_is_on_loopback() {
        for (typed, full) in
            [("9742", "127.0.0.1:9742"), (":1", "127.0.0.1:1"), ("0.0.0.0:2", "0.0.0.0:2"), ("[::1]:3", "[::1]:3")]
        {
            assert_eq!(parse_address(typed).unwrap().to_string(), full);
        }
        for bad in ["", "127.0.0.1", "65536", "[::1]", "127.0.0.1:", "-1"] {
            assert!(parse_address(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_daemon_is_alive_throughout_but_ready_only_while_it_serves() {
        let endpoint = endpoint();
        let probe = || ["/healthz", "/readyz", "/metrics"].map(|path| answer(ask(&endpoint, path)));
        assert_eq!(probe(), ["200 ok\n", "503 the daemon is starting\n", "503 the daemon is starting\n"]);
        endpoint.set_ready(|| Some(Snapshot { metrics: Ok("a 1\n".into()), obstacles: Vec::new() }));
        assert_eq!(probe(), ["200 ok\n", "200 ready\n", "200 a 1\n"]);
        endpoint.set_ready(|| Some(Snapshot { metrics: Ok("a 0\n".into()), obstacles: vec!["disk_full"] }));
        assert_eq!(probe(), ["200 ok\n", "503 not ready: disk_full\n", "200 a 0\n"]);
        endpoint.set_stopping();
        assert_eq!(probe(), ["200 ok\n", "503 the daemon is stopping\n", "503 the daemon is stopping\n"]);
    }

    #[test]
    fn only_errors_that_fail_operations_here_make_a_daemon_unready() {
        use ConditionKind::*;
        let conditions = [MemberUnreachable, BackupFailing, ZoneNoQuorum, ZoneNoQuorum].map(|k| Condition::new(k, ""));
        assert_eq!(obstacles(&conditions), ["zone_no_quorum"]);
        assert!(obstacles(&[Condition::new(StoreUnreachable, "").warning()]).is_empty());
    }

    #[test]
    fn stuck_scrapes_do_not_starve_the_health_check() {
        let (endpoint, gate) = (endpoint(), Arc::new(Mutex::new(())));
        let (closed, for_source) = (gate.lock(), gate.clone());
        endpoint.set_ready(move || {
            drop(for_source.lock());
            None
        });
        let mut scrapes: Vec<_> = (0..2 * MAX_CONNECTIONS).map(|_| ask(&endpoint, "/metrics")).collect();
        assert!(answer(scrapes.pop().unwrap()).starts_with("503 "));
        assert_eq!(answer(ask(&endpoint, "/healthz")), "200 ok\n");
        drop(closed);
    }

    #[test]
    fn slow_clients_are_disconnected_and_lock_nobody_out() {
        let endpoint = endpoint();
        let slow: Vec<_> = (0..MAX_CONNECTIONS + 8).map(|_| send(&endpoint, "GET /healthz HT")).collect();
        assert_eq!(answer(ask(&endpoint, "/healthz")), "200 ok\n");
        slow.into_iter().for_each(|stream| assert_eq!(answer(stream), ""));
    }

    #[test]
    fn malformed_and_oversized_requests_are_refused() {
        let endpoint = endpoint();
        let oversized = format!("GET /healthz HTTP/1.1\r\nX: {}", "x".repeat(MAX_REQUEST_BYTES));
        for (request, status) in [
            ("\x16\x03\x01 no request\r\n\r\n", "400"),
            (oversized.as_str(), "431"),
            ("GET /healthz HTTP/1.1\r\nContent-Length: 1000000000\r\n\r\n", "413"),
            ("GET /healthz HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n", "413"),
            ("DELETE /metrics HTTP/1.1\r\n\r\n", "405"),
            ("GET /other HTTP/1.1\r\n\r\n", "404"),
        ] {
            let answer = answer(send(&endpoint, request));
            assert!(answer.starts_with(status), "{request:.60}: {answer}");
        }
        assert_eq!(answer(ask(&endpoint, "/healthz")), "200 ok\n");
    }
}
