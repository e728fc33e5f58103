//! Holds the changes of clients' runs in branches and snapshots.
//!
//! Such a run has no agent, snapshot or steps. It gets an *unlisted* number in the ledger, which names its held changes. Its
//! `generation` there counts its sessions, each of which has an overlay.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use nexus::Volume;
use nexus_control::{HoldReport, HoldStep, RawPath, RunState, RunStatus};
use nexus_errors::{CodedResult, error};
use nexus_held::{ClientOrigin, HeldStore, Origin};
use nexus_services::{Caller, View};
use parking_lot::Mutex;

use super::ledger::{Ledger, no_such_run, write_json};
use super::{Runs, held, now_sec};

/// How long a number lasts after its run. What the run holds lasts at least as long as its branch too.
const KEEP_SEC: i64 = 7 * 24 * 3600;
/// How long a number waits for its first session.
const START_SEC: i64 = 3600;
/// The most numbers of one sender that wait for it.
const MAX_UNUSED: usize = 1024;
/// The file with the [`HoldReport`] of a run's last session.
const REPORT: &str = "held.json";

/// A client, and the branch or snapshot that it may open.
pub(crate) struct WorkspaceClient<'a> {
    pub runs: &'a Runs,
    pub volume: &'a Arc<Volume>,
    pub caller: &'a Caller,
    pub name: &'a str,
}

/// The files of a session.
pub(crate) struct SessionFiles<'a> {
    pub branch_id: u64,
    /// From the volume's root.
    pub top: &'a Path,
    /// From `top`.
    pub project: &'a Path,
    pub is_read_only: bool,
    /// What the rules of its run do not cover.
    pub warnings: Vec<String>,
}

/// Settles the overlay of a session when it is dropped, which must be while the view is open.
pub(crate) struct SessionEnd {
    overlay: Arc<SessionOverlay>,
    sessions: Sessions,
}

/// The overlay of each run's last session, while that exists.
pub(super) type Sessions = Arc<Mutex<HashMap<u64, Arc<SessionOverlay>>>>;

pub(super) struct SessionOverlay {
    ledger: Arc<Ledger>,
    held: Arc<HeldStore>,
    volume: Arc<Volume>,
    number: u64,
    branch_id: u64,
    warnings: Vec<String>,
    has_ended: Mutex<bool>,
}

