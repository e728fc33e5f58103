//! [`Pauses`]: has the daemon begin a step after each pause in a run's changes, and name the programs behind them.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nexus_client::find::STEP_TIMEOUT;
use nexus_client::notice::warn;
use nexus_control::{RunRequest, calls};
use nexus_errors::CodedResult;
use nexus_sandbox::Monitor;

use crate::site::Site;

/// The length of a pause in seconds, or 0 for no such steps.
const PAUSE_VARIABLE: &str = "NEXUS_STEP_PAUSE";
const DEFAULT_PAUSE: Duration = Duration::from_secs(10);
/// A step that takes longer is still completed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Pauses {
    pause: Option<Duration>,
    checked_at: Instant,
    next: Duration,
}

impl Pauses {
    /// Must come before the command starts, so that its first change has a program.
    pub(super) fn start(monitor: &Monitor, site: &Site, number: u64) -> Pauses {
        if let Err(error) = send_processes(monitor, site, number) {
            warn(&format!("the timeline will name no programs: {error}"));
        }
        let pause = Some(configured_pause()).filter(|pause| !pause.is_zero());
        Pauses { pause, checked_at: Instant::now(), next: pause.unwrap_or(DEFAULT_PAUSE) }
    }

    pub(super) fn follow(&mut self, monitor: &Monitor, site: &Site, number: u64) {
        if self.checked_at.elapsed() < self.next {
            return;
        }
        let check = calls::check_pause(number, self.pause.map(|pause| pause.as_millis() as u64));
        self.next = match site.volume().call_within(check, CHECK_TIMEOUT) {
            Ok(status) => {
                if !status.has_processes {
                    // The next check tries again.
                    let _ = send_processes(monitor, site, number);
                }
                Duration::from_millis(status.next_ms)
            }
            // The daemon may be restarting.
            Err(_) => DEFAULT_PAUSE,
        };
        self.checked_at = Instant::now();
    }
}

fn configured_pause() -> Duration {
    let Ok(text) = std::env::var(PAUSE_VARIABLE) else { return DEFAULT_PAUSE };
    text.parse().ok().and_then(|sec| Duration::try_from_secs_f64(sec).ok()).unwrap_or_else(|| {
        warn(&format!("{PAUSE_VARIABLE} is no number of seconds, and is ignored"));
        DEFAULT_PAUSE
    })
}

fn send_processes(monitor: &Monitor, site: &Site, number: u64) -> CodedResult<()> {
    if site.remote().is_none()
        && let Some(processes) = monitor.processes()
    {
        site.volume().client()?.ask_with_fd(
            &RunRequest::SetProcesses { number }.into(),
            processes.as_fd(),
            STEP_TIMEOUT,
        )?;
    }
    Ok(())
}
