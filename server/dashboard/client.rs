//! Sends the control requests of one page or action.

use std::sync::{Arc, Weak};

use base64::prelude::{BASE64_STANDARD, Engine};
use nexus_control::calls::Call;
use nexus_control::{
    ChangeReport, DiffDetail, MergeSide, NameRef, Parts, PathSelection, QuotaRequest, QuotaStatus, Reply, Request,
    SnapshotReply, SnapshotRequest, Status,
};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_services::Caller;
use nexus_services::api::{self, Level, Response, UndoInfo};

use super::Backend;
use crate::history::History;

pub(crate) const STOPPING: &str = "the daemon is stopping";

pub(crate) fn unexpected() -> CodedError {
    error!(Protocol, "unexpected reply from the daemon")
}

/// A caller who has just been authenticated.
pub(crate) struct Client {
    backend: Weak<dyn Backend>,
    /// It comes from the counters in [`Status`], so it is shown only together with that.
    pub history: Arc<History>,
    pub caller: Caller,
    pub read_only: bool,
}

impl Client {
    pub(crate) fn new(backend: Weak<dyn Backend>, history: Arc<History>, caller: Caller, read_only: bool) -> Client {
        Client { backend, history, caller, read_only }
    }

    /// Pages use this to avoid requests that would be refused, each of which would be logged as a denial.
    pub(crate) fn is_operator(&self) -> bool {
        self.caller.level >= Level::Operator
    }

    pub(crate) fn principal(&self) -> &str {
        self.caller.principal.as_deref().unwrap_or("owner")
    }

    fn backend(&self) -> CodedResult<Arc<dyn Backend>> {
        self.backend.upgrade().ok_or_else(|| error!(Unavailable, "{STOPPING}"))
    }

    fn stream(&self, request: Request, parts: &mut Parts<'_>) -> CodedResult<Reply> {
        self.backend()?.answer(&self.caller, request, parts)
    }

    fn ask(&self, request: Request) -> CodedResult<Reply> {
        self.stream(request, &mut |_| {
            Err(error!(LimitExceeded, "the result is too large for a page").hint("use the command line"))
        })
    }

    pub(crate) fn call<T>(&self, call: Call<T>) -> CodedResult<T> {
        (call.read)(self.ask(call.request)?)
    }

    pub(crate) fn status(&self) -> CodedResult<Status> {
        let Reply::Status(status) = self.ask(Request::Status)? else { return Err(unexpected()) };
        Ok(*status)
    }

    pub(crate) fn quotas(&self) -> CodedResult<Vec<QuotaStatus>> {
        let request = Request::Quota { ask: QuotaRequest::List { dir: None } };
        let Reply::Quotas { quotas } = self.ask(request)? else { return Err(unexpected()) };
        Ok(quotas)
    }

    pub(crate) fn services(&self, ask: api::Request) -> CodedResult<Response> {
        let Reply::Services { answer } = self.ask(Request::Services { ask })? else { return Err(unexpected()) };
        Ok(answer)
    }

    pub(crate) fn snapshots(&self, ask: SnapshotRequest) -> CodedResult<SnapshotReply> {
        let Reply::Snapshots { answer } = self.ask(Request::Snapshots { ask })? else { return Err(unexpected()) };
        Ok(answer)
    }

    /// A request loads the service that it needs, which looking at a page must not do.
    pub(crate) fn is_loaded(&self, service: &str) -> CodedResult<bool> {
        Ok(self.backend()?.is_loaded(service))
    }

    pub(crate) fn undo(&self, agent: &str, last: bool, dry_run: bool) -> CodedResult<UndoInfo> {
        if !self.is_loaded("agents")? {
            return Err(error!(InvalidState, "the service agents is not loaded"));
        }
        match self.services(api::Request::Undo { agent: agent.to_owned(), last, dry_run })? {
            Response::Undone(undone) => Ok(undone),
            _ => Err(unexpected()),
        }
    }

    pub(crate) fn merge(&self, name: &str, prefer: Option<MergeSide>, dry_run: bool) -> CodedResult<ChangeReport> {
        let (name, selection) = (name.to_owned(), PathSelection::default());
        self.report(SnapshotRequest::Merge { name, selection, prefer, dry_run, again: false })
    }

    /// The paths that have changed since a snapshot, or in a branch.
    pub(crate) fn changes(&self, from: NameRef) -> CodedResult<ChangeReport> {
        self.report(diff(from, DiffDetail::Names))
    }

    /// The patch of those changes. It is abandoned once it is longer than `max_bytes`.
    pub(crate) fn patch(&self, from: NameRef, max_bytes: usize) -> CodedResult<Vec<u8>> {
        Ok(self.patch_and_report(diff(from, DiffDetail::Patch).into(), max_bytes)?.0)
    }

    /// The result of a request for a patch, which is abandoned once it is longer than `max_bytes`.
    pub(crate) fn patch_and_report(&self, request: Request, max_bytes: usize) -> CodedResult<(Vec<u8>, ChangeReport)> {
        let mut patch = Vec::new();
        let mut report = ChangeReport::default();
        let result = self.stream(request, &mut |part| {
            match part {
                Reply::Snapshots { answer: SnapshotReply::Patch(part) } => {
                    BASE64_STANDARD.decode_vec(part, &mut patch).map_err(|_| unexpected())?;
                }
                Reply::Snapshots { answer: SnapshotReply::Report(part) } => report.extend(part),
                _ => {}
            }
            // Only an error ends a stream early.
            if patch.len() > max_bytes { Err(error!(LimitExceeded, "the patch is too long")) } else { Ok(()) }
        });
        if patch.len() > max_bytes { Ok((patch, report)) } else { result.map(|_| (patch, report)) }
    }

    fn report(&self, ask: SnapshotRequest) -> CodedResult<ChangeReport> {
        let mut report = ChangeReport::default();
        self.stream(Request::Snapshots { ask }, &mut |part| {
            if let Reply::Snapshots { answer: SnapshotReply::Report(part) } = part {
                report.extend(part);
            }
            Ok(())
        })?;
        Ok(report)
    }
}

fn diff(from: NameRef, detail: DiffDetail) -> SnapshotRequest {
    SnapshotRequest::Diff { from, to: None, selection: PathSelection::default(), detail }
}
