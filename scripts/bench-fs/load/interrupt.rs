//! Handles Ctrl-C, SIGTERM and SIGHUP: kills running programs and makes every wait fail, so that destructors remove the
//! mounts and directories.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_bench::{Context, Failure};
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

#[derive(Default)]
struct State {
    stop: AtomicBool,
    next: AtomicU64,
    in_flight: Mutex<HashMap<u64, OwnedFd>>,
}

/// Records whether the user has interrupted the benchmark, and which processes to kill then.
#[derive(Clone, Default)]
pub struct Interrupt(Arc<State>);

/// A guard. While it lives, an interruption kills its process.
pub struct Watched(u64, Interrupt);

impl Interrupt {
    /// Installs the signal handlers.
    pub fn listen() -> Result<Self, Failure> {
        let interrupt = Interrupt::default();
        let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP]).during(|| "listening for signals".to_owned())?;
        let state = interrupt.0.clone();
        std::thread::spawn(move || {
            for _ in signals.forever() {
                state.stop.store(true, Ordering::SeqCst);
                for pidfd in state.in_flight.lock().values() {
                    // The process may have exited already.
                    let _ = pidfd_send_signal(pidfd, Signal::KILL);
                }
            }
        });
        Ok(interrupt)
    }

    /// Fails once the user asked to stop.
    pub fn check(&self) -> Result<(), Failure> {
        if self.0.stop.load(Ordering::SeqCst) {
            return Err(Failure::new("interrupted"));
        }
        Ok(())
    }

    /// Kills `child` on interruption, until the returned guard is dropped.
    pub fn watch(&self, child: &Child) -> Result<Watched, Failure> {
        let pid = Pid::from_child(child);
        let pidfd =
            pidfd_open(pid, PidfdFlags::empty()).during(|| format!("opening a pidfd for process {}", child.id()))?;
        let key = self.0.next.fetch_add(1, Ordering::Relaxed);
        self.0.in_flight.lock().insert(key, pidfd);
        Ok(Watched(key, self.clone()))
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.1.0.in_flight.lock().remove(&self.0);
    }
}
