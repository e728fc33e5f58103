//! [`KeyCache`]: fetches and keeps the keys that OpenID Connect providers publish.

use std::collections::HashMap;
use std::io::Read;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use jsonwebtoken::DecodingKey;
use parking_lot::Mutex;
use reqwest::Url;
use reqwest::redirect::{Attempt, Policy};
use serde_json::Value;

use crate::api::OidcProvider;
use crate::clock::WallClock;
use crate::error::{Error, Result, invalid, refused};

/// How long keys are used before they are fetched again.
const KEY_LIFETIME: Duration = Duration::from_secs(600);
/// The least time between two fetches, which anybody can cause by naming an unknown key.
const FETCH_INTERVAL: Duration = Duration::from_secs(5);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_DOCUMENT_BYTES: u64 = 1 << 20;
/// How long keys are used while no newer ones can be fetched.
const MAX_KEY_AGE: Duration = Duration::from_secs(24 * 3600);
const MAX_REDIRECTS: usize = 3;

/// The keys of each issuer and address.
#[derive(Default)]
pub(super) struct KeyCache(Mutex<HashMap<Place, Arc<Published>>>);

#[derive(PartialEq, Eq, Hash)]
struct Place {
    issuer: String,
    jwks_url: Option<String>,
}

#[derive(Default)]
struct Published {
    /// The last keys that could be fetched, and when that was.
    keys: Mutex<Option<(Vec<Key>, Instant)>>,
    /// The outcome of the last fetch, and its time in milliseconds since 1970. It is held during a fetch.
    attempt: Mutex<Option<(Result<()>, i64)>>,
}

struct Key {
    id: Option<String>,
    key: DecodingKey,
}

impl Published {
    /// Returns the keys that may have this id, unless they are older than `max_age`.
    fn matching(&self, id: Option<&str>, max_age: Duration) -> Vec<DecodingKey> {
        let keys = self.keys.lock();
        let keys = keys.iter().filter(|(_, fetched)| fetched.elapsed() < max_age).flat_map(|(keys, _)| keys);
        keys.filter(|key| id.is_none() || key.id.is_none() || key.id.as_deref() == id)
            .map(|key| key.key.clone())
            .collect()
    }
}

impl KeyCache {
    /// Returns the provider's keys that may have signed a token with this key id.
    pub(super) fn keys(
        &self,
        provider: &OidcProvider,
        id: Option<&str>,
        clock: WallClock<'_>,
    ) -> Result<Vec<DecodingKey>> {
        let place = Place { issuer: provider.issuer.clone(), jwks_url: provider.jwks_url.clone() };
        let published = self.0.lock().entry(place).or_default().clone();
        let known = published.matching(id, MAX_KEY_AGE);
        let is_fresh = !published.matching(id, KEY_LIFETIME).is_empty();
        if is_fresh {
            return Ok(known);
        }
        // Whoever has a known key does not wait for another's fetch.
        let attempt = if known.is_empty() { Some(published.attempt.lock()) } else { published.attempt.try_lock() };
        let Some(mut attempt) = attempt else { return Ok(known) };
        if attempt.as_ref().is_none_or(|(_, time_ms)| clock.is_due(*time_ms, FETCH_INTERVAL)) {
            let fetched = fetch_keys(provider).map(|keys| *published.keys.lock() = Some((keys, Instant::now())));
            *attempt = Some((fetched.inspect_err(|error| tracing::warn!("{error}")), clock.now_ms()));
        }
        match (published.matching(id, MAX_KEY_AGE), &*attempt) {
            (keys, Some((Err(error), _))) if keys.is_empty() => Err(Error::clone(error)),
            (keys, _) => Ok(keys),
        }
    }
}

fn fetch_keys(provider: &OidcProvider) -> Result<Vec<Key>> {
    let url = match &provider.jwks_url {
        Some(url) => url.clone(),
        None => {
            let found = fetch(&format!("{}/.well-known/openid-configuration", provider.issuer.trim_end_matches('/')))?;
            let url = found.get("jwks_uri").and_then(Value::as_str);
            url.ok_or_else(|| refused!(Protocol, "the discovery document of {:?} has no jwks_uri", provider.name))?
                .to_owned()
        }
    };
    let document = fetch(&url)?;
    let keys = document.get("keys").and_then(Value::as_array);
    let keys =
        keys.ok_or_else(|| refused!(Unavailable, "cannot get the provider's keys: {url:?} has no list of them"))?;
    Ok(keys.iter().filter_map(parse_key).collect())
}

/// Parses a public key for signatures. Providers add fields of their own, pad their base64, and put a zero before a modulus.
fn parse_key(published: &Value) -> Option<Key> {
    let field = |name| published.get(name).and_then(Value::as_str);
    let unpadded = |name| Some(field(name)?.trim_end_matches('=').replace('+', "-").replace('/', "_"));
    let number = |name| {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(unpadded(name)?).ok()?;
        Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<_>>())
    };
    let key = match field("kty")? {
        _ if field("use") == Some("enc") => return None,
        "RSA" => DecodingKey::from_rsa_raw_components(&number("n")?, &number("e")?),
        "EC" => DecodingKey::from_ec_components(&unpadded("x")?, &unpadded("y")?).ok()?,
        "OKP" => DecodingKey::from_ed_components(&unpadded("x")?).ok()?,
        // A published symmetric key would let anybody sign.
        _ => return None,
    };
    Some(Key { id: field("kid").map(str::to_owned), key })
}

fn fetch(url: &str) -> Result<Value> {
    let failed =
        |error: &dyn std::fmt::Display| refused!(Unavailable, "cannot get the provider's keys from {url:?}: {error}");
    #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let (address, is_loopback) = checked_url(url)?;
    let origin = address.origin();
    let within_origin = move |redirect: Attempt<'_>| {
        let is_allowed = redirect.url().origin() == origin && redirect.previous().len() <= MAX_REDIRECTS;
        if is_allowed { redirect.follow() } else { redirect.error("it redirects to another server, or too often") }
    };
    let client = reqwest::blocking::Client::builder().timeout(FETCH_TIMEOUT).redirect(Policy::custom(within_origin));
    let client = if is_loopback { client.no_proxy() } else { client };
    // A machine without root certificates can still use plain HTTP.
    let client = if address.scheme() == "http" { client.tls_certs_only([]) } else { client };
    // Some firewalls in front of providers refuse requests without one.
    let client = client.user_agent("nexus");
    let response = client.build().and_then(|client| client.get(address).send()?.error_for_status());
    let mut body = Vec::new();
    response
        .map_err(|error| failed(&error))?
        .take(MAX_DOCUMENT_BYTES)
        .read_to_end(&mut body)
        .map_err(|error| failed(&error))?;
    serde_json::from_slice(&body).map_err(|error| failed(&error))
}

/// Parses a URL that keys may come from, and says whether it is on this machine.
pub(super) fn checked_url(text: &str) -> Result<(Url, bool)> {
    let url = Url::parse(text).map_err(|error| invalid!("invalid URL {text:?}: {error}"))?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    match url.scheme() == "https" || url.scheme() == "http" && is_loopback {
        true => Ok((url, is_loopback)),
        false => Err(invalid!("invalid URL {text:?}: expected https, or http on this machine")),
    }
}
