//! Seeded random data for tests, so that a failure can be reproduced.

pub(crate) use fastrand::Rng;
use proptest::test_runner::Config;

/// The seeds of an expensive test: `count` of them with `NEXUS_TEST_FULL`, and otherwise a third.
pub(super) fn seeds(count: u64) -> std::ops::Range<u64> {
    0..if std::env::var_os("NEXUS_TEST_FULL").is_some() { count } else { count.div_ceil(3) }
}

/// Random byte strings.
pub(crate) trait RandomBytes {
    /// Exactly `len` random bytes.
    fn bytes(&mut self, len: usize) -> Vec<u8>;

    /// Between one and `max` random bytes.
    fn some_bytes(&mut self, max: usize) -> Vec<u8>;
}

impl RandomBytes for Rng {
    fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.fill(&mut bytes);
        bytes
    }

    fn some_bytes(&mut self, max: usize) -> Vec<u8> {
        let len = self.u64(1..=max as u64);
        self.bytes(len as usize)
    }
}

/// The settings of this crate's property tests.
pub(crate) fn proptest_config() -> Config {
    Config { cases: 256, failure_persistence: None, ..Config::default() }
}
