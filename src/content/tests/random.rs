//! Seeded random data for tests, so that a failure can be reproduced.

pub use fastrand::Rng;
use proptest::test_runner::Config;

/// Random byte strings.
pub trait RandomBytes {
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
pub fn proptest_config() -> Config {
    Config { cases: 256, failure_persistence: None, ..Config::default() }
}
