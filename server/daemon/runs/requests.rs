//! Executes the requests about runs, whatever they work in.

use std::os::fd::OwnedFd;
use std::time::Duration;

use nexus_control::{
    NewRun, Parts, PathArgument, Reply, Request, RunPart, RunPointStatus, RunReply, RunRequest, RunSelector, RunState,
    RunStatus, StepCause,
};
use nexus_errors::{CodedResult, error};
use nexus_services::api::hooks::{HookRequest, Phase};
use nexus_services::api::{self, Response};
use nexus_services::{RunStart, StartedRun};

use super::diffs::{Changes, Format, RunDiff};
use super::history::UndoOptions;
use super::ledger::Unreadable;
use super::selection::{MAX_COUNTED, counted, covered, find, run_before, since_for};
use super::undo::{redo, revert, rewind};
use super::{Active, Context, branches, grants, held, now_sec, plain_builds, steps, timeline, tracked, undo, versions};
use crate::snapshots::{changes, own};

const MAX_KEEP_DAYS: u64 = 30;
const MAX_COMMAND_BYTES: usize = 200;

pub(crate) fn answer(
    context: &Context<'_>,
    request: RunRequest,
    fd: Option<OwnedFd>,
    parts: &mut Parts<'_>,
) -> CodedResult<RunReply> {
    let runs = context.runs;
    let services = context.served.volume.service_manager();
    if *runs.is_closed.lock() {
        return Err(crate::exiting());
    }
    runs.recover();
    match request {
        RunRequest::Inherit { agent, owner } => {
            // The start either chooses another name too, or refuses this one.
            let agent = if is_foreign(context, &agent)? { idle_agent(context, &agent)? } else { agent };
            Ok(RunReply::Inherited(services.inherited_containment(context.caller, &agent, owner.as_deref())?))
        }
        RunRequest::Start { run } => start(context, &run),
        RunRequest::CanLinkRepository => Ok(RunReply::Done),
        RunRequest::End { number, counts_changes } => {
            let RunStatus { agent, generation, .. } = context.run(number)?;
            runs.finish_overlay(&agent, generation);
            let closed = services.end_run(&agent, generation).map_err(Into::into);
            runs.end(number).and(closed)?;
            let run = runs.ledger.get(number)?;
            Ok(RunReply::Run(Box::new(if counts_changes { counted(context, run) } else { run })))
        }
        RunRequest::List => {
            runs.ledger.remove_expired();
            let unreadable = runs.ledger.unreadable()?;
            let mut all = context.all_runs();
            for run in all.iter_mut().rev().filter(|run| run.changes.is_none()).take(MAX_COUNTED) {
                *run = counted(context, run.clone());
            }
            if context.caller.is_admin() {
                for run in &unreadable {
                    all.insert(all.partition_point(|other| other.number < run.number), stand_in(run));
                }
            }
            Ok(RunReply::Runs(all))
        }
        RunRequest::Find { runs } => find(context, &runs).map(RunReply::Runs),
        RunRequest::Diff { runs, since, selection, detail } => {
            let covered = covered(context, &runs, since)?;
            for run in covered.runs {
                let part = RunPart::Since(since_for(&run, since));
                timeline::send_diff(context, &run, part, &selection, Format::Report(detail), parts)?;
            }
            let note = run_before(context, &runs)
                .map(|number| format!("`nexus-fuse diff --run {number}` shows the run before"));
            changes::send(parts, covered.note.into_iter().chain(note), |report| &mut report.notes)?;
            Ok(RunReply::Done)
        }
        RunRequest::Undo { runs, since, paths, dry_run } => {
            undo::answer(context, &runs, UndoOptions::since(since, &paths, dry_run))
        }
        RunRequest::ForceUndo { paths, .. } if paths.is_empty() => {
            Err(error!(InvalidInput, "a forced undo needs a path"))
        }
        RunRequest::ForceUndo { runs, since, paths, dry_run } => {
            undo::answer(context, &runs, UndoOptions { force: true, ..UndoOptions::since(since, &paths, dry_run) })
        }
        RunRequest::Versions { runs, path } => versions::list(context, &runs, &path).map(RunReply::Versions),
        RunRequest::Show { number, path, version } => {
            versions::send(context, &context.run(number)?, &path, version, parts).map(|()| RunReply::Done)
        }
        RunRequest::DropVersions { number } => {
            if context.caller.is_admin() && runs.ledger.unreadable()?.iter().any(|run| run.number == number) {
                runs.ledger.give_up(number)?;
            } else {
                context.history(&context.run(number)?).drop_versions()?;
            }
            Ok(RunReply::Space(runs.ledger.space()))
        }
        RunRequest::HeldNotices { number: None } => Ok(RunReply::Notices(Vec::new())),
        RunRequest::HeldNotices { number: Some(number) } => {
            Ok(RunReply::Notices(runs.held.take_notices(context.run(number)?.number)))
        }
        RunRequest::DiffHeld { by, paths, detail } => {
            held::diff(context, &by, &paths, detail, parts).map(|()| RunReply::Done)
        }
        RunRequest::Accept { by, paths, decision, dry_run } => {
            held::decide(context, &by, &paths, decision, dry_run).map(RunReply::Held)
        }
        RunRequest::Lift { number, rules } => {
            held::lift(context, &context.run(number)?, &rules).map(|()| RunReply::Done)
        }
        RunRequest::Checkpoint { number } => Ok(RunReply::Checkpoint(
            steps::add(context, number, StepCause::Checkpoint, "", false)?.checkpoint.unwrap_or(0),
        )),
        RunRequest::AddStep { number, cause, label, from_inside } => {
            steps::add(context, number, cause, &label, from_inside).map(RunReply::Step)
        }
        RunRequest::CheckPause { number, pause_ms } => {
            steps::check_pause(context, number, pause_ms.map(Duration::from_millis)).map(RunReply::Pause)
        }
        RunRequest::SetProcesses { number } => runs.activity(number)?.set_processes(fd).map(|()| RunReply::Done),
        RunRequest::TakeUndos { number, conversation } => {
            steps::take_undos(context, number, &conversation).map(RunReply::Undos)
        }
        RunRequest::TakeNews { number } => super::losses::take_news(context, number).map(RunReply::News),
        RunRequest::StartPlainBuilds { number, excluded } => {
            plain_builds::start(runs, &context.run(number)?, &excluded).map(RunReply::Plain)
        }
        RunRequest::AdmitPlain { number, path } => {
            plain_builds::admit(runs, &context.run(number)?, &path.0).map(RunReply::Plain)
        }
        RunRequest::Timeline { runs, step } => Ok(RunReply::Timeline(Box::new(timeline::list(context, &runs, step)?))),
        RunRequest::DiffStep { runs, step, selection, detail } => {
            let part = RunPart::Step(step);
            let run = timeline::only_run(context, &runs, part)?;
            timeline::send_diff(context, &run, part, &selection, Format::Report(detail), parts).map(|()| RunReply::Done)
        }
        RunRequest::DiffSides { runs, part, selection } => {
            let run = timeline::only_run(context, &runs, part)?;
            timeline::send_diff(context, &run, part, &selection, Format::Sides, parts).map(|()| RunReply::Done)
        }
        RunRequest::DiffNamedSides { from, to, selection } => {
            let changes = if runs.is_private() && to.is_none() {
                Changes::OnHost(Box::new(branches::diff(runs, &from.name, &selection)?))
            } else {
                Changes::InVolume(Box::new(changes::diff(context.served, &from, to.as_ref(), &selection)?))
            };
            RunDiff { changes, top: Default::default(), notice: None }.send(Format::Sides, parts)?;
            Ok(RunReply::Done)
        }
        RunRequest::ListChoices { runs, scope } => revert::choices(context, &runs, &scope),
        RunRequest::Revert { runs, scope, dry_run } => revert::answer(context, &runs, &scope, dry_run),
        RunRequest::Rewind { runs, step, dry_run } => rewind::answer(context, &runs, step, dry_run),
        RunRequest::Redo { runs, dry_run } => redo::answer(context, &runs, dry_run),
        RunRequest::Poll { number, connections, applied, ports } => {
            let run = context.run(number)?;
            services.record_connections(&run.agent, run.generation, &connections)?;
            Ok(RunReply::Granted(grants::poll(runs, number, applied, ports)))
        }
        RunRequest::Allow { number, hosts } => grants::allow_hosts(context, number, hosts).map(|()| RunReply::Done),
        RunRequest::AllowPort { number, port } => grants::allow_port(context, number, port).map(|()| RunReply::Done),
        RunRequest::Limit { limit_bytes } => {
            limit_bytes.map(|bytes| runs.ledger.set_limit(bytes)).transpose()?;
            Ok(RunReply::Space(runs.ledger.space()))
        }
        RunRequest::LimitBranch { .. } if runs.is_private() => {
            Err(error!(Unsupported, "the branch of a tracked directory has no quota").hint("give `run` --quota"))
        }
        RunRequest::LimitBranch { name, quota_bytes } => {
            crate::snapshots::limit_branch(context.served, &name, quota_bytes).map(|()| RunReply::Done)
        }
        RunRequest::Own { connections } => {
            Ok(RunReply::Inherited(services.report_own_command(context.caller, &connections)?))
        }
        RunRequest::FindWorkspace { .. } | RunRequest::Hold { .. } => {
            Err(error!(Unsupported, "only the client of a server can ask about its workspace"))
        }
    }
}

