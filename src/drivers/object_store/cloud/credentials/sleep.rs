//! [`SleepAware`]: drops the access tokens of Google and Azure after the machine has slept.
//!
//! The client library times a token by the monotonic clock, which stops during sleep, so it would go on sending one that has
//! expired. It cannot be told to forget a token, so its provider is replaced.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use object_store::{CredentialProvider, Result};
use parking_lot::Mutex;

/// The library renews a token at least four minutes before it expires, which covers a shorter sleep.
const HARMLESS_SLEEP: Duration = Duration::from_secs(60);

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;

/// Gives the credentials of a provider that has not slept.
pub(crate) struct SleepAware<T> {
    build: Box<dyn Fn() -> Result<Provider<T>> + Send + Sync>,
    current: Mutex<Built<T>>,
}

/// A provider, and what both clocks showed when it was built.
struct Built<T> {
    provider: Provider<T>,
    monotonic: Instant,
    wall: SystemTime,
}

impl<T> Built<T> {
    fn now(provider: Provider<T>) -> Built<T> {
        Built { provider, monotonic: Instant::now(), wall: SystemTime::now() }
    }

    fn has_slept(&self) -> bool {
        self.wall.elapsed().is_ok_and(|elapsed| elapsed > self.monotonic.elapsed() + HARMLESS_SLEEP)
    }
}

impl<T> SleepAware<T> {
    /// `build` makes a provider that has no token yet.
    pub(crate) fn new(build: impl Fn() -> Result<Provider<T>> + Send + Sync + 'static) -> Result<Arc<SleepAware<T>>> {
        Ok(Arc::new(SleepAware { current: Mutex::new(Built::now(build()?)), build: Box::new(build) }))
    }

    fn provider(&self) -> Result<Provider<T>> {
        let mut current = self.current.lock();
        if current.has_slept() {
            *current = Built::now((self.build)()?);
        }
        Ok(current.provider.clone())
    }
}

#[async_trait]
impl<T: Send + Sync> CredentialProvider for SleepAware<T> {
    type Credential = T;

    async fn get_credential(&self) -> Result<Arc<T>> {
        self.provider()?.get_credential().await
    }
}

impl<T> fmt::Debug for SleepAware<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SleepAware").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use object_store::StaticCredentialProvider;

    use super::*;

    #[test]
    fn short_sleeps_add_up_until_the_token_is_dropped() {
        let issued = AtomicU32::new(0);
        let issue = move || Ok(Arc::new(StaticCredentialProvider::new(issued.fetch_add(1, Ordering::Relaxed))) as _);
        let tokens = SleepAware::new(issue).unwrap();
        let after_a_nap = || {
            tokens.current.lock().wall -= HARMLESS_SLEEP * 2 / 3;
            *nexus_kernel::block_on(tokens.get_credential()).unwrap()
        };
        assert_eq!([after_a_nap(), after_a_nap(), after_a_nap()], [0_u32, 1, 1]);
    }
}