impl WorkspaceClient<'_> {
    pub(crate) fn answer(&self, step: HoldStep) -> CodedResult<HoldReport> {
        match step {
            HoldStep::Start => Ok(HoldReport { number: self.start()?, ..HoldReport::default() }),
            HoldStep::Notices(number) => {
                self.own(number)?;
                let mut notices = self.runs.held.take_notices(number);
                if let Some(session) = self.runs.sessions.lock().get(&number) {
                    notices.extend_from_slice(&session.warnings);
                }
                Ok(HoldReport { number, notices, withheld: Vec::new() })
            }
            HoldStep::End(number) => self.end(number),
        }
    }

    fn start(&self) -> CodedResult<u64> {
        let Runs { ledger, held, .. } = self.runs;
        ledger.remove_expired();
        held.remove_expired(|number| !ledger.is_kept(number))?;
        let branches = self.volume.snapshots().branch_ids()?;
        let notes = self.volume.snapshots().notes();
        if let Some((_, id)) = branches.iter().find(|(name, _)| name == self.name)
            && notes.kept_until(*id).is_some()
            && let Some(why) = notes.expiry_warning(*id)
        {
            return Err(error!(PermissionDenied, "{why}"));
        }
        held.remove_where(|origin| {
            let branch = origin.client.as_ref().and_then(|client| client.branch_id);
            !ledger.is_kept(origin.run) && branch.is_some_and(|own| branches.iter().all(|(_, id)| *id != own))
        })?;
        let lineage = self.volume.service_manager().lineage(self.caller)?;
        if ledger.count_unused(&lineage) >= MAX_UNUSED {
            return Err(error!(LimitExceeded, "{MAX_UNUSED} of your runs have failed to start within an hour")
                .hint("try again later"));
        }
        let run = RunStatus {
            state: RunState::Finished,
            lineage,
            branch: Some(self.name.to_owned()),
            expires: now_sec() + START_SEC,
            ..RunStatus::default()
        };
        // After a power cut, another run must not get the number of held changes.
        Ok(ledger.add_unlisted(run, true)?.number)
    }

    fn own(&self, number: u64) -> CodedResult<RunStatus> {
        let lineage = self.volume.service_manager().lineage(self.caller)?;
        match self.runs.ledger.get_unlisted(number) {
            Some(run) if run.lineage == lineage && run.branch.as_deref() == Some(self.name) => Ok(run),
            _ => Err(no_such_run(number)),
        }
    }

    fn end(&self, number: u64) -> CodedResult<HoldReport> {
        self.own(number)?;
        self.end_session(number)?;
        let json = std::fs::read(self.runs.ledger.home(number).join(REPORT))?;
        Ok(serde_json::from_slice(&json).map_err(std::io::Error::from)?)
    }

    /// Settles the overlay of a run's last session, which the server may not have dropped yet.
    fn end_session(&self, number: u64) -> CodedResult<()> {
        let last = self.runs.sessions.lock().get(&number).cloned();
        last.map_or(Ok(()), |overlay| overlay.settle())
    }

    /// Gives the view of a session its overlay.
    pub(crate) fn with_overlay(
        &self,
        view: View,
        number: u64,
        files: SessionFiles<'_>,
    ) -> CodedResult<(View, SessionEnd)> {
        let Runs { ledger, held, sessions, .. } = self.runs;
        let session = self.own(number)?.generation + 1;
        self.end_session(number)?;
        let below_top = |path: &Path| RawPath(files.top.iter().chain(path.strip_prefix("/").unwrap_or(path)).collect());
        let mut holding = view.holding()?;
        for path in &mut holding.masked {
            *path = below_top(&path.0);
        }
        let SessionFiles { branch_id, is_read_only, .. } = files;
        let client =
            ClientOrigin { principal: None, branch_id: Some(branch_id), is_read_only, session: Some(session as usize) };
        let origin = Origin {
            run: number,
            directory: below_top(files.project),
            top: RawPath(files.top.to_owned()),
            in_volume: Some(RawPath::default()),
            branch: Some(self.name.to_owned()),
            client: Some(client),
            ..held::origin_with(holding)
        };
        ledger.change(number, false, |run| {
            run.generation = session;
            run.state = RunState::Running;
            run.expires = now_sec() + KEEP_SEC;
        })?;
        let overlay = Arc::new(SessionOverlay {
            ledger: ledger.clone(),
            held: held.clone(),
            volume: self.volume.clone(),
            number,
            branch_id,
            warnings: files.warnings,
            has_ended: Mutex::new(false),
        });
        sessions.lock().insert(number, overlay.clone());
        Ok((view.with_holder(held.holder(origin)), SessionEnd { overlay, sessions: sessions.clone() }))
    }
}

impl SessionOverlay {
    /// A second caller waits for the first.
    fn settle(&self) -> CodedResult<()> {
        let number = self.number;
        let mut has_ended = self.has_ended.lock();
        if *has_ended {
            return Ok(());
        }
        // A change of the branch would cost a client that is away its unsent changes.
        if self.volume.snapshots().notes().would_fence(self.branch_id, None) {
            self.held.stop_applying(number);
        }
        let report = self.held.finish(number)?.unwrap_or_default();
        *has_ended = true;
        self.ledger.change(number, false, |run| {
            run.state = RunState::Finished;
            run.expires = now_sec() + KEEP_SEC;
        })?;
        let withheld = report.withheld.into_iter().map(RawPath).collect();
        write_json(
            &self.ledger.home(number).join(REPORT),
            &HoldReport { number, notices: report.notices, withheld },
            false,
        )
    }
}

impl Drop for SessionEnd {
    fn drop(&mut self) {
        if let Err(error) = self.overlay.settle() {
            tracing::warn!("cannot settle what run {} holds: {error}", self.overlay.number);
        }
        self.sessions.lock().retain(|_, overlay| !Arc::ptr_eq(overlay, &self.overlay));
    }
}
