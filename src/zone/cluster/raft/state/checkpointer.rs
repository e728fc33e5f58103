//! [`Checkpointer`]: the task that flushes a replica's memtables. It uses a thread only while it writes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::replica::Replica;

/// How often a replica with unflushed changes is examined, and a failed flush is retried.
const INTERVAL: Duration = Duration::from_millis(500);

/// The replica, until the task is stopped. It is locked during a flush.
type Slot = Arc<Mutex<Option<Arc<Replica>>>>;

pub(crate) struct Checkpointer {
    slot: Slot,
    task: JoinHandle<()>,
}

impl Checkpointer {
    /// Starts the task. It writes a checkpoint once the replica has not changed for `idle`.
    pub(crate) fn start(replica: &Arc<Replica>, idle: Duration, runtime: &Handle) -> Checkpointer {
        let slot = Arc::new(Mutex::new(Some(replica.clone())));
        let task_slot = slot.clone();
        let changed = replica.unflushed().clone();
        let memory = replica.memory().clone();
        let task = runtime.spawn(async move {
            loop {
                changed.notified().await;
                let share = memory.share();
                let mut progress = Progress { applied: 0, changed_at: Instant::now(), is_flushed: false };
                while !progress.is_flushed {
                    tokio::time::sleep(INTERVAL).await;
                    let slot = task_slot.clone();
                    let limit_bytes = share.bytes();
                    let step = move || Some(progress.flush_if_due(slot.lock().as_deref()?, idle, limit_bytes));
                    let Ok(Some(next)) = tokio::task::spawn_blocking(step).await else { return };
                    progress = next;
                }
            }
        });
        Checkpointer { slot, task }
    }

    /// Ends the task, and waits for a flush in progress.
    pub(crate) fn stop(&self) {
        self.task.abort();
        *self.slot.lock() = None;
    }
}

/// What the task has last seen of its replica.
#[derive(Clone, Copy)]
struct Progress {
    applied: u64,
    changed_at: Instant,
    is_flushed: bool,
}

impl Progress {
    fn flush_if_due(self, replica: &Replica, idle: Duration, limit_bytes: u64) -> Progress {
        let applied = replica.applied();
        let changed_at = if applied == self.applied { self.changed_at } else { Instant::now() };
        let active_bytes = replica.state().view.read_recursive().active.bytes();
        let is_due = changed_at.elapsed() >= idle || active_bytes > limit_bytes;
        let flushed = if is_due { replica.checkpoint() } else { replica.flush() };
        if let Err(error) = flushed {
            tracing::warn!("cannot flush a zone's changes to its metastore; they stay in memory: {error}");
        }
        Progress { applied, changed_at, is_flushed: replica.is_flushed() }
    }
}
