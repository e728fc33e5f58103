//! The HTTP client for every request to a bucket: it retries until the deadline, and accepts a reply as success only
//! after checking its result.
//!
//! The client library sees successful replies, and the few statuses that answer a question (the object is missing, a
//! condition does not hold). Everything else reaches it as an error that it does not retry and that wraps a [`Fault`].

mod content_md5;
mod fault;
mod listing;
mod listing_filter;
mod operation;
mod payload_signing;
mod reply;
mod sender;
mod xml;

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use http::Method;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, HeaderValue, RANGE};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use content_md5::WithMd5;
pub(crate) use fault::{Cause, Fault};
pub(crate) use listing_filter::ListingFilter;
pub(crate) use payload_signing::PayloadSigning;
pub(crate) use reply::CopyStatus;
pub(crate) use xml::Element;

use super::connect::{CONNECT_TIMEOUT, CloudOptions};
use super::credentials::HttpSettings;
use super::limits::Limiter;
use super::time::ReplyDate;
use operation::Operation;
use sender::{Sender, UploadState};

/// The pause before the first retry. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// How long an unreachable instance metadata service is retried. Outside a cloud there is none to wait for.
const METADATA_DEADLINE: Duration = Duration::from_secs(2);
/// The deadline while a store is being closed, and during an outage that has already outlasted the full deadline.
/// Without it, a caller that is queued behind other requests would wait for the sum of their deadlines.
const SHORT_DEADLINE: Duration = Duration::from_secs(2);
/// How long a service counts as down after a request has run out of time without a reply.
const OUTAGE_MEMORY: Duration = Duration::from_secs(5);

/// Counts what single attempts do, whatever becomes of their requests.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// Those that got no reply, or one that is worth a retry.
    pub failed: AtomicU64,
    /// The bytes of large bodies that connections have taken.
    pub sent_bytes: AtomicU64,
}

/// Creates the HTTP clients of one bucket.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    attempts: Arc<Attempts>,
    silence: Duration,
    deadline: Duration,
    throttled_deadline: Duration,
    http: HttpSettings,
    follows_redirects: bool,
    /// When a request last ran out of time without a reply, unless the service has replied since.
    unanswered_at: Arc<Mutex<Option<Instant>>>,
}

impl Connector {
    /// A connector with the timeouts of `options` that counts in `attempts`.
    pub(super) fn new(options: &CloudOptions, attempts: &Arc<Attempts>) -> Connector {
        Connector {
            attempts: attempts.clone(),
            silence: options.silence,
            deadline: options.deadline,
            throttled_deadline: options.throttled_deadline.unwrap_or(options.deadline),
            http: HttpSettings::default(),
            follows_redirects: options.follows_redirects,
            unanswered_at: Arc::default(),
        }
    }

    /// Makes our own clients trust the certificate authorities in `http`, which [`ClientOptions`] does not reveal.
    pub(super) fn with_settings(self, http: HttpSettings) -> Connector {
        Connector { http, ..self }
    }

    /// Settings for the one retry that is left to the client library: resuming a download that broke off.
    pub(super) fn resume_config(&self) -> RetryConfig {
        RetryConfig {
            backoff: BackoffConfig { init_backoff: FIRST_PAUSE, max_backoff: MAX_PAUSE, base: 2.0 },
            max_retries: usize::MAX,
            retry_timeout: self.deadline,
        }
    }

    /// A client like that of the client library, which has no setting for redirects.
    fn client_without_redirects(&self, options: &ClientOptions, allows_http: bool) -> object_store::Result<HttpClient> {
        // The library shortens this for instance metadata services.
        let seconds = options.get_config_value(&ClientConfigKey::ConnectTimeout);
        let seconds = seconds.and_then(|text| text.strip_suffix('s')?.parse().ok());
        let builder = sender::client_builder(&self.http, allows_http)
            .connect_timeout(seconds.map_or(CONNECT_TIMEOUT, Duration::from_secs))
            .read_timeout(self.silence);
        let client =
            builder.build().map_err(|error| object_store::Error::Generic { store: "HTTP", source: error.into() })?;
        Ok(HttpClient::new(client))
    }

