//! API tokens. One is `nxs_ID_SECRET`, and only the SHA-256 hash of the whole is stored. It may be followed by a dot
//! and the pin of the server's key, which only clients use.
//!
//! A branch's token is `nxs_ID_SECRET_BRANCH`, with the id of that branch. Its hash is made differently, so that no server
//! with the same record store takes it for an ordinary one, even if it knows nothing of branches' tokens.

use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use ring::digest;
use ring::rand::{SecureRandom, SystemRandom};
use sea_query::ExprTrait;

use super::{Auth, derived_tokens, users};
use crate::agents::store as agents;
use crate::api::TokenInfo;
use crate::db::shared_cache::epoch;
use crate::db::{Fields, Sql, column, select};
use crate::error::{Error, Result, invalid, refused};
use crate::principal::Principal;
use crate::util::hex;

pub(super) const PREFIX: &str = "nxs_";
const COLUMNS: [&str; 7] = ["id", "principal", "label", "created", "expires", "generation", "hash"];
pub(super) const MAX_TTL_SEC: u64 = 10 * 366 * 24 * 3600;
pub(super) const MAX_DELEGATED_TTL: &str = "tokens_max_delegated_ttl_sec";
const MAX_LABEL_BYTES: usize = 256;
const MAX_TOKENS_PER_PRINCIPAL: usize = 1000;
/// How long an expired or revoked token is kept, so that its holder gets a clear error.
const KEEP_EXPIRED_SEC: i64 = 7 * 24 * 3600;

fn parse(row: &mut Fields) -> Result<TokenInfo> {
    Ok(TokenInfo {
        id: row.text()?,
        principal: row.text()?,
        label: row.text()?,
        created: row.int()?,
        expires: row.int()?,
    })
}

fn hash(token: &str) -> Vec<u8> {
    let kind = if branch_of(token).is_some() { "branch " } else { "" };
    digest::digest(&digest::SHA256, [kind, token].concat().as_bytes()).as_ref().to_vec()
}

/// The id of the branch that a token is limited to, if any. The token still has to be verified.
pub(super) fn branch_of(token: &str) -> Option<u64> {
    let unpinned = token.strip_prefix(PREFIX)?.split('.').next()?;
    u64::from_str_radix(unpinned.split('_').nth(2)?, 16).ok()
}

/// Whether a token has the form of one that is limited to a branch.
pub fn is_branch_token(token: &str) -> bool {
    branch_of(token).is_some()
}

/// Fails for a branch's token, which only the sessions of a server can keep to its branch.
pub(crate) fn refuse_branch_token(branch: Option<u64>) -> Result<()> {
    branch.map_or(Ok(()), |_| Err(Error::Denied("a branch's token only opens that branch, through a server".into())))
}

fn random_hex<const BYTES: usize>() -> Result<String> {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).map_err(|_| refused!(Io, "the system has no source of random numbers"))?;
    Ok(hex(bytes))
}

/// The id in an API token. The token still has to be verified.
fn id_of(token: &str) -> Option<&str> {
    let id = token.strip_prefix(PREFIX)?.split(['_', '.']).next()?;
    id.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some(id)
}

/// A token that has not been revoked. It may have expired.
pub(crate) struct StoredToken {
    pub info: TokenInfo,
    /// The generation of its agent that it was issued to.
    pub generation: u64,
    hash: Vec<u8>,
}

fn parse_stored(row: &mut Fields) -> Result<StoredToken> {
    Ok(StoredToken { info: parse(row)?, generation: row.count()?, hash: row.bytes()? })
}

pub(crate) fn with_id(sql: &mut Sql<'_>, id: &str) -> Result<Option<StoredToken>> {
    sql.row(select("tokens", &COLUMNS).and_where(column("id").eq(id)), parse_stored)
}

pub(crate) fn all(sql: &mut Sql<'_>) -> Result<Vec<StoredToken>> {
    sql.rows(&select("tokens", &COLUMNS), parse_stored)
}

pub(crate) fn ids_of(sql: &mut Sql<'_>, principal: &Principal) -> Result<Vec<String>> {
    sql.rows(select("tokens", &["id"]).and_where(column("principal").eq(principal.to_string())), Fields::text)
}

/// Returns the record of a token whose secret is right.
pub(super) fn verify(sql: &mut Sql<'_>, token: &str) -> Result<StoredToken> {
    let unknown = || Error::Denied("the token is unknown: check that it is complete, and meant for this volume".into());
    let token = token.split_once('.').map_or(token, |(token, _pin)| token);
    let id = id_of(token).ok_or_else(unknown)?;
    // The time that comparing hashes takes tells nothing about a secret.
    if let Some(stored) = with_id(sql, id)?.filter(|stored| stored.hash == hash(token)) {
        return Ok(stored);
    }
    let revoked = sql.row(select("revoked_tokens", &["hash"]).and_where(column("id").eq(id)), Fields::bytes)?;
    if revoked == Some(hash(token)) {
        return Err(Error::Denied(format!("token {id} has been revoked: ask for a new one")));
    }
    Err(unknown())
}

