//! The client of the control protocol: one connection for each request, to a socket or to a server.

use std::io::{self, BufReader};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_errors::{CodedError, CodedResult, ErrorCode, error};
use nexus_remote::lines::{CallError, MAX_REPLY_BYTES, Receiver};
use nexus_remote::{ConnectError, Endpoint};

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

    /// Like [`Client::stream`], with a copy of the descriptor `fd` and without a timeout.
    pub fn stream_with_fd(&self, request: &Request, fd: OwnedFd, parts: &mut Parts<'_>) -> Result<Reply, ControlError> {
        let Route::Socket(path, token) = &self.route else { return self.stream(request, Duration::MAX, parts) };
        let receiver = Receiver { parts, progress: None };
        let mut line =
            receiver.encode(request, token.as_ref().map(Token::expose)).map_err(|error| self.convert(error))?;
        line.push(b'\n');
        let lines = BufReader::new(self.send(path, &line, Some(fd.as_fd()), Duration::MAX)?);
        // The other end must notice when the daemon closes its copy.
        drop(fd);
        self.receive_all(lines, receiver, Duration::MAX)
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
        let mut line = receiver.encode(request, token.as_ref().map(Token::expose)).map_err(convert)?;
        line.push(b'\n');
        self.receive_all(BufReader::new(self.send(path, &line, fd, timeout)?), receiver, timeout)
    }

    fn receive_all(
        &self,
        mut lines: impl io::BufRead,
        mut receiver: Receiver<'_, Reply>,
        timeout: Duration,
    ) -> Result<Reply, ControlError> {
        loop {
            if let Some(reply) =
                receiver.accept(&self.receive(&mut lines, timeout)?).map_err(|error| self.convert(error))?
            {
                return Ok(reply);
            }
        }
    }

    fn send(
        &self,
        path: &Path,
        line: &[u8],
        fd: Option<BorrowedFd<'_>>,
        timeout: Duration,
    ) -> Result<UnixStream, ControlError> {
        let failed = |error| self.failed(error);
        let stream = socket::connect(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused | io::ErrorKind::NotADirectory => {
                ControlError::NobodyThere(path.to_owned())
            }
            io::ErrorKind::PermissionDenied => ControlError::NotOurs(path.to_owned()),
            _ => failed(error),
        })?;
        stream.set_read_timeout(Some(timeout)).map_err(failed)?;
        stream.set_write_timeout(Some(timeout)).map_err(failed)?;
        match socket::send(&stream, line, fd) {
            // A daemon that turns the connection away has said why.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(failed(error)),
            _ => Ok(stream),
        }
    }

    fn receive(&self, lines: &mut impl io::BufRead, timeout: Duration) -> Result<Vec<u8>, ControlError> {
        match socket::read_line(lines, MAX_REPLY_BYTES) {
            Ok(line) => line.ok_or_else(|| self.convert(CallError::closed())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(self.failed(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no reply within {} seconds", timeout.as_secs()),
            ))),
            Err(error) => Err(self.failed(error)),
        }
    }

    fn convert(&self, error: CallError) -> ControlError {
        match error {
            CallError::Connect(error) => ControlError::Connect(error),
            CallError::Malformed(error) => self.failed(error),
            CallError::Refused(error) => ControlError::Refused(error),
        }
    }

    fn failed(&self, error: io::Error) -> ControlError {
        match &self.route {
            Route::Socket(path, _) => ControlError::Io { socket: path.clone(), error },
            Route::Endpoint(_) => error!(Protocol, "request to the server failed: {error}").into(),
        }
    }
}

fn refuse_part(_: Reply) -> CodedResult<()> {
    Err(error!(Protocol, "the daemon has streamed a result unasked"))
}