/// What a list shows of a run whose record cannot be read.
fn stand_in(unreadable: &Unreadable) -> RunStatus {
    RunStatus {
        number: unreadable.number,
        state: RunState::Interrupted,
        command: format!("({})", unreadable.cause),
        ..RunStatus::default()
    }
}

/// In a private volume, answers the requests about branches and undo, since those mean its tracked directories. In
/// another, answers the undo of an agent that has numbered runs.
pub(crate) fn answer_for_tracked(
    context: &Context<'_>,
    request: &Request,
    parts: &mut Parts<'_>,
) -> CodedResult<Option<Reply>> {
    if !context.runs.is_private() {
        return undo::of_agent_in_volume(context, request);
    }
    // Rights on the volume's files say nothing about the host's.
    if !context.caller.is_admin() {
        return Err(nexus_control::denial("only its owner may use a private volume"));
    }
    let (agent, last, dry_run, paths) = match request {
        Request::Snapshots { ask } => {
            return branches::answer(context, ask, parts).map(|answer| Some(Reply::Snapshots { answer }));
        }
        Request::Services { ask: api::Request::Hooks { ask } } if matches!(&**ask, HookRequest::Add { spec } if spec.phase == Phase::PreMerge) =>
        {
            return Err(error!(Unsupported, "a merge into a tracked directory runs no hooks")
                .hint("guard the operations of its runs instead"));
        }
        Request::Services { ask: api::Request::Undo { agent, last, dry_run } } => (agent, last, dry_run, &[][..]),
        Request::Services { ask: api::Request::UndoPaths { agent, last, dry_run, paths } } => {
            (agent, last, dry_run, &paths[..])
        }
        _ => return Ok(None),
    };
    let selector = if *last { RunSelector::LastOf(agent.clone()) } else { RunSelector::Agent(agent.clone()) };
    let paths: Vec<_> =
        paths.iter().map(|path| PathArgument { typed: path.clone(), absolute: Some(path.clone()) }).collect();
    context.runs.recover();
    let info = undo::undo(context, &selector, UndoOptions::since(0, &paths, *dry_run))?;
    Ok(Some(Reply::Services { answer: Response::Undone(info) }))
}

