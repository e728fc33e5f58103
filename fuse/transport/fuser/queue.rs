//! Hands requests from fuser's reader thread to an elastic worker pool.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use crate::handler::Handler;
use crate::pool::{MIN_IDLE_THREADS, Queue, ThreadGroup, WorkerPool};

/// The reader thread pauses while the queued requests hold this many bytes, which leaves further requests in Linux.
/// Linux bounds the number of requests: one per blocked caller, plus `max_background`.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// Calls the handler and sends the reply.
type Task = Box<dyn FnOnce(&dyn Handler) + Send>;

/// A request that waits for a worker.
struct Job {
    unique: u64,
    /// Size of the names and data that were copied out of fuser's buffer.
    bytes: usize,
    run: Task,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    queued_bytes: usize,
    is_closed: bool,
}

/// A FIFO queue of requests, with the workers that serve it.
pub(crate) struct JobQueue {
    handler: Arc<dyn Handler>,
    thread_group: Arc<ThreadGroup>,
    pool: WorkerPool,
    state: Mutex<State>,
    pushed: Condvar,
    popped: Condvar,
}

impl Queue for JobQueue {
    fn pool(&self) -> &WorkerPool {
        &self.pool
    }

    fn add_worker(self: &Arc<Self>) -> io::Result<()> {
        self.spawn_worker(true)
    }
}

impl JobQueue {
    /// Creates a queue that has no workers yet.
    pub(super) fn new(handler: Arc<dyn Handler>, thread_group: Arc<ThreadGroup>, max_threads: usize) -> Arc<JobQueue> {
        Arc::new(JobQueue {
            handler,
            thread_group,
            pool: WorkerPool::new(max_threads, 1),
            state: Mutex::default(),
            pushed: Condvar::new(),
            popped: Condvar::new(),
        })
    }

    /// Starts the permanent workers.
    pub(super) fn start(self: &Arc<Self>, threads: usize) -> io::Result<()> {
        (0..threads.max(1)).try_for_each(|_| self.spawn_worker(false))
    }

    /// The handler that the workers call.
    pub(super) fn handler(&self) -> &dyn Handler {
        &*self.handler
    }

    /// Queues the request `unique`, whose closure holds `bytes` of names and data.
    pub(super) fn push(&self, unique: u64, bytes: usize, run: impl FnOnce(&dyn Handler) + Send + 'static) {
        let mut state = self.state.lock();
        while state.queued_bytes >= MAX_QUEUED_BYTES {
            self.popped.wait(&mut state);
        }
        state.queued_bytes += bytes;
        state.jobs.push_back(Job { unique, bytes, run: Box::new(run) });
        drop(state);
        self.pushed.notify_one();
    }

    /// Whether the request `unique` is still waiting for a worker.
    pub(super) fn contains(&self, unique: u64) -> bool {
        self.state.lock().jobs.iter().any(|job| job.unique == unique)
    }

    /// Makes the workers exit once they have drained the queue.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.pushed.notify_all();
    }

    /// Starts a worker if the pool has a free slot. A `temporary` worker exits when it is no longer needed.
    fn spawn_worker(self: &Arc<Self>, temporary: bool) -> io::Result<()> {
        if self.pool.join().is_none() {
            return Ok(());
        }
        let queue = Arc::clone(self);
        let started = self.thread_group.spawn("fuse-worker".to_owned(), move || {
            queue.serve(temporary);
            Ok(())
        });
        started.inspect_err(|_| self.pool.leave())
    }

    fn serve(self: &Arc<Self>, temporary: bool) {
        while let Some(job) = self.pop() {
            let work = self.begin(job.bytes);
            (job.run)(&*self.handler);
            self.pool.end(work);
            if temporary && self.pool.leave_if_idle(MIN_IDLE_THREADS, Instant::now()) {
                return;
            }
        }
        self.pool.leave();
    }

    /// Waits for the next job. Returns `None` once the queue is closed and empty.
    fn pop(&self) -> Option<Job> {
        let mut state = self.state.lock();
        while state.jobs.is_empty() && !state.is_closed {
            self.pushed.wait(&mut state);
        }
        let job = state.jobs.pop_front()?;
        state.queued_bytes -= job.bytes;
        self.popped.notify_one();
        Some(job)
    }
}
