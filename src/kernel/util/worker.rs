//! [`Worker`]: a background thread that is stopped and joined when it is dropped, and its [`Stop`] signal.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::{Error, Result};

/// How long dropping a detachable worker waits for its thread.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// A cancellation signal, with an optional deadline.
#[derive(Default)]
pub struct Stop {
    is_raised: Mutex<bool>,
    changed: Condvar,
    deadline: Option<Instant>,
}

impl Stop {
    /// A signal that is due after `time`.
    pub fn after(time: Duration) -> Stop {
        Stop { deadline: Some(Instant::now() + time), ..Stop::default() }
    }

    /// Waits for `time`, or until the signal is raised. Returns whether the caller should go on.
    pub fn sleep(&self, time: Duration) -> bool {
        self.changed.wait_while_for(&mut self.is_raised.lock(), |is_raised| !*is_raised, time);
        !self.is_due()
    }

    /// Whether the caller must stop.
    pub fn is_due(&self) -> bool {
        *self.is_raised.lock() || self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    fn raise(&self) {
        *self.is_raised.lock() = true;
        self.changed.notify_all();
    }
}

/// A background thread. Dropping this raises its [`Stop`] signal and waits for it.
///
/// The signal only ends [`Stop::sleep`]. If the thread waits for anything else, such as a queue, its owner must end that
/// wait first.
pub struct Worker {
    stop: Arc<Stop>,
    thread: Option<JoinHandle<()>>,
    is_detachable: bool,
}

impl Worker {
    /// Starts a thread that runs `work`, which must return once its signal is due.
    pub fn spawn(name: &str, work: impl FnOnce(&Stop) + Send + 'static) -> Result<Worker> {
        let stop = Arc::<Stop>::default();
        let signal = stop.clone();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || work(&signal));
        let thread = thread.map_err(|error| Error::from_io(format_args!("start thread {name}"), &error))?;
        Ok(Worker { stop, thread: Some(thread), is_detachable: false })
    }

    /// Starts a thread whose work can hang on an unresponsive store or node. Dropping the worker waits for two seconds
    /// at most, and then leaves the thread to end by itself or with the process.
    pub fn spawn_detachable(name: &str, work: impl FnOnce(&Stop) + Send + 'static) -> Result<Worker> {
        let mut worker = Worker::spawn(name, work)?;
        worker.is_detachable = true;
        Ok(worker)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop.raise();
        let Some(handle) = self.thread.take() else { return };
        let thread = handle.thread().clone();
        // A thread that holds the last reference to its owner drops its own worker.
        if thread.id() == thread::current().id() {
            return;
        }
        let deadline = Instant::now() + DETACH_TIMEOUT;
        while self.is_detachable && !handle.is_finished() {
            if Instant::now() >= deadline {
                return;
            }
            thread::sleep(Duration::from_millis(1));
        }
        if handle.join().is_err() {
            tracing::error!("the thread {} has panicked", thread.name().unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn dropping_a_worker_ends_its_sleep_and_waits_for_it() {
        let (sender, results) = mpsc::channel();
        drop(Worker::spawn("test", move |stop| sender.send(stop.sleep(Duration::MAX)).unwrap()).unwrap());
        assert_eq!(results.try_recv(), Ok(false));
    }

    #[test]
    fn a_detachable_worker_that_hangs_is_left_behind() {
        let (release, released) = mpsc::channel();
        drop(Worker::spawn_detachable("test", move |_| released.recv().unwrap()).unwrap());
        assert_eq!(release.send(()), Ok(()));
    }

    #[test]
    fn a_signal_is_due_at_its_deadline() {
        assert!(Stop::after(Duration::from_secs(600)).sleep(Duration::ZERO));
        assert!(Stop::after(Duration::ZERO).is_due());
    }
}
