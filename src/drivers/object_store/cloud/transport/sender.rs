//! [`Sender`]: requests with large bodies, which may take as long as the line needs while their bytes move. The client
//! library can only limit the time until the answer, within which a slow line would never have sent an object.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::super::connect::{CONNECT, IDLE};
use super::super::credentials::HttpSettings;

/// Bytes that are handed to a connection at a time.
const PIECE: usize = 128 << 10;
/// How many times the silence is waited on top of it, at the most, for bytes that lie in buffers on the way.
const MOST_DRAINING: u32 = 6;

/// Sends large bodies.
#[derive(Debug)]
pub struct Sender {
    /// Made when it is first needed, as that reads the system's certificates.
    client: OnceLock<reqwest::Client>,
    allows_http: bool,
    silence: Duration,
    http: HttpSettings,
}

impl Sender {
    /// One that gives a request up of which nothing has moved for `silence`.
    pub fn new(allows_http: bool, silence: Duration, http: HttpSettings) -> Sender {
        Sender { client: OnceLock::new(), allows_http, silence, http }
    }

    /// Whether a request is one for this.
    pub fn takes(request: &HttpRequest) -> bool {
        request.method() == "PUT" && request.body().content_length() > PIECE
    }

    /// Makes the request, and reads all of its answer.
    pub async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        head.headers.insert(reqwest::header::CONTENT_LENGTH, body.content_length().into());
        let parts: Vec<Bytes> = HttpResponseBody::new(body).bytes_stream().try_collect().await?;
        let began = Instant::now();
        let moved = Arc::new(Mutex::new(began));
        let noted = moved.clone();
        let pieces = stream::iter(parts.into_iter().flat_map(pieces)).map(move |piece| {
            *noted.lock() = Instant::now();
            Ok::<_, HttpError>(piece)
        });
        let request = self.client()?.put(head.uri.to_string()).headers(head.headers);
        let mut answer = std::pin::pin!(answer(request.body(reqwest::Body::wrap_stream(pieces))));
        loop {
            let seen = *moved.lock();
            // What was handed on last has not arrived yet; that takes the longer the slower the rest was.
            let draining = (seen - began).min(self.silence * MOST_DRAINING);
            match timeout_at(seen + self.silence + draining, &mut answer).await {
                Ok(answer) => return answer.map_err(failed),
                Err(late) if *moved.lock() == seen => return Err(HttpError::new(HttpErrorKind::Timeout, late)),
                Err(_) => {}
            }
        }
    }

    fn client(&self) -> Result<&reqwest::Client, HttpError> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let builder = self.http.client_builder().user_agent(concat!("nexus/", env!("CARGO_PKG_VERSION")));
        let builder = builder.http1_only().https_only(!self.allows_http);
        let client = builder.connect_timeout(CONNECT).pool_idle_timeout(IDLE).build().map_err(failed)?;
        Ok(self.client.get_or_init(|| client))
    }
}

fn pieces(part: Bytes) -> impl Iterator<Item = Bytes> {
    (0..part.len()).step_by(PIECE).map(move |at| part.slice(at..part.len().min(at + PIECE)))
}

async fn answer(request: reqwest::RequestBuilder) -> reqwest::Result<HttpResponse> {
    let came = request.send().await?;
    let (status, headers) = (came.status(), came.headers().clone());
    let mut answer = HttpResponse::new(came.bytes().await?.into());
    (*answer.status_mut(), *answer.headers_mut()) = (status, headers);
    Ok(answer)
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
    fn a_service_that_takes_nothing_is_given_up() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut request = HttpRequest::new(vec![0; 8 << 20].into());
        *request.uri_mut() = format!("http://{}/a", silent.local_addr().unwrap()).parse().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let send = |allows_http| {
            let sender = Sender::new(allows_http, Duration::from_millis(50), HttpSettings::default());
            runtime.block_on(sender.send(request.clone())).unwrap_err().kind()
        };
        assert_eq!(send(true), HttpErrorKind::Timeout);
        assert_eq!(send(false), HttpErrorKind::Unknown, "nothing is sent without TLS unless that was asked for");
    }
}
