//! [`MountCommands`]: executes the control requests about a daemon's mounts and its process.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nexus::state::{Condition, ConditionKind};
use nexus_control::{MountStatus, OperationCounters, Parts, RawPath, Reply, Request};
use nexus_errors::{CodedResult, error};
use nexus_kernel::FileId;
use nexus_server::front_end::{BranchMounter, Daemon, LinuxMount};
use nexus_services::api::hooks::OwnerMount;
use nexus_services::{Caller, View};

use super::events::{Event, RestartRequest};
use super::mounts::Mounts;
use super::runs::{self, Run};
use super::writeback;
use crate::monitor::counters::COUNTERS;
use crate::monitor::watch::Watcher;
use crate::mounting::table::Entry;
use crate::mounting::{self, Liveness, MountError, MountOptions, Mounted, Unmount, VolumeMount};

/// The daemon as its server sees it.
pub(super) struct MountCommands {
    pub mounts: Arc<Mounts>,
    /// The first mount, unless the daemon is mountless.
    pub first: Option<Arc<Mounted>>,
}

impl Daemon for MountCommands {
    fn first_mount(&self) -> Option<&dyn LinuxMount> {
        self.first.as_deref().map(|first| first as &dyn LinuxMount)
    }

    fn mount_statuses(&self) -> Vec<MountStatus> {
        let status = |mount: &Arc<VolumeMount>| {
            let is_forced = mount.has_mount_table
                && MountOptions::parse(&mount.options).is_ok_and(|given| given.transport.is_none());
            let forced = is_forced.then_some("this mount also serves zones and buckets, whose calls could fill a ring");
            MountStatus {
                target: mount.mounted.target().to_owned(),
                source: mount.mounted.source().to_owned(),
                options: mount.options.clone(),
                read_only: mount.fs.is_read_only(),
                transport: mount.mounted.transport().to_string(),
                transport_note: forced.or(mount.mounted.why_not_ring()).map(str::to_owned),
            }
        };
        self.mounts.set.all().iter().map(status).collect()
    }

    fn mounted_tree(&self, device: (u32, u32)) -> Option<nexus_control::MountedTree> {
        let mount = self.mounts.set.all().into_iter().find(|mount| mount.mounted.device() == device)?;
        let options = MountOptions::parse(&mount.options).ok()?;
        Some(nexus_control::MountedTree { subdir: RawPath(options.relative_subdir()), principal: options.principal })
    }

    fn conditions(&self) -> Vec<Condition> {
        let served = self.mounts.set.all();
        let branches = self.mounts.branches.connections();
        let data = self.mounts.volume.path();
        let is_ours =
            |source: &str| data == Path::new(source) || served.iter().any(|one| one.mounted.source() == source);
        let table = mounting::table::mounts().unwrap_or_default();
        let unknown = table.iter().filter(|entry| {
            (entry.is_nexus() || entry.is_branch() && !branches.iter().any(|one| one.target == entry.target))
                && is_ours(&entry.source)
                && !served.iter().any(|one| one.mounted.device() == entry.device)
        });
        let dead = unknown.filter(|entry| mounting::probe_entry(entry) == Some(Liveness::Dead));
        let describe = |entry: &Entry| {
            format!("the mount on {} is dead: mount it again, or unmount it", entry.target.to_string_lossy())
        };
        dead.map(|entry| Condition::new(ConditionKind::MountDead, describe(entry))).collect()
    }

    fn owner_mounts(&self, caller: &Caller) -> Vec<OwnerMount> {
        // The name of a subdirectory's mount point could reveal what the caller cannot see.
        let shown = self.mounts.set.all().into_iter().filter(|mount| caller.is_admin() || mount.root == FileId::ROOT);
        let describe = |mount: Arc<VolumeMount>| {
            Some(OwnerMount { path: RawPath(mount.mounted.target().to_owned()), supervised: mount.is_supervised? })
        };
        shown.filter_map(describe).collect()
    }

    fn operation_counters(&self) -> fn() -> BTreeMap<String, OperationCounters> {
        || COUNTERS.read()
    }

    fn admit(&self, request: &Request) -> CodedResult<()> {
        writeback::admit(&self.mounts.history, request)
    }

    fn await_leases(&self) {
        self.mounts.set.handlers().iter().for_each(|handler| handler.follow_rights());
    }

    fn execute(&self, request: Request, fd: Option<OwnedFd>, parts: &mut Parts<'_>) -> CodedResult<Reply> {
        let is_over = || self.mounts.set.is_closed();
        let watcher = || Watcher::start(self.mounts.volume.fs().clone(), &is_over);
        match request {
            Request::Trace => watcher()?.trace(parts),
            Request::Top { interval_ms, rows, order } => watcher()?.top(interval_ms, rows, order, parts),
            Request::Restart { binary, timeout_sec, force } => {
                let requester =
                    fd.ok_or_else(|| error!(Protocol, "the request needs the descriptor of a socket"))?.into();
                let binary = binary.map(|path| path.0);
                let timeout = Duration::from_secs(timeout_sec.max(1).into());
                let sent =
                    self.mounts.events.send(Event::Restart(RestartRequest { binary, timeout, force, requester }));
                sent.map(|()| Reply::Done).map_err(|_| nexus_server::exiting())
            }
            Request::Suspend { lazy } => {
                let how = if lazy { Unmount::Lazy } else { Unmount::WhenIdle };
                self.suspend(how).map(|()| Reply::Done)
            }
            Request::Resume => {
                self.resume();
                Ok(Reply::Done)
            }
            Request::Remount { options } => self.remount(None, &options),
            Request::RemountAt { target, options } => self.remount(Some(&target), &options),
            Request::Mount { target, source, options } => self.mount(&target, &source, &options, None),
            Request::MountView { target, source, options, principal } => {
                let view = self.mounts.volume.service_manager().open_view(&principal, None)?;
                self.mount(&target, &source, &options, Some(&view))
            }
            Request::ServeRun { agent, generation, replaces, quota_bytes } => {
                runs::serve(&self.mounts, Run { agent: &agent, generation, replaces: &replaces, quota_bytes }, fd)
            }
            Request::Unmount => self.unmount().map(|()| Reply::Done),
            other => Err(error!(Protocol, "{} is not about the mounts", other.name())),
        }
    }
}

