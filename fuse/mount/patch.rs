//! Makes the mounts of a zone or branch show the result of a merge or restore.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use nexus_fuse_transport::Notifier;

use super::helper::{Helper, Target};
use crate::adapter::{BlockingInvalidator, FuseHandler, Outdated, PatchChanges};

/// Invalidations per request to the helper.
const BATCH: usize = 2048;
/// How long a patch waits for the next batch. A batch takes this long only behind a stalled request, and the rest still
/// follow afterwards.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before names and attributes are invalidated again. Linux stores a reply on its caller's thread, which can
/// happen after the first invalidation even though the reply was sent before the patch.
const REPEAT_DELAY: Duration = Duration::from_millis(100);

/// A FUSE connection that serves files of the volume.
pub(crate) struct Connection {
    pub(crate) handler: Arc<FuseHandler>,
    pub(super) target: Target,
    pub(super) notifier: Notifier,
}

/// Runs `commit`, which applies a patch to a local zone or a branch and reports its changes on this thread. Returns once
/// Linux has dropped what `connections` had cached of them.
pub(crate) fn apply_patch<T>(connections: Vec<Connection>, commit: impl FnOnce() -> T) -> T {
    connections.iter().for_each(|connection| connection.handler.begin_patch());
    let result = commit();
    let (progress, batches) = mpsc::channel();
    for connection in connections {
        let (changes, progress) = (connection.handler.end_patch(), progress.clone());
        let refresh = move || connection.refresh(&changes, progress);
        if let Err(error) = std::thread::Builder::new().name("patch-notices".into()).spawn(refresh) {
            tracing::error!("cannot start a thread, so a mount may show old files until it is mounted again: {error}");
        }
    }
    drop(progress);
    loop {
        match batches.recv_timeout(STALL_TIMEOUT) {
            Ok(()) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return result,
            Err(mpsc::RecvTimeoutError::Timeout) => {
                tracing::warn!("a stalled request delays the result of a merge or restore in one of the mounts");
                return result;
            }
        }
    }
}

impl Connection {
    /// Invalidates `changes`. Reports each batch to `progress`, and drops that once all are done.
    fn refresh(&self, changes: &PatchChanges, progress: mpsc::Sender<()>) {
        let mut helper = None;
        let mut send = |batch: &[Outdated]| match helper.get_or_insert_with(|| self.start_helper()) {
            Some(helper) => helper.all(batch),
            None => self.notifier.all(batch),
        };
        for batch in self.handler.outdated_by(changes, false).chunks(BATCH) {
            send(batch);
            let _ = progress.send(());
        }
        drop(progress);
        std::thread::sleep(REPEAT_DELAY);
        self.handler.outdated_by(changes, true).chunks(BATCH).for_each(send);
    }

    fn start_helper(&self) -> Option<Helper> {
        let started = Helper::start(&self.target, self.notifier.clone());
        started.inspect_err(|error| tracing::warn!("cannot start the mount helper process: {error}")).ok()
    }
}
