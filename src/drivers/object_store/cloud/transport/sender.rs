//! [`Sender`]: sends large request bodies with an inactivity timeout.
//!
//! The client library can only limit the time until the response, which an upload over a slow link would always exceed.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::super::connect::{CONNECT_TIMEOUT, IDLE_TIMEOUT};
use super::super::credentials::HttpSettings;
use super::Attempts;

/// The bytes handed to the connection at a time.
const PIECE: usize = 128 << 10;
/// The most extra time allowed for buffered bytes to drain, as a multiple of the inactivity timeout.
const MAX_DRAIN_FACTOR: u32 = 6;
/// Long enough for a retransmission.
const MIN_TCP_TIMEOUT: Duration = Duration::from_secs(1);

/// What the attempts of one request pass on to each other.
pub(crate) struct UploadState {
    /// When the time for retries began. Sending the body can take longer than all of that time, so it begins again after
    /// the first attempt, and when a connection first breaks.
    pub deadline_start: Instant,
    is_retry: bool,
    has_broken: bool,
    has_timed_out: bool,
}

impl UploadState {
    pub(super) fn start() -> UploadState {
        UploadState { deadline_start: Instant::now(), is_retry: false, has_broken: false, has_timed_out: false }
    }

    /// Records an attempt whose connection last took bytes at `moved`.
    fn record(&mut self, moved: Instant, error: Option<HttpErrorKind>) {
        if !std::mem::replace(&mut self.is_retry, true) {
            self.deadline_start = moved;
        }
        // Its buffers may have been draining until it broke.
        if error == Some(HttpErrorKind::Interrupted) && !std::mem::replace(&mut self.has_broken, true) {
            self.deadline_start = Instant::now();
        }
        self.has_timed_out |= error == Some(HttpErrorKind::Timeout);
    }
}

/// Sends large bodies.
#[derive(Debug)]
pub(crate) struct Sender {
    /// Created on first use, because that loads the system's certificates.
    client: OnceLock<reqwest::Client>,
    allows_http: bool,
    silence: Duration,
    http: HttpSettings,
    attempts: Arc<Attempts>,
}

impl Sender {
    /// A sender that fails a request after `silence` without progress.
    pub(super) fn new(allows_http: bool, silence: Duration, http: HttpSettings, attempts: Arc<Attempts>) -> Sender {
        Sender { client: OnceLock::new(), allows_http, silence, http, attempts }
    }

    /// Whether a request is large enough to need this sender.
    pub(super) fn takes(request: &HttpRequest) -> bool {
        request.method() == "PUT" && request.body().content_length() > PIECE
    }

    /// Sends the request and reads the whole response.
    pub(super) async fn send(&self, request: HttpRequest, state: &mut UploadState) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        head.headers.insert(reqwest::header::CONTENT_LENGTH, body.content_length().into());
        let unsent = Arc::new(AtomicUsize::new(body.content_length()));
        let parts: Vec<Bytes> = HttpResponseBody::new(body).bytes_stream().try_collect().await?;
        let began = Instant::now();
        let moved = Arc::new(Mutex::new(began));
        let attempts = self.attempts.clone();
        let noted = moved.clone();
        let left = unsent.clone();
        let pieces = stream::iter(parts.into_iter().flat_map(pieces)).map(move |piece| {
            *noted.lock() = Instant::now();
            left.fetch_sub(piece.len(), Ordering::Relaxed);
            attempts.sent_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
            Ok::<_, HttpError>(piece)
        });
        let request = self.client()?.put(head.uri.to_string()).headers(head.headers);
        let mut response = std::pin::pin!(response(request.body(reqwest::Body::wrap_stream(pieces))));
        let result = loop {
            let seen = *moved.lock();
            // The last bytes are still in buffers. The slower the upload has been, the longer they take to drain.
            let draining = (seen - began).min(self.silence * MAX_DRAIN_FACTOR);
            // A full send buffer takes no more until a third of it has drained. Only Linux sees that progress, and it
            // ends the connection if there is none.
            let is_blocked = unsent.load(Ordering::Relaxed) > 0;
            // The buffers can take megabytes at once, and so an earlier attempt may have been given up while it advanced.
            let is_hidden = is_blocked || state.has_timed_out;
            let deadline = seen + self.silence + if is_hidden { self.silence * MAX_DRAIN_FACTOR } else { draining };
            match timeout_at(deadline.min(Instant::now() + self.silence), &mut response).await {
                Ok(response) => break response.map_err(failed),
                Err(late) if *moved.lock() == seen && Instant::now() >= deadline => {
                    break Err(HttpError::new(HttpErrorKind::Timeout, late));
                }
                Err(_) => {}
            }
        };
        state.record(*moved.lock(), result.as_ref().err().map(HttpError::kind));
        result
    }

    fn client(&self) -> Result<&reqwest::Client, HttpError> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let builder = client_builder(&self.http, self.allows_http).tcp_user_timeout(self.silence.max(MIN_TCP_TIMEOUT));
        let client = builder.build().map_err(failed)?;
        Ok(self.client.get_or_init(|| client))
    }
}

