//! Verifies the bearer tokens of OpenID Connect providers against their published keys.

use std::collections::HashMap;
use std::io::Read;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use parking_lot::Mutex;
use reqwest::Url;
use sea_query::ExprTrait;
use serde_json::Value;

use super::{Auth, users};
use crate::api::{OidcIdentity, OidcProvider};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Error, Result, invalid, refused};
use crate::principal::checked_name;

/// How long keys are used before they are fetched again.
const KEY_LIFETIME: Duration = Duration::from_secs(600);
/// The least time between two fetches, which anybody can cause by naming an unknown key.
const FETCH_INTERVAL: Duration = Duration::from_secs(5);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_DOCUMENT_BYTES: u64 = 1 << 20;
const MAX_TOKEN_BYTES: usize = 16 << 10;
/// How far the provider's clock may be off, in seconds.
const LEEWAY_SEC: u64 = 30;

/// The outcome and the time of a fetch.
type Fetch = (Result<Vec<Jwk>>, Instant);

/// The last fetch of each issuer and address.
#[derive(Default)]
pub(super) struct KeyCache(Mutex<HashMap<(String, Option<String>), Fetch>>);

impl KeyCache {
    /// Returns the provider's keys that may have signed a token with this key id.
    fn keys(&self, provider: &OidcProvider, id: Option<&str>) -> Result<Vec<Jwk>> {
        let matching = |keys: &Vec<Jwk>| -> Vec<Jwk> {
            keys.iter().filter(|key| id.is_none() || key.common.key_id.as_deref() == id).cloned().collect()
        };
        let (mut cache, place) = (self.0.lock(), (provider.issuer.clone(), provider.jwks_url.clone()));
        if let Some((fetched, at)) = cache.get(&place) {
            let found = fetched.as_ref().map(matching).map_err(Error::clone);
            let is_known = found.as_ref().is_ok_and(|keys| !keys.is_empty());
            if at.elapsed() < if is_known { KEY_LIFETIME } else { FETCH_INTERVAL } {
                return found;
            }
        }
        let fetched = fetch_keys(provider);
        cache.insert(place, (fetched.clone(), Instant::now()));
        fetched.map(|keys| matching(&keys))
    }
}

fn fetch_keys(provider: &OidcProvider) -> Result<Vec<Jwk>> {
    let url = match &provider.jwks_url {
        Some(url) => url.clone(),
        None => {
            let found = fetch(&format!("{}/.well-known/openid-configuration", provider.issuer.trim_end_matches('/')))?;
            let url = found.get("jwks_uri").and_then(Value::as_str);
            url.ok_or_else(|| refused!(Protocol, "the discovery document of {:?} has no jwks_uri", provider.name))?
                .to_owned()
        }
    };
    let keys = fetch(&url)?.get("keys").and_then(Value::as_array).cloned().unwrap_or_default();
    let keys = keys.into_iter().filter_map(|key| serde_json::from_value::<Jwk>(key).ok());
    // A published symmetric key would let anybody sign.
    Ok(keys.filter(|key| !matches!(key.algorithm, AlgorithmParameters::OctetKey(_))).collect())
}

