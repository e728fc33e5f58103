//! [`Auth`]: users, groups, and the credentials that identify a caller.

pub(crate) mod derived_tokens;
mod dispatch;
pub(crate) mod expiry;
mod groups;
mod limiter;
mod login;
mod oidc;
pub(crate) mod oidc_groups;
mod oidc_keys;
mod server_key;
pub(crate) mod tokens;
pub(crate) mod users;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::agents::store as agents;
use crate::api::{ItemState, Level, ReviewItem, TokenInfo};
use crate::db::shared_cache::{Key, SharedCache, Slot};
use crate::db::{Db, Revision};
use crate::error::{Error, Result};
use crate::event_log::{AuditLog, EventLog};
use crate::principal::{Caller, Principal};
use crate::registry::{Context, Metric, Service};

pub(crate) use groups::require_group;
pub use login::Login;
pub use tokens::is_branch_token;
use tokens::refuse_branch_token;

/// What a caller presents.
#[derive(Clone, Copy)]
pub enum Credential<'a> {
    /// An API token, or the bearer token of an OpenID Connect provider.
    Token(&'a str),
    /// A user id that the operating system vouches for.
    Uid(u32),
}

impl fmt::Debug for Credential<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credential::Token(_) => out.write_str("Token(..)"),
            Credential::Uid(uid) => write!(out, "Uid({uid})"),
        }
    }
}

/// A principal that may log in.
#[derive(Serialize, Deserialize)]
struct Admission {
    principal: String,
    level: Level,
    /// When its token, or an agent of its chain, is the first to expire.
    expires_sec: Option<i64>,
    /// The API token that it has presented.
    #[serde(default)]
    token: Option<TokenInfo>,
}

impl Admission {
    fn caller(&self) -> Caller {
        let token_id = self.token.as_ref().map(|token| token.id.clone());
        Caller { principal: Some(self.principal.clone()), level: self.level, token_id }
    }
}

/// Keeps identities, and authenticates callers.
pub(crate) struct Auth {
    db: Arc<Db>,
    revision: Arc<Revision>,
    cache: Arc<SharedCache>,
    log: Arc<dyn EventLog>,
    limiter: limiter::Limiter,
    keys: oidc_keys::KeyCache,
    failures: AtomicU64,
    pub uses: expiry::TokenUses,
}

impl Auth {
    pub(crate) const NAME: &str = "auth";

    pub(crate) fn new(db: Arc<Db>, revision: Arc<Revision>, cache: Arc<SharedCache>, log: Arc<dyn EventLog>) -> Auth {
        Auth {
            db,
            revision,
            cache,
            log,
            limiter: Default::default(),
            keys: Default::default(),
            failures: AtomicU64::new(0),
            uses: Default::default(),
        }
    }

