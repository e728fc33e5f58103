//! The calls about runs.

use nexus_errors::CodedResult;
use nexus_services::api::{Connection, Containment, UndoInfo};

use super::call::{Answer, Call, calls, reader, records, unexpected};
use crate::{NewRun, PathArgument, Reply, Request, RunReply, RunRequest, RunSelector, RunStatus, SavedSpace};

impl From<RunRequest> for Request {
    fn from(ask: RunRequest) -> Request {
        Request::Runs { ask }
    }
}

impl Answer for RunReply {
    fn from_reply(reply: Reply) -> CodedResult<RunReply> {
        if let Reply::Runs { answer } = reply { Ok(answer) } else { Err(unexpected(&reply)) }
    }

    fn into_reply(self) -> Reply {
        Reply::Runs { answer: self }
    }
}

records! {
    RunReply::Started { run: Box<RunStatus>, warnings: Vec<String> }
    RunReply::Undone { runs: Vec<u64>, info: Box<UndoInfo> }
}

calls! {
    RunRequest -> RunReply:
    inherited_limits = Inherit { agent: String, owner: Option<String> } -> Vec<Containment>, RunReply::Inherited(it) => it;
    start_numbered_run = Start { run: Box<NewRun> } -> Started;
    end_numbered_run = End { number: u64, counts_changes: bool } -> Box<RunStatus>, RunReply::Run(it) => it;
    list_runs = List -> Vec<RunStatus>, RunReply::Runs(it) => it;
    find_runs = Find { runs: RunSelector } -> Vec<RunStatus>, RunReply::Runs(it) => it;
    undo_runs = Undo { runs: RunSelector, since: u32, paths: Vec<PathArgument>, dry_run: bool } -> Undone;
    force_undo = ForceUndo { runs: RunSelector, since: u32, paths: Vec<PathArgument>, dry_run: bool } -> Undone;
    list_versions = Versions { runs: RunSelector, path: PathArgument }
        -> Vec<crate::VersionStatus>, RunReply::Versions(it) => it;
    drop_versions = DropVersions { number: u64 } -> SavedSpace, RunReply::Space(it) => it;
    held_notices = HeldNotices { number: Option<u64> } -> Vec<String>, RunReply::Notices(it) => it;
    accept = Accept { by: crate::HeldBy, paths: Vec<crate::RawPath>, decision: crate::Decision, dry_run: bool }
        -> Vec<crate::HeldOutcome>, RunReply::Held(it) => it;
    add_checkpoint = Checkpoint { number: u64 } -> u32, RunReply::Checkpoint(it) => it;
    add_step = AddStep { number: u64, cause: crate::StepCause, label: String, from_inside: bool }
        -> crate::AddedStep, RunReply::Step(it) => it;
    take_undos = TakeUndos { number: u64, conversation: String } -> Vec<crate::UndoRecord>, RunReply::Undos(it) => it;
    take_news = TakeNews { number: u64 } -> crate::StepNews, RunReply::News(it) => it;
    start_plain_builds = StartPlainBuilds { number: u64, excluded: Vec<crate::RawPath> }
        -> crate::PlainDirectories, RunReply::Plain(it) => it;
    admit_plain = AdmitPlain { number: u64, path: crate::RawPath } -> crate::PlainDirectories, RunReply::Plain(it) => it;
    check_pause = CheckPause { number: u64, pause_ms: Option<u64> } -> crate::PauseStatus, RunReply::Pause(it) => it;
    timeline = Timeline { runs: RunSelector, step: Option<u32> } -> Box<crate::Timeline>, RunReply::Timeline(it) => it;
    revert = Revert { runs: RunSelector, scope: crate::RevertScope, dry_run: bool } -> Undone;
    rewind = Rewind { runs: RunSelector, step: u32, dry_run: bool } -> Undone;
    redo = Redo { runs: RunSelector, dry_run: bool } -> Undone;
    poll_grants = Poll { number: u64, connections: Vec<Connection>, applied: usize, ports: Vec<crate::PortOutcome> }
        -> crate::Granted, RunReply::Granted(it) => it;
    report_own_command = Own { connections: Vec<Connection> } -> Vec<Containment>, RunReply::Inherited(it) => it;
    find_workspace = FindWorkspace { branch: Option<String>, snapshot: Option<String> }
        -> crate::WorkspaceOrigin, RunReply::Workspace(it) => it;
    hold = Hold { branch: Option<String>, snapshot: Option<String>, step: crate::HoldStep }
        -> crate::HoldReport, RunReply::Hold(it) => it;
    limit_saved_versions = Limit { limit_bytes: Option<u64> } -> SavedSpace, RunReply::Space(it) => it;
}
