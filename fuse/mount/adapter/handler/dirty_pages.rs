//! Has Linux send all pages that programs have changed: through shared mappings, or with `-o writeback`.
//!
//! A connection that sees every open knows which files can have such pages, and invalidates them, which waits for their
//! WRITE requests. A plain mount does not know. There the helper process calls syncfs(2), which only starts the requests,
//! and the daemon then waits until Linux counts no unanswered request, or else until no more of them arrive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nexus_errors::{CodedError, ErrorCode};
use nexus_fuse_transport::abi::ROOT_ID;
use nexus_kernel::model::MAX_FILE_BYTES;
use nexus_kernel::{RequestContext, ZoneIndex};

use super::FuseHandler;

/// How long one step of a write-back may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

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

/// Returns once Linux has sent the changed pages of a zone's files, or of all files. The result says whether there
/// could be any. Do not call it while handling a request.
pub(crate) fn write_back_pages(handler: &Arc<FuseHandler>, zone: Option<ZoneIndex>) -> Result<bool, WriteBackError> {
    let writers = cached_writers(handler, zone);
    let has_unseen_writers = handler.kind.skips_open() && zone.is_none_or(|zone| zone == handler.view.root.zone());
    if handler.has_ended() || writers.is_empty() && !has_unseen_writers {
        return Ok(false);
    }
    let (progress, steps) = mpsc::channel();
    let handler = handler.clone();
    let run = move || {
        let Some(sender) = handler.dirty_pages.sender() else { return };
        if has_unseen_writers && handler.dirty_pages.sync(&*sender) {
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
    let mut open = handler.open_files.all();
    let buffers_writes = handler.options.writeback || handler.options.is_remote;
    open.retain(|(_, open)| open.flags.write && (open.flags.read || buffers_writes));
    open.retain(|(_, open)| zone.is_none_or(|zone| zone == open.file.zone()));
    open.iter().map(|(_, open)| handler.view.fuse_id(open.file)).collect()
}

/// Whether programs open the files of a zone without a request.
pub(crate) fn has_unseen_opens(handler: &FuseHandler, zone: ZoneIndex) -> bool {
    handler.kind.skips_open() && zone == handler.view.root.zone()
}

/// The files of a zone that are open for writing.
pub(crate) fn written_files(handler: &FuseHandler, zone: ZoneIndex) -> Vec<nexus_kernel::FileId> {
    handler.open_files.written_in(zone)
}
