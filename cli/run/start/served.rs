//! [`ServedFiles`]: the files of a server, which this process serves to its command.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_client::notice::warn;
use nexus_control::Confinement;
use nexus_errors::{CodedResult, Context, error};
use nexus_mount::adapter::Ownership;
use nexus_mount::mounting;
use nexus_remote::{ConnectOptions, RemoteFs};
use nexus_sandbox::Monitor;
use nix::sys::signal::SigSet;

use crate::detached::Keeper;
use crate::site::remote::Remote;

/// How long the threads of a finished request may take to exit.
const THREAD_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct ServedFiles {
    fs: Arc<RemoteFs>,
    /// The last warning of the server that was printed.
    warning: Option<String>,
    knows_processes: bool,
    _session: Box<nexus_fuse_transport::Session>,
}

impl ServedFiles {
    /// Opens the command's session, and serves it on `device`.
    pub(super) fn start(
        remote: &Remote,
        confinement: &Confinement,
        device: OwnedFd,
        keeper: Option<&Keeper>,
    ) -> CodedResult<ServedFiles> {
        let confinement = serde_json::to_vec(confinement).map_err(std::io::Error::from)?;
        let options = ConnectOptions { confinement, ..remote.options.clone() };
        let start = || -> CodedResult<ServedFiles> {
            // The threads that start here must leave the signals to the one that passes them to the command.
            SigSet::all().thread_block().map_err(std::io::Error::from)?;
            let fs = Arc::new(RemoteFs::connect(&remote.endpoint, &options)?);
            // The user's id on this machine says nothing about who owns files on the server.
            let uid = Some(rustix::process::geteuid().as_raw());
            let owner = Ownership { uid, gid: Some(rustix::process::getegid().as_raw()) };
            Ok(ServedFiles {
                _session: mounting::serve_remote_on(device, owner, fs.clone())?,
                fs,
                warning: None,
                knows_processes: false,
            })
        };
        let joined = std::thread::scope(|scope| scope.spawn(start).join());
        let mut served = joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        served.pass_on_warning(keeper);
        if let Some(delegation) = served.fs.delegation()
            && !delegation.is_held
            && let Some(refusal) = delegation.refusal
        {
            warn(&format!("the run has no delegation for now, and waits for the server: {refusal}"));
        }
        Ok(served)
    }

    /// Lets the session tell which of the sandbox's programs are killed.
    pub(super) fn watch_processes(&mut self, monitor: &Monitor) {
        if !self.knows_processes
            && let Some(Ok(dir)) = monitor.processes().map(OwnedFd::try_clone)
        {
            self.fs.watch_processes(dir);
            self.knows_processes = true;
        }
    }

    /// Prints the server's warning, if it is new.
    pub(super) fn pass_on_warning(&mut self, keeper: Option<&Keeper>) {
        let current = self.fs.warning();
        if current == self.warning {
            return;
        }
        if let Some(text) = &current {
            warn(text);
        }
        // Nobody reads what a keeper prints before its end.
        if let Some(keeper) = keeper
            && let Err(error) = keeper.record_warning(current.as_deref())
        {
            warn(&format!("cannot record the server's warning: {error}"));
        }
        self.warning = current;
    }

    /// Ends the session. Fails unless the server has all the command's changes.
    pub(super) fn finish(&self) -> CodedResult<()> {
        // Only a problem from before the end has affected the command.
        let before = self.fs.state();
        let had_timed_out = self.fs.has_timed_out();
        let finished = self.fs.finish().context("some of the command's changes are lost");
        let Some(problem) = before.problem else { return finished };
        // The connection has come back, and the calls that waited for it have gone on.
        if !had_timed_out && self.fs.state().reconnects > before.reconnects {
            return finished;
        }
        if let Err(error) = finished {
            warn(&error.to_string());
        }
        Err(error!(Unavailable, "the command had lost its files: {problem}"))
    }

    /// The name of the branch, if the files are those of one. The protocol gives it as `branch NAME`.
    pub(super) fn branch(&self) -> Option<String> {
        Some(self.fs.workspace()?.strip_prefix("branch ")?.to_owned())
    }
}

/// Waits for the threads of the requests that were sent, since a sandbox can only be started without any.
pub(super) fn await_single_thread() -> CodedResult<()> {
    let deadline = Instant::now() + THREAD_TIMEOUT;
    while std::fs::read_dir("/proc/self/task")?.count() > 1 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
