//! [`TaskRunner`]: runs the confined commands of the services, and serves their views.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use nexus_errors::CodedResult;
use nexus_server::VolumeServer;
use nexus_services::api::{Connection, Exit, HostUser, Launch};
use nexus_services::{Runner, Stream, View, Watcher};
use parking_lot::RwLock;

use super::mounts::Mounts;
use crate::adapter::{Coherence, Ownership};
use crate::confine;
use crate::mounting::{MountOptions, MountSpec, TaskView};

/// The daemon's [`Runner`].
pub(super) struct TaskRunner {
    /// The references are weak because the volume owns this.
    server: Weak<VolumeServer>,
    mounts: Weak<Mounts>,
    /// Whether it has been stopped. Each command holds a read lock, and ends once a writer waits.
    is_stopped: RwLock<bool>,
}

impl TaskRunner {
    pub(super) fn new(server: &Arc<VolumeServer>, mounts: &Arc<Mounts>) -> Arc<TaskRunner> {
        Arc::new(TaskRunner {
            server: Arc::downgrade(server),
            mounts: Arc::downgrade(mounts),
            is_stopped: RwLock::new(false),
        })
    }

    /// Kills all commands, waits for them, and starts no more.
    pub(super) fn stop(&self) {
        self.mounts.upgrade().inspect(|mounts| mounts.volume.service_manager().set_runner(None));
        *self.is_stopped.write() = true;
    }
}

impl Runner for TaskRunner {
    fn run(&self, launch: &Launch, view: &View, watcher: &mut dyn Watcher) -> Exit {
        let running = self.is_stopped.try_read().filter(|is_stopped| !**is_stopped);
        let (Some(_running), Some(server), Some(mounts)) = (running, self.server.upgrade(), self.mounts.upgrade())
        else {
            return Exit::Stopped;
        };
        let is_exiting = || self.is_stopped.is_locked_exclusive() || mounts.set.is_closed();
        let hide = server.private_paths();
        let serve = |device| serve(&mounts, launch, view, device);
        match confine::run(launch, hide, serve, &mut Until { watcher, view, is_exiting: &is_exiting }) {
            // A service manager signals the daemon and all its descendants at once.
            exit if exit != Exit::Status(0) && is_exiting() => Exit::Stopped,
            exit => exit,
        }
    }
}

/// Serves a command's view, with the options of the mount that it replaces.
fn serve(mounts: &Mounts, launch: &Launch, view: &View, device: OwnedFd) -> CodedResult<TaskView> {
    let replaced = mounts.find(Some(&launch.mount_point.0)).ok();
    let options = replaced.and_then(|mount| MountOptions::parse(&mount.options).ok());
    let options = options.unwrap_or_else(|| mounts.first_options.clone());
    let Ownership { uid, gid } = confine::ownership(launch.user, Ownership { uid: options.uid, gid: options.gid });
    let options = MountOptions {
        principal: Some(view.author().principal),
        subdir: Some(launch.subdir.0.clone()),
        // A volume whose mounts are all read-only refuses changes by itself.
        read_only: Some(false),
        readdir32: mounts.first_options.readdir32,
        root_only: false,
        uid,
        gid,
        ..options
    };
    let spec = MountSpec { options, coherence: Coherence::Shared, ..MountSpec::new("", &launch.mount_point.0) };
    Ok(mounts.set.serve_task(&spec, view, device, launch.user != HostUser::Own)?)
}

/// A [`Watcher`] that also logs its command's connections, and stops it when the daemon exits.
struct Until<'a> {
    watcher: &'a mut dyn Watcher,
    view: &'a View,
    is_exiting: &'a dyn Fn() -> bool,
}

impl Watcher for Until<'_> {
    fn output(&mut self, stream: Stream, bytes: &[u8]) {
        self.watcher.output(stream, bytes);
    }

    fn connection(&mut self, connection: Connection) {
        if let Err(error) = self.view.record_connection(&connection) {
            tracing::error!("cannot log a connection ({connection}): {error}");
        }
    }

    fn limit_hit(&mut self, limit: &str) {
        self.watcher.limit_hit(limit);
    }

    fn may_continue(&mut self) -> bool {
        !(self.is_exiting)() && self.watcher.may_continue()
    }
}
