//! [`Model`]: a client of OpenAI's embeddings API.
//!
//! Errors reach agents, so they have neither the URL nor anything that the server has sent.

use std::io::Read;
use std::net::IpAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::read_small;
use reqwest::Url;
use reqwest::blocking::Client;
use serde::{Deserialize, Serialize};

use crate::api::search::{Endpoint, KeySource};
use crate::error::{Error, Result, invalid, refused};

const MAX_DIMENSIONS: usize = 8192;
const MAX_REPLY_BYTES: u64 = 16 << 20;
const MAX_KEY_BYTES: u64 = 8192;
const MAX_SETTINGS_BYTES: usize = 1024;
const MAX_TIMEOUT_SEC: u64 = 600;
const MAX_PAUSE_SEC: u64 = 60;
/// The parameter in the addresses of Azure's deployments.
const AZURE_VERSION: &str = "api-version";
/// The interval between checks of whether to give up a request.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// An endpoint that has answered.
#[derive(Serialize, Deserialize)]
pub(crate) struct Model {
    pub endpoint: Endpoint,
    dimensions: usize,
}

/// A vector of length 1, as text such as `[0.6,0.8]`.
pub(crate) struct Vector(pub String);

/// Why a request failed.
pub(crate) struct Failure {
    reason: String,
    pub cause: Cause,
}

/// What may help after a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Other, fewer or shorter texts may be accepted.
    Input,
    /// The endpoint asks for a pause of this length.
    RateLimit(Duration),
    Other,
}

impl<T: Into<String>> From<T> for Failure {
    fn from(reason: T) -> Failure {
        Failure { reason: reason.into(), cause: Cause::Other }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        refused!(Unavailable, "the embeddings endpoint failed: {}", failure.reason)
    }
}

impl Model {
    /// A text that every model accepts.
    pub(super) const PROBE: &str = "Hello";

    /// Checks the settings, and learns the length of the vectors from a first request.
    pub(super) fn probe(endpoint: &Endpoint, may_continue: &dyn Fn() -> bool) -> Result<Model> {
        let Endpoint { url, model, key, timeout_sec } = endpoint;
        let length = url.len() + model.len() + key.as_ref().map_or(0, |key| key.to_string().len());
        if model.is_empty() || length > MAX_SETTINGS_BYTES || !(1..=MAX_TIMEOUT_SEC).contains(timeout_sec) {
            return Err(invalid!(
                "an endpoint needs a model, a timeout of 1 to {MAX_TIMEOUT_SEC} seconds, and settings of at most \
                 {MAX_SETTINGS_BYTES} bytes"
            ));
        }
        let endpoint = Endpoint { url: checked_url(url, key.is_some())?.into(), ..endpoint.clone() };
        let dimensions = request(&endpoint, &[Model::PROBE], may_continue)?.first().map_or(0, Vec::len);
        Ok(Model { endpoint, dimensions })
    }

    /// Whether the vectors of both can be compared.
    pub(super) fn is_like(&self, other: &Model) -> bool {
        (&self.endpoint.model, self.dimensions) == (&other.endpoint.model, other.dimensions)
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_secs(self.endpoint.timeout_sec)
    }

    /// Returns a vector for each text.
    pub(super) fn embed(&self, texts: &[&str], may_continue: &dyn Fn() -> bool) -> Result<Vec<Vector>, Failure> {
        let format = |numbers: Vec<f64>| match numbers.len() {
            length if length != self.dimensions => {
                Err(format!("it sent a vector of {length} numbers instead of {}", self.dimensions).into())
            }
            _ => Ok(Vector(format!("[{}]", numbers.iter().map(|x| format!("{x:.7}")).collect::<Vec<_>>().join(",")))),
        };
        request(&self.endpoint, texts, may_continue)?.into_iter().map(format).collect()
    }
}

