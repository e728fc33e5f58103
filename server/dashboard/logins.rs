//! The one-time codes of links, and the bearer tokens that browsers get for them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use nexus_control::Peer;
use nexus_errors::{CodedResult, error};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};

/// How long a link can be used.
pub const LINK_LIFETIME: Duration = Duration::from_secs(5 * 60);
const TOKEN_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// A further link ends the principal's oldest link or login.
const MAX_PER_PRINCIPAL: usize = 16;
/// Beyond this, only the volume's owner gets a link.
const MAX_ENTRIES: usize = 1024;

/// Whom a browser acts as.
pub(crate) struct Login {
    /// The credential with which the link was requested.
    pub peer: Peer,
    /// Whom it identified then.
    pub principal: Option<String>,
    pub read_only: bool,
}

struct Entry {
    /// The hash of the code or token. The time that it takes to compare hashes reveals nothing.
    hash: Vec<u8>,
    /// The origin in which the token is valid, or `None` for a code.
    origin: Option<String>,
    expires: Instant,
    login: Arc<Login>,
}

impl Entry {
    fn matches(&self, hash: &[u8], origin: Option<&str>, now: Instant) -> bool {
        self.hash == hash && self.origin.as_deref() == origin && now < self.expires
    }
}

/// The codes and tokens of one listener, oldest first.
#[derive(Default)]
pub(crate) struct Logins(Mutex<Vec<Entry>>);

impl Logins {
    /// Returns a new code.
    pub(crate) fn invite(&self, login: Login, now: Instant) -> CodedResult<String> {
        let (code, mut entries) =
            (new_secret().ok_or_else(|| error!(Io, "cannot get random bytes for a link"))?, self.0.lock());
        entries.retain(|entry| now < entry.expires);
        let is_own = |entry: &Entry| entry.login.principal == login.principal;
        if entries.iter().filter(|entry| is_own(entry)).count() >= MAX_PER_PRINCIPAL
            && let Some(oldest) = entries.iter().position(is_own)
        {
            entries.remove(oldest);
        } else if entries.len() >= MAX_ENTRIES && !login.peer.is_owner() {
            return Err(error!(LimitExceeded, "the dashboard has too many logins")
                .hint("an admin can end them with `ui --stop`"));
        }
        entries.push(Entry { hash: hash(&code), origin: None, expires: now + LINK_LIFETIME, login: Arc::new(login) });
        Ok(code)
    }

    /// Uses up a code, and returns a token for `origin`.
    pub(crate) fn redeem(&self, code: &str, origin: &str, now: Instant) -> Option<String> {
        let (code, mut entries) = (hash(code), self.0.lock());
        let (entry, token) = (entries.iter_mut().find(|entry| entry.matches(&code, None, now))?, new_secret()?);
        (entry.hash, entry.origin, entry.expires) = (hash(&token), Some(origin.to_owned()), now + TOKEN_LIFETIME);
        Some(token)
    }

    pub(crate) fn find(&self, token: &str, origin: &str, now: Instant) -> Option<Arc<Login>> {
        let token = hash(token);
        self.0.lock().iter().find(|entry| entry.matches(&token, Some(origin), now)).map(|entry| entry.login.clone())
    }

    pub(crate) fn end(&self, login: &Arc<Login>) {
        self.0.lock().retain(|entry| !Arc::ptr_eq(&entry.login, login));
    }
}

fn new_secret() -> Option<String> {
    let mut bytes = [0; 24];
    SystemRandom::new().fill(&mut bytes).ok().map(|()| BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

fn hash(secret: &str) -> Vec<u8> {
    digest(&SHA256, secret.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(uid: u32) -> Login {
        Login { peer: Peer { uid, token: None }, principal: Some(uid.to_string()), read_only: false }
    }

    #[test]
    fn codes_and_tokens_expire() {
        let (logins, now) = (Logins::default(), Instant::now());
        let code = logins.invite(login(0), now).unwrap();
        assert!(logins.redeem(&code, "here", now + LINK_LIFETIME).is_none());
        let token = logins.redeem(&code, "here", now).unwrap();
        assert!(logins.find(&token, "here", now + LINK_LIFETIME).is_some());
        assert!(logins.find(&token, "here", now + TOKEN_LIFETIME).is_none());
    }

    #[test]
    fn logins_are_bounded_and_nobody_can_end_those_of_others() {
        let (logins, now) = (Logins::default(), Instant::now());
        let first = logins.invite(login(0), now).unwrap();
        assert!((0..100).all(|_| logins.invite(login(1), now).is_ok()));
        assert_eq!(logins.0.lock().len(), 1 + MAX_PER_PRINCIPAL);
        assert!((2..2000).any(|uid| logins.invite(login(uid), now).is_err()));
        assert!(logins.invite(login(0), now).is_ok() && logins.redeem(&first, "here", now).is_some());
    }
}
