//! [`DiskFullGate`]: whether this member's disk takes what the others change. Where it is full, the member waits and falls
//! behind, and the others go on; once there is room, it catches up by itself.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nexus_kernel::{Error, Result};

/// How often a full disk is tried again.
const RETRY: Duration = Duration::from_millis(500);

/// Who waits for room on the disk.
#[derive(Default)]
pub struct DiskFullGate {
    waiting: AtomicUsize,
    closed: AtomicBool,
}

struct Waiting<'a>(&'a DiskFullGate);

impl DiskFullGate {
    /// Whether this member waits for room, and so can't take part in changes.
    pub fn is_short(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0
    }

    /// Has all give up who wait.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// Does what needs room, as soon as there is some. To be called where a thread may wait.
    pub fn find<T>(&self, mut work: impl FnMut() -> Result<T>) -> Result<T> {
        let mut waiting = None;
        loop {
            match work() {
                Err(error) if self.may_wait(&error) => waiting.get_or_insert_with(|| Waiting::new(self)),
                done => return done,
            };
            std::thread::sleep(RETRY);
        }
    }

    /// The same in a task.
    pub async fn find_in_task<T>(&self, mut work: impl FnMut() -> Result<T>) -> Result<T> {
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
    fn new(room: &'a DiskFullGate) -> Waiting<'a> {
        if room.waiting.fetch_add(1, Ordering::AcqRel) == 0 {
            tracing::warn!("this disk is full: a zone falls behind its other members here, until there is space");
        }
        Waiting(room)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.0.waiting.fetch_sub(1, Ordering::AcqRel) == 1 {
            tracing::info!("a zone that waited for space on this disk goes on");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_finds_no_room_is_done_once_there_is_some() {
        let (room, mut tries) = (DiskFullGate::default(), 0);
        let done = room.find(|| {
            tries += 1;
            assert_eq!(room.is_short(), tries > 1);
            if tries < 3 { Err(Error::NoSpace) } else { Ok(tries) }
        });
        assert_eq!((done, room.is_short()), (Ok(3), false));
        assert_eq!(room.find(|| Err::<(), _>(Error::Invalid)), Err(Error::Invalid), "nothing else is waited for");
        room.close();
        assert_eq!(room.find(|| Err::<(), _>(Error::NoSpace)), Err(Error::NoSpace));
    }
}
