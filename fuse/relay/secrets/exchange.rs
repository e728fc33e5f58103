//! Serves one connection to a host with a secret: checks each request, forwards it, and passes the response back.
//!
//! hyper parses and writes both sides, so the server never sees the command's own framing. The connection's thread has
//! a runtime to itself, and may therefore block while it connects or reads a secret.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use http_body_util::{Either, Full};
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use nix::sys::signal::{SigSet, Signal};
use rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::bodies::{Download, Upload};
use super::credentials::{HostSecrets, Swap};
use super::denial::Denial;
use super::forge::{self, BodyCheck};
use super::graphql;
use super::interceptor::Interceptor;
use super::push::Push;
use super::settings::{canonical_host, join_host};
use crate::error::Refusal;
use crate::events::{Connection, Events, SentRequest, Traffic};
use crate::outside::CONNECT_TIMEOUT;
use crate::proxy::Endpoint;
use crate::pump::tune;

/// Not TRACE, whose response quotes the request, nor any method that might do the same.
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// The headers that concern one connection or would choose another host or path, and cookies, which are credentials.
const DROPPED_HEADERS: [&str; 17] = [
    "alt-svc",
    "connection",
    "cookie",
    "expect",
    "forwarded",
    "http2-settings",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-forwarded-host",
    "x-original-url",
    "x-rewrite-url",
];
const MAX_LOGGED_BYTES: usize = 400;

type Reply = Response<Either<Download, Full<Bytes>>>;

pub(crate) struct Exchange<'a> {
    pub interceptor: &'a Interceptor,
    pub target: Endpoint,
    /// Connects to the real server.
    pub connect: &'a dyn Fn() -> Result<TcpStream, Refusal>,
    pub events: &'a Events,
    pub traffic: &'a Arc<Traffic>,
}