impl MountCommands {
    /// Mounts the volume once more, or a view of it.
    fn mount(&self, target: &Path, source: &str, options: &str, view: Option<&View>) -> CodedResult<Reply> {
        Ok(Reply::Text { text: self.mounts.add(target, source, options, view)?.display().to_string() })
    }

    /// Unmounts the nested mounts: attached buckets and zones.
    fn suspend(&self, how: Unmount) -> CodedResult<()> {
        if how == Unmount::WhenIdle && self.mounts.set.has_runs() {
            return Err(error!(Busy, "the volume is in use by `nexus-fuse run`").hint("end its commands first"));
        }
        self.mounts.attachments.suspend(how)?;
        self.mounts.zones.suspend(how).inspect_err(|_| self.mounts.attachments.resume())
    }

    fn resume(&self) {
        self.mounts.zones.resume();
        self.mounts.attachments.resume();
    }

    /// Changes the options of the mount at `target`, or of the oldest one.
    fn remount(&self, target: Option<&Path>, text: &str) -> CodedResult<Reply> {
        let options = MountOptions::parse(text)?;
        let mount = self.mounts.find(target)?;
        if options.supervised && mount.is_supervised == Some(false) {
            return Err(
                error!(InvalidInput, "a remount cannot add the option supervised").hint("unmount, and mount again")
            );
        }
        if options.writeback && !self.mounts.set.has_writeback_cache() {
            return Err(
                error!(InvalidInput, "a remount cannot add the option writeback").hint("unmount, and mount again")
            );
        }
        let fs = &mount.fs;
        if let Some(on) = options.read_only {
            self.mounts.set.set_read_only(&mount, on)?;
        }
        if let Some(policy) = options.atime {
            fs.set_atime_policy(policy);
        }
        // Linux cannot change `dirsync` at a remount.
        if options.sync.is_some() {
            let original = MountOptions::parse(&mount.options).unwrap_or_default();
            fs.set_sync_policy(MountOptions { sync: options.sync, ..original }.sync_policy());
        }
        if let Some(consistency) = options.consistency {
            fs.set_consistency(consistency);
        }
        if let Some(timeout) = options.zone_timeout {
            self.mounts.volume.zone_manager().set_quorum_timeout(timeout);
        }
        if let Some(fails) = options.zone_outage_fails {
            self.mounts.volume.zone_manager().set_fails_in_outage(fails);
        }
        if let Some(is_async) = options.zone_async {
            self.mounts.volume.zone_manager().set_write_delegation(is_async);
        }
        if let Some(is_on) = options.zone_close {
            self.mounts.volume.zone_manager().set_commit_on_close(is_on);
        }
        if let Some(is_hard) = options.hard {
            fs.set_hard(is_hard);
        }
        if let Some(read_only) = options.zone_read_only {
            fs.set_no_quorum_read_only(read_only);
        }
        self.mounts
            .volume
            .cache_manager()
            .set_disk_full_policy(options.room_policy(self.mounts.volume.cache_manager().disk_full_policy()));
        let gc = self.mounts.volume.gc();
        gc.set_verify_policy(options.verify_policy(gc.verify_policy()));
        if !mount.has_mount_table {
            self.mounts.nested.remount(&self.mounts.zones, &options);
            self.mounts.branches.inherit(&options);
        }
        self.mounts.record_remount(&mount, text);
        Ok(Reply::Done)
    }

    /// Unmounts everything, or nothing if a mount is in use.
    fn unmount(&self) -> CodedResult<()> {
        let mounts = &self.mounts;
        if mounts.set.is_mountless() {
            return Err(error!(InvalidState, "the volume is served without a mount")
                .hint("stop `nexus-fuse serve` with SIGTERM"));
        }
        let changing = mounts.branches.change();
        let branches =
            changing.unmount(&mounts.branches.entries().into_keys().collect::<Vec<_>>(), Unmount::WhenIdle)?;
        let unmount_all =
            || mounts.set.all().iter().rev().try_for_each(|mount| mount.mounted.unmount(Unmount::WhenIdle));
        self.unmount_with_nested(unmount_all).inspect_err(|_| changing.mount_again(&branches))
    }

    fn unmount_with_nested(&self, unmount: impl FnOnce() -> Result<(), MountError>) -> CodedResult<()> {
        self.suspend(Unmount::WhenIdle)?;
        unmount().map_err(|error| {
            self.resume();
            error.into()
        })
    }
}
