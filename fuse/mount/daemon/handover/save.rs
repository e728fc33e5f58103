//! The old daemon's steps: check, pause, save, close the volume, and turn into the handover process.

use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use nexus_control::RawPath;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::fs::Leases;
use nexus_server::gate;

use super::checks;
use super::state::State;
use crate::adapter::readdir32::SUBSTITUTE_INOS;
use crate::daemon::events::{Event, RestartRequest};
use crate::daemon::running::Running;
use crate::daemon::{launch, panics};
use crate::mounting::Connection;
use crate::mounting::link;
use crate::restart::descriptor::Descriptor;
use crate::restart::handover::Handover;
use crate::restart::{Outcome, now, program, send};

/// A daemon that takes no requests, and has passed all checks.
struct Paused {
    gate: gate::Closed,
    since: Duration,
    leases: Leases,
    lock: Descriptor,
    new_program: PathBuf,
    old_program: PathBuf,
}

/// Replaces this process. Returns only if the restart is refused, and the daemon then goes on unchanged.
pub(in crate::daemon) fn restart(
    request: RestartRequest,
    running: &Running<'_>,
    http: Option<SocketAddr>,
    events: &Receiver<Event>,
) {
    let next = next_command(running);
    let arguments: Vec<OsString> = next.get_args().map(Into::into).collect();
    let paused = match checks::can_reopen(running).and_then(|()| pause(running, &request, &arguments)) {
        Ok(paused) => paused,
        Err(problem) => {
            tracing::warn!("cannot restart: {problem}");
            let _ = send(&request.requester, &Outcome::Err(format!("cannot restart: {problem}")));
            return;
        }
    };
    tracing::info!("restarting with {}", paused.new_program.display());
    paused.gate.seal();
    let volume = &running.volume;
    let mounts = &running.mounts;
    // It may still have invalidations of the tasks to deliver, but would exit with the last of them.
    let helper = mounts.set.helper();
    running.runner.stop();
    let sessions = running.server.clients().save();
    mounts.zones.stop();
    let buckets = crate::nested::bucket_connections(&mounts.attachments);
    let mut runs = mounts.set.save_runs();
    for run in &mut runs {
        run.processes = mounts.runs.hand_over(&run.spec.agent, run.spec.generation).map(Descriptor::new);
    }
    let read_only = volume.fs().is_read_only();
    let fs = volume.fs().handover().save(paused.leases);
    if let Err(error) = volume.close() {
        tracing::warn!("{error}; the next daemon recovers the volume");
    }
    let exec = || -> io::Result<()> {
        let state = State {
            saved_at: paused.since,
            lock: paused.lock,
            log_to_file: running.plan.log_to_file,
            read_only,
            http,
            remounts: mounts.remounts.lock().clone(),
            fs,
            mounts: mounts.set.save(),
            zones: crate::nested::connections(&mounts.zones)
                .iter()
                .map(|(index, zone)| (*index, zone.save()))
                .collect(),
            branches: mounts.branches.save(),
            helper: helper.as_ref().map(|helper| helper.save()).transpose()?,
            supervisor: link::save()?,
            substitute_inos: SUBSTITUTE_INOS.save(),
            attachments: mounts.attachments.handover().save(),
            buckets: buckets.iter().map(|(number, bucket)| (*number, bucket.save())).collect(),
            runs,
            sessions,
        };
        let handover = Handover {
            new_program: RawPath(paused.new_program),
            old_program: RawPath(paused.old_program),
            arguments,
            timeout: request.timeout,
            paused_at: paused.since,
            state: Descriptor::store(&state)?,
            descriptors: state.descriptors(),
            requester: Descriptor::new(request.requester),
        };
        handover.exec(&next, || events.try_iter().any(|event| matches!(event, Event::Terminate)))
    };
    if let Err(error) = exec() {
        tracing::error!("cannot hand the mounts over: {error}");
    }
    std::process::exit(panics::EXIT_STATUS);
}

/// The command of a daemon with the settings that this one has resolved.
fn next_command(running: &Running<'_>) -> Command {
    let mut plan = launch::for_later_start(running.plan);
    plan.config.data = running.volume.path().to_owned();
    if let Some((server, address)) = plan.extras.server.as_mut().zip(running.server.clients().address()) {
        server.address = address;
    }
    launch::command(program::RUNNING.as_ref(), &plan, &[])
}

fn pause(running: &Running<'_>, request: &RestartRequest, arguments: &[OsString]) -> CodedResult<Paused> {
    let volume = &running.volume;
    let old_program = program::installed()?;
    let new_program = request.binary.clone().unwrap_or_else(|| old_program.clone());
    program::check(&new_program, arguments, request.timeout)?;
    let lock = Descriptor::new(volume.clone_lock()?);
    let deadline = Instant::now() + request.timeout;
    let gate = gate::close(deadline)
        .ok_or_else(|| error!(Busy, "another command is changing the volume").hint("try again when it is done"))?;
    let connections = checks::connections(running)?;
    let commit_and_check = || -> CodedResult<Leases> {
        volume.sync()?;
        let leases = volume.fs().handover().prepare().context("a zone cannot commit")?;
        checks::activity(running, &connections, request.force).map(|()| leases)
    };
    // Most of the work, and nearly every refusal, happens before programs have to wait.
    commit_and_check()?;
    volume.checkpoint()?;
    let since = now();
    // The changes of clients wait for the invalidations of the mounts.
    let clients = running.server.clients();
    let paused = clients.pause(deadline).and_then(|()| connections.iter().try_for_each(|one| one.pause(deadline)));
    let leases = paused.and_then(|()| commit_and_check()).inspect_err(|_| {
        connections.iter().for_each(Connection::resume);
        clients.resume();
    })?;
    Ok(Paused { gate, since, leases, lock, new_program, old_program })
}