/// Parses an endpoint's URL, or the API's base URL. A wrong one is not repeated, since it may hold a secret.
fn checked_url(text: &str, has_key: bool) -> Result<Url> {
    let mut url = Url::parse(text).map_err(|error| invalid!("invalid URL: {error}"))?;
    let has_extras = !url.username().is_empty()
        || url.password().or(url.fragment()).is_some()
        || url.query_pairs().any(|(name, _)| name != AZURE_VERSION);
    if !["http", "https"].contains(&url.scheme()) || has_extras {
        return Err(invalid!(
            "invalid URL: expected http or https, without a user, a password or a query other than {AZURE_VERSION}"
        ));
    }
    if has_key && url.scheme() == "http" && !is_loopback(&url) {
        return Err(invalid!("a key is sent only over https, or to this machine"));
    }
    let path = format!("{}/embeddings", url.path().trim_end_matches('/').trim_end_matches("/embeddings"));
    url.set_path(&path);
    Ok(url)
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

fn load_key(source: &KeySource) -> Result<String, Failure> {
    let mut text = String::new();
    let loaded = match source {
        KeySource::Variable(name) => std::env::var(name).map(|value| text = value).map_err(|_| "it is not set".into()),
        KeySource::File(path) if !path.0.is_file() => Err("it is not a regular file".into()),
        KeySource::File(path) => read_small(&path.0).map(|read| text = read).map_err(|error| error.to_string()),
    };
    let key = text.trim_start_matches('\u{feff}').trim();
    let is_key = (1..=MAX_KEY_BYTES).contains(&(key.len() as u64)) && key.bytes().all(|byte| byte.is_ascii_graphic());
    let key = loaded
        .and_then(|()| is_key.then(|| key.to_owned()).ok_or_else(|| "expected the key alone, on one line".to_owned()));
    key.map_err(|problem| format!("cannot read its key from {source}: {problem}").into())
}

/// Sends the request from a thread of its own, which is left to its timeout if the caller gives up.
fn request(endpoint: &Endpoint, texts: &[&str], may_continue: &dyn Fn() -> bool) -> Result<Vec<Vec<f64>>, Failure> {
    let body = serde_json::json!({"model": endpoint.model, "input": texts}).to_string();
    let ((sender, reply), endpoint) = (mpsc::channel(), endpoint.clone());
    let thread = std::thread::Builder::new().name("search-request".into());
    thread.spawn(move || drop(sender.send(post(&endpoint, body)))).map_err(|error| error.to_string())?;
    loop {
        match reply.recv_timeout(CHECK_INTERVAL) {
            Ok(reply) => return parse(&reply?, texts.len()),
            Err(RecvTimeoutError::Timeout) if may_continue() => {}
            Err(_) => return Err("the request was given up".into()),
        }
    }
}

fn post(endpoint: &Endpoint, body: String) -> Result<Vec<u8>, Failure> {
    #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let url = Url::parse(&endpoint.url).map_err(|error| error.to_string())?;
    let failed =
        |error: reqwest::Error| match std::iter::successors(std::error::Error::source(&error), |one| one.source())
            .last()
        {
            _ if error.is_timeout() => format!("it did not answer within {} s", endpoint.timeout_sec),
            Some(cause) => cause.to_string(),
            None => error.without_url().to_string(),
        };
    let client = Client::builder().redirect(reqwest::redirect::Policy::none());
    let client = if is_loopback(&url) { client.no_proxy() } else { client };
    // A machine without root certificates can still use plain HTTP.
    let client = if url.scheme() == "http" { client.tls_certs_only([]) } else { client };
    let is_azure = url.query().is_some();
    let mut request = client.build().map_err(failed)?.post(url).header("content-type", "application/json").body(body);
    if let Some(source) = &endpoint.key {
        let key = load_key(source)?;
        request = if is_azure { request.header("api-key", key) } else { request.bearer_auth(key) };
    }
    let response = request.timeout(Duration::from_secs(endpoint.timeout_sec)).send().map_err(failed)?;
    let (status, mut reply) = (response.status(), Vec::new());
    if !status.is_success() {
        let pause_sec = response.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse().ok());
        let cause = match status.as_u16() {
            // llama.cpp and Ollama answer 500 for a text that is too long for the model.
            400 | 413 | 422 | 500 => Cause::Input,
            429 => Cause::RateLimit(Duration::from_secs(pause_sec.unwrap_or(1).min(MAX_PAUSE_SEC))),
            _ => Cause::Other,
        };
        return Err(Failure { reason: format!("it answered with the status {status}"), cause });
    }
    let length = response
        .take(MAX_REPLY_BYTES + 1)
        .read_to_end(&mut reply)
        .map_err(|_| "its reply broke off, or took too long")?;
    if length as u64 > MAX_REPLY_BYTES { Err("its reply is too large".into()) } else { Ok(reply) }
}

/// Returns the vectors of a reply in the order of the texts, scaled to length 1.
fn parse(reply: &[u8], count: usize) -> Result<Vec<Vec<f64>>, Failure> {
    #[derive(Deserialize)]
    struct Reply {
        data: Vec<Item>,
    }
    #[derive(Deserialize)]
    struct Item {
        index: Option<usize>,
        embedding: Vec<f64>,
    }
    let Reply { mut data } = serde_json::from_slice(reply).map_err(|_| "its reply is not a list of embeddings")?;
    data.cold_sort_by_key(|item| item.index);
    if data.len() != count || data.iter().enumerate().any(|(at, item)| item.index.is_some_and(|index| index != at)) {
        return Err("it did not send one vector for each text".into());
    }
    let scale = |Item { embedding, .. }| {
        let length = embedding.iter().map(|x| x * x).sum::<f64>().sqrt();
        match length.is_normal() && embedding.len() <= MAX_DIMENSIONS {
            true => Ok(embedding.iter().map(|x| x / length).collect()),
            false => Err(format!("it sent a vector that is zero, infinite or longer than {MAX_DIMENSIONS}").into()),
        }
    };
    data.into_iter().map(scale).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_ordered_scaled_and_checked() {
        let two = r#"{"data": [{"index": 1, "embedding": [0, 2]}, {"index": 0, "embedding": [3, 4]}]}"#;
        assert_eq!(parse(two.as_bytes(), 2).ok(), Some(vec![vec![0.6, 0.8], vec![0.0, 1.0]]));
        assert!(parse(two.as_bytes(), 3).is_err());
        for item in
            [r#""embedding": []"#, r#""embedding": [0]"#, r#""embedding": [1e300]"#, r#""index": 1, "embedding": [1]"#]
        {
            assert!(parse(format!(r#"{{"data": [{{{item}}}]}}"#).as_bytes(), 1).is_err(), "{item}");
        }
    }

    #[test]
    fn urls_are_completed_and_keep_secrets_out() {
        for url in ["http://localhost/v1", "http://localhost/v1/", "http://localhost/v1/embeddings"] {
            assert_eq!(checked_url(url, true).unwrap().as_str(), "http://localhost/v1/embeddings");
        }
        assert!(checked_url("http://models.example/v1", false).is_ok());
        for url in [
            "http://models.example/v1",
            "https://a:secret@b.example",
            "https://b.example?k=secret",
            "secret",
            "file:///secret",
        ] {
            assert!(!checked_url(url, true).unwrap_err().to_string().contains("secret"), "{url}");
        }
    }
}