impl Exchange<'_> {
    /// Returns when the command has closed the connection, as it does at the latest with its sandbox.
    pub fn serve(&self, client: TcpStream) -> io::Result<()> {
        // tokio's vectored writes lack MSG_NOSIGNAL.
        SigSet::from(Signal::SIGPIPE).thread_block()?;
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(self.serve_requests(client))
    }

    async fn serve_requests(&self, client: TcpStream) -> io::Result<()> {
        let client = match TlsAcceptor::from(self.interceptor.tls.inside.clone()).accept(register(client)?).await {
            Ok(client) => client,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(io::Error::other(format!(
                    "it has a secret, so a program must use HTTP/1.1 over TLS and trust $SSL_CERT_FILE ({error})"
                )));
            }
            // Programs open connections that they never use.
            Err(_) => return Ok(()),
        };
        let idle = &Cell::new(None);
        let service = service_fn(|request| async move { Ok::<_, Infallible>(self.answer(request, idle).await) });
        let mut builder = hyper::server::conn::http1::Builder::new();
        match builder.title_case_headers(true).serve_connection(TokioIo::new(client), service).await {
            Err(error) if error.is_parse() => Err(io::Error::other("it has a secret, and takes only valid HTTP/1.1")),
            Err(error) if error.is_user() => Err(io::Error::other("the server's response was cut short")),
            // The command may leave at any time.
            _ => Ok(()),
        }
    }

    /// `idle` keeps the connection to the server between requests.
    async fn answer(&self, request: Request<Incoming>, idle: &Cell<Option<SendRequest<Upload>>>) -> Reply {
        let (mut head, rest) = request.into_parts();
        let mut body = Upload { inspected: Vec::new(), rest, traffic: self.traffic.clone() };
        let host = join_host(&self.target.host, self.target.port);
        let mut sent = SentRequest {
            method: self.for_log(head.method.as_str()),
            host: host.clone(),
            path: self.for_log(head.uri.path()),
            secrets: Vec::new(),
        };
        if head.headers.get(header::UPGRADE).is_some_and(|protocol| protocol != "h2c") {
            // Codex tries a WebSocket first, and this status makes it use HTTP at once.
            let reason = Refusal::Denied("a host with a secret takes no WebSocket, only HTTP".to_owned());
            return self.refuse(&sent, reason, StatusCode::UPGRADE_REQUIRED);
        }
        let mut push = Push::default();
        let swaps = match self.check(&head, &host, &mut body, &mut push).await {
            Ok(swaps) => swaps,
            Err(denial) => {
                body.discard().await;
                let reason = self.for_log(&denial.to_string());
                let report = push.rejection(&format!("denied by the sandbox: {reason}"));
                let reply = self.refuse(&sent, Refusal::Denied(reason), StatusCode::FORBIDDEN);
                let Some(report) = report else { return reply };
                return own_reply(StatusCode::OK, "application/x-git-receive-pack-result", report);
            }
        };
        let server = match self.rewrite(&mut head, &host, &swaps) {
            Ok(()) => self.server(idle.take()).await,
            Err(error) => Err(error.into()),
        };
        let mut server = match server {
            Ok(server) => server,
            Err(refusal) => {
                body.discard().await;
                return self.refuse(&sent, refusal, StatusCode::BAD_GATEWAY);
            }
        };
        // Before it is sent, so that the log also has a request that gets no response.
        sent.secrets = swaps.iter().map(|swap| swap.secret.name.clone()).collect();
        self.events.push_request(sent.clone());
        let response = server.send_request(Request::from_parts(head, body)).await;
        idle.set(Some(server));
        let reply = response.map_err(io::Error::other).and_then(|response| self.pass_back(response, &swaps));
        reply.unwrap_or_else(|error| self.refuse(&sent, error.into(), StatusCode::BAD_GATEWAY))
    }

    async fn check<'a>(
        &'a self,
        head: &Parts,
        host: &'a str,
        body: &mut Upload,
        push: &mut Push,
    ) -> Result<Vec<Swap<'a>>, Denial> {
        if !METHODS.contains(&head.method.as_str()) {
            return Err(Denial::Method);
        }
        let is_own =
            |named: &HeaderValue| canonical_host(named.to_str().unwrap_or_default()).is_ok_and(|it| it == host);
        if head.uri.authority().is_some() || !head.headers.get_all(header::HOST).iter().all(is_own) {
            return Err(Denial::OtherHost);
        }
        let settings = &self.interceptor.settings;
        let has_host = |hosts: &[String]| hosts.iter().any(|other| other == host);
        let secrets = settings.secrets.iter().filter(|secret| has_host(&secret.hosts)).collect();
        let is_forge = has_host(&settings.forges);
        let swaps = HostSecrets { host, secrets, is_forge }.swaps(head)?;
        // A fetch that works would let the user believe that the token cannot write.
        if !is_forge && !swaps.is_empty() && head.uri.query() == Some("service=git-upload-pack") {
            return Err(Denial::UnknownForge);
        }
        match forge::classify(head, host, settings)? {
            BodyCheck::None => {}
            BodyCheck::GraphQl => graphql::check(body.inspect_all().await?)?,
            BodyCheck::LfsBatch => forge::check_lfs_batch(body.inspect_all().await?)?,
            BodyCheck::Push(rule) => {
                while !push.parse(&body.inspected)? {
                    if !body.inspect_more().await? {
                        return Err(Denial::Unclassified("it is incomplete"));
                    }
                }
                push.check(rule)?;
            }
        }
        Ok(swaps)
    }

    fn rewrite(&self, head: &mut Parts, host: &str, swaps: &[Swap<'_>]) -> io::Result<()> {
        let value_of = |text: &str| HeaderValue::from_str(text).map_err(io::Error::other);
        head.version = Version::HTTP_11;
        let headers = &mut head.headers;
        for swap in swaps {
            headers.insert(&swap.header, value_of(&swap.header_value(&self.interceptor.value_of(swap.secret)?))?);
        }
        let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
        for name in DROPPED_HEADERS {
            headers.remove(name);
        }
        if is_chunked {
            headers.remove(header::CONTENT_LENGTH);
            headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        headers.insert(header::HOST, value_of(host)?);
        // A value cannot be redacted from a compressed response.
        headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        Ok(())
    }

    /// A verified connection to the server that can take a request.
    async fn server(&self, idle: Option<SendRequest<Upload>>) -> Result<SendRequest<Upload>, Refusal> {
        if let Some(mut server) = idle {
            // Lets its task notice if the server has closed it meanwhile.
            tokio::task::yield_now().await;
            if server.ready().await.is_ok() {
                return Ok(server);
            }
        }
        let name = ServerName::try_from(self.target.host.clone()).map_err(io::Error::other)?;
        let stream = register((self.connect)()?)?;
        let handshake = TlsConnector::from(self.interceptor.tls.outside.clone()).connect(name, stream);
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, handshake).await.map_err(io::Error::from)??;
        let mut builder = hyper::client::conn::http1::Builder::new();
        let handshake = builder.title_case_headers(true).handshake(TokioIo::new(stream));
        let (server, connection) = handshake.await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(server)
    }

    fn pass_back(&self, response: Response<Incoming>, swaps: &[Swap<'_>]) -> io::Result<Reply> {
        let (mut head, body) = response.into_parts();
        if head.status == StatusCode::UNAUTHORIZED {
            for swap in swaps {
                swap.secret.value.note_rejected();
            }
        }
        let is_encoded = head.headers.get_all(header::CONTENT_ENCODING).iter().any(|coding| coding != "identity")
            || head.headers.get_all(header::TRANSFER_ENCODING).iter().any(|coding| coding != "chunked");
        if is_encoded && !body.is_end_stream() {
            return Err(io::Error::other("the server compressed its response unasked, so it cannot be redacted"));
        }
        let is_chunked = head.headers.contains_key(header::TRANSFER_ENCODING);
        if is_chunked {
            head.headers.remove(header::CONTENT_LENGTH);
        }
        let redactor = self.interceptor.redactor();
        // A new response, because the server's reason phrase could quote the value too.
        let mut reply = Response::builder().status(head.status);
        for (name, value) in head.headers.iter().filter(|(name, _)| !DROPPED_HEADERS.contains(&name.as_str())) {
            let mut value = value.as_bytes().to_vec();
            redactor.redact(&mut value);
            reply = reply.header(name, value);
        }
        let download = Download {
            ends_with_connection: !is_chunked && body.size_hint().exact().is_none(),
            body: Some(body),
            pending: Vec::new(),
            redactor,
            traffic: self.traffic.clone(),
        };
        reply.body(Either::Left(download)).map_err(io::Error::other)
    }

    /// Logs why a request gets no response from the server, and tells the command the same.
    fn refuse(&self, request: &SentRequest, mut refusal: Refusal, status: StatusCode) -> Reply {
        let verb = if matches!(refusal, Refusal::Denied(_)) { "denied" } else { "could not relay" };
        let (Refusal::Denied(reason) | Refusal::Failed(reason)) = &mut refusal;
        *reason = format!("{} {}: {}", request.method, request.path, self.for_log(reason));
        let text = format!("The sandbox {verb} {reason}\n");
        self.events.push(Connection::new(&self.target.host, Some(self.target.port)).refused(refusal));
        own_reply(status, "text/plain", text.into_bytes())
    }

    /// Makes a text of the command or the server short, printable and free of values.
    fn for_log(&self, text: &str) -> String {
        let mut bytes = self.interceptor.redacted(text.as_bytes());
        bytes.truncate(MAX_LOGGED_BYTES);
        bytes.into_iter().map(|byte| if (b' '..=b'~').contains(&byte) { byte.into() } else { '?' }).collect()
    }
}

fn own_reply(status: StatusCode, media_type: &'static str, body: Vec<u8>) -> Reply {
    let mut reply = Response::new(Either::Right(Full::from(body)));
    *reply.status_mut() = status;
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    reply
}

fn register(stream: TcpStream) -> io::Result<tokio::net::TcpStream> {
    tune(&stream);
    stream.set_nonblocking(true)?;
    tokio::net::TcpStream::from_std(stream)
}