fn start(context: &Context<'_>, new: &NewRun) -> CodedResult<RunReply> {
    let runs = context.runs;
    let services = context.served.volume.service_manager();
    if !context.caller.is_admin() && new.keep_sec > MAX_KEEP_DAYS * 24 * 3600 {
        return Err(error!(LimitExceeded, "only an admin may keep a run for more than {MAX_KEEP_DAYS} days"));
    }
    let _starting = runs.starting.lock();
    runs.ledger.remove_expired();
    let agent = if new.may_rename { idle_agent(context, &new.agent)? } else { new.agent.clone() };
    let mut run = RunStatus { agent, ..RunStatus::default() };
    if !services.acts_for(context.caller, &format!("agent:{}", run.agent))? {
        own::check_name_is_free(&context.served.volume, &run.agent)?;
    }
    run.lineage = services.lineage(context.caller)?;
    run.from_root = context.served.paths_from_root && new.project.is_none();
    run.directory =
        new.project.iter().chain(&new.scope.write).chain(&new.scope.read).next().cloned().unwrap_or_default();
    run.tracked = new.project.is_some();
    run.identity = new.project.as_ref().and_then(|dir| tracked::identity(&dir.0));
    if let Some(repository) = &new.repository {
        if new.project.is_none() || new.branch.is_some() {
            return Err(error!(InvalidInput, "a linked repository needs a tracked directory, and no branch"));
        }
        run.repository = Some(repository.clone());
        run.repository_identity = tracked::identity(&repository.0);
    }
    run.branch = new.branch.clone();
    run.name = new.name.clone();
    run.command = new.command.get(..new.command.floor_char_boundary(MAX_COMMAND_BYTES)).unwrap_or_default().to_owned();
    run.expires = now_sec().saturating_add_unsigned(new.keep_sec);
    held::prepare_start(context, &run)?;
    let after_event = context.log_end()?;
    let mut run = runs.ledger.add(run, false)?;
    let begin = || -> CodedResult<_> {
        let start = RunStart {
            agent: &run.agent,
            owner: new.owner.as_deref(),
            scope: &new.scope,
            branch: new.branch.as_deref(),
            keep_sec: new.keep_sec,
            tracked: None,
        };
        if new.project.is_none() {
            return Ok((services.begin_run(context.caller, &start, context.mounts)?, None));
        }
        // A tracked directory has its branches itself, so the volume makes none.
        let (tracked, mut shown) = tracked::open(context, &run, new.frozen)?;
        shown.logs_reads = !new.no_read_log;
        let start = RunStart { branch: None, tracked: Some(&shown), ..start };
        Ok((services.begin_run(context.caller, &start, context.mounts)?, Some(tracked)))
    };
    let (StartedRun { info, mut warnings }, tracked) = begin().inspect_err(|_| runs.ledger.remove(run.number))?;
    let unlogged = if new.no_read_log && run.tracked { " reads=unlogged" } else { "" };
    let described = format!(
        "start_run agent={:?} number={}{unlogged} scope={}",
        run.agent,
        run.number,
        serde_json::json!(new.scope)
    );
    services.record_command(context.caller, &described, None);
    run.generation = info.generation;
    run.directory =
        Some(run.directory).filter(|dir| dir.0.is_absolute()).or(info.paths.into_iter().next()).unwrap_or_default();
    run.points = vec![RunPointStatus { after_event, snapshots: info.snapshots, is_undone: false }];
    let allowed = new.has_network_rules.then(Vec::new);
    let active = Active {
        agent: run.agent.clone(),
        generation: run.generation,
        keep_sec: new.keep_sec,
        tracked,
        activity: Default::default(),
        first_spare_bytes: runs.ledger.spare_disk_bytes(),
        allowed,
        applied: 0,
        ports: Default::default(),
    };
    runs.active.lock().insert(run.number, active);
    runs.ledger.change(run.number, false, |stored| *stored = run.clone())?;
    warnings.extend(services.run_warnings(&run.agent, run.generation, context.mounts)?);
    Ok(RunReply::Started { run: Box::new(run), warnings })
}

