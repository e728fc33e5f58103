//! [`Login`]: the identity of a client that stays connected, which is verified again whenever it may have changed.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{Auth, Credential, expiry};
use crate::api::{ItemState, TokenInfo};
use crate::error::{Error, Result};
use crate::principal::{Caller, Principal};

/// How long a verdict is used while the revision stays the same. Agents and bearer tokens expire without a change.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An admitted client.
pub struct Login {
    auth: Arc<Auth>,
    /// Alive while the service is loaded.
    loaded: Weak<()>,
    proof: Proof,
    /// The principal that an admin acts as.
    acts_as: Option<Principal>,
    last: Mutex<Option<Verdict>>,
}

enum Proof {
    Owner,
    Token(String),
    Uid(u32),
}

struct Verdict {
    caller: Result<Caller>,
    revision: u64,
    until: Instant,
    expires: Option<i64>,
    token: Option<TokenInfo>,
}

/// Who a client is, and for how long.
struct Identified {
    caller: Caller,
    expires: Option<i64>,
    token: Option<TokenInfo>,
}

impl Login {
    /// Admits the holder of `credential`, or without one the volume's owner.
    ///
    /// Many clients can share one `source`, so its failures never lock out a valid credential. They only stop being
    /// logged. A token has too many bits to be guessed.
    pub(crate) fn new(
        auth: Arc<Auth>,
        loaded: Weak<()>,
        credential: Option<Credential<'_>>,
        acts_as: Option<Principal>,
        source: &str,
    ) -> Result<Login> {
        let proof = match credential {
            None => Proof::Owner,
            Some(Credential::Token(token)) => Proof::Token(token.to_owned()),
            Some(Credential::Uid(uid)) => Proof::Uid(uid),
        };
        let login = Login { auth, loaded, proof, acts_as, last: Mutex::default() };
        login.check().inspect_err(|error| login.auth.note_failure(error, source))?;
        Ok(login)
    }

    /// Returns who the client is now, and a number that changes whenever rights may have changed. Fails with
    /// [`Error::Denied`] if it is no longer admitted, and with another error if that cannot be found out.
    pub fn check(&self) -> Result<(Caller, u64)> {
        if self.loaded.strong_count() == 0 {
            return Err(Error::Denied("the service auth has been unloaded".into()));
        }
        let (revision, mut last) = (self.auth.revision.current()?, self.last.lock());
        let holds = |verdict: &&Verdict| {
            verdict.revision == revision
                && Instant::now() < verdict.until
                && verdict.expires.is_none_or(|expires| self.auth.db.clock().now_sec() < expires)
        };
        if let Some(verdict) = last.as_ref().filter(holds) {
            return Ok((verdict.caller.clone()?, revision));
        }
        let (caller, expires, token) = match self.identify() {
            Ok(Identified { caller, expires, token }) => (Ok(caller), expires, token),
            Err(denial @ Error::Denied(_)) => (Err(denial), None, None),
            Err(error) => return Err(error),
        };
        let until = Instant::now() + RECHECK_INTERVAL;
        *last = Some(Verdict { caller: caller.clone(), revision, until, expires, token });
        Ok((caller?, revision))
    }

    /// Says so if the client's token is about to expire. It asks no store.
    pub fn warning(&self) -> Option<String> {
        let item = expiry::review(self.last.lock().as_ref()?.token.as_ref()?, self.auth.db.clock().now_sec());
        (item.state == ItemState::Expiring).then(|| format!("{}: ask for a new one", item.message))
    }

    /// The id of the branch that the client's token is limited to, if any.
    pub fn branch(&self) -> Option<u64> {
        if let Proof::Token(token) = &self.proof { super::tokens::branch_of(token) } else { None }
    }

    /// Fails if the client's token is limited to a branch.
    pub fn refuse_branch_token(self) -> Result<Login> {
        super::refuse_branch_token(self.branch()).map(|()| self)
    }

    fn identify(&self) -> Result<Identified> {
        let admission = match &self.proof {
            Proof::Owner => None,
            Proof::Token(token) => Some(self.auth.identify(Credential::Token(token))?),
            Proof::Uid(uid) => Some(self.auth.identify(Credential::Uid(*uid))?),
        };
        let own = match admission {
            Some(found) => Identified { caller: found.caller(), expires: found.expires_sec, token: found.token },
            None => Identified { caller: Caller::OWNER, expires: None, token: None },
        };
        let Some(other) = &self.acts_as else { return Ok(own) };
        if *other == own.caller.identity()? {
            return Ok(own);
        }
        if !own.caller.is_admin() {
            return Err(Error::Denied("only an admin may act as another principal".into()));
        }
        match self.auth.admit(other, None) {
            // It has been removed.
            Err(Error::Refused(problem)) => Err(Error::Denied(problem.to_string())),
            found => Ok(Identified { caller: Caller { token_id: own.caller.token_id, ..found?.caller() }, ..own }),
        }
    }
}
