//! Verifies the bearer tokens of OpenID Connect providers against their published keys.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use nexus_kernel::util::cold::ColdSort;
use sea_query::ExprTrait;
use serde_json::Value;

use super::oidc_keys::checked_url;
use super::{Auth, oidc_groups, users};
use crate::api::{GroupMapping, OidcIdentity, OidcProvider};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Error, Result, invalid, refused};
use crate::principal::checked_name;

const MAX_TOKEN_BYTES: usize = 16 << 10;
/// How far the provider's clock may be off, in seconds.
const LEEWAY_SEC: u64 = 30;

pub(super) fn providers(sql: &mut Sql<'_>) -> Result<Vec<OidcProvider>> {
    let mut found: Vec<OidcProvider> = sql.rows(&select("providers", &["record"]), Fields::json)?;
    found.cold_sort_by(|one, other| one.name.cmp(&other.name));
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

/// Returns the claims of a valid token, or why it is not valid.
fn claims(
    token: &str,
    algorithm: Algorithm,
    provider: &OidcProvider,
    key: &DecodingKey,
) -> Result<Value, &'static str> {
    let mut rules = Validation::new(algorithm);
    rules.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
    rules.set_issuer(&[&provider.issuer]);
    rules.set_audience(&[&provider.audience]);
    (rules.leeway, rules.validate_nbf) = (LEEWAY_SEC, true);
    let decoded = jsonwebtoken::decode::<Value>(token, key, &rules).map_err(|error| match error.kind() {
        ErrorKind::ExpiredSignature => "the token has expired",
        ErrorKind::ImmatureSignature => "the token is not valid yet",
        ErrorKind::InvalidAudience => "the token is for another audience",
        ErrorKind::MissingRequiredClaim(_) => "the token lacks one of the claims exp, iss, aud and sub",
        _ => "the token's signature is invalid",
    })?;
    // The library skips a claim that it cannot parse (CVE-2026-25537), and such a token would be valid too early.
    let is_time = |claim: &Value| claim.as_f64().is_some_and(|sec| (0.0..=i64::MAX as f64).contains(&sec));
    if decoded.claims.get("nbf").is_some_and(|claim| !is_time(claim)) {
        return Err("the token's claim nbf is not a time");
    }
    Ok(decoded.claims)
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
            for key in self.keys.keys(&provider, header.kid.as_deref(), self.db.clock())? {
                match claims(token, header.alg, &provider, &key) {
                    Ok(claims) => return self.user_of(&provider.name, &claims),
                    Err(problem) => reason = problem,
                }
            }
        }
        Err(Error::Denied(reason.into()))
    }

    fn user_of(&self, provider: &str, claims: &Value) -> Result<String> {
        let subject = claims.get("sub").and_then(Value::as_str);
        let subject = subject.ok_or_else(|| Error::Denied("the token has no subject".into()))?;
        let identity = OidcIdentity { provider: provider.to_owned(), subject: subject.to_owned() };
        let user = users::with_identity(&mut self.db.read()?, &identity)?;
        let user = user.ok_or_else(|| Error::Denied(format!("no user is {subject:?} at {provider}")))?;
        self.provider_groups().follow(provider, &user, claims).map(|()| user.info.name)
    }

    pub(super) fn add_provider(&self, provider: &OidcProvider) -> Result<()> {
        let provider = OidcProvider { name: checked_name("provider", &provider.name)?.to_owned(), ..provider.clone() };
        checked_url(provider.jwks_url.as_ref().unwrap_or(&provider.issuer))?;
        if provider.issuer.is_empty() || provider.audience.is_empty() {
            return Err(invalid!("a provider needs an issuer and an audience"));
        }
        let row = vec![provider.name.as_str().into(), to_json(&provider)?.into()];
        self.revision.change(|sql| sql.put("providers", &["name", "record"], 1, vec![row.clone()]))
    }

    pub(super) fn remove_provider(&self, name: &str) -> Result<()> {
        self.revision.change(|sql| {
            require_provider(sql, name)?;
            oidc_groups::store(sql, name, &GroupMapping::default())?;
            for mut user in users::all(sql)? {
                if user.info.oidc.take_if(|identity| identity.provider == name).is_some() {
                    users::put(sql, &user)?;
                }
            }
            sql.delete("providers", column("name").eq(name)).map(drop)
        })
    }
}