/// Returns `name`, or if that agent is running or somebody else's, the first of `name-2`, `name-3` and so on that is not.
/// A registered agent keeps its name, since another would lack its limits.
fn idle_agent(context: &Context<'_>, name: &str) -> CodedResult<String> {
    let Response::Agents(agents) = context.ask(api::Request::ListAgents { name: None })? else {
        return Ok(name.to_owned());
    };
    let is_running = |name: &str| context.runs.active.lock().values().any(|run| run.agent == name);
    let is_registered = |name: &str| agents.iter().any(|agent| agent.name == name && agent.scope.is_some());
    let is_suspended = |name: &str| agents.iter().any(|agent| agent.name == name && agent.state == "suspended");
    if is_registered(name) || is_suspended(name) {
        return Ok(name.to_owned());
    }
    for name in std::iter::once(name.to_owned()).chain((2..).map(|number| format!("{name}-{number}"))) {
        if !is_registered(&name) && !is_suspended(&name) && !is_running(&name) && !is_foreign(context, &name)? {
            return Ok(name);
        }
    }
    Err(error!(LimitExceeded, "there is no free name for an agent like {name:?}"))
}

/// Whether an agent that is not the caller's has this name, or has left snapshots under it.
fn is_foreign(context: &Context<'_>, name: &str) -> CodedResult<bool> {
    let (volume, services) = (&context.served.volume, context.served.volume.service_manager());
    let is_own = services.acts_for(context.caller, &format!("agent:{name}"))?;
    Ok(!is_own && (services.has_agent(name)? || own::has_snapshots(volume, name)?))
}
