//! API tokens. One is `nxs_ID_SECRET`, and only the SHA-256 hash of the whole is stored. It may be followed by a dot
//! and the pin of the server's key, which only clients use.
//!
//! A branch's token is `nxs_ID_SECRET_BRANCH`, with the id of that branch. Its hash is made differently, so that a server
//! of release 0.1.0 with the same record store does not take it for an ordinary one.

use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use ring::digest;
use ring::rand::{SecureRandom, SystemRandom};
use sea_query::ExprTrait;

use super::{Auth, users};
use crate::agents::store as agents;
use crate::api::TokenInfo;
use crate::db::shared_cache::epoch;
use crate::db::{Fields, Sql, column, select};
use crate::error::{Error, Result, invalid, refused};
use crate::principal::Principal;
use crate::util::hex;

pub(super) const PREFIX: &str = "nxs_";
const COLUMNS: [&str; 7] = ["id", "principal", "label", "created", "expires", "generation", "hash"];
const MAX_TTL_SEC: u64 = 10 * 366 * 24 * 3600;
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
    Ok(hex(&bytes))
}

/// Returns whom a token stands for, the generation that it was issued to, and when it expires.
pub(super) fn verify(sql: &mut Sql<'_>, token: &str) -> Result<(Principal, u64, i64)> {
    let unknown = || Error::Denied("the token is unknown: check that it is complete, and meant for this volume".into());
    let token = token.split_once('.').map_or(token, |(token, _pin)| token);
    let id =
        token.split('_').nth(1).filter(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit())).ok_or_else(unknown)?;
    let query = select("tokens", &COLUMNS).and_where(column("id").eq(id)).take();
    let found = sql.row(&query, |row| Ok((parse(row)?, row.count()?, row.bytes()?)))?;
    // The time that comparing hashes takes tells nothing about a secret.
    let Some((info, generation, _)) = found.filter(|(_, _, stored)| *stored == hash(token)) else {
        let revoked = sql.row(select("revoked_tokens", &["hash"]).and_where(column("id").eq(id)), Fields::bytes)?;
        return Err(match revoked == Some(hash(token)) {
            true => Error::Denied(format!("token {id} has been revoked: ask for a new one")),
            false => unknown(),
        });
    };
    let now_sec = sql.clock().now_sec();
    if info.expires <= now_sec {
        return Err(Error::Denied(format!("token {id} expired {} s ago: create a new one", now_sec - info.expires)));
    }
    Ok((Principal::parse(&info.principal)?, generation, info.expires))
}

impl Auth {
    /// Returns a new token and its description. It opens only the branch with the id `branch`, if there is one.
    pub fn create_token(
        &self,
        principal: &Principal,
        ttl_sec: u64,
        label: &str,
        branch: Option<u64>,
    ) -> Result<(String, TokenInfo)> {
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
            sql.delete("tokens", column("expires").lt(created - KEEP_EXPIRED_SEC))?;
            let existing = select("tokens", &["id"]).and_where(column("principal").eq(&info.principal)).take();
            if sql.rows(&existing, Fields::text)?.len() >= MAX_TOKENS_PER_PRINCIPAL {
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
    pub fn tokens(&self) -> Result<Vec<TokenInfo>> {
        let mut tokens = self.db.read()?.rows(&select("tokens", &COLUMNS), parse)?;
        tokens.cold_sort_by_key(|token| token.created);
        Ok(tokens)
    }

    pub fn revoke_token(&self, id: &str) -> Result<()> {
        self.revision.change(|sql| {
            sql.delete("revoked_tokens", column("revoked").lt(self.db.clock().now_sec() - KEEP_EXPIRED_SEC))?;
            let hashes = sql.rows(select("tokens", &["hash"]).and_where(column("id").eq(id)), Fields::bytes)?;
            let rows = hashes.into_iter().map(|hash| vec![id.into(), hash.into(), self.db.clock().now_sec().into()]);
            sql.insert("revoked_tokens", &["id", "hash", "revoked"], rows.collect())?;
            sql.delete("tokens", column("id").eq(id)).map(drop)
        })
    }
}
