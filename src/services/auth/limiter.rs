//! [`Limiter`]: limits how many failed attempts of one source are logged and explained.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A source may fail this often at once, and then once per [`INTERVAL`].
const BURST: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(6);
/// Beyond this many sources, new ones share an allowance.
const MAX_SOURCES: usize = 4096;

/// For each source, the time at which all its failures will be forgotten.
#[derive(Default)]
pub(super) struct Limiter(Mutex<HashMap<String, Instant>>);

impl Limiter {
    /// How long the source has to wait, if at all.
    pub(super) fn wait(&self, source: &str) -> Option<Duration> {
        let sources = self.0.lock();
        let debt = sources.get(key(&sources, source))?.checked_duration_since(Instant::now())?;
        debt.checked_sub(INTERVAL * (BURST - 1))
    }

    pub(super) fn failed(&self, source: &str) {
        let (mut sources, now) = (self.0.lock(), Instant::now());
        sources.retain(|_, forgotten| *forgotten > now);
        let key = key(&sources, source).to_owned();
        *sources.entry(key).or_insert(now) += INTERVAL;
    }
}

fn key<'a>(sources: &HashMap<String, Instant>, source: &'a str) -> &'a str {
    if sources.len() < MAX_SOURCES || sources.contains_key(source) { source } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_waits_after_a_burst_and_others_do_not() {
        let limiter = Limiter::default();
        for _ in 0..BURST {
            assert_eq!(limiter.wait("a"), None);
            limiter.failed("a");
        }
        assert!(limiter.wait("a").is_some_and(|wait| wait <= INTERVAL));
        assert_eq!(limiter.wait("b"), None);
    }
}
