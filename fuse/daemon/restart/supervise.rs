//! `mount --supervise`: runs the daemon as a child, and mounts again after it has crashed.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::daemon::run::{Extras, Plan};
use crate::daemon::{Ready, launch, logger, panics};
use crate::mount::{self, table};
use crate::restart::supervisor::{Supervisor, exit_code};

/// The delay before the first attempt to mount again. It doubles with each further one.
const FIRST_DELAY: Duration = Duration::from_millis(100);
const MAX_ATTEMPTS: u32 = 10;
/// A daemon that has run for this long resets the count of attempts.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Supervises daemons until one exits on purpose. Calls `ready` once the first has mounted the volume.
pub fn supervise(plan: &Plan, extras: &Extras, ready: &mut dyn FnMut(&Ready)) -> Result<ExitCode, String> {
    let failed = |error| format!("cannot supervise the daemon: {error}");
    let mut supervisor = Supervisor::new().map_err(failed)?;
    crate::daemon::distro::check(&plan.config, &extras.stores, &extras.composition)
        .map_err(|error| error.to_string())?;
    let mut daemon = start(&supervisor, plan, extras)?;
    ready(&daemon);
    let (mut plan, extras) = launch::for_later_start(plan, extras);
    // A program may create a file in the mount point while nothing is mounted there.
    plan.config.options = format!("nocreate,nonempty,{}", plan.config.options);
    let mut attempts = 0..MAX_ATTEMPTS;
    loop {
        let started = Instant::now();
        let status = supervisor.wait(daemon.pid).map_err(failed)?;
        let is_mounted = matches!(table::mount_at(&daemon.target), Ok(Some(entry)) if entry.is_nexus());
        // After a panic, the daemon has detached its mounts itself.
        let has_crashed = status.signal().is_some() && is_mounted || status.code() == Some(panics::EXIT_STATUS);
        if !has_crashed {
            return Ok(exit_code(status));
        }
        if started.elapsed() >= STABLE_AFTER {
            attempts = 0..MAX_ATTEMPTS;
        }
        if plan.log_to_file {
            let _ = logger::to_file(&plan.daemon_log());
        }
        tracing::warn!("the daemon {}: mounting again", launch::describe(status));
        daemon = loop {
            if !attempts.next().is_some_and(|attempt| supervisor.sleep(FIRST_DELAY * (1 << attempt))) {
                tracing::error!("the supervisor is exiting, and {} stays unmounted", daemon.target.display());
                mount::detach_if_dead(&daemon.target);
                return Ok(exit_code(status));
            }
            match start(&supervisor, &plan, &extras) {
                Ok(daemon) => break daemon,
                Err(problem) => tracing::warn!("cannot mount again: {problem}"),
            }
        };
    }
}

fn start(supervisor: &Supervisor, plan: &Plan, extras: &Extras) -> Result<Ready, String> {
    let flags: &[&str] = if plan.log_to_file { &[] } else { &["--foreground"] };
    let mut command = launch::command(&supervisor.program(), plan, extras, flags);
    supervisor.introduce(&mut command);
    launch::spawn(command, &plan.daemon_log())
}
