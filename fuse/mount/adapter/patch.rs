//! Makes the mounts of a zone or branch show the result of a merge or restore.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::handler::HeldEvents;
use super::view::NAME_TTL;
use super::{FuseHandler, Outdated, PatchChanges};
use nexus_server::gate;

/// Invalidations per request to the helper process.
const BATCH: usize = 2048;
/// How long a patch waits for the next batch. A batch takes this long only behind a stalled request, and the rest still
/// follow afterwards.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before names and listings are invalidated again. Linux stores a reply on its caller's thread, which can
/// happen after the first invalidation even though the reply was sent before the patch.
///
/// Files' attributes must not be invalidated again. Linux discards a reply that crosses an invalidation, so a read that
/// has asked for the new size would end at the old one.
const REPEAT_DELAY: Duration = Duration::from_millis(100);

/// Receives a message for each batch of invalidations, and is disconnected after the last.
pub(super) type Progress = mpsc::Receiver<()>;

/// Runs `commit`, which applies a patch to a local zone or a branch and reports its changes on this thread. Returns once
/// Linux has dropped what the connections of `handlers` had cached of them.
pub(crate) fn apply_local<T>(handlers: &[Arc<FuseHandler>], commit: impl FnOnce() -> T) -> T {
    let _held: Vec<_> = handlers.iter().map(HeldEvents::new).collect();
    handlers.iter().for_each(|handler| handler.begin_patch());
    let result = commit();
    let start = |handler: &Arc<FuseHandler>| {
        let (changes, handler) = (handler.end_patch(), handler.clone());
        in_background(move |progress| refresh(&handler, &changes, progress))
    };
    handlers.iter().map(start).collect::<Vec<_>>().iter().for_each(wait);
    result
}

/// Runs `commit`, which applies a patch to a replicated zone. That starts invalidations on every member; this waits for
/// those of `handlers`, and for the expiry of the names that Linux cannot be made to drop.
pub(crate) fn apply_replicated<T>(handlers: &[Arc<FuseHandler>], commit: impl FnOnce() -> T) -> T {
    let result = commit();
    std::thread::sleep(2 * NAME_TTL);
    handlers.iter().filter_map(|handler| handler.finish_replicated_patch()).for_each(|progress| wait(&progress));
    result
}

/// Starts dropping the cached content of files. If that cannot start, no progress is reported.
pub(super) fn drop_pages(handler: Arc<FuseHandler>, pages: Vec<Outdated>) -> Progress {
    in_background(move |progress| {
        let Some(helper) = handler.start_helper() else { return };
        for batch in pages.chunks(BATCH) {
            helper.all(batch);
            let _ = progress.send(());
        }
    })
}

fn refresh(handler: &FuseHandler, changes: &PatchChanges, progress: mpsc::Sender<()>) {
    let helper = std::cell::LazyCell::new(|| handler.start_helper());
    let send = |batch: &[Outdated]| helper.iter().for_each(|helper| helper.all(batch));
    for batch in handler.outdated_by(changes).chunks(BATCH) {
        send(batch);
        let _ = progress.send(());
    }
    let reattach = || {
        for batch in handler.detached_by(changes).chunks(BATCH) {
            helper.iter().for_each(|helper| helper.look_up(batch));
        }
    };
    reattach();
    drop(progress);
    std::thread::sleep(REPEAT_DELAY);
    handler.outdated_names(changes, true).chunks(BATCH).for_each(send);
    // A program may have entered a directory after its name was put into a batch.
    reattach();
}

fn in_background(invalidate: impl FnOnce(mpsc::Sender<()>) + Send + 'static) -> Progress {
    let (sender, progress) = mpsc::channel();
    // Only another node's patch can come during a restart, and the next daemon invalidates the zones anyway.
    let entered = gate::try_enter();
    let run = move || {
        if let Some(_no_restart) = entered.or_else(gate::enter) {
            invalidate(sender);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("patch-notices".into()).spawn(run) {
        tracing::error!("cannot start a thread, so a mount may show old files until it is mounted again: {error}");
    }
    progress
}

/// Waits for the last batch, unless one stalls.
pub(super) fn wait(progress: &Progress) {
    let end = std::iter::repeat_with(|| progress.recv_timeout(STALL_TIMEOUT)).find_map(Result::err);
    if end == Some(mpsc::RecvTimeoutError::Timeout) {
        tracing::warn!("a stalled request keeps one of the mounts from dropping its outdated caches");
    }
}
