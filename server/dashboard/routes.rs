//! The dashboard's HTTP routes, and the checks of a request's host, origin and token.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN, WWW_AUTHENTICATE};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use maud::Html;
use nexus_errors::{CodedError, CodedResult};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::client::{Client, STOPPING};
use super::logins::{Login, Logins};
use super::pages::Query;
use super::{Backend, actions, pages};
use crate::history::History;

/// The most pages and actions in progress.
const MAX_WORKERS: usize = 4;
/// How long a further one waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", POLICY),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

type Refusal = (StatusCode, String);
type Render = fn(&Client, &str, &Query) -> CodedResult<Html>;

/// The state of one listener.
pub(crate) struct App {
    pub scheme: &'static str,
    /// The name in its links.
    pub host: String,
    pub logins: Logins,
    backend: Weak<dyn Backend>,
    history: Arc<History>,
    workers: Arc<Semaphore>,
}

impl App {
    pub(crate) fn new(scheme: &'static str, host: String, backend: Weak<dyn Backend>, history: Arc<History>) -> App {
        App {
            scheme,
            host,
            logins: Logins::default(),
            backend,
            history,
            workers: Arc::new(Semaphore::new(MAX_WORKERS)),
        }
    }

    /// Returns the origin of a request. Checking the name defeats DNS rebinding. The port may be that of a tunnel.
    fn origin(&self, headers: &HeaderMap) -> Result<String, Refusal> {
        let names = [self.host.as_str(), "localhost", "127.0.0.1", "[::1]"];
        let authority = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let Some(authority) = authority.filter(|found| names.contains(&found.host())) else {
            return Err((StatusCode::MISDIRECTED_REQUEST, "unknown host: use the link of `nexus-fuse ui`".into()));
        };
        let origin = format!("{}://{authority}", self.scheme);
        match headers.get(ORIGIN).is_none_or(|sender| *sender == origin) {
            true => Ok(origin),
            false => Err((StatusCode::FORBIDDEN, "requests from other origins are refused".into())),
        }
    }

    fn login(&self, headers: &HeaderMap) -> Result<Arc<Login>, Refusal> {
        let found = self.logins.find(bearer(headers), &self.origin(headers)?, Instant::now());
        found.ok_or_else(|| (StatusCode::UNAUTHORIZED, "Your login has ended.".into()))
    }

    /// Checks the credential behind a login, which may block. A login that fails the check ends.
    fn client(&self, login: &Arc<Login>) -> Result<Client, Refusal> {
        let reason = match self.backend.upgrade().ok_or_else(|| unavailable(STOPPING))?.identify(&login.peer) {
            Ok(caller) if caller.principal == login.principal => {
                return Ok(Client::new(self.backend.clone(), self.history.clone(), caller, login.read_only));
            }
            Ok(_) => "its credential now belongs to another user".to_owned(),
            Err(reason) => reason.to_string(),
        };
        self.logins.end(login);
        Err((StatusCode::UNAUTHORIZED, format!("Your login has ended: {reason}.")))
    }
}

pub(crate) fn routes(app: Arc<App>) -> Router {
    let asset = |kind: &'static str, text: &'static str| get(move || async move { ([(CONTENT_TYPE, kind)], text) });
    Router::new()
        .route("/", asset("text/html; charset=utf-8", include_str!("assets/index.html")))
        .route("/app.js", asset("text/javascript; charset=utf-8", include_str!("assets/app.js")))
        .route("/style.css", asset("text/css; charset=utf-8", include_str!("assets/style.css")))
        .route("/icon.svg", asset("image/svg+xml", include_str!("assets/icon.svg")))
        .route("/login", post(log_in))
        .route("/logout", post(log_out))
        .route("/page/{name}", get(|app, name, uri, headers| respond(app, name, uri, headers, pages::render)))
        .route("/action/{name}", post(|app, name, uri, headers| respond(app, name, uri, headers, actions::perform)))
        .fallback(|| async { (StatusCode::NOT_FOUND, "there is no such page") })
        .layer(from_fn_with_state(app.clone(), protect))
        .with_state(app)
}

async fn protect(State(app): State<Arc<App>>, request: Request, next: Next) -> Response {
    let mut response = match app.origin(request.headers()) {
        Ok(_) => next.run(request).await,
        Err(refusal) => refusal.into_response(),
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

async fn log_in(State(app): State<Arc<App>>, headers: HeaderMap) -> Result<String, Refusal> {
    let token = app.logins.redeem(bearer(&headers), &app.origin(&headers)?, Instant::now());
    token.ok_or_else(|| (StatusCode::UNAUTHORIZED, "This link has already been used, or has expired.".into()))
}

async fn log_out(State(app): State<Arc<App>>, headers: HeaderMap) -> Result<(), Refusal> {
    app.login(&headers).map(|login| app.logins.end(&login))
}

async fn respond(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    render: Render,
) -> Result<axum::response::Html<String>, Refusal> {
    let login = app.login(&headers)?;
    let query = serde_urlencoded::from_str::<Query>(uri.query().unwrap_or_default());
    let query = query.map_err(|error| (StatusCode::BAD_REQUEST, format!("invalid address: {error}")))?;
    let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, app.workers.clone().acquire_owned()).await else {
        return Err(unavailable("the dashboard is busy: try again"));
    };
    let (sender, answer) = oneshot::channel();
    let work = move || {
        let failed = |error: CodedError| (StatusCode::UNPROCESSABLE_ENTITY, error.to_string());
        // The browser may be gone.
        let _ = sender.send(app.client(&login).and_then(|client| render(&client, &name, &query).map_err(failed)));
        drop(permit);
    };
    // Stopping the runtime waits for its own blocking threads, and this thread can be the one that drops the backend.
    let spawned = std::thread::Builder::new().name("dashboard".to_owned()).spawn(work);
    spawned.map_err(|error| unavailable(&format!("cannot start a thread: {error}")))?;
    answer.await.map_err(|_| unavailable(STOPPING))?.map(|markup| axum::response::Html(markup.into_string()))
}

fn bearer(headers: &HeaderMap) -> &str {
    headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer ")).unwrap_or_default()
}

fn unavailable(reason: &str) -> Refusal {
    (StatusCode::SERVICE_UNAVAILABLE, reason.to_owned())
}
