//! The client of the control socket: one connection for each request.

use std::io::{self, BufReader};
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::protocol::{
    DENIED, Envelope, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, Reply, ReplyLine, Request, RequestLine, VERSION,
};
use super::{Parts, Token, socket};

/// A client for one daemon. It presents the token of [`Token::of_process`], if there is one.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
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
        Client { socket: socket.to_owned() }
    }

    /// Sends a request and waits up to `timeout` for the reply.
    pub fn ask(&self, request: &Request, timeout: Duration) -> Result<Reply, ControlError> {
        self.exchange(request, None, timeout, &mut refuse_part)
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
        let failed = |error: io::Error| ControlError::Io { socket: self.socket.clone(), error };
        let token = Token::of_process().map_err(ControlError::Refused)?;
        let mut line = serde_json::to_vec(&RequestLine { version: VERSION, request: request.clone(), token })
            .map_err(|error| failed(error.into()))?;
        line.push(b'\n');
        if line.len() as u64 > MAX_REQUEST_BYTES {
            return Err(ControlError::Refused(format!("the request is longer than {MAX_REQUEST_BYTES} bytes")));
        }
        let stream = socket::connect(&self.socket).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused | io::ErrorKind::NotADirectory => {
                ControlError::NobodyThere(self.socket.clone())
            }
            io::ErrorKind::PermissionDenied => ControlError::NotOurs(self.socket.clone()),
            _ => failed(error),
        })?;
        stream.set_read_timeout(Some(timeout)).map_err(failed)?;
        stream.set_write_timeout(Some(timeout)).map_err(failed)?;
        match socket::send(&stream, &line, fd) {
            // A daemon that turns the connection away has said why.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(failed(error)),
            _ => {}
        }
        let mut lines = BufReader::new(stream);
        loop {
            let line = self.receive(&mut lines, timeout)?;
            match (line.part, line.reply, line.error) {
                (_, _, Some(error)) => return Err(ControlError::Refused(error)),
                (_, Some(reply), None) => return Ok(reply),
                (Some(part), None, None) => parts(part).map_err(ControlError::Refused)?,
                (None, None, None) => return Err(failed(io::Error::new(io::ErrorKind::InvalidData, "empty reply"))),
            }
        }
    }

    fn receive(&self, lines: &mut impl io::BufRead, timeout: Duration) -> Result<ReplyLine, ControlError> {
        let failed = |error: io::Error| ControlError::Io { socket: self.socket.clone(), error };
        let line = match socket::read_line(lines, MAX_REPLY_BYTES) {
            Ok(Some(line)) => line,
            Ok(None) => {
                return Err(failed(io::Error::new(io::ErrorKind::UnexpectedEof, "connection closed without a reply")));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(failed(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("no reply within {} seconds", timeout.as_secs()),
                )));
            }
            Err(error) => return Err(failed(error)),
        };
        let bad = |error: serde_json::Error| failed(error.into());
        let Envelope { version, .. } = serde_json::from_slice(&line).map_err(bad)?;
        if version != VERSION {
            return Err(ControlError::Refused(format!(
                "the daemon speaks version {version} of the control protocol, but this nexus-fuse speaks version {VERSION}"
            )));
        }
        serde_json::from_slice(&line).map_err(bad)
    }
}

fn refuse_part(_: Reply) -> Result<(), String> {
    Err("the daemon has streamed a result unasked".to_owned())
}
