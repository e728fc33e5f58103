//! Stalls a member while its disk is full, instead of failing its Raft group.
//!
//! The stalled member falls behind while the others carry on, and it catches up once there is disk space again.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nexus_kernel::{Error, Result};

/// How often a write to a full disk is retried.
const RETRY: Duration = Duration::from_millis(500);

/// Retries writes that fail for lack of disk space, and tracks whether any is waiting.
#[derive(Default)]
pub struct DiskFullGate {
    waiting: AtomicUsize,
    closed: AtomicBool,
}

struct Waiting<'a>(&'a DiskFullGate);

impl DiskFullGate {
    /// Whether this member is waiting for disk space and so cannot take part in changes.
    pub(crate) fn is_stalled(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0
    }

    /// Makes all current and future waits fail.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// Runs `work`, and retries it for as long as the disk is full. Blocks the thread.
    pub(crate) fn retry<T>(&self, mut work: impl FnMut() -> Result<T>) -> Result<T> {
        let mut waiting = None;
        loop {
            match work() {
                Err(error) if self.may_wait(&error) => waiting.get_or_insert_with(|| Waiting::new(self)),
                done => return done,
            };
            std::thread::sleep(RETRY);
        }
    }

    /// Runs `work`, and retries it for as long as the disk is full, sleeping asynchronously in between.
    pub(crate) async fn retry_async<T>(&self, mut work: impl FnMut() -> Result<T>) -> Result<T> {
        let mut waiting = None;
        loop {
            match work() {
                Err(error) if self.may_wait(&error) => waiting.get_or_insert_with(|| Waiting::new(self)),
                done => return done,
            };
            tokio::time::sleep(RETRY).await;
        }
    }

    fn may_wait(&self, error: &Error) -> bool {
        matches!(error, Error::NoSpace | Error::QuotaExceeded) && !self.closed.load(Ordering::Acquire)
    }
}

impl<'a> Waiting<'a> {
    fn new(gate: &'a DiskFullGate) -> Waiting<'a> {
        if gate.waiting.fetch_add(1, Ordering::AcqRel) == 0 {
            tracing::warn!("the disk is full: a zone on this node falls behind its other members until space is freed");
        }
        Waiting(gate)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.0.waiting.fetch_sub(1, Ordering::AcqRel) == 1 {
            tracing::info!("disk space is available again: a stalled zone resumes");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_until_there_is_disk_space() {
        let (gate, mut tries) = (DiskFullGate::default(), 0);
        let done = gate.retry(|| {
            tries += 1;
            assert_eq!(gate.is_stalled(), tries > 1);
            if tries < 3 { Err(Error::NoSpace) } else { Ok(tries) }
        });
        assert_eq!((done, gate.is_stalled()), (Ok(3), false));
        assert_eq!(gate.retry(|| Err::<(), _>(Error::Invalid)), Err(Error::Invalid), "other errors are not retried");
        gate.close();
        assert_eq!(gate.retry(|| Err::<(), _>(Error::NoSpace)), Err(Error::NoSpace));
    }
}
