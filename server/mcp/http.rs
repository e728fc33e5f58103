//! The streamable HTTP transport, in which the bearer token of each request selects the workspace.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use nexus_net::{Acceptor, WhenFull};
use rmcp::transport::streamable_http_server::session::local::LocalSessionManager;
use rmcp::transport::streamable_http_server::{StreamableHttpServerConfig, StreamableHttpService};
use tokio::sync::Mutex;

use crate::control::Refusal;
use crate::handler::{Session, Shared, runtime};
use crate::plain_reply::prefer_json;
use crate::workspace::Workspace;

const PATH: &str = "/mcp";
/// Further connections wait to be accepted.
const MAX_CONNECTIONS: usize = 512;
/// The most tokens that have sessions.
const MAX_TOKENS: usize = 64;
const MAX_SESSIONS_PER_TOKEN: usize = 64;
const MAX_HEAD_BYTES: usize = 64 << 10;
/// The same as the longest message on standard input.
const MAX_BODY_BYTES: usize = 16 << 20;
/// How long the head of a request may take to arrive, and then its body.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens the workspace of a bearer token. It may block.
pub(crate) type Login = dyn Fn(&str) -> Result<Workspace, Refusal> + Send + Sync;

pub(crate) type Response = http::Response<BoxBody<Bytes, Infallible>>;
type Rejection = (StatusCode, String);

/// Serves clients at the path `/mcp` until the process ends. The `Host` and `Origin` of a request must name the
/// loopback interface, the listener's address, or one of `hosts`.
pub fn serve_http(listener: TcpListener, hosts: &[String], login: Arc<Login>) -> io::Result<()> {
    let own = ["localhost", "127.0.0.1", "::1", &listener.local_addr()?.ip().to_string()].map(str::to_owned);
    let gateway = Arc::new(Gateway { hosts: [&own, hosts].concat(), login, tenants: Mutex::default() });
    listener.set_nonblocking(true)?;
    runtime()?.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let mut acceptor = Acceptor::new(listener, MAX_CONNECTIONS, WhenFull::Wait);
        acceptor.run(|stream, _| serve_connection(stream, gateway.clone())).await;
        Ok(())
    })
}

