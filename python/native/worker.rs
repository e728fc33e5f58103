//! Runs a call that may take long, so that a signal can interrupt it.
//!
//! Python runs signal handlers only on its main thread, and only between instructions. The main thread therefore hands
//! such a call to a worker thread, and runs the handlers while it waits. If one raises an exception, the call is
//! cancelled and its worker retired. Not everything can be cancelled, so the exception is raised whether or not the call
//! ends. Other threads make their calls themselves.
//!
//! The exception then unwinds through `with` blocks, which close files on the server that has just failed to answer.
//! While it is being handled, calls wait only for [`UNWIND_TIMEOUT`], so that one Ctrl-C is enough.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};
use std::{io, mem, process, thread};

use nexus_kernel::util::interrupt::Requests;
use nexus_kernel::util::progress::Operation;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

/// How often the main thread runs the signal handlers while it waits.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a cancelled call gets to end, and to release the volume or file that it uses.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a call may take while the exception that interrupted an earlier one is being handled.
const UNWIND_TIMEOUT: Duration = Duration::from_secs(1);
/// The attribute that marks such an exception.
const MARK: &str = "_interrupted_nexus_call";

type Job = Box<dyn FnOnce() + Send>;

thread_local! {
    /// Empty during a call, so a signal handler that makes one gets a worker of its own.
    static IDLE: Cell<Option<Worker>> = const { Cell::new(None) };
}

/// A thread that runs one job at a time, and ends when this is dropped.
struct Worker {
    jobs: Sender<Job>,
    /// Cancels waits for servers, stores and zones.
    requests: Arc<Requests>,
    /// The process that has the thread.
    pid: u32,
}

impl Worker {
    fn start() -> io::Result<Worker> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let requests = Arc::<Requests>::default();
        let own_requests = requests.clone();
        thread::Builder::new().name("nexusfs-call".to_owned()).spawn(move || {
            let _entered = own_requests.enter(1, 0);
            queue.into_iter().for_each(|job| job());
        })?;
        Ok(Worker { jobs, requests, pid: process::id() })
    }

    fn take() -> io::Result<Worker> {
        match IDLE.take() {
            Some(worker) if worker.pid == process::id() => Ok(worker),
            inherited => {
                // Its channel may have been locked at the time of the fork.
                mem::forget(inherited);
                Worker::start()
            }
        }
    }
}

/// Runs `work` without the GIL. Fails if a signal handler raises an exception first.
pub(crate) fn run_interruptibly<T: Send + 'static>(
    py: Python<'_>,
    work: impl FnOnce() -> T + Send + 'static,
) -> PyResult<T> {
    if rustix::thread::gettid() != rustix::process::getpid() {
        return Ok(py.detach(work));
    }
    let worker = Worker::take()?;
    let operation = Arc::<Operation>::default();
    let (sender, mut result) = mpsc::sync_channel(1);
    let own_operation = operation.clone();
    // A failure of either send shows at the other end of `result`.
    let _ = worker.jobs.send(Box::new(move || drop(sender.send(own_operation.run(work)))));

    let start = Instant::now();
    let interruption = loop {
        match receive(py, &mut result, POLL_INTERVAL) {
            Ok(value) => {
                IDLE.set(Some(worker));
                return Ok(value);
            }
            Err(RecvTimeoutError::Disconnected) => return Err(PyRuntimeError::new_err("a call of Nexus has panicked")),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if let Err(exception) = py.check_signals() {
            break exception;
        }
        if start.elapsed() >= UNWIND_TIMEOUT
            && let Some(exception) = interruption_being_handled(py)
        {
            break exception;
        }
    };
    operation.cancel();
    worker.requests.end();
    // Dropping a late result closes a file or a volume, which may block.
    let (ended, mut has_ended) = mpsc::sync_channel(1);
    let _ = worker.jobs.send(Box::new(move || {
        drop(result);
        let _ = ended.send(());
    }));
    let _ = receive(py, &mut has_ended, CANCEL_TIMEOUT);
    let _ = interruption.value(py).setattr(MARK, true);
    Err(interruption)
}

fn receive<T: Send>(py: Python<'_>, from: &mut Receiver<T>, timeout: Duration) -> Result<T, RecvTimeoutError> {
    py.detach(move || from.recv_timeout(timeout))
}

fn interruption_being_handled(py: Python<'_>) -> Option<PyErr> {
    let handled = py.import("sys").and_then(|sys| sys.call_method0("exc_info")?.get_item(1)).ok()?;
    handled.hasattr(MARK).ok()?.then(|| PyErr::from_value(handled))
}
