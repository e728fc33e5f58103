//! Serves one connection to a host with a secret: checks each request, forwards it, and passes the response back.
//!
//! hyper parses and writes both sides, so the server never sees the command's own framing. The connection's thread has
//! a runtime to itself, and may therefore block while it connects or reads a secret.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use http_body_util::{BodyExt, Either, Full, Limited};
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
use super::graphql::{self, Effect};
use super::interceptor::Interceptor;
use super::lfs::{self, BatchResponse, Operation};
use super::pull_requests::Api;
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
/// The longest response that the relay reads for itself.
const MAX_READ_BYTES: usize = 8 << 20;

type Reply = Response<Either<Download, Full<Bytes>>>;

/// A request that may be sent.
struct Checked<'a> {
    swaps: Vec<Swap<'a>>,
    /// The names of the secrets that it uses.
    secrets: Vec<String>,
    awaited: Option<Awaited>,
}

/// A response that the relay reads before the command gets it.
#[derive(Clone, Copy)]
enum Awaited {
    NewPullRequest(Api),
    LfsLogins,
    /// Which objects of a push the forge lacks.
    LfsUploads,
}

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
    pub(crate) fn serve(&self, client: TcpStream) -> io::Result<()> {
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
        let wants_json = head.headers.get(header::ACCEPT).is_some_and(|types| {
            let types = String::from_utf8_lossy(types.as_bytes());
            types.contains(lfs::MEDIA_TYPE) || types.contains("application/vnd.github")
        });
        let refuse = |sent: &SentRequest, refusal, status| {
            let text = self.log_refusal(sent, refusal);
            // Git LFS and gh print a reason only in this form.
            if wants_json {
                own_reply(status, "application/json", serde_json::json!({ "message": text }).to_string().into_bytes())
            } else {
                own_reply(status, "text/plain", (text + "\n").into_bytes())
            }
        };
        if head.headers.get(header::UPGRADE).is_some_and(|protocol| protocol != "h2c") {
            // Codex tries a WebSocket first, and this status makes it use HTTP at once.
            let reason = Refusal::Denied("a host with a secret takes no WebSocket, only HTTP".to_owned());
            return refuse(&sent, reason, StatusCode::UPGRADE_REQUIRED);
        }
        let mut push = Push::default();
        let checked = match self.check(&mut head, &host, &mut body, &mut push).await {
            Ok(checked) => checked,
            Err(denial) => {
                body.discard().await;
                let reason = self.for_log(&denial.to_string());
                let report = push.rejection(&format!("denied by the sandbox: {reason}"));
                let reply = refuse(&sent, Refusal::Denied(reason), StatusCode::FORBIDDEN);
                let Some(report) = report else { return reply };
                return own_reply(StatusCode::OK, "application/x-git-receive-pack-result", report);
            }
        };
        let server = match self.rewrite(&mut head, &host, &checked.swaps) {
            Ok(()) => self.server(idle.take()).await,
            Err(error) => Err(error.into()),
        };
        let mut server = match server {
            Ok(server) => server,
            Err(refusal) => {
                body.discard().await;
                return refuse(&sent, refusal, StatusCode::BAD_GATEWAY);
            }
        };
        // Before it is sent, so that the log also has a request that gets no response.
        sent.secrets.clone_from(&checked.secrets);
        self.events.push_request(sent.clone());
        let response = server.send_request(Request::from_parts(head, body)).await;
        idle.set(Some(server));
        let reply = match response {
            Ok(response) => self.pass_back(response, &host, &checked).await,
            Err(error) => Err(io::Error::other(error).into()),
        };
        match reply {
            Ok(reply) => reply,
            Err(denied @ Refusal::Denied(_)) => refuse(&sent, denied, StatusCode::FORBIDDEN),
            Err(failed) => refuse(&sent, failed, StatusCode::BAD_GATEWAY),
        }
    }

    async fn check<'a>(
        &'a self,
        head: &mut Parts,
        host: &'a str,
        body: &mut Upload,
        push: &mut Push,
    ) -> Result<Checked<'a>, Denial> {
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
        // It would count as another credential, so it is added after that check.
        let login = self.interceptor.lfs_logins.find(host, head);
        if login.is_some() {
            head.headers.remove(header::AUTHORIZATION);
        }
        let swaps = HostSecrets { host, secrets, is_forge }.swaps(head)?;
        let mut secrets: Vec<_> = swaps.iter().map(|swap| swap.secret.name.clone()).collect();
        if let Some(login) = login {
            head.headers.insert(header::AUTHORIZATION, login.authorization);
            secrets.extend(login.secrets);
        }
        // A fetch that works would let the user believe that the token cannot write.
        if !is_forge && !swaps.is_empty() && head.uri.query() == Some("service=git-upload-pack") {
            return Err(Denial::UnknownForge);
        }
        Ok(Checked { swaps, secrets, awaited: self.check_effect(head, host, body, push).await? })
    }

    /// Checks what a request would change in a repository.
    async fn check_effect(
        &self,
        head: &mut Parts,
        host: &str,
        body: &mut Upload,
        push: &mut Push,
    ) -> Result<Option<Awaited>, Denial> {
        let Interceptor { settings, pull_requests, .. } = self.interceptor;
        match forge::classify(head, host, settings)? {
            BodyCheck::None if lfs::is_batch(head) => return Ok(Some(Awaited::LfsLogins)),
            BodyCheck::None => {}
            BodyCheck::NewPullRequest => return Ok(Some(Awaited::NewPullRequest(Api::Rest))),
            BodyCheck::PullRequestEdit(name) => pull_requests.check_own(host, &name)?,
            BodyCheck::GraphQl => match graphql::check(body.inspect_all().await?)? {
                Effect::Other => {}
                Effect::NewPullRequest => return Ok(Some(Awaited::NewPullRequest(Api::GraphQl))),
                Effect::PullRequestEdit { name, body: understood } => {
                    pull_requests.check_own(host, &name)?;
                    head.headers.insert(header::CONTENT_LENGTH, understood.len().into());
                    body.inspected = understood;
                }
            },
            BodyCheck::LfsBatch => {
                if lfs::operation(body.inspect_all().await?)? == Operation::Download {
                    return Ok(Some(Awaited::LfsLogins));
                }
                forge::push_rule(head.uri.path().strip_suffix("/info/lfs/objects/batch"), host, settings)?;
                return Ok(Some(Awaited::LfsUploads));
            }
            BodyCheck::Push(rule) => {
                while !push.parse(&body.inspected)? {
                    if !body.inspect_more().await? {
                        return Err(Denial::Unclassified("it is incomplete"));
                    }
                }
                push.check(rule)?;
            }
        }
        Ok(None)
    }

    fn rewrite(&self, head: &mut Parts, host: &str, swaps: &[Swap<'_>]) -> io::Result<()> {
        let value_of = |text: &str| HeaderValue::from_bytes(text.as_bytes()).map_err(io::Error::other);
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
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, handshake).await.map_err(io::Error::from)?;
        let stream = stream.map_err(explain_handshake)?;
        let mut builder = hyper::client::conn::http1::Builder::new();
        let handshake = builder.title_case_headers(true).handshake(TokioIo::new(stream));
        let (server, connection) = handshake.await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(server)
    }

    async fn pass_back(
        &self,
        response: Response<Incoming>,
        host: &str,
        checked: &Checked<'_>,
    ) -> Result<Reply, Refusal> {
        let (mut head, body) = response.into_parts();
        if head.status == StatusCode::UNAUTHORIZED {
            for swap in &checked.swaps {
                swap.secret.value.note_rejected();
            }
        }
        let is_encoded = head.headers.get_all(header::CONTENT_ENCODING).iter().any(|coding| coding != "identity")
            || head.headers.get_all(header::TRANSFER_ENCODING).iter().any(|coding| coding != "chunked");
        if is_encoded && !body.is_end_stream() {
            return Err(io::Error::other("the server compressed its response unasked, so it cannot be redacted").into());
        }
        let is_chunked = head.headers.contains_key(header::TRANSFER_ENCODING);
        let awaited = if head.status.is_success() { checked.awaited } else { None };
        if is_chunked || awaited.is_some() {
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
            redactor: redactor.clone(),
            traffic: self.traffic.clone(),
        };
        let body = if let Some(awaited) = awaited {
            // It is redacted last, because a login of Git LFS may be the value itself.
            let whole = Limited::new(Download { redactor: Arc::default(), ..download }, MAX_READ_BYTES).collect().await;
            let mut body = self.read_response(&whole.map_err(io::Error::other)?.to_bytes(), awaited, host, checked)?;
            redactor.redact(&mut body);
            Either::Right(Full::from(body))
        } else {
            Either::Left(download)
        };
        Ok(reply.body(body).map_err(io::Error::other)?)
    }

    /// Returns what the command gets in place of `body`.
    fn read_response(
        &self,
        body: &[u8],
        awaited: Awaited,
        host: &str,
        checked: &Checked<'_>,
    ) -> Result<Vec<u8>, Refusal> {
        let Interceptor { settings, pull_requests, lfs_logins, .. } = self.interceptor;
        match awaited {
            Awaited::NewPullRequest(api) => pull_requests.note_opened(host, api, body),
            Awaited::LfsUploads => {
                if BatchResponse::parse(body)?.asks_for_transfer() {
                    return Err(Refusal::Denied(Denial::LfsUpload.to_string()));
                }
            }
            Awaited::LfsLogins => {
                let mut batch = BatchResponse::parse(body)?;
                lfs_logins.take_from(&mut batch, settings, &checked.secrets);
                return Ok(batch.to_bytes());
            }
        }
        Ok(body.to_vec())
    }

    /// Logs why a request gets no response from the server, and returns the same for the command.
    fn log_refusal(&self, request: &SentRequest, mut refusal: Refusal) -> String {
        let verb = if matches!(refusal, Refusal::Denied(_)) { "denied" } else { "could not relay" };
        let (Refusal::Denied(reason) | Refusal::Failed(reason)) = &mut refusal;
        *reason = format!("{} {}: {}", request.method, request.path, self.for_log(reason));
        let text = format!("The sandbox {verb} {reason}");
        self.events.push(Connection::new(&self.target.host, Some(self.target.port)).refused(refusal));
        text
    }

    /// Makes a text of the command or the server short, printable and free of values.
    fn for_log(&self, text: &str) -> String {
        let mut bytes = self.interceptor.redacted(text.as_bytes());
        bytes.truncate(MAX_LOGGED_BYTES);
        bytes.into_iter().map(|byte| if (b' '..=b'~').contains(&byte) { byte.into() } else { '?' }).collect()
    }
}

/// The relay does not read the lists of single programs, where a company's authority may be.
fn explain_handshake(error: io::Error) -> Refusal {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
            Refusal::Failed(format!("{error}. To trust its authority, start the run with --env SSL_CERT_FILE=FILE"))
        }
        _ => error.into(),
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
