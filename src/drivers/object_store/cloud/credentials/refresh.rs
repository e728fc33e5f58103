//! [`RefreshingCredentials`]: keeps the keys for S3 current. Temporary keys last an hour, and a mount lasts for months.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use nexus_errors::{CodedError, CodedResult, error};
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use parking_lot::Mutex;

/// The shortest time between two lookups.
const PAUSE: Duration = Duration::from_secs(1);
/// The time until the next lookup after one has failed, while the previous keys remain in use.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Keys are renewed after half of their remaining lifetime, and after this time at the latest.
const LONGEST: Duration = Duration::from_secs(3600);
/// Requests do not wait for a renewal while the current keys last longer than this.
const MARGIN: Duration = Duration::from_secs(60);

/// The `store` of client library errors that originate here.
pub(crate) const KEYS: &str = "credentials";

/// The result of a lookup.
#[derive(Clone)]
pub(crate) struct Keys {
    /// What requests are signed with.
    pub credential: Arc<AwsCredential>,
    /// How long it can be used.
    pub validity: Validity,
}

/// How long keys can be used. Times are by the wall clock, which keeps running while the machine sleeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Validity {
    /// They come from a file that may be edited at any time.
    UntilEdited,
    /// They were issued without an expiry time.
    Unlimited,
    /// They expire at this time.
    Until(SystemTime),
}

impl Validity {
    fn renew_at(self, now: SystemTime) -> SystemTime {
        match self {
            Validity::UntilEdited => SystemTime::UNIX_EPOCH,
            Validity::Unlimited => now + LONGEST,
            Validity::Until(end) => now + LONGEST.min(end.duration_since(now).unwrap_or_default() / 2),
        }
    }
}

/// Finds the current keys. May block.
type Lookup = dyn Fn() -> CodedResult<Keys> + Send + Sync;

/// Gives the client library the keys for each request.
pub(crate) struct RefreshingCredentials {
    lookup: Arc<Lookup>,
    last: Arc<Mutex<Option<Cached>>>,
    /// Held during a lookup, so that only one runs at a time.
    renewing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone)]
struct Cached {
    keys: CodedResult<Keys>,
    at: Instant,
    renew_at: SystemTime,
}

impl Cached {
    /// The state after a lookup.
    fn after(found: CodedResult<Keys>, previous: Option<Keys>, now: SystemTime) -> Cached {
        let previous = previous.filter(|keys| !matches!(keys.validity, Validity::Until(end) if end <= now));
        let (renew_at, keys) = match (found, previous) {
            (Ok(keys), _) => (keys.validity.renew_at(now), Ok(keys)),
            // A file may be half written, or a service briefly down.
            (Err(error), Some(previous)) => {
                tracing::warn!("cannot renew the credentials, using the previous ones: {error}");
                (now + RETRY_PAUSE, Ok(previous))
            }
            (Err(error), None) => (SystemTime::UNIX_EPOCH, Err(error)),
        };
        Cached { keys, at: Instant::now(), renew_at }
    }

    fn is_fresh(&self) -> bool {
        self.at.elapsed() < PAUSE || SystemTime::now() < self.renew_at
    }

    fn outlasts_a_renewal(&self) -> bool {
        matches!(self.keys, Ok(Keys { validity: Validity::Until(end), .. }) if end > SystemTime::now() + MARGIN)
    }
}

impl RefreshingCredentials {
    /// Keys from `lookup`, which is first called when a request needs them.
    pub(super) fn new(lookup: impl Fn() -> CodedResult<Keys> + Send + Sync + 'static) -> RefreshingCredentials {
        RefreshingCredentials { lookup: Arc::new(lookup), last: Arc::default(), renewing: Arc::default() }
    }

    async fn keys(&self) -> CodedResult<Keys> {
        let last = self.last.lock().clone();
        match last {
            Some(last) if last.is_fresh() => last.keys,
            Some(last) if last.outlasts_a_renewal() => {
                if let Ok(turn) = self.renewing.clone().try_lock_owned() {
                    drop(self.renew(turn));
                }
                last.keys
            }
            _ => {
                let turn = self.renewing.clone().lock_owned().await;
                self.renew(turn).await.unwrap_or_else(|error| Err(error!(Io, "{error}")))
            }
        }
    }

    /// Runs on its own thread, so the result is kept even if the request that asked for it is cancelled.
    fn renew(&self, turn: tokio::sync::OwnedMutexGuard<()>) -> tokio::task::JoinHandle<CodedResult<Keys>> {
        let (lookup, last) = (self.lookup.clone(), self.last.clone());
        tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let previous = match last.lock().clone() {
                Some(previous) if previous.is_fresh() => return previous.keys,
                previous => previous.and_then(|previous| previous.keys.ok()),
            };
            let cached = Cached::after(lookup(), previous, SystemTime::now());
            last.lock().insert(cached).keys.clone()
        })
    }
}

#[async_trait]
impl CredentialProvider for RefreshingCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let failed = |error: CodedError| object_store::Error::Generic { store: KEYS, source: error.into() };
        self.keys().await.map(|keys| keys.credential).map_err(failed)
    }
}

impl fmt::Debug for RefreshingCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewed").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(id: &str, validity: Validity) -> Keys {
        let credential = AwsCredential { key_id: id.into(), secret_key: "secret".into(), token: None };
        Keys { credential: Arc::new(credential), validity }
    }

    #[test]
    fn keys_are_renewed_after_half_of_their_lifetime() {
        let now = SystemTime::now();
        assert_eq!(Validity::Until(now + Duration::from_secs(600)).renew_at(now), now + Duration::from_secs(300));
        assert_eq!(Validity::Until(now + 12 * LONGEST).renew_at(now), now + LONGEST);
        assert_eq!(Validity::Unlimited.renew_at(now), now + LONGEST);
        assert!(Validity::UntilEdited.renew_at(now) < now);
    }

    #[test]
    fn a_failed_renewal_keeps_the_previous_keys_until_they_expire() {
        let now = SystemTime::now();
        let after = |validity| Cached::after(Err(error!(Unavailable, "down")), Some(keys("old", validity)), now).keys;
        assert_eq!(after(Validity::UntilEdited).unwrap().credential.key_id, "old");
        assert_eq!(after(Validity::Until(now + PAUSE)).unwrap().credential.key_id, "old");
        assert_eq!(after(Validity::Until(now)).err().unwrap().message(), "down");
    }

    #[test]
    fn requests_do_not_wait_for_a_renewal_while_their_keys_last() {
        let (answer, replies) = std::sync::mpsc::channel();
        let replies = Mutex::new(replies);
        let renewed = RefreshingCredentials::new(move || replies.lock().recv().map_err(|error| error!(Io, "{error}")));
        let (now, at) = (SystemTime::now(), Instant::now() - PAUSE);
        *renewed.last.lock() =
            Some(Cached { keys: Ok(keys("old", Validity::Until(now + LONGEST))), at, renew_at: now });
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let current = || runtime.block_on(renewed.get_credential()).unwrap().key_id.clone();
        assert_eq!([current(), current()], ["old", "old"]);
        answer.send(keys("new", Validity::Unlimited)).unwrap();
        drop(runtime.block_on(renewed.renewing.lock()));
        assert_eq!(current(), "new");
    }
}
