//! The client of the control protocol: one connection for each request, to a socket or to a server.

use std::io::{self, BufReader};
use std::ops::ControlFlow;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_remote::Endpoint;

use super::long_answers::Pieces;
use super::protocol::{
    DENIED, Envelope, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, Reply, ReplyLine, Request, RequestLine, VERSION,
};
use super::{Parts, Token, progress, socket};

/// A client for one daemon. It presents the token of [`Token::of_process`], if there is one.
#[derive(Clone, Debug)]
pub struct Client {
    route: Route,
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
    /// The daemon returned an error.
    #[error("{0}")]
    Refused(String),
}

impl ControlError {
    /// Whether the daemon did not accept the caller, or the caller lacks a right.
    pub fn is_denial(&self) -> bool {
        matches!(self, ControlError::Refused(error) if error.starts_with(DENIED))
    }
}

impl Client {
    /// Creates a client for the daemon that listens on `socket`.
    pub fn new(socket: &Path) -> Client {
        Client { route: Route::Socket(socket.to_owned(), None) }
    }

    /// Creates a client for a server. Its requests and their replies name files by paths from the volume's root.
    pub fn of_endpoint(endpoint: Endpoint) -> Client {
        Client { route: Route::Endpoint(endpoint) }
    }

    /// Makes the client of a socket present `token`. That of a server keeps the token of its endpoint.
    pub(crate) fn with_token(mut self, token: Token) -> Client {
        if let Route::Socket(_, presented) = &mut self.route {
            *presented = Some(token);
        }
        self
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

    fn exchange(
        &self,
        request: &Request,
        fd: Option<BorrowedFd<'_>>,
        timeout: Duration,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, ControlError> {
        let token = match &self.route {
            Route::Socket(_, Some(token)) => Some(token.clone()),
            Route::Socket(_, None) => Token::of_process().map_err(ControlError::Refused)?,
            Route::Endpoint(_) => None,
        };
        let progress = progress::listener().is_some();
        let mut line = serde_json::to_vec(&RequestLine { version: VERSION, request: request.clone(), token, progress })
            .map_err(|error| self.failed(error.into()))?;
        if line.len() as u64 >= MAX_REQUEST_BYTES {
            return Err(ControlError::Refused(format!("the request is longer than {MAX_REQUEST_BYTES} bytes")));
        }
        match &self.route {
            Route::Socket(path, _) => {
                line.push(b'\n');
                let mut lines = BufReader::new(self.send(path, &line, fd, timeout)?);
                loop {
                    if let Some(reply) = self.accept(&self.receive(&mut lines, timeout)?, parts)? {
                        return Ok(reply);
                    }
                }
            }
            Route::Endpoint(endpoint) => {
                let mut result = None;
                let mut on_line = |line: &[u8]| {
                    result = self.accept(line, parts).transpose();
                    if result.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                };
                let ended = nexus_remote::control(endpoint, &line, timeout, &mut on_line);
                result.unwrap_or_else(|| {
                    Err(ended.map_or_else(|error| ControlError::Refused(error.message), |()| self.closed()))
                })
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
            Ok(line) => line.ok_or_else(|| self.closed()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(self.failed(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no reply within {} seconds", timeout.as_secs()),
            ))),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Returns the reply in a line, or passes its part to `parts`.
    fn accept(&self, line: &[u8], parts: &mut Parts<'_>) -> Result<Option<Reply>, ControlError> {
        let bad = |error: serde_json::Error| self.failed(error.into());
        let Envelope { version, .. } = serde_json::from_slice(line).map_err(bad)?;
        if version != VERSION {
            return Err(ControlError::Refused(format!(
                "the daemon speaks version {version} of the control protocol, but this nexus-fuse speaks version {VERSION}"
            )));
        }
        let line: ReplyLine = serde_json::from_slice(line).map_err(bad)?;
        if let Some((text, listener)) = line.progress.zip(progress::listener()) {
            listener(&text);
            return Ok(None);
        }
        match (line.part, line.reply, line.error) {
            (_, _, Some(error)) => Err(ControlError::Refused(explain_unknown_request(error))),
            (_, Some(reply), None) => Ok(Some(reply)),
            (Some(part), None, None) => parts(part).map(|()| None).map_err(ControlError::Refused),
            (None, None, None) => Err(self.failed(io::Error::new(io::ErrorKind::InvalidData, "empty reply"))),
        }
    }

    fn closed(&self) -> ControlError {
        self.failed(io::Error::new(io::ErrorKind::UnexpectedEof, "connection closed without a reply"))
    }

    fn failed(&self, error: io::Error) -> ControlError {
        match &self.route {
            Route::Socket(path, _) => ControlError::Io { socket: path.clone(), error },
            Route::Endpoint(_) => ControlError::Refused(format!("request to the server failed: {error}")),
        }
    }
}

/// A daemon refuses a request or field that it does not know with its parser's error, which lists all that it knows.
fn explain_unknown_request(error: String) -> String {
    let is_unknown =
        ["variant", "field"].iter().any(|what| error.starts_with(&format!("invalid request: unknown {what} ")));
    match error.split_once(", ") {
        Some((cause, _)) if is_unknown => format!(
            "{cause}: the daemon is older than this nexus-fuse {}, and lacks the command or one of its flags: upgrade \
             it with `nexus-fuse restart`",
            env!("CARGO_PKG_VERSION")
        ),
        _ => error,
    }
}

fn refuse_part(_: Reply) -> Result<(), String> {
    Err("the daemon has streamed a result unasked".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_the_daemon_does_not_know_is_explained_with_this_version() {
        for line in [r#"{"do":"later"}"#, r#"{"do":"check","deep":true,"later":1}"#] {
            let error = serde_json::from_str::<Request>(line).unwrap_err();
            let message = explain_unknown_request(format!("invalid request: {error}"));
            let cause = concat!("`later`: the daemon is older than this nexus-fuse ", env!("CARGO_PKG_VERSION"));
            assert!(message.contains(cause), "{message}");
        }
        assert_eq!(explain_unknown_request("no, thanks".to_owned()), "no, thanks");
    }
}
