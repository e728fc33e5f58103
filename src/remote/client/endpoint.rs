//! [`Endpoint`]: where a client connects, and why that can fail.

use std::io;
use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use nexus_errors::{CodedError, ErrorCode};
use nexus_kernel::util::text::printable;
use pb::file_system_client::FileSystemClient;
use rustls::CertificateError::{Expired, ExpiredContext};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::warnings::report_warning;
use crate::tls;
use crate::wire::{FRAME_BYTES, KEEPALIVE, MAX_REPLY_BYTES, WARNING_HEADER, WINDOW_BYTES, pb};

/// How long connecting to one address may take, with the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// What is said of a server that a rolling upgrade does not reach.
pub(super) const TOO_OLD: &str = "is older than 0.5.0: upgrade it to 0.5.0 first, one release at a time, or stop it and \
    start this release on the same data";

/// A server, or a daemon on this machine.
#[derive(Clone)]
pub enum Endpoint {
    /// Servers that accept the same token. The first that answers is used.
    Servers {
        /// Each is `HOST:PORT`.
        addresses: Vec<String>,
        /// An API token, which may pin the servers' key, or the bearer token of an OpenID Connect provider.
        token: String,
        /// The authorities to trust in place of the system's, for a token without a pin.
        ca_file: Option<PathBuf>,
    },
    /// Each call returns a new stream that a daemon has passed to [`Server::accept_local`](crate::Server::accept_local).
    Local(Arc<dyn Fn() -> io::Result<UnixStream> + Send + Sync>),
}

impl Endpoint {
    /// Tells the servers from others: by the key that the token pins, or else by their certified names.
    pub(super) fn identity(&self) -> String {
        match self {
            Endpoint::Servers { token, .. } if tls::is_pinned(token) => token.replacen(tls::strip_pin(token), "", 1),
            Endpoint::Servers { addresses, .. } => addresses.join(","),
            Endpoint::Local(_) => String::new(),
        }
    }

    /// Returns this endpoint with the token that a file has now, if that is another one. Only a regular file is read.
    pub(super) fn renewed_from(&self, token_file: &std::path::Path) -> Option<Endpoint> {
        let Endpoint::Servers { addresses, token: old, ca_file } = self else { return None };
        let text = token_file.is_file().then(|| nexus_kernel::util::text::read_small(token_file).ok())??;
        let token = Some(text.trim()).filter(|token| !token.is_empty() && token != old)?.to_owned();
        Some(Endpoint::Servers { addresses: addresses.clone(), token, ca_file: ca_file.clone() })
    }
}

/// Why a client is not served.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ConnectError {
    /// The kind of problem.
    pub kind: ConnectErrorKind,
    /// A sentence for the user.
    pub message: String,
}

/// The kinds of [`ConnectError`], from the least to the most telling.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ConnectErrorKind {
    /// The server did not answer, or cannot serve at the moment.
    Unreachable,
    /// The server's certificate is not the expected one. The token was not sent.
    Certificate,
    /// The server has reached one of its limits.
    Limit,
    /// The token is not valid, or lacks a right.
    Refused,
    /// The address, the token or the request is malformed.
    Invalid,
}

impl ConnectError {
    pub(super) fn new(kind: ConnectErrorKind, message: impl ToString) -> ConnectError {
        ConnectError { kind, message: message.to_string() }
    }

    pub(super) fn unreachable(server: &str, cause: impl std::fmt::Display) -> ConnectError {
        ConnectError::new(ConnectErrorKind::Unreachable, format!("cannot reach {server}: {cause}"))
    }

    pub(super) fn of_status(server: &str, status: &Status) -> ConnectError {
        let reason = printable(status.message());
        let kind = match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => ConnectErrorKind::Refused,
            Code::ResourceExhausted if std::error::Error::source(status).is_none() => ConnectErrorKind::Limit,
            Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => ConnectErrorKind::Invalid,
            _ if std::error::Error::source(status).is_some() => {
                return ConnectError::new(
                    ConnectErrorKind::Unreachable,
                    format!("the connection to {server} was lost"),
                );
            }
            _ => return ConnectError::unreachable(server, reason),
        };
        ConnectError::new(kind, format!("{server} refused: {reason}"))
    }
}

