//! Sends the control requests of one page or action.

use std::sync::{Arc, Weak};

use base64::prelude::{BASE64_STANDARD, Engine};
use nexus_services::Caller;
use nexus_services::api::{self, Level, Response, UndoInfo};

use super::Backend;
use crate::history::History;
use nexus_control::{
    ChangeReport, DiffDetail, MergeSide, NameRef, Parts, PathSelection, QuotaRequest, QuotaStatus, Reply, Request,
    SnapshotReply, SnapshotRequest, Status,
};

pub const STOPPING: &str = "the daemon is stopping";
pub const UNEXPECTED: &str = "unexpected reply from the daemon";

/// A caller who has just been authenticated.
pub struct Client {
    backend: Weak<dyn Backend>,
    /// It comes from the counters in [`Status`], so it is shown only together with that.
    pub history: Arc<History>,
    pub caller: Caller,
    pub read_only: bool,
}

impl Client {
    pub fn new(backend: Weak<dyn Backend>, history: Arc<History>, caller: Caller, read_only: bool) -> Client {
        Client { backend, history, caller, read_only }
    }

    /// Pages use this to avoid requests that would be refused, each of which would be logged as a denial.
    pub fn is_operator(&self) -> bool {
        self.caller.level >= Level::Operator
    }

    pub fn principal(&self) -> &str {
        self.caller.principal.as_deref().unwrap_or("owner")
    }

    fn stream(&self, request: Request, parts: &mut Parts<'_>) -> Result<Reply, String> {
        self.backend.upgrade().ok_or(STOPPING)?.answer(&self.caller, request, parts)
    }

    fn ask(&self, request: Request) -> Result<Reply, String> {
        self.stream(request, &mut |_| Err("the result is too large for a page: use the command line".to_owned()))
    }

    pub fn status(&self) -> Result<Status, String> {
        let Reply::Status(status) = self.ask(Request::Status)? else { return Err(UNEXPECTED.into()) };
        Ok(*status)
    }

    pub fn quotas(&self) -> Result<Vec<QuotaStatus>, String> {
        let request = Request::Quota { ask: QuotaRequest::List { dir: None } };
        let Reply::Quotas { quotas } = self.ask(request)? else { return Err(UNEXPECTED.into()) };
        Ok(quotas)
    }

    pub fn services(&self, ask: api::Request) -> Result<Response, String> {
        let Reply::Services { answer } = self.ask(Request::Services { ask })? else { return Err(UNEXPECTED.into()) };
        Ok(answer)
    }

    pub fn snapshots(&self, ask: SnapshotRequest) -> Result<SnapshotReply, String> {
        let Reply::Snapshots { answer } = self.ask(Request::Snapshots { ask })? else { return Err(UNEXPECTED.into()) };
        Ok(answer)
    }

    /// A request loads the service that it needs, which looking at a page must not do.
    pub fn is_loaded(&self, service: &str) -> Result<bool, String> {
        Ok(self.backend.upgrade().ok_or(STOPPING)?.is_loaded(service))
    }

    pub fn undo(&self, agent: &str, last: bool, dry_run: bool) -> Result<UndoInfo, String> {
        if !self.is_loaded("agents")? {
            return Err("the service agents is not loaded".to_owned());
        }
        match self.services(api::Request::Undo { agent: agent.to_owned(), last, dry_run })? {
            Response::Undone(undone) => Ok(undone),
            _ => Err(UNEXPECTED.into()),
        }
    }

    pub fn merge(&self, name: &str, prefer: Option<MergeSide>, dry_run: bool) -> Result<ChangeReport, String> {
        let (name, selection) = (name.to_owned(), PathSelection::default());
        self.report(SnapshotRequest::Merge { name, selection, prefer, dry_run, again: false })
    }

    /// The paths that have changed since a snapshot, or in a branch.
    pub fn changes(&self, from: NameRef) -> Result<ChangeReport, String> {
        self.report(diff(from, DiffDetail::Names))
    }

    /// The patch of those changes. It is abandoned once it is longer than `max_bytes`.
    pub fn patch(&self, from: NameRef, max_bytes: usize) -> Result<Vec<u8>, String> {
        let mut patch = Vec::new();
        let result = self.stream(Request::Snapshots { ask: diff(from, DiffDetail::Patch) }, &mut |part| {
            if let Reply::Snapshots { answer: SnapshotReply::Patch(part) } = part {
                BASE64_STANDARD.decode_vec(part, &mut patch).map_err(|_| UNEXPECTED)?;
            }
            // Only an error ends a stream early.
            if patch.len() > max_bytes { Err(String::new()) } else { Ok(()) }
        });
        if patch.len() > max_bytes { Ok(patch) } else { result.map(|_| patch) }
    }

    fn report(&self, ask: SnapshotRequest) -> Result<ChangeReport, String> {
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
