//! [`Worker`]: a backup thread, and the [`Stop`] signal that cancels it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// How long dropping a worker waits for a backup in progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A cancellation signal, with an optional deadline.
#[derive(Default)]
pub struct Stop {
    is_on: Mutex<bool>,
    changed: Condvar,
    until: Option<Instant>,
}

impl Stop {
    /// A signal that fires after `time`.
    pub fn after(time: Duration) -> Stop {
        Stop { until: Some(Instant::now() + time), ..Stop::default() }
    }

    /// Waits for `time`, or until the signal is raised. Returns whether the caller must stop.
    pub fn wait(&self, time: Duration) -> bool {
        let mut is_on = self.is_on.lock();
        let end = Instant::now() + time;
        while !*is_on && !self.changed.wait_until(&mut is_on, end).timed_out() {}
        *is_on || self.until.is_some_and(|until| Instant::now() >= until)
    }

    fn now(&self) {
        *self.is_on.lock() = true;
        self.changed.notify_all();
    }
}

/// A thread that is stopped on drop.
pub struct Worker {
    stop: Arc<Stop>,
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Starts a thread that runs `work`, which must return once its signal fires.
    pub fn spawn(name: &str, work: impl FnOnce(&Stop) + Send + 'static) -> std::io::Result<Worker> {
        let (stop, is_done) = (Arc::<Stop>::default(), Arc::<AtomicBool>::default());
        let (stops, done) = (stop.clone(), is_done.clone());
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            work(&stops);
            done.store(true, Ordering::Release);
        })?;
        Ok(Worker { stop, is_done, thread: Some(thread) })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop.now();
        let end = Instant::now() + STOP_TIMEOUT;
        while !self.is_done.load(Ordering::Acquire) && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
        // A thread that is stuck on an unresponsive store is left to end with the process.
        if let Some(thread) = self.thread.take().filter(|_| self.is_done.load(Ordering::Acquire))
            && thread.join().is_err()
        {
            tracing::error!("a backup thread panicked");
        }
    }
}