/// Starts a client for a bucket. It follows no redirects, and leaves the bodies of replies as they are.
pub(super) fn client_builder(http: &HttpSettings, allows_http: bool) -> reqwest::ClientBuilder {
    let builder = http.client_builder().user_agent(concat!("nexus/", env!("CARGO_PKG_VERSION")));
    let builder = builder.http1_only().https_only(!allows_http).redirect(reqwest::redirect::Policy::none());
    let builder = builder.no_gzip().no_brotli().no_zstd().no_deflate();
    builder.connect_timeout(CONNECT_TIMEOUT).pool_idle_timeout(IDLE_TIMEOUT)
}

fn pieces(part: Bytes) -> impl Iterator<Item = Bytes> {
    (0..part.len()).step_by(PIECE).map(move |at| part.slice(at..part.len().min(at + PIECE)))
}

async fn response(request: reqwest::RequestBuilder) -> reqwest::Result<HttpResponse> {
    let received = request.send().await?;
    let (status, headers) = (received.status(), received.headers().clone());
    let mut response = HttpResponse::new(received.bytes().await?.into());
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    Ok(response)
}

fn failed(error: reqwest::Error) -> HttpError {
    let kind = match &error {
        error if error.is_builder() => HttpErrorKind::Unknown,
        error if error.is_timeout() => HttpErrorKind::Timeout,
        error if error.is_connect() => HttpErrorKind::Connect,
        _ => HttpErrorKind::Interrupted,
    };
    // The address may hold a signature.
    HttpError::new(kind, error.without_url())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_upload_times_out() {
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut request = HttpRequest::new(vec![0; 8 << 20].into());
        *request.uri_mut() = format!("http://{}/a", silent.local_addr().unwrap()).parse().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let send = |allows_http| {
            let sender = Sender::new(allows_http, Duration::from_millis(50), HttpSettings::default(), Arc::default());
            runtime.block_on(sender.send(request.clone(), &mut UploadState::start())).unwrap_err().kind()
        };
        assert_eq!(send(true), HttpErrorKind::Timeout);
        assert_eq!(send(false), HttpErrorKind::Unknown, "nothing is sent without TLS unless that was asked for");
    }

    #[test]
    fn a_retry_waits_for_buffers_to_drain_and_may_break_once() {
        const SILENCE: Duration = Duration::from_millis(500);
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut request = HttpRequest::new(vec![0; PIECE + 1].into());
        *request.uri_mut() = format!("http://{}/a", listener.local_addr().unwrap()).parse().unwrap();
        // Like a proxy before a slow link, it takes each body at once. It then closes the connection without a reply.
        std::thread::spawn(move || {
            for mut connection in listener.incoming().take(3).flatten() {
                connection.set_read_timeout(Some(SILENCE * 3)).unwrap();
                let _ = std::io::copy(&mut connection, &mut std::io::sink());
            }
        });
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let sender = Sender::new(true, SILENCE, HttpSettings::default(), Arc::default());
        let mut state = UploadState::start();
        let mut attempt = || {
            let error = runtime.block_on(sender.send(request.clone(), &mut state)).unwrap_err();
            (error.kind(), state.deadline_start.elapsed() < SILENCE)
        };
        assert_eq!(attempt(), (HttpErrorKind::Timeout, false));
        assert_eq!(attempt(), (HttpErrorKind::Interrupted, true));
        assert_eq!(attempt(), (HttpErrorKind::Interrupted, false));
    }
}
