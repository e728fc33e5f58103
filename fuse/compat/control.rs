//! The released API of the control protocol, whose errors are text. New code uses [`nexus_control`].

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use nexus_control::*;
use nexus_errors::{CodedResult, ErrorCode, OrCode};
use nexus_remote::Endpoint;
use nexus_services::Caller;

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

    /// Finds out who `peer` is, before its request is parsed. By default, only the owner is admitted.
    fn authenticate(&self, peer: &Peer) -> Result<Caller, String> {
        let refusal = || format!("{DENIED}: this daemon serves only the volume's owner, without a token");
        peer.is_owner().then_some(Caller::OWNER).ok_or_else(refusal)
    }

    /// Handles a request of `caller`, who may have sent a descriptor with it. By default, only admins are served.
    fn serve(
        &self,
        caller: &Caller,
        request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        drop(fd);
        match caller.is_admin() {
            true => self.stream(request, parts),
            false => Err(format!("{DENIED}: this daemon serves only admins")),
        }
    }

    /// Like [`Handler::serve`], for a handler that also needs the credential by which the caller was identified.
    fn serve_peer(
        &self,
        (_, caller): (&Peer, &Caller),
        request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        self.serve(caller, request, fd, parts)
    }
}

struct Adapter(Arc<dyn Handler>);

impl Responder for Adapter {
    fn authenticate(&self, peer: &Peer) -> CodedResult<Caller> {
        self.0.authenticate(peer).or_code(ErrorCode::PermissionDenied)
    }

    fn respond(&self, incoming: Incoming<'_>, parts: &mut nexus_control::Parts<'_>) -> CodedResult<Reply> {
        let Incoming { peer, caller, request, fd } = incoming;
        let mut parts = |part| parts(part).map_err(|error| error.to_string());
        self.0.serve_peer((peer, caller), request, fd, &mut parts).or_code(ErrorCode::Unknown)
    }
}

/// A [`ControlSocket`] that a [`Handler`] answers.
pub struct Server {
    _socket: ControlSocket,
}

impl Server {
    /// Listens on `path`, replacing a stale socket.
    pub fn start(path: &Path, handler: Arc<dyn Handler>) -> io::Result<Server> {
        Server::on(Listener::private(path)?, handler)
    }

    /// Serves a bound socket.
    pub fn on(listener: Listener, handler: Arc<dyn Handler>) -> io::Result<Server> {
        ControlSocket::on(listener, Arc::new(Adapter(handler))).map(|socket| Server { _socket: socket })
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ControlError {
    #[error("no daemon is listening on {}", .0.display())]
    NobodyThere(PathBuf),
    #[error("the daemon of {} belongs to another user", .0.display())]
    NotOurs(PathBuf),
    #[error("request to the daemon at {} failed: {error}", socket.display())]
    Io { socket: PathBuf, error: io::Error },
    #[error("{0}")]
    Refused(String),
}

impl ControlError {
    /// Whether the daemon did not accept the caller, or the caller lacks a right.
    pub fn is_denial(&self) -> bool {
        matches!(self, ControlError::Refused(error) if error.starts_with(DENIED))
    }
}

fn as_text(error: nexus_control::ControlError) -> ControlError {
    match error {
        nexus_control::ControlError::NobodyThere(path) => ControlError::NobodyThere(path),
        nexus_control::ControlError::NotOurs(path) => ControlError::NotOurs(path),
        nexus_control::ControlError::Io { socket, error } => ControlError::Io { socket, error },
        other => ControlError::Refused(other.to_string()),
    }
}

/// A [`nexus_control::Client`] whose errors have no code.
#[derive(Clone, Debug)]
pub struct Client(nexus_control::Client);

#[allow(missing_docs, reason = "the methods are those of the new type")]
impl Client {
    pub fn new(socket: &Path) -> Client {
        Client(nexus_control::Client::new(socket))
    }

    pub fn of_endpoint(endpoint: Endpoint) -> Client {
        Client(nexus_control::Client::of_endpoint(endpoint))
    }

    pub fn ask(&self, request: &Request, timeout: Duration) -> Result<Reply, ControlError> {
        self.0.ask(request, timeout).map_err(as_text)
    }

    pub fn ask_with_fd(&self, request: &Request, fd: BorrowedFd<'_>, timeout: Duration) -> Result<Reply, ControlError> {
        self.0.ask_with_fd(request, fd, timeout).map_err(as_text)
    }

    pub fn stream(&self, request: &Request, timeout: Duration, parts: &mut Parts<'_>) -> Result<Reply, ControlError> {
        self.0.stream(request, timeout, &mut |part| parts(part).or_code(ErrorCode::Unknown)).map_err(as_text)
    }
}

#[deprecated(note = "use `control::FailedZoneStatus`")]
#[doc(hidden)]
pub type ClosedView = FailedZoneStatus;

#[deprecated(note = "use `control::UnjoinedZone`")]
#[doc(hidden)]
pub type ElsewhereView = UnjoinedZone;

#[deprecated(note = "use `control::ZoneRequest`")]
#[doc(hidden)]
pub type ZoneAsk = ZoneRequest;

#[deprecated(note = "use `control::SharedZoneStatus`")]
#[doc(hidden)]
pub type ZoneView = SharedZoneStatus;

#[cfg(test)]
mod tests {
    use super::*;

    struct OnlySync;

    impl Handler for OnlySync {
        fn handle(&self, request: Request) -> Result<Reply, String> {
            if request == Request::Sync { Ok(Reply::Done) } else { Err("no".to_owned()) }
        }
    }

    #[test]
    fn a_released_handler_and_client_still_work() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control.sock");
        let _server = Server::start(&path, Arc::new(OnlySync)).unwrap();
        let ask = |request| Client::new(&path).ask(&request, Duration::from_secs(60));
        assert_eq!(ask(Request::Sync).unwrap(), Reply::Done);
        assert!(matches!(ask(Request::Gc), Err(ControlError::Refused(text)) if text == "no"));
    }
}
