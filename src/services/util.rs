//! Small helpers that several services share: time, hexadecimal text, and a stoppable thread.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::thread::JoinHandle;
use std::time::Duration;

use nexus_kernel::{Clock, SystemClock};

/// Seconds since 1970.
pub fn now_sec() -> i64 {
    SystemClock.now().sec
}

/// Milliseconds since 1970.
pub fn now_ms() -> i64 {
    now_ns() / 1_000_000
}

/// Nanoseconds since 1970.
pub fn now_ns() -> i64 {
    nanoseconds(SystemClock.now())
}

pub fn nanoseconds(time: nexus_kernel::Timestamp) -> i64 {
    time.sec.saturating_mul(1_000_000_000).saturating_add(time.nsec.into())
}

pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// An unpredictable number.
pub fn random() -> crate::Result<u64> {
    let bytes = ring::rand::generate(&ring::rand::SystemRandom::new());
    bytes.map(|bytes| u64::from_be_bytes(bytes.expose())).map_err(|_| crate::error::invalid!("cannot get random bytes"))
}

/// A thread that is told to stop, and waited for, when this is dropped.
pub struct Worker {
    stop: Option<SyncSender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// Tells a [`Worker`]'s thread when to stop.
pub struct Stop(Receiver<()>);

impl Stop {
    /// Waits for `time`, and returns whether the thread should go on.
    pub fn sleep(&self, time: Duration) -> bool {
        self.0.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }

    pub fn is_due(&self) -> bool {
        self.0.try_recv() != Err(TryRecvError::Empty)
    }
}

impl Worker {
    pub fn spawn(name: &str, work: impl FnOnce(&Stop) + Send + 'static) -> nexus_kernel::Result<Worker> {
        let (stop, stopped) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || work(&Stop(stopped)));
        let thread = thread.map_err(|error| nexus_kernel::Error::from_io("start a service's thread", &error))?;
        Ok(Worker { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop.take();
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
