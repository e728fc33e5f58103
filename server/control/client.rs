//! The client of the control protocol: one connection for each request, to a socket or to a server.

use std::io::{self, BufReader};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus::data_dir::DataDir;
use nexus_errors::{CodedError, CodedResult, ErrorCode, error};
use nexus_remote::lines::{CallError, MAX_REPLY_BYTES, Receiver, Transport};
use nexus_remote::{ConnectError, Endpoint};
use nix::sys::socket::sockopt::PeerCredentials;

use crate::calls::Call;
use crate::long_answers::Pieces;
use crate::reply::{Parts, Reply};
use crate::request::Request;
use crate::token::Token;
use crate::{progress, socket};

/// A client for one daemon. It presents the token of [`Token::find`], if there is one.
#[derive(Clone, Debug)]
pub struct Client {
    route: Route,
    /// Whether it ignores the process's token.
    is_own_user: bool,
}

#[derive(Clone)]
enum Route {
    /// A control socket, and the token to present instead of the process's.
    Socket(PathBuf, Option<Token>),
    Endpoint(Endpoint),
}

impl std::fmt::Debug for Route {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Route::Socket(path, _) => path.fmt(out),
            Route::Endpoint(_) => out.write_str("Endpoint(..)"),
        }
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// No daemon listens on the socket.
    #[error("no daemon is listening on {}", .0.display())]
    NobodyThere(PathBuf),
    /// The socket belongs to another user.
    #[error("the daemon of {} belongs to another user", .0.display())]
    NotOurs(PathBuf),
    /// The connection failed or timed out, or the reply was malformed.
    #[error("request to the daemon at {} failed: {error}", socket.display())]
    Io {
        /// Its socket.
        socket: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// No server took the request.
    #[error(transparent)]
    Connect(ConnectError),
    /// The daemon returned an error.
    #[error(transparent)]
    Refused(#[from] CodedError),
}

impl ControlError {
    /// Whether the daemon did not accept the caller, or the caller lacks a right.
    pub fn is_denial(&self) -> bool {
        matches!(self, ControlError::Refused(error) if error.code() == ErrorCode::PermissionDenied)
    }
}

impl From<ControlError> for CodedError {
    fn from(error: ControlError) -> CodedError {
        let code = match error {
            ControlError::Connect(error) => return error.into(),
            ControlError::Refused(error) => return error,
            ControlError::NobodyThere(_) => ErrorCode::NotMounted,
            ControlError::NotOurs(_) => ErrorCode::PermissionDenied,
            ControlError::Io { ref error, .. } => match error.kind() {
                io::ErrorKind::TimedOut => ErrorCode::TimedOut,
                io::ErrorKind::InvalidData => ErrorCode::Protocol,
                _ => ErrorCode::Unavailable,
            },
        };
        CodedError::new(code, error)
    }
}

impl Client {
    /// Creates a client for the daemon that listens on `socket`.
    pub fn new(socket: &Path) -> Client {
        Client { route: Route::Socket(socket.to_owned(), None), is_own_user: false }
    }

    /// Creates a client for a server. Its requests and their replies name files by paths from the volume's root.
    pub fn of_endpoint(endpoint: Endpoint) -> Client {
        Client { route: Route::Endpoint(endpoint), is_own_user: false }
    }

    /// Makes the client of a socket ignore the token of [`Token::find`], and act as the process's user.
    pub fn as_own_user(self) -> Client {
        Client { is_own_user: true, ..self }
    }

    /// Makes the client of a socket present `token`. That of a server keeps the token of its endpoint.
    pub fn with_token(mut self, token: Token) -> Client {
        if let Route::Socket(_, presented) = &mut self.route {
            *presented = Some(token);
        }
        self
    }

    /// Sends a typed request, and waits up to `timeout` for its result.
    pub fn call<T>(&self, call: Call<T>, timeout: Duration) -> Result<T, ControlError> {
        Ok((call.read)(self.ask(&call.request, timeout)?)?)
    }

    /// Sends a request and waits up to `timeout` for the reply.
    pub fn ask(&self, request: &Request, timeout: Duration) -> Result<Reply, ControlError> {
        if !matches!(request, Request::Services { .. }) {
            return self.exchange(request, None, timeout, &mut refuse_part);
        }
        let mut pieces = Pieces::default();
        let reply = self.exchange(request, None, timeout, &mut |part| pieces.add(part))?;
        pieces.finish(reply).map_err(|error| self.failed(error.into()))
    }

    /// Sends a request together with a copy of the descriptor `fd`, and waits up to `timeout` for the reply.
    pub fn ask_with_fd(&self, request: &Request, fd: BorrowedFd<'_>, timeout: Duration) -> Result<Reply, ControlError> {
        self.exchange(request, Some(fd), timeout, &mut refuse_part)
    }

    /// Sends a request, and passes the parts of its result to `parts` as they arrive. `timeout` applies to each.
    pub fn stream(&self, request: &Request, timeout: Duration, parts: &mut Parts<'_>) -> Result<Reply, ControlError> {
        self.exchange(request, None, timeout, parts)
    }

    /// Like [`Client::stream`], with the descriptor `fd`, without the process's token and without a timeout. It closes `fd`,
    /// so that the other end notices when the request is over.
    pub fn stream_with_fd(&self, request: &Request, fd: OwnedFd, parts: &mut Parts<'_>) -> Result<Reply, ControlError> {
        self.clone().as_own_user().exchange(request, Some(fd.as_fd()), Duration::MAX, parts)
    }

    fn exchange(
        &self,
        request: &Request,
        fd: Option<BorrowedFd<'_>>,
        timeout: Duration,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, ControlError> {
        let listener = progress::listener();
        let mut receiver = Receiver { parts, progress: listener.as_deref() };
        let convert = |error| self.convert(error);
        let (path, token) = match &self.route {
            Route::Endpoint(endpoint) => {
                let call = |endpoint: &Endpoint| receiver.call(endpoint, request, timeout);
                return crate::token::with_newest_token(endpoint, call).map_err(convert);
            }
            Route::Socket(path, Some(token)) => (path, Some(token.clone())),
            Route::Socket(path, None) if self.is_own_user => (path, None),
            Route::Socket(path, None) => (path, Token::newest()?),
        };
        receiver.exchange(&ToSocket { path, fd, timeout }, request, token.as_ref().map(Token::expose)).map_err(convert)
    }

    fn convert(&self, error: CallError) -> ControlError {
        match error {
            CallError::Connect(error) => ControlError::Connect(error),
            CallError::Malformed(error) => self.failed(error),
            CallError::Refused(error) => ControlError::Refused(error),
        }
    }

    fn failed(&self, error: io::Error) -> ControlError {
        use io::ErrorKind::{ConnectionRefused, NotADirectory, NotFound, PermissionDenied};
        let Route::Socket(path, _) = &self.route else {
            return error!(Protocol, "request to the server failed: {error}").into();
        };
        match error.kind() {
            NotFound | ConnectionRefused | NotADirectory => ControlError::NobodyThere(path.clone()),
            PermissionDenied => ControlError::NotOurs(path.clone()),
            _ => ControlError::Io { socket: path.clone(), error },
        }
    }
}

/// The way to a control socket.
struct ToSocket<'a> {
    path: &'a Path,
    /// Goes with the request.
    fd: Option<BorrowedFd<'a>>,
    /// Applies to each line.
    timeout: Duration,
}

impl ToSocket<'_> {
    fn converse(&self, request: &[u8], on_line: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> io::Result<()> {
        let stream = socket::connect(self.path)?;
        stream.set_read_timeout(Some(self.timeout))?;
        stream.set_write_timeout(Some(self.timeout))?;
        // A daemon that turns the connection away has said why.
        if let Err(error) = socket::send(&stream, &[request, b"\n"].concat(), self.fd)
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            return Err(error);
        }
        let mut lines = BufReader::new(stream);
        while let Some(line) = socket::read_line(&mut lines, MAX_REPLY_BYTES)? {
            if on_line(&line).is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Transport for ToSocket<'_> {
    fn send(&self, request: &[u8], on_line: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), CallError> {
        self.converse(request, on_line).map_err(|error| {
            if error.kind() != io::ErrorKind::WouldBlock {
                return CallError::Malformed(error);
            }
            let message = format!("no reply within {} seconds", self.timeout.as_secs());
            CallError::Malformed(io::Error::new(io::ErrorKind::TimedOut, message))
        })
    }

    fn daemon_pid(&self) -> Option<u32> {
        // The socket of a remote mount is in no data directory, and its process only passes requests on.
        let recorded = DataDir::holder(self.path.parent()?).ok()??.pid?;
        // A daemon in a container has recorded a number that means another process here.
        let listening = nix::sys::socket::getsockopt(&socket::connect(self.path).ok()?, PeerCredentials).ok()?.pid();
        (u32::try_from(listening) == Ok(recorded)).then_some(recorded)
    }
}

fn refuse_part(_: Reply) -> CodedResult<()> {
    Err(error!(Protocol, "the daemon has streamed a result unasked"))
}
