//! Runs a request that may take long, tells its client how far it is, and cancels it if the client goes away.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nexus_errors::{CodedError, CodedResult, Context};
use nexus_kernel::util::progress::Operation;

use super::{Parts, Reply, Request, RunRequest, ZoneRequest};

/// How often the client gets the progress, and is checked for.
const INTERVAL: Duration = Duration::from_millis(100);

/// The connection that a request came from.
pub(super) trait Recipient {
    /// Sends a part of the result.
    fn send_part(&mut self, part: Reply) -> io::Result<()>;

    /// Sends a line of progress.
    fn send_progress(&mut self, text: String) -> io::Result<()>;

    /// Returns whether the client is known to have closed the connection.
    fn is_gone(&self) -> bool;
}

/// Returns whether a request may compare, change or fetch any number of files.
fn may_take_long(request: &Request) -> bool {
    match request {
        Request::Snapshots { .. } => true,
        Request::Services { .. } => request.name().starts_with("services undo"),
        Request::Runs { ask } => matches!(ask, RunRequest::Timeline { .. }),
        Request::Zone { ask } => {
            matches!(
                ask,
                ZoneRequest::Join { .. }
                    | ZoneRequest::JoinByPath { .. }
                    | ZoneRequest::Witness { .. }
                    | ZoneRequest::Sync { .. }
            )
        }
        _ => false,
    }
}

/// Executes a request. Only a client that `wants_progress` gets lines of progress.
pub(super) fn execute(
    client: &mut dyn Recipient,
    request: Request,
    wants_progress: bool,
    handle: impl FnOnce(Request, &mut Parts<'_>) -> CodedResult<Reply> + Send,
) -> CodedResult<Reply> {
    let cannot_send = |error: io::Error| CodedError::from(error).context("cannot send the result");
    if !may_take_long(&request) {
        return handle(request, &mut |part| client.send_part(part).map_err(cannot_send));
    }
    let operation = &Arc::<Operation>::default();
    let (sender, parts) = mpsc::sync_channel(0);
    let work = move || {
        let mut send = |part| sender.send(part).map_err(|_| cannot_send(io::ErrorKind::BrokenPipe.into()));
        operation.run(|| handle(request, &mut send))
    };
    std::thread::scope(|scope| {
        let worker = std::thread::Builder::new().name("control-request".to_owned()).spawn_scoped(scope, work);
        let worker = worker.context("cannot start a thread")?;
        let mut failure = None;
        while failure.is_none() {
            let sent = match parts.recv_timeout(INTERVAL) {
                Ok(part) => client.send_part(part),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) if client.is_gone() => Err(io::ErrorKind::BrokenPipe.into()),
                Err(RecvTimeoutError::Timeout) => match operation.progress().filter(|_| wants_progress) {
                    Some(progress) => client.send_progress(progress.to_string()),
                    None => Ok(()),
                },
            };
            failure = sent.err();
        }
        operation.cancel();
        drop(parts);
        let result = worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        failure.map_or(result, |error| Err(cannot_send(error)))
    })
}
