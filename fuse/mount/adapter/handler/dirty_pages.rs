//! Has Linux send all pages that programs have changed: through shared mappings, or with `-o writeback`.
//!
//! A connection that sees every open knows which files can have such pages, and invalidates them, which waits for their
//! WRITE requests. A plain mount does not know. There the helper process calls syncfs(2), which only starts the requests,
//! and the daemon then waits until Linux counts no unanswered request, or else until no more of them arrive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use nexus_errors::{CodedError, ErrorCode};
use nexus_fuse_transport::abi::ROOT_ID;
use nexus_kernel::model::MAX_FILE_BYTES;
use nexus_kernel::{RequestContext, ZoneIndex};

use super::FuseHandler;
use crate::adapter::WritebackSender;
use crate::adapter::coherence::{Call, InFlight};

/// How long one step of a write-back may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the requests of syncfs(2) may keep arriving. After that, the files are written back one by one.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// After this many round trips without a new WRITE, all have arrived. One is not enough: a worker may have read a
/// request and not have begun it yet.
const QUIET_ROUNDS: u32 = 3;
/// If there may be a WRITE, the pause must also last this long. On a busy machine, the worker that has got it can be
/// without a processor for many round trips.
const QUIET_TIME: Duration = Duration::from_millis(100);
/// How often Linux's count of unanswered requests is read during the pause.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Why Linux may still have changed pages.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteBackError {
    #[error("timed out while Linux wrote back mapped files and cached writes: see `nexus-fuse status`")]
    TimedOut,
    #[error("cannot start a thread to write back mapped files: {0}")]
    NoThread(std::io::Error),
}

impl From<WriteBackError> for CodedError {
    fn from(error: WriteBackError) -> CodedError {
        let code = if matches!(error, WriteBackError::TimedOut) { ErrorCode::TimedOut } else { ErrorCode::Io };
        CodedError::new(code, error)
    }
}

/// The WRITE requests that come from the page cache, and not from a program's call.
#[derive(Default)]
pub(super) struct PageWrites {
    begun: AtomicU64,
    in_flight: InFlight,
}

impl PageWrites {
    pub fn begin(&self) -> Call<'_> {
        let call = self.in_flight.begin();
        self.begun.fetch_add(1, Ordering::SeqCst);
        call
    }
}

/// Returns once Linux has sent the changed pages of a zone's files, or of all files. The result says whether there
/// could be any. Do not call it while handling a request.
pub(crate) fn write_back_pages(handler: &Arc<FuseHandler>, zone: Option<ZoneIndex>) -> Result<bool, WriteBackError> {
    let writers = cached_writers(handler, zone);
    let has_unseen_writers = handler.skips_open && zone.is_none_or(|zone| zone == handler.view.root.zone());
    if handler.has_ended() || writers.is_empty() && !has_unseen_writers {
        return Ok(false);
    }
    let (progress, steps) = mpsc::channel();
    let handler = handler.clone();
    let run = move || {
        let Some(sender) = handler.writeback.sender() else { return };
        let begun = handler.page_writes.begun.load(Ordering::SeqCst);
        if has_unseen_writers && sender.start_sync() && await_page_writes(&handler, &*sender, begun) {
            return;
        }
        // A plain mount gets here if it has no path any more, or if there is no helper process.
        let nodes = if has_unseen_writers { handler.lookups.all().into_iter().collect() } else { writers };
        for node in nodes.into_iter().filter(|node| *node != ROOT_ID) {
            sender.write_back(node, 0..MAX_FILE_BYTES);
            if handler.options.is_remote {
                // This waits until the server has the file's writes. Their errors are for the program to see.
                let _ = handler.fs.getattr(&RequestContext::ROOT, handler.view.node(node), None);
            }
            let _ = progress.send(());
        }
    };
    std::thread::Builder::new().name("fuse-writeback".into()).spawn(run).map_err(WriteBackError::NoThread)?;
    match std::iter::repeat_with(|| steps.recv_timeout(STEP_TIMEOUT)).find_map(Result::err) {
        Some(RecvTimeoutError::Timeout) => Err(WriteBackError::TimedOut),
        _ => Ok(true),
    }
}

/// The nodes that are open in a way that can leave changed pages. A mapping keeps its file open.
fn cached_writers(handler: &FuseHandler, zone: Option<ZoneIndex>) -> BTreeSet<u64> {
    let mut open = handler.handles.all();
    let buffers_writes = handler.options.writeback || handler.options.is_remote;
    open.retain(|(_, open)| open.flags.write && (open.flags.read || buffers_writes));
    open.retain(|(_, open)| zone.is_none_or(|zone| zone == open.file.zone()));
    open.iter().map(|(_, open)| handler.view.fuse_id(open.file)).collect()
}

/// Whether programs open the files of a zone without a request.
pub(crate) fn has_unseen_opens(handler: &FuseHandler, zone: ZoneIndex) -> bool {
    handler.skips_open && zone == handler.view.root.zone()
}

/// The files of a zone that are open for writing.
pub(crate) fn written_files(handler: &FuseHandler, zone: ZoneIndex) -> Vec<nexus_kernel::FileId> {
    let all = handler.handles.all().into_iter().map(|(_, open)| open);
    all.filter(|open| open.flags.write && open.file.zone() == zone).map(|open| open.file).collect()
}

/// Waits for the WRITE requests that syncfs(2) has started. They are done for certain once the mount has no unanswered
/// request at all. On a mount that is never idle, a pause has to do: Linux holds most of them back until earlier ones are
/// answered, so they arrive without one until the last. Returns `false` if there is no such pause in time.
fn await_page_writes(handler: &FuseHandler, sender: &dyn WritebackSender, begun_earlier: u64) -> bool {
    let PageWrites { begun, in_flight } = &handler.page_writes;
    let end = Instant::now() + SYNC_TIMEOUT;
    let mut quiet_rounds = 0;
    while quiet_rounds < QUIET_ROUNDS {
        let before = begun.load(Ordering::SeqCst);
        if Instant::now() >= end || !in_flight.await_earlier(end) {
            return false;
        }
        let pause_end = Instant::now() + QUIET_TIME / QUIET_ROUNDS;
        while Instant::now() < pause_end {
            match sender.unanswered_requests() {
                Some(0) => return true,
                None if before == begun_earlier => break,
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
        sender.round_trip();
        quiet_rounds = if begun.load(Ordering::SeqCst) == before { quiet_rounds + 1 } else { 0 };
    }
    true
}
