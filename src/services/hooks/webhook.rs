//! [`Webhook`]: a handler that posts events, signed as the Standard Webhooks specification describes.

use std::io::Read;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use parking_lot::Mutex;
use reqwest::Url;
use reqwest::blocking::Client;
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::invoke::{MAX_REASON_BYTES, Verdict, Veto};
use super::{Hook, HookEvent};
use crate::api::Blob;
use crate::db::to_json;
use crate::error::{Result, invalid, refused};
use crate::util::random;

const SECRET_PREFIX: &str = "whsec_";
const SECRET_BYTES: std::ops::RangeInclusive<usize> = 24..=64;
const MAX_URL_BYTES: usize = 2048;
/// The most requests in flight, including those whose caller has stopped waiting.
const MAX_REQUESTS: usize = 256;
const POLL: Duration = Duration::from_millis(100);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Webhook {
    url: String,
    key: Blob,
}

impl Webhook {
    /// Checks a URL and the content of a secret's file. Without the latter, it also returns a new secret. Errors repeat
    /// neither.
    pub(super) fn new(url: &str, secret: Option<&[u8]>) -> Result<(Webhook, Option<String>)> {
        let parsed = Url::parse(url).map_err(|error| invalid!("invalid webhook URL: {error}"))?;
        let host = parsed.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
        if !(parsed.scheme() == "https" || parsed.scheme() == "http" && is_loopback) {
            return Err(invalid!("invalid webhook URL: expected https, or http on this machine"));
        }
        if url.len() > MAX_URL_BYTES || !parsed.username().is_empty() || parsed.password().is_some() {
            return Err(invalid!("invalid webhook URL: it has at most {MAX_URL_BYTES} bytes, and no user or password"));
        }
        let key = match secret {
            Some(secret) => parse_secret(secret).ok_or_else(|| {
                invalid!("invalid webhook secret: expected one line with {SECRET_PREFIX} and 24 to 64 bytes in Base64")
            })?,
            None => [random()?, random()?, random()?, random()?].map(u64::to_be_bytes).concat(),
        };
        let generated = secret.is_none().then(|| format!("{SECRET_PREFIX}{}", BASE64_STANDARD.encode(&key)));
        Ok((Webhook { url: parsed.into(), key: Blob(key) }, generated))
    }

    pub(super) fn origin(&self) -> String {
        Url::parse(&self.url).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
    }

    fn sign(&self, id: &str, time: i64, body: &str) -> String {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.key.0), format!("{id}.{time}.{body}").as_bytes());
        format!("v1,{}", BASE64_STANDARD.encode(tag))
    }

    fn send(&self, client: &Client, id: String, time_sec: i64, body: String, timeout: Duration) -> Verdict {
        let request = client.post(&self.url).timeout(timeout).header("content-type", "application/json");
        let request = request.header("webhook-signature", self.sign(&id, time_sec, &body));
        let response = request.header("webhook-id", id).header("webhook-timestamp", time_sec).body(body).send();
        let response = response.map_err(failure)?;
        let (status, mut reply) = (response.status(), Vec::new());
        if status.is_success() {
            return Ok(());
        }
        // The status decides, so a broken body only shortens the reason.
        let _ = response.take(MAX_REASON_BYTES as u64).read_to_end(&mut reply);
        Err(Veto(match String::from_utf8_lossy(&reply).trim() {
            "" => format!("the webhook answered {status}"),
            reason => format!("the webhook answered {status}: {reason}"),
        }))
    }
}

fn parse_secret(content: &[u8]) -> Option<Vec<u8>> {
    let text = nexus_kernel::util::text::decode(content).ok()?;
    let text = text.trim();
    let key = BASE64_STANDARD.decode(text.strip_prefix(SECRET_PREFIX).unwrap_or(text)).ok()?;
    SECRET_BYTES.contains(&key.len()).then_some(key)
}

fn failure(error: reqwest::Error) -> Veto {
    if error.is_timeout() {
        return Veto("the webhook timed out".to_owned());
    }
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    Veto(format!("cannot reach the webhook: {}", causes.last().unwrap_or(&error)))
}

/// Sends the requests of all webhooks. Each has a thread, so that its caller can stop waiting. Each thread holds a
/// reference, which counts them.
#[derive(Default)]
pub(crate) struct Poster(Arc<Mutex<Option<Client>>>);

impl Poster {
    pub(super) fn post(
        &self,
        webhook: &Webhook,
        hook: &Hook,
        event: &HookEvent,
        time_sec: i64,
        may_continue: &dyn Fn() -> bool,
    ) -> Result<Verdict> {
        if Arc::strong_count(&self.0) > MAX_REQUESTS {
            return Err(refused!(Busy, "{MAX_REQUESTS} requests to webhooks are in flight"));
        }
        // A repeated delivery has the same id.
        let id = format!("msg_{:x}_{}", hook.id, event.seq.map_or_else(random, Ok)?);
        let body = to_json(event)?;
        let (shared, webhook, timeout) = (self.0.clone(), webhook.clone(), hook.timeout);
        let ((sender, receiver), started) = (mpsc::sync_channel(1), Instant::now());
        let send =
            move || sender.send(client(&shared).and_then(|client| webhook.send(&client, id, time_sec, body, timeout)));
        let spawned = std::thread::Builder::new().name("webhook".to_owned()).spawn(send);
        spawned.map_err(|error| refused!(Io, "cannot start a thread: {error}"))?;
        loop {
            match receiver.recv_timeout(POLL) {
                Ok(verdict) => return Ok(verdict),
                Err(_) if started.elapsed() > timeout => return Err(refused!(TimedOut, "the webhook timed out")),
                Err(RecvTimeoutError::Timeout) if may_continue() => {}
                Err(_) => return Err(refused!(Interrupted, "the request to the webhook was abandoned")),
            }
        }
    }
}

fn client(shared: &Mutex<Option<Client>>) -> Result<Client, Veto> {
    let mut shared = shared.lock();
    if let Some(client) = &*shared {
        return Ok(client.clone());
    }
    #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    // An idle connection that the server closes at the wrong moment would cause a veto.
    let builder = Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).pool_max_idle_per_host(0);
    Ok(shared.insert(builder.build().map_err(failure)?).clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_safe_urls_and_long_secrets_are_accepted() {
        let secret = format!("\u{feff}whsec_{}\r\n", BASE64_STANDARD.encode([7; 24]));
        let (webhook, generated) = Webhook::new("https://example.com/private?token", Some(secret.as_bytes())).unwrap();
        assert_eq!((webhook.origin(), webhook.key.0, generated), ("https://example.com".to_owned(), vec![7; 24], None));
        for url in ["http://example.com/private", "https://a:private@example.com", "file:///private", "private"] {
            assert!(!Webhook::new(url, None).err().unwrap().to_string().contains("private"), "{url}");
        }
        for secret in ["", "whsec_", "whsec_c2hvcnQ=", "not base64"] {
            assert!(Webhook::new("http://[::1]/", Some(secret.as_bytes())).is_err(), "{secret}");
        }
    }
}