fn fetch(url: &str) -> Result<Value> {
    let failed =
        |error: &dyn std::fmt::Display| refused!(Unavailable, "cannot get the provider's keys from {url:?}: {error}");
    let _ = rustls::crypto::ring::default_provider().install_default();
    let (address, is_loopback) = checked_url(url)?;
    let client =
        reqwest::blocking::Client::builder().timeout(FETCH_TIMEOUT).redirect(reqwest::redirect::Policy::none());
    let client = if is_loopback { client.no_proxy() } else { client };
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
fn checked_url(text: &str) -> Result<(Url, bool)> {
    let url = Url::parse(text).map_err(|error| invalid!("invalid URL {text:?}: {error}"))?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    match url.scheme() == "https" || url.scheme() == "http" && is_loopback {
        true => Ok((url, is_loopback)),
        false => Err(invalid!("invalid URL {text:?}: expected https, or http on this machine")),
    }
}

fn providers(sql: &mut Sql<'_>) -> Result<Vec<OidcProvider>> {
    let mut found: Vec<OidcProvider> = sql.rows(&select("providers", &["record"]), Fields::json)?;
    found.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(found)
}

pub(super) fn require_provider(sql: &mut Sql<'_>, name: &str) -> Result<()> {
    let exists = providers(sql)?.iter().any(|provider| provider.name == name);
    exists
        .then_some(())
        .ok_or_else(|| refused!(NotFound, "there is no provider {name:?}").hint("`nexus-fuse oidc add` adds one"))
}

/// Returns the issuer that a token claims, which only says whose keys to try.
fn claimed_issuer(token: &str) -> Option<String> {
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    Some(serde_json::from_slice::<Value>(&claims).ok()?.get("iss")?.as_str()?.to_owned())
}

/// Returns the subject of a valid token, or why it is not valid.
fn subject(token: &str, algorithm: Algorithm, provider: &OidcProvider, key: &Jwk) -> Result<String, &'static str> {
    let mut rules = Validation::new(algorithm);
    rules.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
    rules.set_issuer(&[&provider.issuer]);
    rules.set_audience(&[&provider.audience]);
    (rules.leeway, rules.validate_nbf) = (LEEWAY_SEC, true);
    let decoded = DecodingKey::from_jwk(key).and_then(|key| jsonwebtoken::decode::<Value>(token, &key, &rules));
    let claims = decoded.map_err(|error| match error.kind() {
        ErrorKind::ExpiredSignature => "the token has expired",
        ErrorKind::ImmatureSignature => "the token is not valid yet",
        ErrorKind::InvalidAudience => "the token is for another audience",
        ErrorKind::MissingRequiredClaim(_) => "the token lacks one of the claims exp, iss, aud and sub",
        _ => "the token's signature is invalid",
    })?;
    claims.claims.get("sub").and_then(Value::as_str).map(str::to_owned).ok_or("the token has no subject")
}

impl Auth {
    /// Returns the name of the user that a bearer token stands for.
    pub(super) fn verify_bearer(&self, token: &str) -> Result<String> {
        let header = (token.len() <= MAX_TOKEN_BYTES).then(|| jsonwebtoken::decode_header(token).ok()).flatten();
        let malformed = || Error::Denied("the token is neither an API token nor a signed JSON Web Token".into());
        let (header, issuer) = header.zip(claimed_issuer(token)).ok_or_else(malformed)?;
        let (mut sql, mut reason) = (self.db.read()?, "the token's issuer is not a configured provider");
        for provider in providers(&mut sql)?.into_iter().filter(|provider| provider.issuer == issuer) {
            reason = "the token was signed with an unknown key";
            for key in self.keys.keys(&provider, header.kid.as_deref())? {
                match subject(token, header.alg, &provider, &key) {
                    Ok(subject) => {
                        let identity = OidcIdentity { provider: provider.name, subject };
                        let user = users::with_identity(&mut sql, &identity)?.map(|user| user.info.name);
                        let OidcIdentity { provider, subject } = identity;
                        return user.ok_or_else(|| Error::Denied(format!("no user is {subject:?} at {provider}")));
                    }
                    Err(problem) => reason = problem,
                }
            }
        }
        Err(Error::Denied(reason.into()))
    }

    pub fn providers(&self) -> Result<Vec<OidcProvider>> {
        providers(&mut self.db.read()?)
    }

    pub fn add_provider(&self, provider: &OidcProvider) -> Result<()> {
        let provider = OidcProvider { name: checked_name("provider", &provider.name)?.to_owned(), ..provider.clone() };
        checked_url(provider.jwks_url.as_ref().unwrap_or(&provider.issuer))?;
        if provider.issuer.is_empty() || provider.audience.is_empty() {
            return Err(invalid!("a provider needs an issuer and an audience"));
        }
        let row = vec![provider.name.as_str().into(), to_json(&provider)?.into()];
        self.revision.change(|sql| sql.put("providers", &["name", "record"], 1, vec![row.clone()]))
    }

    pub fn remove_provider(&self, name: &str) -> Result<()> {
        self.revision.change(|sql| {
            require_provider(sql, name)?;
            for mut user in users::all(sql)? {
                if user.info.oidc.take_if(|identity| identity.provider == name).is_some() {
                    users::put(sql, &user)?;
                }
            }
            sql.delete("providers", column("name").eq(name)).map(drop)
        })
    }
}
