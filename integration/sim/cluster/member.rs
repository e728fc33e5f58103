//! [`Member`]: a host, and the daemon that runs on it from a boot until its end.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nexus::state::ConditionKind;
use nexus::{Config, DiskFullPolicy};
use nexus_errors::CodedResult;
use nexus_sim_os::{Host, Task};
use parking_lot::Mutex;

use super::daemon::Daemon;
use super::files::Tree;
use crate::run::{Required, violation};

/// The mount options of all members.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MountOptions {
    pub zone_timeout: Duration,
    pub backlog_bytes: Option<u64>,
}

pub(crate) struct Member {
    pub name: &'static str,
    pub host: Host,
    pub is_witness: bool,
    config: Config,
    options: MountOptions,
    daemon: Mutex<Option<Arc<Daemon>>>,
}

/// One directory below `zones/rejected`.
pub(crate) struct Rejection {
    /// Its `changes.txt`.
    pub list: String,
    pub files: Tree,
}

impl Member {
    pub(super) fn new(name: &'static str, host: Host, config: Config, options: MountOptions) -> Member {
        Member { name, host, is_witness: false, config, options, daemon: Mutex::default() }
    }

    /// Starts the daemon.
    pub(crate) fn boot(&self) -> CodedResult<()> {
        let (config, options) = (self.config.clone(), self.options);
        let open = move || -> CodedResult<Daemon> {
            let daemon = Daemon::open(&config)?;
            let volume = daemon.volume();
            volume.zone_manager().set_quorum_timeout(options.zone_timeout);
            let policy = DiskFullPolicy { backlog_bytes: options.backlog_bytes, ..DiskFullPolicy::default() };
            volume.cache_manager().set_disk_full_policy(policy);
            daemon.start_zones();
            Ok(daemon)
        };
        let opened = self.host.spawn(open).join().expect("nothing kills a host while it boots");
        // A daemon that gives up exits, which ends the threads that it has started.
        *self.daemon.lock() = Some(Arc::new(opened.inspect_err(|_| self.host.kill())?));
        Ok(())
    }

    /// Starts a program beside the daemon, unless that is not running. The program ends with it.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        program: impl FnOnce(&Daemon) -> T + Send + 'static,
    ) -> Option<Task<T>> {
        let daemon = self.daemon.lock().clone()?;
        Some(self.host.spawn(move || program(&daemon)))
    }

    /// Runs a program to its end. Returns `None` if the daemon is not running, or ends first.
    pub(crate) fn try_run<T: Send + 'static>(&self, program: impl FnOnce(&Daemon) -> T + Send + 'static) -> Option<T> {
        self.spawn(program)?.join()
    }

    /// Runs a program to its end, beside a daemon that must be running.
    pub(crate) fn run<T: Send + 'static>(&self, program: impl FnOnce(&Daemon) -> T + Send + 'static) -> T {
        self.try_run(program).unwrap_or_else(|| violation!(Scenario, "the daemon of {} is not running", self.name))
    }

    pub(super) fn kill(&self) {
        self.forget_daemon();
        self.host.kill();
    }

    pub(super) fn cut_power(&self) {
        self.forget_daemon();
        self.host.cut_power();
    }

    /// Closes the volume, and ends the daemon.
    pub(crate) fn unmount(&self) -> CodedResult<()> {
        let closed = self.try_run(Daemon::close).unwrap_or(Ok(()));
        self.kill();
        closed
    }

    /// A dead process runs no destructors.
    fn forget_daemon(&self) {
        std::mem::forget(self.daemon.lock().take());
    }

    fn rejected_directory(&self) -> PathBuf {
        self.config.data.join("zones/rejected")
    }

    /// The rejected changes, if `status` points to them.
    pub(crate) fn rejections(&self) -> Vec<Rejection> {
        let kinds = [ConditionKind::ZoneChangesRejected, ConditionKind::ZoneLateTextKept];
        if !self.run(move |daemon| kinds.into_iter().any(|kind| daemon.reports(kind))) {
            return Vec::new();
        }
        let read = || -> std::io::Result<Vec<Rejection>> {
            let mut rejections = Vec::new();
            for directory in fs::read_dir(self.rejected_directory())? {
                let mut files = Tree::new();
                for file in fs::read_dir(directory?.path())? {
                    let file = file?;
                    files.insert(file.file_name().to_string_lossy().into_owned(), fs::read(file.path())?.into());
                }
                let list = String::from_utf8_lossy(&files.remove("changes.txt").unwrap_or_default()).into_owned();
                rejections.push(Rejection { list, files });
            }
            Ok(rejections)
        };
        read().required("read the rejected changes")
    }

    /// Does what `status` advises a user who has looked at the rejected changes.
    pub(crate) fn delete_rejections(&self) {
        fs::remove_dir_all(self.rejected_directory()).required("delete the rejected changes");
    }
}
