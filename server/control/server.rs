//! The server of the control socket: an accept thread, and one thread for each connection up to a limit.

use std::io::{self, BufReader, PipeReader, PipeWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nexus_errors::{CodedError, CodedResult, error};
use nexus_remote::lines::{BASE_VERSION, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, ReplyLine, RequestLine, VERSION};
use nexus_services::Caller;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Token;
use super::socket::{self, Listener, Receiver};
use super::watched::{self, Recipient};
use super::{Parts, Reply, Request};

/// Maximum concurrent connections to one socket. Further ones get an error.
const MAX_CONNECTIONS: usize = 128;
/// How many connections to a shared socket one Unix user may have.
pub(super) const MAX_CONNECTIONS_PER_USER: usize = 64;
/// How long a client may take to send its request or read the reply.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// The error for a caller who is unknown or lacks a right.
pub fn denial(cause: impl std::fmt::Display) -> CodedError {
    error!(PermissionDenied, "permission denied: {cause}")
}

/// What is known about the sender of a request.
#[derive(Debug)]
pub struct Peer {
    /// The effective user id of the process that connected, as Linux reports it.
    pub uid: u32,
    /// The token that came with the request.
    pub token: Option<Token>,
}

impl Peer {
    /// Whether it is the volume's owner: root or the daemon's user, without a token.
    pub fn is_owner(&self) -> bool {
        self.token.is_none() && (self.uid == 0 || self.uid == rustix::process::geteuid().as_raw())
    }
}

/// Executes control requests. Called from several threads at once.
pub trait Responder: Send + Sync {
    /// Finds out who `peer` is, before its request is parsed.
    fn authenticate(&self, peer: &Peer) -> CodedResult<Caller>;

    /// Returns the reply to a request. A result of unbounded size goes to `parts` first.
    fn respond(&self, request: Incoming<'_>, parts: &mut Parts<'_>) -> CodedResult<Reply>;
}

/// A request that has come through a control socket.
pub struct Incoming<'a> {
    /// The credential of its sender.
    pub peer: &'a Peer,
    /// Who that is.
    pub caller: &'a Caller,
    /// The request.
    pub request: Request,
    /// The descriptor that came with it.
    pub fd: Option<OwnedFd>,
}

/// The part of a request line that is parsed first, to tell another version from a malformed message.
#[derive(serde::Deserialize)]
struct Envelope {
    version: u32,
    #[serde(default)]
    token: Option<Token>,
}

/// A listening socket. Dropping it removes the socket and joins the accept thread. Requests in flight run to
/// completion.
pub struct ControlSocket {
    stop: Option<PipeWriter>,
    thread: Option<JoinHandle<()>>,
}

impl ControlSocket {
    /// Listens on `path`, replacing a stale socket.
    pub fn start(path: &Path, handler: Arc<dyn Responder>) -> io::Result<ControlSocket> {
        ControlSocket::on(Listener::private(path)?, handler)
    }