impl From<ConnectError> for CodedError {
    fn from(error: ConnectError) -> CodedError {
        let code = match error.kind {
            ConnectErrorKind::Unreachable => ErrorCode::Unavailable,
            ConnectErrorKind::Certificate | ConnectErrorKind::Refused => ErrorCode::PermissionDenied,
            ConnectErrorKind::Limit => ErrorCode::LimitExceeded,
            ConnectErrorKind::Invalid => ErrorCode::InvalidInput,
        };
        CodedError::new(code, error)
    }
}

impl From<ConnectError> for io::Error {
    fn from(error: ConnectError) -> io::Error {
        let kind = match error.kind {
            ConnectErrorKind::Unreachable => io::ErrorKind::NotConnected,
            ConnectErrorKind::Certificate => io::ErrorKind::InvalidData,
            ConnectErrorKind::Limit => io::ErrorKind::QuotaExceeded,
            ConnectErrorKind::Refused => io::ErrorKind::PermissionDenied,
            ConnectErrorKind::Invalid => io::ErrorKind::InvalidInput,
        };
        io::Error::new(kind, error)
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Gives a channel one stream, so that it never reconnects by itself.
struct Once(Option<Box<dyn Stream>>);

impl tower_service::Service<http::Uri> for Once {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = std::future::Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        std::future::ready(self.0.take().map(TokioIo::new).ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}

/// Opens connections to an endpoint.
pub(crate) struct Dialer {
    pub endpoint: Endpoint,
    tls: Option<(Arc<ClientConfig>, AsciiMetadataValue)>,
}

impl Dialer {
    pub(super) fn new(endpoint: &Endpoint) -> Result<Dialer, ConnectError> {
        let invalid = |message: &dyn ToString| ConnectError::new(ConnectErrorKind::Invalid, message.to_string());
        let Endpoint::Servers { addresses, token, ca_file } = endpoint else {
            return Ok(Dialer { endpoint: endpoint.clone(), tls: None });
        };
        if addresses.is_empty() {
            return Err(invalid(&"no server is given"));
        }
        let header = AsciiMetadataValue::try_from(format!("Bearer {}", tls::strip_pin(token)));
        let mut header = header.map_err(|_| invalid(&"invalid token: expected one word"))?;
        header.set_sensitive(true);
        let config = tls::client_config(token, ca_file.as_deref()).map_err(|error| invalid(&error))?;
        Ok(Dialer { endpoint: endpoint.clone(), tls: Some((Arc::new(config), header)) })
    }

    /// The number of addresses.
    pub(super) fn count(&self) -> usize {
        if let Endpoint::Servers { addresses, .. } = &self.endpoint { addresses.len() } else { 1 }
    }

    /// The server at an index, for messages.
    pub(super) fn name(&self, index: usize) -> String {
        self.address(index).map_or("the daemon".to_owned(), |address| printable(address).to_string())
    }

    fn address(&self, index: usize) -> Option<&str> {
        let Endpoint::Servers { addresses, .. } = &self.endpoint else { return None };
        addresses.get(index).map(String::as_str)
    }

    /// Wraps a message in a request with the token.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.tls.as_ref().map(|(_, header)| request.metadata_mut().insert("authorization", header.clone()));
        request
    }

    pub(super) async fn dial(&self, index: usize) -> Result<FileSystemClient<Channel>, ConnectError> {
        let name = self.name(index);
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, self.open(index, &name)).await;
        let stream = stream.map_err(|_| ConnectError::unreachable(&name, "it does not answer"))??;
        let uri = self.address(index).and_then(|address| format!("http://{address}").parse::<http::Uri>().ok());
        let channel = tonic::transport::Endpoint::from(uri.unwrap_or(http::Uri::from_static("http://localhost")))
            .initial_stream_window_size(WINDOW_BYTES * 2)
            .initial_connection_window_size(WINDOW_BYTES * 2)
            .max_frame_size(FRAME_BYTES)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE);
        let channel = channel.connect_with_connector(Once(Some(stream))).await;
        let channel = channel.map_err(|error| ConnectError::unreachable(&name, error))?;
        Ok(FileSystemClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES))
    }

    async fn open(&self, index: usize, name: &str) -> Result<Box<dyn Stream>, ConnectError> {
        let unreachable = |error: io::Error| ConnectError::unreachable(name, error);
        let (address, token, config) = match (&self.endpoint, self.address(index), &self.tls) {
            (Endpoint::Servers { token, .. }, Some(address), Some((config, _))) => (address, token, config.clone()),
            (Endpoint::Local(open), ..) => {
                let stream = open().map_err(|error| match error.kind() {
                    io::ErrorKind::PermissionDenied => ConnectError::new(ConnectErrorKind::Refused, error),
                    _ => ConnectError::new(ConnectErrorKind::Unreachable, error),
                })?;
                stream.set_nonblocking(true).map_err(unreachable)?;
                return Ok(Box::new(tokio::net::UnixStream::from_std(stream).map_err(unreachable)?));
            }
            _ => return Err(ConnectError::unreachable(name, "it has no address")),
        };
        let host = address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']));
        let host = host.map(|host| if tls::is_pinned(token) { tls::PINNED_NAME } else { host });
        let host = host.and_then(|host| ServerName::try_from(host.to_owned()).ok()).ok_or_else(|| {
            ConnectError::new(ConnectErrorKind::Invalid, format!("invalid address {name}: expected HOST:PORT"))
        })?;
        let socket = TcpStream::connect(address).await.map_err(unreachable)?;
        socket.set_nodelay(true).map_err(unreachable)?;
        let error = match TlsConnector::from(config).connect(host, socket).await {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => error,
        };
        let problem = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(_)) if tls::is_pinned(token) => {
                "it is not the one that the token pins. Is the token cut off, or for another server?".to_owned()
            }
            Some(rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. })) => {
                "it has expired, by this machine's clock. The server's admin must renew it".to_owned()
            }
            Some(cause @ rustls::Error::InvalidCertificate(_)) => {
                format!("{cause}. The token has no pin: check that it is complete, or name the certificate's authority")
            }
            _ => return Err(ConnectError::unreachable(name, format!("the TLS handshake failed: {error}"))),
        };
        Err(ConnectError::new(ConnectErrorKind::Certificate, format!("wrong certificate from {name}: {problem}")))
    }
}

