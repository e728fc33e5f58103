//! `mount --supervise`: runs the daemon as a child, and brings its mounts back after it has crashed.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use nexus_errors::{CodedError, CodedResult, Context};

use crate::daemon::launch::{self, Ready};
use crate::daemon::logger;
use crate::daemon::plan::Plan;
use crate::mounting::{self, table};
use crate::restart::recovery::ledger::Ledger;
use crate::restart::supervisor::{Supervisor, exit_code};

/// The delay before the first attempt to mount again. It doubles with each further one.
const FIRST_DELAY: Duration = Duration::from_millis(100);
const MAX_ATTEMPTS: u32 = 10;
/// A daemon that has run for this long resets the count of attempts.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// The options that the first mount gets after a crash.
const RECOVERY_OPTIONS: &str = "nocreate,nonempty";
/// The attempt whose delay is kept for as long as a problem lasts that may pass.
const PATIENT_ATTEMPT: u32 = 5;

/// The daemons of one mount, as their supervisor starts them.
pub(crate) trait Daemons {
    /// The first mount point.
    fn target(&self) -> &Path;
    /// The log file, unless they log to standard error.
    fn log(&self) -> Option<PathBuf>;
    /// The command of the next one.
    fn command(&self, program: &Path) -> Command;
    /// Is called once the first is ready.
    fn started(&mut self, first: &Ready);
    /// Is called before each attempt to mount again.
    fn prepare_recovery(&mut self, ledger: &Ledger);
    /// Whether an attempt has failed for a reason that no number of attempts is enough for.
    fn may_pass(&self, _problem: &CodedError) -> bool {
        false
    }
}

struct VolumeDaemons {
    plan: Plan,
}

impl Daemons for VolumeDaemons {
    fn target(&self) -> &Path {
        &self.plan.target
    }

    fn log(&self) -> Option<PathBuf> {
        self.plan.log_to_file.then(|| self.plan.daemon_log())
    }

    fn command(&self, program: &Path) -> Command {
        launch::command(program, &self.plan, if self.plan.log_to_file { &[] } else { &["--foreground"] })
    }

    fn started(&mut self, first: &Ready) {
        self.plan = launch::for_later_start(&self.plan);
        self.plan.target = first.target.clone();
    }

    fn prepare_recovery(&mut self, ledger: &Ledger) {
        follow_first_mount(&mut self.plan, ledger);
    }
}

/// Supervises daemons until one exits on purpose. Calls `ready` once the first has mounted the volume.
pub fn supervise(plan: &Plan, ready: &mut dyn FnMut(&Ready)) -> CodedResult<ExitCode> {
    nexus_server::distro::check(&plan.config, &plan.extras.stores, &plan.extras.composition)?;
    keep_running(&mut VolumeDaemons { plan: plan.clone() }, ready)
}

/// Like [`supervise`], for any kind of daemon.
pub(crate) fn keep_running(daemons: &mut dyn Daemons, ready: &mut dyn FnMut(&Ready)) -> CodedResult<ExitCode> {
    let failed = |error: std::io::Error| CodedError::from(error).context("cannot supervise the daemon");
    let mut supervisor = Supervisor::new().map_err(failed)?;
    let mut ledger = Ledger::default();
    let mut daemon = start(&supervisor, &mut ledger, daemons)?;
    ready(&daemon);
    daemons.started(&daemon);
    let mut attempts = 0..MAX_ATTEMPTS;
    loop {
        let started = Instant::now();
        let status = supervisor.wait(daemon.pid).map_err(failed)?;
        ledger.update();
        let is_wanted = |target: &Path, ledger: &Ledger| {
            let is_mounted =
                matches!(table::mount_at(target), Ok(Some(entry)) if entry.is_nexus() || entry.is_remote());
            is_mounted || ledger.first().is_some()
        };
        let has_crashed = !status.success() && is_wanted(daemons.target(), &ledger);
        if !has_crashed {
            return Ok(exit_code(status));
        }
        if started.elapsed() >= STABLE_AFTER {
            attempts = 0..MAX_ATTEMPTS;
        }
        if let Some(log) = daemons.log() {
            let _ = logger::to_file(&log);
        }
        tracing::warn!("the daemon {}: mounting again", launch::describe(status));
        daemon = loop {
            let Some(attempt) = attempts.next() else {
                tracing::error!(
                    "the supervisor gives up: {} stays dead until you mount it again",
                    daemons.target().display()
                );
                return Ok(exit_code(status));
            };
            if !supervisor.sleep(FIRST_DELAY * (1 << attempt)) {
                detach_all(ledger, daemons.target());
                return Ok(exit_code(status));
            }
            ledger.update();
            if !is_wanted(daemons.target(), &ledger) {
                tracing::info!("the volume has been unmounted since the crash");
                return Ok(ExitCode::SUCCESS);
            }
            daemons.prepare_recovery(&ledger);
            match start(&supervisor, &mut ledger, daemons) {
                Ok(daemon) => break daemon,
                Err(problem) => {
                    tracing::warn!("cannot mount again: {problem}");
                    if daemons.may_pass(&problem) {
                        attempts.start = attempts.start.min(PATIENT_ATTEMPT);
                    }
                }
            }
        };
    }
}

/// Makes `plan` that of the oldest mount that is left, with the options that remounts have given it.
fn follow_first_mount(plan: &mut Plan, ledger: &Ledger) {
    if let Some(first) = ledger.first() {
        if first.target.0 != plan.target {
            // A further mount's connection is of another kind than a first mount's.
            ledger.release(first.device);
        }
        plan.target = first.target.0;
        plan.source = first.source;
        plan.config.options = first.options;
    }
    // Files beneath the mount point must not keep the volume away.
    if !plan.config.options.starts_with(RECOVERY_OPTIONS) {
        plan.config.options = format!("{RECOVERY_OPTIONS},{}", plan.config.options);
    }
}

/// Unmounts what the daemon has left, as it would have done on SIGTERM.
fn detach_all(mut ledger: Ledger, first: &Path) {
    ledger.update();
    let records = ledger.records();
    drop(ledger);
    records.iter().rev().map(|record| &*record.target.0).chain([first]).for_each(mounting::detach_if_dead);
}

fn start(supervisor: &Supervisor, ledger: &mut Ledger, daemons: &dyn Daemons) -> CodedResult<Ready> {
    let mut command = daemons.command(&supervisor.program());
    supervisor.introduce(&mut command);
    let socket = ledger.connect().context("cannot supervise the daemon")?;
    launch::spawn_with_input(command, socket.into(), &daemons.log().unwrap_or_else(|| "its output".into()))
}
