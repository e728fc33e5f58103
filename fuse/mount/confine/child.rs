//! The child process: builds the sandbox of one command, and waits for that to end.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;

use nexus_control::socket;
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use nexus_sandbox::{FuseMount, Monitor, Sandbox, User};
use nexus_services::api::{HostUser, Launch};
use rustix::fs::{MemfdFlags, Mode};
use rustix::process::{Resource, Rlimit, Signal};

use super::{Notice, Order, contain, effective_user, secrets, take_connections};
use crate::mounting::FS_TYPE;

/// The usual soft limit on open files. The daemon has raised its own, which would break select(2).
const OPEN_FILES: u64 = 1024;

/// Runs as the child, with the sandbox that the command starts from. An error in its place goes to the parent.
pub fn main(baseline: fn() -> CodedResult<Sandbox>) -> ExitCode {
    if let Some(status) = nexus_sandbox::resume_init() {
        return status.into();
    }
    let Ok(parent) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else { return ExitCode::FAILURE };
    run(&parent, baseline).map(ExitCode::from).unwrap_or_else(|problem| {
        tell(&parent, &Notice::Failed(problem.to_string()));
        ExitCode::FAILURE
    })
}

/// A parent that has gone takes this process with it, so there is no error to handle.
fn tell(mut parent: &UnixStream, notice: &Notice) {
    let _ = crate::restart::send(&mut parent, notice);
}

fn run(mut parent: &UnixStream, baseline: fn() -> CodedResult<Sandbox>) -> CodedResult<u8> {
    let failed = |error: io::Error| CodedError::from(error).context("cannot prepare the command's process");
    let Order { launch, containment, hide } = detach().and_then(|()| receive(parent)).map_err(failed)?;
    let Launch { argv, env, mount_point, working_dirs, files, input, user, .. } = launch;

    let secret_rules = containment.iter().find_map(|one| one.secrets.as_deref());
    if secret_rules.is_some() && user != HostUser::Own {
        return Err(error!(PermissionDenied, "only the jobs of an admin can use secrets"));
    }

    let mut sandbox = Sandbox { command: argv.into_iter().map(|word| word.0.into()).collect(), ..baseline()? };
    if let Some(user) = other_user(user)? {
        // Otherwise the command could not open /dev/stdout and /dev/stderr.
        let give = |pipe| std::os::unix::fs::fchown(pipe, Some(user.uid), None);
        give(rustix::stdio::stdout()).and_then(|()| give(rustix::stdio::stderr())).map_err(failed)?;
        sandbox.switch_to(user);
    }
    sandbox.hide.extend(hide.into_iter().map(|path| path.0));
    sandbox.env.extend(env.iter().map(|(name, value)| (name.into(), value.0.clone().into())));
    sandbox.working_dirs = working_dirs.into_iter().map(|dir| dir.0).collect();
    sandbox.fuse = Some(FuseMount { target: mount_point.0, fs_type: FS_TYPE.to_owned(), source: "nexus".to_owned() });
    sandbox.is_killed_by_sigterm = true;
    contain(&mut sandbox, &containment);
    // The parent keeps the time.
    sandbox.timeout = None;
    set_input(&input.0).map_err(failed)?;
    // The variables have the secrets of other jobs too.
    if std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with(secrets::VARIABLE_PREFIX)) {
        sandbox.restart_init_as = Some(super::PROCESS_NAME);
    }
    if let Some(rules) = secret_rules {
        secrets::equip(&mut sandbox, rules, secrets::sources_of_job(rules)?)?;
    }
    // A stand-in would conceal that the job's record has the value.
    for (name, value) in &env {
        let place = format!("the job's variable {name:?}");
        secrets::check_lacks_values(&sandbox, place, value.0.as_os_str().as_encoded_bytes())?;
    }
    secrets::check_lacks_values(&sandbox, "its input", &input.0)?;
    if !files.0.is_empty() {
        secrets::add_bundle(&mut sandbox, Launch::FILES.into(), files)?;
    }

    let to_parent = parent;
    let mut told = Vec::new();
    let mut watch = |monitor: &Monitor| {
        take_connections(monitor).into_iter().for_each(|connection| tell(to_parent, &Notice::Connection(connection)));
        for limit in monitor.limits_hit() {
            if !told.contains(&limit) {
                told.push(limit);
                tell(to_parent, &Notice::LimitHit(limit.to_owned()));
            }
        }
    };
    let mut serve = |device: OwnedFd| {
        socket::send(parent, &[0], Some(device.as_fd()))?;
        drop(device);
        parent.read_exact(&mut [0])
    };
    sandbox
        .run(|device| serve(device).map_err(|error| failed(error).to_string()), &mut watch, &mut |_, _| ())
        .or_code(ErrorCode::CommandFailed)
}

/// Ties this process to its parent's life, and drops what it has inherited of that one's settings.
fn detach() -> io::Result<()> {
    // The parent's thread waits for this process. If it has died already, the socket tells.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    rustix::process::setsid()?;
    // When memory runs out, Linux must kill the command and not the daemon. A container may hide the file.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let current = limit.current.map(|current| current.min(OPEN_FILES));
    Ok(rustix::process::setrlimit(Resource::Nofile, Rlimit { current, ..limit })?)
}

fn receive(parent: &UnixStream) -> io::Result<Order> {
    let mut line = Vec::new();
    BufReader::new(parent).read_until(b'\n', &mut line)?;
    Ok(serde_json::from_slice(&line)?)
}

/// The user to switch to, unless it is this process's.
fn other_user(user: HostUser) -> CodedResult<Option<User>> {
    let own = rustix::process::geteuid().as_raw();
    let other = match effective_user(user) {
        HostUser::Own => return Ok(None),
        HostUser::Uid(uid) if uid == own => return Ok(None),
        HostUser::Uid(uid) => User::of(uid),
        HostUser::Nobody => User::NOBODY,
    };
    match own {
        0 => Ok(Some(other)),
        _ => Err(error!(
            PermissionDenied,
            "it must run as Unix user {}, and only a daemon or worker of root can switch to another user. Unless they \
             are admins, a branch's code runs as the user who merges it, and any other command as the user who added it",
            other.uid
        )),
    }
}

/// Makes a file in memory the standard input. Unlike a pipe, it needs no writer to wait for the command.
fn set_input(content: &[u8]) -> io::Result<()> {
    let mut file = File::from(rustix::fs::memfd_create("input", MemfdFlags::CLOEXEC)?);
    file.write_all(content)?;
    file.rewind()?;
    Ok(rustix::stdio::dup2_stdin(&file)?)
}
