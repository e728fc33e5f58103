//! What a request can reach through its [`Context`]: the sender's runs, their histories and the services.

use nexus_control::{RawPath, RunKind, RunStatus};
use nexus_errors::CodedResult;
use nexus_services::api::{self, Response};

use super::history::RunHistory;
use super::in_volume::VolumeHistory;
use super::tracked::TrackedHistory;
use super::{Context, is_own};

impl Context<'_> {
    pub(super) fn history<'a>(&'a self, run: &'a RunStatus) -> Box<dyn RunHistory + 'a> {
        if run.tracked {
            Box::new(TrackedHistory { context: self, run })
        } else {
            Box::new(VolumeHistory { context: self, run })
        }
    }

    pub(super) fn ask(&self, request: api::Request) -> CodedResult<Response> {
        Ok(self.served.volume.service_manager().handle(self.caller, &request, self.mounts)?)
    }

    pub(super) fn run(&self, number: u64) -> CodedResult<RunStatus> {
        self.runs.own(self.served.volume.service_manager(), self.caller, number)
    }

    /// The runs that the sender may know of, oldest first.
    pub(super) fn all_runs(&self) -> Vec<RunStatus> {
        let mut all = self.runs.ledger.all();
        all.retain(|run| is_own(self.served.volume.service_manager(), self.caller, run));
        all
    }

    pub(super) fn is_of_server(&self) -> bool {
        self.served.paths_from_root && !self.runs.is_private()
    }

    /// The runs and merges whose directories contain one, oldest first. A server's client gets its runs anywhere.
    pub(super) fn runs_in(&self, RawPath(dir): &RawPath) -> Vec<RunStatus> {
        let mut all = self.all_runs();
        if self.is_of_server() {
            all.retain(|run| run.from_root && run.lineage.first() == self.caller.principal.as_ref());
        } else {
            all.retain(|run| run.kind != RunKind::Undo && !run.from_root);
            all.retain(|run| run.directory.0.is_absolute() && dir.starts_with(&run.directory.0));
        }
        all
    }

    pub(super) fn log_end(&self) -> CodedResult<u64> {
        Ok(if let Response::Events(page) = self.ask(api::Request::LogEnd)? { page.next } else { 0 })
    }
}