    /// Serves a bound socket. Each server has its own threads and limits, so none can starve another.
    pub fn on(listener: Listener, handler: Arc<dyn Responder>) -> io::Result<ControlSocket> {
        let (stopped, stop) = io::pipe()?;
        let thread = std::thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || accept_all(&listener, &stopped, &handler))?;
        Ok(ControlSocket { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Accepts until the other end of `stopped` is closed.
fn accept_all(listener: &Listener, stopped: &PipeReader, handler: &Arc<dyn Responder>) {
    let serving = Arc::default();
    let per_user = if listener.is_shared { MAX_CONNECTIONS_PER_USER } else { MAX_CONNECTIONS };
    loop {
        let mut waiting = [PollFd::new(&listener.socket, PollFlags::IN), PollFd::new(stopped, PollFlags::IN)];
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
        let identify = |(stream, _)| Ok((rustix::net::sockopt::socket_peercred(&stream)?.uid.as_raw(), stream));
        let (uid, stream) = match listener.socket.accept().and_then(identify) {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("the control socket cannot accept: {error}");
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        let Some(guard) = ConnectionGuard::admit(&serving, uid, per_user) else {
            let _ = send_reply(&stream, Err(error!(Unavailable, "too many requests at once").hint("try again")));
            continue;
        };
        let handler = handler.clone();
        let spawned = std::thread::Builder::new().name("control-request".to_owned()).spawn(move || {
            if let Err(error) = serve(&stream, uid, handler.as_ref()) {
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
struct ConnectionGuard {
    /// The user id of each connection.
    serving: Arc<Mutex<Vec<u32>>>,
    uid: u32,
}

impl ConnectionGuard {
    fn admit(serving: &Arc<Mutex<Vec<u32>>>, uid: u32, per_user: usize) -> Option<ConnectionGuard> {
        let mut all = serving.lock();
        (all.len() < MAX_CONNECTIONS && all.iter().filter(|other| **other == uid).count() < per_user).then(|| {
            all.push(uid);
            ConnectionGuard { serving: serving.clone(), uid }
        })
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut all = self.serving.lock();
        if let Some(index) = all.iter().position(|uid| *uid == self.uid) {
            all.swap_remove(index);
        }
    }
}

fn serve(stream: &UnixStream, uid: u32, handler: &dyn Responder) -> io::Result<()> {
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let mut receiver = Receiver { stream, deadline: Instant::now() + IO_TIMEOUT, fd: None };
    let line = socket::read_line(&mut BufReader::new(&mut receiver), MAX_REQUEST_BYTES);
    let result = match line {
        Ok(None) => return Ok(()),
        Ok(Some(line)) => parse_envelope(&line).and_then(|Envelope { version, token }| {
            // The sender comes first, because the request can take many times the line's size in memory.
            let peer = Peer { uid, token };
            let caller = handler.authenticate(&peer)?;
            let RequestLine { request, progress, .. } =
                parse_request(&line).map_err(|error| unreadable(version, &error))?;
            let fd = receiver.fd;
            watched::execute(&mut SocketClient(stream), request, progress, |request, parts| {
                handler.respond(Incoming { peer: &peer, caller: &caller, request, fd }, parts)
            })
        }),
        Err(error) => Err(error!(Protocol, "{error}")),
    };
    send_reply(stream, result)
}

/// Answers a request line whose sender is known already. `send` gets each line of the answer, without its newline.
pub fn answer_line(
    line: &[u8],
    send: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    execute: impl FnOnce(Request, &mut Parts<'_>) -> CodedResult<Reply> + Send,
) -> io::Result<()> {
    let result = match line.len() as u64 {
        MAX_REQUEST_BYTES.. => Err(error!(LimitExceeded, "a message is longer than {MAX_REQUEST_BYTES} bytes")),
        _ => parse_envelope(line).and_then(|Envelope { version, .. }| {
            let RequestLine { request, progress, .. } =
                parse_request(line).map_err(|error| unreadable(version, &error))?;
            watched::execute(&mut RemoteClient(&mut *send), request, progress, execute)
        }),
    };
    send(&encode_reply(result)?)
}

/// Reads the envelope of a request line, and checks its version.
fn parse_envelope(line: &[u8]) -> CodedResult<Envelope> {
    if !line.trim_ascii_start().starts_with(b"{") {
        // The parser would quote the line, which may be a token.
        return Err(error!(Protocol, "invalid request: expected a JSON object"));
    }
    let Envelope { version, token } = serde_json::from_slice(line).map_err(|error| invalid(&error))?;
    if !(BASE_VERSION..=VERSION).contains(&version) {
        let error = error!(
            Unsupported,
            "the daemon speaks version {VERSION} of the control protocol, but the command line speaks version {version}"
        );
        return Err(error.hint("use the same nexus-fuse for both"));
    }
    Ok(Envelope { version, token })
}

/// The request in a line, if this release knows it.
///
/// The parser is megabytes of machine code. A crate that called serde itself would compile it again, at its own level.
#[inline(never)]
pub fn known_request(line: &[u8]) -> Option<Request> {
    parse_request(line).ok().map(|line| line.request)
}

#[inline(never)]
fn parse_request(line: &[u8]) -> serde_json::Result<RequestLine<Request>> {
    let line = serde_json::from_slice::<RequestLine<Request>>(line)?;
    tracing::debug!("control request: {}", line.request.describe());
    Ok(line)
}

/// The error for a request that does not parse, in an envelope that does.
///
/// All that release 0.5.0 sends is understood, so such a request in its version comes from an older command. Nothing else on
/// the wire tells those releases from 0.5.0.
fn unreadable(version: u32, error: &serde_json::Error) -> CodedError {
    if version == BASE_VERSION { outdated_command() } else { invalid(error) }
}

/// The refusal of a command that is older than 0.5.0.
fn outdated_command() -> CodedError {
    let release = env!("CARGO_PKG_VERSION");
    error!(Unsupported, "this command is older than 0.5.0, so the daemon of {release} cannot work with it")
        .hint(format!("upgrade nexus-fuse and nexusfs to {release} where you run the command"))
}

fn invalid(error: &serde_json::Error) -> CodedError {
    if error.is_data() {
        // Well-formed JSON with another request or field most likely comes from a later release.
        error!(Unsupported, "invalid request: {error}")
    } else {
        error!(Protocol, "invalid request: {error}")
    }
}

/// A client of a control socket.
struct SocketClient<'a>(&'a UnixStream);

impl SocketClient<'_> {
    /// Returns the events that are pending, out of `wanted` and those that are always reported.
    fn events(&self, wanted: PollFlags) -> PollFlags {
        let mut polled = [PollFd::new(self.0, wanted)];
        let found = poll(&mut polled, Some(&Timespec::default()));
        let [socket] = polled;
        found.map_or(PollFlags::empty(), |_| socket.revents())
    }
}

impl Recipient for SocketClient<'_> {
    fn send_part(&mut self, part: Reply) -> io::Result<()> {
        // The client may be printing into a pager, which reads only when its user scrolls.
        self.0.set_write_timeout(None)?;
        send_line(self.0, ReplyLine::Part(part).encode()?)
    }

    fn send_progress(&mut self, text: String) -> io::Result<()> {
        // A client that has been suspended misses some.
        let has_room = self.events(PollFlags::OUT).contains(PollFlags::OUT);
        if has_room { send_line(self.0, ReplyLine::<Reply>::Progress(text).encode()?) } else { Ok(()) }
    }

    /// A client that has only shut down its writing half still waits for the reply.
    fn is_gone(&self) -> bool {
        self.events(PollFlags::empty()).contains(PollFlags::HUP)
    }
}

/// A client of a server, whose absence shows only when a line cannot be sent.
struct RemoteClient<'a>(&'a mut dyn FnMut(&[u8]) -> io::Result<()>);

impl Recipient for RemoteClient<'_> {
    fn send_part(&mut self, part: Reply) -> io::Result<()> {
        (self.0)(&ReplyLine::Part(part).encode()?)
    }

    fn send_progress(&mut self, text: String) -> io::Result<()> {
        (self.0)(&ReplyLine::<Reply>::Progress(text).encode()?)
    }

    fn is_gone(&self) -> bool {
        false
    }
}

fn send_reply(stream: &UnixStream, result: CodedResult<Reply>) -> io::Result<()> {
    send_line(stream, encode_reply(result)?)
}

fn send_line(mut stream: &UnixStream, mut line: Vec<u8>) -> io::Result<()> {
    line.push(b'\n');
    stream.write_all(&line)
}

/// The last line of an answer, without its newline.
#[inline(never)]
pub fn encode_reply(result: CodedResult<Reply>) -> io::Result<Vec<u8>> {
    let line = ReplyLine::Result(result).encode()?;
    match line.len() as u64 {
        MAX_REPLY_BYTES.. => ReplyLine::<Reply>::Result(Err(error!(LimitExceeded, "the reply is too long"))).encode(),
        _ => Ok(line),
    }
}