/// Revokes tokens, and all that were made with them.
pub(crate) fn revoke(sql: &mut Sql<'_>, ids: &[String]) -> Result<()> {
    let now_sec = sql.clock().now_sec();
    sql.delete("revoked_tokens", column("revoked").lt(now_sec - KEEP_EXPIRED_SEC))?;
    for id in ids.iter().chain(&derived_tokens::of(sql, ids)?) {
        let Some(stored) = with_id(sql, id)? else { continue };
        let row = vec![id.into(), stored.hash.into(), now_sec.into()];
        sql.insert("revoked_tokens", &["id", "hash", "revoked"], vec![row])?;
        sql.delete("tokens", column("id").eq(id))?;
    }
    Ok(())
}

/// The longest lifetime of a token that a caller below admin makes, if there is a limit.
pub(super) fn max_delegated_ttl_sec(sql: &mut Sql<'_>) -> Result<Option<u64>> {
    Ok(sql.counter(MAX_DELEGATED_TTL)?.filter(|sec| *sec > 0))
}

/// What [`Auth::create_token`] makes.
#[derive(Clone, Copy)]
pub(crate) struct TokenSpec<'a> {
    pub principal: &'a Principal,
    pub ttl_sec: u64,
    pub label: &'a str,
    /// The id of the only branch that it opens, if any.
    pub branch: Option<u64>,
    /// The id of the token that its creator has presented, if any.
    pub made_with: Option<&'a str>,
}

impl Auth {
    /// Returns a new token and its description.
    pub(super) fn create_token(&self, spec: TokenSpec<'_>) -> Result<(String, TokenInfo)> {
        let TokenSpec { principal, ttl_sec, label, branch, made_with } = spec;
        if !(1..=MAX_TTL_SEC).contains(&ttl_sec) {
            return Err(invalid!("a token's lifetime must be between a second and ten years"));
        }
        if label.len() > MAX_LABEL_BYTES || printable(label).to_string() != label {
            return Err(invalid!("a label has at most {MAX_LABEL_BYTES} bytes, and no control characters"));
        }
        let (id, created) = (random_hex::<8>()?, self.db.clock().now_sec());
        let branch = branch.map(|branch| format!("_{branch:x}")).unwrap_or_default();
        let secret = format!("{PREFIX}{id}_{}{branch}", random_hex::<32>()?);
        let expires = created.saturating_add_unsigned(ttl_sec);
        let info = TokenInfo { id, principal: principal.to_string(), label: label.to_owned(), created, expires };
        self.db.transact(|sql| {
            let generation = match principal {
                Principal::User(name) => users::require(sql, name).map(|_| 0)?,
                Principal::Agent(name) => agents::generations(&agents::chain(sql, name)?),
                Principal::Owner => {
                    return Err(invalid!("the volume's owner has no tokens").hint("add a user with --level admin"));
                }
            };
            derived_tokens::prune(sql)?;
            let is_old = column("expires").lt(created - KEEP_EXPIRED_SEC);
            sql.delete("tokens", is_old.and(derived_tokens::is_childless()))?;
            // Users must not be locked out when the admin who admitted them replaces her own token.
            if let (Principal::Agent(_), Some(parent)) = (principal, made_with) {
                if with_id(sql, parent)?.is_none() {
                    return Err(Error::Denied(format!("token {parent} has been revoked")));
                }
                derived_tokens::record(sql, &info.id, parent)?;
            }
            if ids_of(sql, principal)?.len() >= MAX_TOKENS_PER_PRINCIPAL {
                return Err(refused!(
                    LimitExceeded,
                    "{principal} has {MAX_TOKENS_PER_PRINCIPAL} tokens, which is the limit"
                )
                .hint("revoke some"));
            }
            let texts = [&*info.id, &info.principal, label].map(sea_query::Value::from);
            let rest = [created.into(), expires.into(), generation.into(), hash(&secret).into()];
            // Otherwise a cached login would still fit a database that was rolled back to before its token.
            epoch::end(sql)?;
            sql.insert("tokens", &COLUMNS, vec![texts.into_iter().chain(rest).collect()])
        })?;
        Ok((secret, info))
    }

    /// All tokens, oldest first.
    pub(super) fn tokens(&self) -> Result<Vec<TokenInfo>> {
        let mut tokens = self.db.read()?.rows(&select("tokens", &COLUMNS), parse)?;
        tokens.cold_sort_by_key(|token| token.created);
        Ok(tokens)
    }
}
