//! [`Tasks`]: the background tasks of one zone.

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The tasks that run until a zone is closed, and the node's runtime on which they run.
pub(super) struct Tasks {
    runtime: Handle,
    running: Mutex<Vec<JoinHandle<()>>>,
}

impl Tasks {
    pub(super) fn new(runtime: Handle) -> Tasks {
        Tasks { runtime, running: Mutex::default() }
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Starts tasks in order. They are boxed, because tokio compiles its task code again for each type of future.
    pub(super) fn spawn_all(&self, tasks: Vec<BoxFuture<'static, ()>>) {
        let mut running = self.running.lock();
        for task in tasks {
            running.push(self.runtime.spawn(task));
        }
    }

    pub(super) fn abort_all(&self) {
        for task in self.running.lock().drain(..) {
            task.abort();
        }
    }
}
