//! Small helpers that several services share: conversions, random numbers, and a stoppable thread.

pub(crate) use hex::encode as hex;
pub(crate) use nexus_kernel::util::worker::{Stop, Worker};

pub(crate) fn nanoseconds(time: nexus_kernel::Timestamp) -> i64 {
    time.sec.saturating_mul(1_000_000_000).saturating_add(time.nsec.into())
}

/// An unpredictable number.
pub(crate) fn random() -> crate::Result<u64> {
    let bytes = ring::rand::generate(&ring::rand::SystemRandom::new());
    bytes
        .map(|bytes| u64::from_be_bytes(bytes.expose()))
        .map_err(|_| crate::error::refused!(Io, "cannot get random bytes"))
}
