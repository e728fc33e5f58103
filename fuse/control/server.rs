//! The server of the control socket: an accept thread, and one thread for each connection up to a limit.

use std::io::{self, BufReader, PipeReader, PipeWriter, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};

use super::protocol::{
    MAX_REPLY_BYTES, MAX_REQUEST_BYTES, Reply, ReplyLine, Request, RequestLine, VERSION, VersionOnly,
};
use super::{ZoneRequest, socket};

/// Maximum concurrent connections. Further ones get an error.
const MAX_CONNECTIONS: usize = 128;
/// How long a client may take to send its request or read the reply.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Receives the parts of a streamed result. It blocks while the receiver is behind, and fails once that is gone.
pub type Parts<'a> = dyn FnMut(Reply) -> Result<(), String> + 'a;

/// Executes control requests. Called from several threads at once.
pub trait Handler: Send + Sync {
    /// Returns the reply, or an error message for the user.
    fn handle(&self, request: Request) -> Result<Reply, String>;

    /// Handles a request whose result may be streamed to `parts` before the reply.
    fn stream(&self, request: Request, parts: &mut Parts<'_>) -> Result<Reply, String> {
        let _ = parts;
        self.handle(request)
    }
}

/// A listening socket. Dropping it removes the socket and joins the accept thread. Requests in flight run to
/// completion.
pub struct Server {
    path: PathBuf,
    stop: Option<PipeWriter>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Listens on `path`, replacing a stale socket.
    pub fn start(path: &Path, handler: Arc<dyn Handler>) -> io::Result<Server> {
        let listener = socket::listen(path)?;
        let (stopped, stop) = io::pipe()?;
        let thread = std::thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || accept_all(&listener, &stopped, &handler))?;
        Ok(Server { path: path.to_owned(), stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Accepts until the other end of `stopped` is closed.
fn accept_all(listener: &UnixListener, stopped: &PipeReader, handler: &Arc<dyn Handler>) {
    let serving = Arc::new(AtomicUsize::new(0));
    loop {
        let mut waiting = [PollFd::new(listener, PollFlags::IN), PollFd::new(stopped, PollFlags::IN)];
        match poll(&mut waiting, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => {
                tracing::error!("the control socket cannot wait for connections: {error}");
                return;
            }
        }
        let [listening, stopping] = waiting;
        if !stopping.revents().is_empty() {
            return;
        }
        if listening.revents().is_empty() {
            continue;
        }
        let stream = match listener.accept() {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!("the control socket cannot accept: {error}");
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        if serving.fetch_add(1, Ordering::AcqRel) >= MAX_CONNECTIONS {
            serving.fetch_sub(1, Ordering::AcqRel);
            let _ = send_reply(&stream, Err("too many requests at once: try again".to_owned()));
            continue;
        }
        let guard = ConnectionGuard(serving.clone());
        let handler = handler.clone();
        let spawned = std::thread::Builder::new().name("control-request".to_owned()).spawn(move || {
            if let Err(error) = serve(&stream, handler.as_ref()) {
                tracing::debug!("a control connection failed: {error}");
            }
            drop(guard);
        });
        if let Err(error) = spawned {
            tracing::warn!("the control socket cannot start a thread: {error}");
        }
    }
}

/// Counts a connection for as long as it is served.
struct ConnectionGuard(Arc<AtomicUsize>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

fn serve(stream: &UnixStream, handler: &dyn Handler) -> io::Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let mut parts = |part| send_part(stream, part).map_err(|error| format!("cannot send the result: {error}"));
    match socket::read_line(&mut BufReader::new(stream), MAX_REQUEST_BYTES) {
        Ok(None) => Ok(()),
        Ok(Some(line)) => send_reply(
            stream,
            parse(&line).inspect(log_request).and_then(|request| handler.stream(request, &mut parts)),
        ),
        Err(error) => send_reply(stream, Err(error.to_string())),
    }
}

/// Logs a request, leaving out invitations and key commands, which are secret.
fn log_request(request: &Request) {
    match request {
        Request::Zone { ask: ZoneRequest::Join { .. } | ZoneRequest::Witness { .. } } => {
            tracing::debug!("control request: join a zone");
        }
        Request::StoreAdd { name, .. } => tracing::debug!("control request: add store {name}"),
        _ => tracing::debug!("control request: {request:?}"),
    }
}

fn parse(line: &[u8]) -> Result<Request, String> {
    let bad = |error: serde_json::Error| format!("invalid request: {error}");
    let VersionOnly { version } = serde_json::from_slice(line).map_err(bad)?;
    if version != VERSION {
        return Err(format!(
            "the daemon speaks version {VERSION} of the control protocol, but the command line speaks version {version}: use the same nexus-fuse for both"
        ));
    }
    serde_json::from_slice::<RequestLine>(line).map(|line| line.request).map_err(bad)
}

fn send_part(mut stream: &UnixStream, part: Reply) -> io::Result<()> {
    // The client may be printing into a pager, which reads only when its user scrolls.
    stream.set_write_timeout(None)?;
    let mut bytes = serde_json::to_vec(&ReplyLine { version: VERSION, part: Some(part), reply: None, error: None })?;
    bytes.push(b'\n');
    stream.write_all(&bytes)
}

fn send_reply(mut stream: &UnixStream, result: Result<Reply, String>) -> io::Result<()> {
    let line = match result {
        Ok(reply) => ReplyLine { version: VERSION, part: None, reply: Some(reply), error: None },
        Err(error) => ReplyLine { version: VERSION, part: None, reply: None, error: Some(error) },
    };
    let mut bytes = serde_json::to_vec(&line)?;
    bytes.push(b'\n');
    if bytes.len() as u64 > MAX_REPLY_BYTES {
        bytes = format!("{{\"version\":{VERSION},\"error\":\"the reply is too long\"}}\n").into_bytes();
    }
    stream.write_all(&bytes)
}
