//! The events of the daemon's main thread, and how signals and idleness become events.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use nexus_errors::CodedResult;
use nexus_server::runs::Runs;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use super::logger;

/// Sets the seconds without a run or request after which the daemon of a private volume exits.
pub(super) const IDLE_VARIABLE: &str = "NEXUS_PRIVATE_IDLE";
const DEFAULT_IDLE: Duration = Duration::from_secs(300);

/// An event for the daemon's main thread.
#[derive(Debug)]
pub enum Event {
    /// SIGTERM or SIGINT arrived.
    Terminate,
    /// The last mount is gone.
    Ended(CodedResult<()>),
    /// `nexus-fuse restart` was called.
    Restart(RestartRequest),
    /// A thread panicked.
    Panicked,
}

/// A restart that has been allowed.
#[derive(Debug)]
pub struct RestartRequest {
    pub binary: Option<PathBuf>,
    /// The limit of each step.
    pub timeout: Duration,
    pub force: bool,
    /// Where the [`Outcome`](crate::restart::Outcome) goes.
    pub requester: UnixStream,
}

/// Turns signals into events.
pub struct SignalWatch {
    handle: Handle,
    thread: JoinHandle<()>,
}

impl SignalWatch {
    /// Reports SIGTERM and SIGINT to `events`, and reopens the log at SIGHUP.
    pub fn start(events: Sender<Event>) -> std::io::Result<SignalWatch> {
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
        let handle = signals.handle();
        let thread = std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            for signal in signals.forever() {
                if signal != SIGHUP {
                    let _ = events.send(Event::Terminate);
                } else if let Err(error) = logger::reopen() {
                    tracing::error!("cannot reopen the log: {error}");
                }
            }
        })?;
        Ok(SignalWatch { handle, thread })
    }

    /// Stops handling signals.
    pub fn end(self) {
        self.handle.close();
        let _ = self.thread.join();
    }
}

/// Waits for the next event. Being idle for long enough counts as a request to exit.
pub(super) fn next_or_idle(receiver: &Receiver<Event>, runs: &Runs) -> Event {
    let seconds = std::env::var(IDLE_VARIABLE).ok().and_then(|text| text.parse().ok());
    let idle = seconds.map_or(DEFAULT_IDLE, Duration::from_secs).max(Duration::from_secs(1));
    loop {
        match receiver.recv_timeout(idle / 10) {
            Ok(event) => return event,
            Err(RecvTimeoutError::Timeout) if !runs.close_if_idle(idle) => {}
            Err(_) => return Event::Terminate,
        }
    }
}