    fn deadline_for(&self, fault: &Fault) -> Duration {
        match fault.cause {
            Cause::Throttled => self.throttled_deadline,
            Cause::NoCredentials if fault.status.is_none() => self.deadline.min(METADATA_DEADLINE),
            cause if cause.is_transient() => self.deadline,
            _ => Duration::ZERO,
        }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp).is_some_and(|value| value == "true");
        let inner = if self.follows_redirects {
            ReqwestConnector::default().connect(options)?
        } else {
            self.client_without_redirects(options, allows_http)?
        };
        let sender = Sender::new(allows_http, self.silence, self.http.clone(), self.attempts.clone());
        Ok(HttpClient::new(Transport { inner, sender, settings: self.clone() }))
    }
}

#[derive(Debug)]
struct Transport {
    inner: HttpClient,
    sender: Sender,
    settings: Connector,
}

impl Transport {
    /// Every request is safe to repeat. A conditional PUT whose reply was lost finds its own object, which is why
    /// callers compare what is stored when a condition fails.
    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, Fault> {
        // Amazon S3 and Google answer 411 without this header, and the HTTP library omits it for an empty body.
        if [Method::PUT, Method::POST].contains(request.method()) {
            let length = request.body().content_length();
            request.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
        }
        // Otherwise Google and R2 unpack an object that is stored with gzip, and ignore the range. The header is added
        // after signing, because their proxies rewrite it.
        if request.headers().contains_key(RANGE) {
            request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        }
        let operation = Operation::of(&request);
        let mut state = UploadState::start();
        let mut pause = FIRST_PAUSE;
        let unanswered_at = &self.settings.unanswered_at;
        let was_down = unanswered_at.lock().is_some_and(|at| at.elapsed() < OUTAGE_MEMORY);
        let limiter = request.extensions().get::<Arc<Limiter>>();
        loop {
            let outcome = self.attempt(operation, &request, &mut state).await;
            let is_unanswered = outcome.as_ref().is_err_and(|fault| fault.status.is_none());
            if !is_unanswered {
                *unanswered_at.lock() = None;
            }
            let fault = match outcome {
                Ok(reply) => return Ok(reply),
                Err(fault) => fault,
            };
            let mut deadline = self.settings.deadline_for(&fault);
            let is_closing = fault.cause != Cause::Throttled && limiter.is_some_and(|limiter| limiter.is_closing());
            if is_closing || was_down && unanswered_at.lock().is_some() {
                deadline = deadline.min(SHORT_DEADLINE);
            }
            if !deadline.is_zero() || fault.status.is_none_or(|status| status.is_server_error()) {
                self.settings.attempts.failed.fetch_add(1, Ordering::Relaxed);
            }
            let remaining = deadline.saturating_sub(state.deadline_start.elapsed());
            if remaining.is_zero() {
                if is_unanswered && fault.cause.is_transient() {
                    *unanswered_at.lock() = Some(Instant::now());
                }
                return Err(fault);
            }
            // The last attempt is made at the deadline, so any shorter outage goes unnoticed.
            tokio::time::sleep(jittered(pause).max(fault.retry_after).min(remaining)).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
    }

    async fn attempt(
        &self,
        operation: Operation,
        request: &HttpRequest,
        state: &mut UploadState,
    ) -> Result<HttpResponse, Fault> {
        let reply = match Sender::takes(request) {
            true => self.sender.send(request.clone(), state).await,
            false => self.inner.execute(request.clone()).await,
        };
        if let (Some(date), Ok(reply)) = (request.extensions().get::<ReplyDate>(), &reply) {
            date.set_from(reply.headers());
        }
        reply::check(operation, request, reply.map_err(|error| Fault::of_connection(operation, &error))?).await
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.send(request).await.map_err(|fault| HttpError::new(HttpErrorKind::Unknown, fault))
    }
}

/// A random time between half of `pause` and all of it, so that parallel requests do not retry in step.
fn jittered(pause: Duration) -> Duration {
    let permille = 500 + (RandomState::new().hash_one(()) % 501) as u32;
    pause * permille / 1000
}

#[cfg(test)]
mod tests;