async fn serve_connection(stream: tokio::net::TcpStream, gateway: Arc<Gateway>) {
    let service = service_fn(|request| {
        let gateway = gateway.clone();
        async move { Ok::<_, Infallible>(gateway.answer(request).await.unwrap_or_else(reject)) }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_HEAD_BYTES);
    // An error only ends this client's connection.
    drop(stream.set_nodelay(true));
    drop(builder.serve_connection(TokioIo::new(stream), service).await);
}

struct Gateway {
    hosts: Vec<String>,
    login: Arc<Login>,
    tenants: Mutex<HashMap<String, Arc<Tenant>>>,
}

/// The workspace and the sessions of one token. No other token can name these sessions.
struct Tenant {
    shared: Arc<Shared>,
    sessions: Arc<LocalSessionManager>,
    service: StreamableHttpService<Session, LocalSessionManager>,
    /// Held from counting the sessions until a new one exists.
    opening: Mutex<()>,
}

impl Gateway {
    async fn answer(&self, request: Request<Incoming>) -> Result<Response, Rejection> {
        let (head, body) = request.into_parts();
        check_names(&head.headers, &self.hosts)?;
        if head.uri.path() != PATH {
            return Err((StatusCode::NOT_FOUND, format!("the MCP endpoint is {PATH}")));
        }
        let tenant = self.authenticate(&head.headers).await.map_err(|refusal| match refusal {
            Refusal::Denied(reason) => (StatusCode::UNAUTHORIZED, reason),
            Refusal::Forbidden(reason) => (StatusCode::FORBIDDEN, reason),
            Refusal::Unavailable(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
        })?;
        let body = read_body(body).await?;
        let opens_session = head.method == Method::POST && !head.headers.contains_key("mcp-session-id");
        let _opening = if opens_session { Some(tenant.opening.lock().await) } else { None };
        if opens_session && tenant.session_count().await >= MAX_SESSIONS_PER_TOKEN {
            return Err((StatusCode::TOO_MANY_REQUESTS, format!("a token can have {MAX_SESSIONS_PER_TOKEN} sessions")));
        }
        let is_post = head.method == Method::POST;
        let response = tenant.service.handle(Request::from_parts(head, Full::new(body))).await;
        Ok(if is_post { prefer_json(response).await } else { response })
    }

    /// Has the daemon verify the request's token, and returns its tenant.
    async fn authenticate(&self, headers: &HeaderMap) -> Result<Arc<Tenant>, Refusal> {
        let missing = || Refusal::Denied("expected the header `Authorization: Bearer TOKEN`".to_owned());
        let token = bearer_token(headers).ok_or_else(missing)?;
        let known = self.tenants.lock().await.get(token).cloned();
        if let Some(tenant) = known {
            return tenant.shared.check().await.map(|()| tenant);
        }
        let (login, secret) = (self.login.clone(), token.to_owned());
        let opened = tokio::task::spawn_blocking(move || login(&secret).map(Shared::new)).await;
        let shared = opened.map_err(|error| Refusal::Unavailable(error.to_string()))??;
        let mut tenants = self.tenants.lock().await;
        for (token, tenant) in std::mem::take(&mut *tenants) {
            if Arc::strong_count(&tenant) > 1 || tenant.session_count().await > 0 {
                tenants.insert(token, tenant);
            }
        }
        if tenants.len() >= MAX_TOKENS && !tenants.contains_key(token) {
            return Err(Refusal::Unavailable(format!("{MAX_TOKENS} other tokens have sessions: try again later")));
        }
        Ok(tenants.entry(token.to_owned()).or_insert_with(|| Arc::new(Tenant::new(shared))).clone())
    }
}

impl Tenant {
    fn new(shared: Arc<Shared>) -> Tenant {
        let (sessions, for_sessions) = (Arc::new(LocalSessionManager::default()), shared.clone());
        // The gateway has checked the host, before it used the token.
        let config =
            StreamableHttpServerConfig::default().disable_allowed_hosts().with_max_request_body_bytes(MAX_BODY_BYTES);
        let service =
            StreamableHttpService::new(move || Ok(Session::new(for_sessions.clone())), sessions.clone(), config);
        Tenant { shared, sessions, service, opening: Mutex::new(()) }
    }

    async fn session_count(&self) -> usize {
        self.sessions.sessions.read().await.len()
    }
}

/// Keeps web pages out: they send a foreign `Origin`, or after DNS rebinding a foreign `Host`.
fn check_names(headers: &HeaderMap, hosts: &[String]) -> Result<(), Rejection> {
    let is_ours = |value: &HeaderValue| {
        let uri = Uri::try_from(value.as_bytes()).unwrap_or_default();
        uri.host().is_some_and(|name| hosts.iter().any(|host| host.eq_ignore_ascii_case(name.trim_matches(['[', ']']))))
    };
    match headers.contains_key(HOST) && headers.get_all(HOST).iter().chain(&headers.get_all(ORIGIN)).all(is_ours) {
        true => Ok(()),
        false => Err((StatusCode::FORBIDDEN, "unknown Host or Origin: see --allow-host".to_owned())),
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    Some(token.trim()).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

async fn read_body(body: Incoming) -> Result<Bytes, Rejection> {
    match tokio::time::timeout(READ_TIMEOUT, Limited::new(body, MAX_BODY_BYTES).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err((StatusCode::PAYLOAD_TOO_LARGE, format!("a request can have {MAX_BODY_BYTES} bytes")))
        }
        Ok(Err(error)) => Err((StatusCode::BAD_REQUEST, error.to_string())),
        Err(_) => Err((StatusCode::REQUEST_TIMEOUT, "the request did not arrive in time".to_owned())),
    }
}

fn reject((status, reason): Rejection) -> Response {
    let mut response = Response::new(Full::from(reason + "\n").boxed());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_names_pass_as_host_and_origin() {
        let passes = |pairs: &[(_, &'static str)]| {
            let headers = pairs.iter().cloned().map(|(name, value)| (name, HeaderValue::from_static(value))).collect();
            check_names(&headers, &["localhost".to_owned(), "::1".to_owned()]).is_ok()
        };
        assert!(passes(&[(HOST, "LOCALHOST:80")]));
        assert!(passes(&[(HOST, "[::1]:80"), (ORIGIN, "http://localhost:3000")]));
        assert!(!passes(&[]));
        for foreign in ["localhost.example", "http://localhost.example", "http://localhost@example", "null", ""] {
            assert!(!passes(&[(HOST, foreign)]), "{foreign}");
            assert!(!passes(&[(HOST, "localhost"), (ORIGIN, foreign)]), "{foreign}");
        }
    }
}