/// Returns the most telling of the errors of several addresses.
pub(super) fn most_telling(errors: Vec<ConnectError>) -> ConnectError {
    let kind = errors.iter().map(|error| error.kind).max().unwrap_or(ConnectErrorKind::Unreachable);
    let messages: Vec<_> = errors.into_iter().filter(|error| error.kind == kind).map(|error| error.message).collect();
    ConnectError::new(kind, messages.join("; "))
}

pub(super) fn new_runtime() -> Result<tokio::runtime::Runtime, ConnectError> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).thread_name("remote").enable_all().build();
    runtime.map_err(|error| ConnectError::new(ConnectErrorKind::Unreachable, format!("cannot start a thread: {error}")))
}

/// Sends one request line of the control protocol to the first server that can be reached, and passes each line of the
/// reply to `on_line`. `timeout` applies to each line. A request is never sent twice.
pub fn control(
    endpoint: &Endpoint,
    request: &[u8],
    timeout: Duration,
    on_line: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<(), ConnectError> {
    let (dialer, runtime) = (Dialer::new(endpoint)?, new_runtime()?);
    let exchange = async {
        let mut errors = Vec::new();
        let (name, mut client) = loop {
            match dialer.dial(errors.len()).await {
                Ok(client) => break (dialer.name(errors.len()), client),
                Err(error) => errors.push(error),
            }
            if errors.len() == dialer.count() {
                return Err(most_telling(errors));
            }
        };
        let late = |_| ConnectError::unreachable(&name, format!("no reply within {} seconds", timeout.as_secs()));
        let failed = |status| ConnectError::of_status(&name, &status);
        let call = client.control(dialer.request(pb::ControlLine { json: Bytes::copy_from_slice(request) }));
        let response = tokio::time::timeout(timeout, call).await.map_err(late)?.map_err(failed)?;
        if let Some(warning) = response.metadata().get(WARNING_HEADER).and_then(|value| value.to_str().ok()) {
            report_warning(warning);
        }
        let mut lines = response.into_inner();
        while let Some(line) = tokio::time::timeout(timeout, lines.message()).await.map_err(late)?.map_err(failed)? {
            if on_line(&line.json).is_break() {
                break;
            }
        }
        Ok(())
    };
    // Not the runtime's own `block_on`, which panics on a thread that runs another runtime.
    let entered = runtime.enter();
    let result = nexus_kernel::block_on(exchange);
    drop(entered);
    runtime.shutdown_background();
    result
}