    fn provider_groups(&self) -> oidc_groups::ProviderGroups<'_> {
        oidc_groups::ProviderGroups(self)
    }

    /// Identifies a caller. `source` says where the attempt comes from. One that fails too often is no longer told why, but
    /// is not locked out: a gateway such as the MCP server presents the tokens of many clients.
    pub(crate) fn authenticate(&self, credential: Credential<'_>, source: &str) -> Result<Caller> {
        let branch = if let Credential::Token(token) = credential { tokens::branch_of(token) } else { None };
        self.identify(credential).and_then(|admitted| refuse_branch_token(branch).map(|()| admitted.caller())).map_err(
            |error| {
                let wait = self.limiter.wait(source).filter(|_| matches!(error, Error::Denied(_)));
                self.note_failure(&error, source);
                let limited =
                    |wait: Duration| format!("too many failed attempts: try again in {} s", wait.as_secs() + 1);
                wait.map_or(error, |wait| Error::Denied(limited(wait)))
            },
        )
    }

    /// Counts a refusal, and logs it unless its source has failed too often.
    fn note_failure(&self, error: &Error, source: &str) {
        let Error::Denied(reason) = error else { return };
        self.failures.fetch_add(1, Ordering::Relaxed);
        if self.limiter.wait(source).is_none() {
            self.limiter.failed(source);
            tracing::warn!("authentication of {source} failed: {reason}");
            self.log.note_action("anonymous", "login-failed", format!("{source}: {reason}"));
        }
    }

    /// Returns whom a credential stands for.
    fn identify(&self, credential: Credential<'_>) -> Result<Admission> {
        let mut sql = self.db.read()?;
        Ok(match credential {
            Credential::Token(token) if token.starts_with(tokens::PREFIX) => self.admit_token(token)?,
            Credential::Token(token) => self.admit(&Principal::User(self.verify_bearer(token)?), None)?,
            Credential::Uid(uid) => {
                let unknown = || Error::Denied(format!("no user has uid {uid}: set NEXUS_TOKEN, or ask an admin"));
                self.admit(&Principal::User(users::with_uid(&mut sql, uid)?.ok_or_else(unknown)?.info.name), None)?
            }
        })
    }

    /// Verifies an API token. No other credential is cached, and no refusal.
    fn admit_token(&self, token: &str) -> Result<Admission> {
        let slot = self.cache.slot(&Key::Login { token });
        let now_sec = self.db.clock().now_sec();
        if let Some(admission) = slot.as_ref().and_then(Slot::get::<Admission>) {
            if let Some(info) = &admission.token {
                self.uses.note(info, now_sec);
            }
            return Ok(admission);
        }
        let stored = tokens::verify(&mut self.db.read()?, token)?;
        self.uses.note(&stored.info, now_sec);
        let admission = self.admit_stored(&stored)?;
        if let Some(slot) = slot {
            slot.put(&admission, admission.expires_sec);
        }
        Ok(admission)
    }

    fn admit_stored(&self, stored: &tokens::StoredToken) -> Result<Admission> {
        let TokenInfo { id, principal, expires, .. } = &stored.info;
        let age_sec = self.db.clock().now_sec() - expires;
        if age_sec >= 0 {
            return Err(Error::Denied(format!("token {id} expired {age_sec} s ago: create a new one")));
        }
        let admission = self.admit(&Principal::parse(principal)?, Some(stored.generation))?;
        let expires_sec = admission.expires_sec.unwrap_or(i64::MAX).min(*expires);
        Ok(Admission { expires_sec: Some(expires_sec), token: Some(stored.info.clone()), ..admission })
    }

    /// The state of a token. It has lapsed exactly if a login with it would be refused.
    pub(crate) fn review_token(&self, stored: &tokens::StoredToken) -> Result<ReviewItem> {
        let item = expiry::review(&stored.info, self.db.clock().now_sec());
        if item.state == ItemState::Lapsed {
            return Ok(item);
        }
        let reason = match self.admit_stored(stored) {
            Ok(_) => return Ok(item),
            Err(Error::Denied(reason)) => reason,
            Err(Error::Refused(problem)) => problem.to_string(),
            Err(error) => return Err(error),
        };
        Ok(ReviewItem {
            state: ItemState::Lapsed,
            message: format!("token {} is refused: {reason}", item.name),
            ..item
        })
    }

    /// Looks up a principal's level. An agent must be active, and of `generation` if that is given.
    fn admit(&self, principal: &Principal, generation: Option<u64>) -> Result<Admission> {
        let mut expires_sec = None;
        let mut sql = self.db.read()?;
        let level = match principal {
            Principal::User(name) => users::require(&mut sql, name)?.info.level,
            Principal::Agent(name) => {
                let chain = agents::chain(&mut sql, name)?;
                for agent in &chain {
                    agent.check_active(self.db.clock())?;
                }
                if generation.is_some_and(|generation| agents::generations(&chain) != generation) {
                    return Err(Error::Denied(format!("the token is of an earlier generation of {principal}")));
                }
                expires_sec = chain.iter().filter_map(|agent| agent.record.expires).min();
                Level::Agent
            }
            Principal::Owner => return Err(Error::Denied("the volume's owner has no tokens".into())),
        };
        Ok(Admission { principal: principal.to_string(), level, expires_sec, token: None })
    }
}

impl Service for Auth {
    fn name(&self) -> &str {
        Auth::NAME
    }

    fn summary(&self) -> &str {
        "users, groups, tokens and OpenID Connect"
    }

    fn needs(&self) -> &[&str] {
        &[AuditLog::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }

    fn stop(&self) {}

    fn metrics(&self) -> Vec<Metric> {
        let (name, help) = ("nexus_login_failures_total", "Attempts to authenticate that were refused.");
        let mut metrics = vec![Metric { name, help, is_counter: true, value: self.failures.load(Ordering::Relaxed) }];
        metrics.extend(self.cache.metrics());
        metrics
    }
}
