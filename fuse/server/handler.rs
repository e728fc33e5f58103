//! Handles the control requests that the command line sends to the daemon.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus::config::{
    Codec, CredentialsFile, KeyUse, LimitsChange, StoreLimits, StoreLocation, parse_compression, parse_fsync,
};
use nexus::content::{Cursor, Garbage, Residency};
use nexus::data_dir::id_text;
use nexus::state::ConditionKind;
use nexus::stores::{DEFAULT_STORE, StoreState};
use nexus::{Config, Volume};
use nexus_kernel::ports::object_store::StoreStats;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, Clock, FileId, StoreId, SystemClock, Timestamp};
use nexus_services::{Caller, api};

use super::access::{self, Access};
use super::clients::Clients;
use super::health::{StoreMonitor, attachment_conditions};
use super::mounts::Mounts;
use super::naming::{self, Naming};
use super::restart::RestartRequest;
use super::run::{Event, Extras, check_outside};
use super::runner::TaskRunner;
use super::{private_paths, views, writeback};
use crate::attach::Attachments;
use crate::control::{
    Activity, AttachmentStatus, BackupStatus, ContentStatus, Handler, Health, MountStatus, Parts, Peer, RawPath, Reply,
    Request, SpaceStatus, Status, StoreLimitsText, StorePlace, StoreStatus, ZoneRequest, ZoneStatus, reply_with,
};
use crate::dashboard::Dashboard;
use crate::monitor::counters::COUNTERS;
use crate::monitor::watch::Watcher;
use crate::mount::{MountError, MountOptions, Mounted, Unmount, VolumeMount};
use crate::restart::gate;
use crate::snapshots::{self, Served};
use crate::zones::ZoneMounts;

/// Handles control requests.
pub(super) struct DaemonHandler {
    pub volume: Arc<Volume>,
    /// The first mount. It decides the inode numbers of all, even after it is gone.
    mounted: Option<Arc<Mounted>>,
    pub mounts: Arc<Mounts>,
    pub clients: Clients,
    pub runner: Arc<TaskRunner>,
    dashboard: Dashboard,
    attachments: Arc<Attachments>,
    zones: Arc<ZoneMounts>,
    config: Config,
    extras: Extras,
    stores: Arc<StoreMonitor>,
    started: Instant,
}

impl DaemonHandler {
    /// A handler for a daemon that starts now. `mounted` is its first mount, unless it is mountless.
    pub fn start(
        volume: &Arc<Volume>,
        (mounts, mounted): (&Arc<Mounts>, Option<Arc<Mounted>>),
        (config, extras): (&Config, &Extras),
    ) -> Arc<DaemonHandler> {
        Arc::new_cyclic(|this| DaemonHandler {
            volume: volume.clone(),
            mounted,
            mounts: mounts.clone(),
            attachments: mounts.attachments.clone(),
            zones: mounts.zones.clone(),
            clients: Clients::new(this.clone(), extras.server.clone()),
            runner: TaskRunner::new(this.clone()),
            dashboard: Dashboard::new(Weak::<DaemonHandler>::clone(this)),
            config: config.clone(),
            extras: extras.clone(),
            stores: StoreMonitor::start(volume, &mounts.attachments),
            started: Instant::now(),
        })
    }

    /// The files that confined commands must not see.
    pub fn private_paths(&self) -> Vec<RawPath> {
        private_paths::list(&self.volume, &self.config, &self.extras, &self.attachments)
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

    pub fn status(&self) -> Status {
        let identity = self.volume.identity();
        self.volume.zone_manager().probe_members();
        let (state, attachments) = (self.volume.state(), self.attachments.list());
        let mut conditions = state.conditions;
        conditions.extend(self.stores.sample(&self.volume, &attachments));
        conditions.extend(self.zones.conditions());
        conditions.extend(attachment_conditions(&attachments));
        Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            uptime_sec: self.started.elapsed().as_secs(),
            data: self.volume.path().to_owned(),
            volume: id_text(&identity.id),
            metastore: identity.drivers.metastore.to_string(),
            object_store: identity.drivers.object_store.to_string(),
            shared_zones: self.zones.views(&state.zone_reports, &conditions),
            health: Health::from(conditions),
            mounts: self.mount_statuses(),
            attachments: attachments.into_iter().map(attachment_status).collect(),
            zones: state
                .zones
                .iter()
                .map(|zone| ZoneStatus {
                    index: zone.index.0,
                    id: id_text(&zone.info.id),
                    inodes: zone.usage.inodes,
                    content_bytes: zone.usage.allocated,
                    log_last: zone.stats.last.0,
                    log_durable: zone.stats.durable.0,
                    log_checkpoint: zone.stats.checkpoint.0,
                    log_bytes: zone.stats.log_bytes,
                    pending_bytes: zone.stats.pending_bytes,
                    metastore_bytes: zone.stats.metastore_bytes,
                })
                .collect(),
            elsewhere: self.zones.elsewhere(),
            backup: self.backup(),
            content: ContentStatus {
                segments: state.content.segments,
                segment_bytes: state.content.segment_bytes,
                blobs: state.content.blobs,
                blob_bytes: state.content.blob_bytes,
                live_bytes: state.content.live_bytes,
            },
            store: self.store(),
            stores: self.stores(),
            space: SpaceStatus { total_bytes: state.space.total, available_bytes: state.space.available },
            snapshots: None,
            memory_limit_bytes: self.config.memory,
            memory_used_bytes: memory_used(),
            service_metrics: self
                .volume
                .service_manager()
                .metrics()
                .iter()
                .map(|metric| (metric.name.to_owned(), metric.value))
                .collect(),
            services: self.volume.services().list(),
            server: self.clients.status(),
            activity: Some(Activity {
                operations: COUNTERS.read(),
                wal_syncs: state.wal.syncs,
                wal_bytes: state.wal.bytes,
                wal_unsynced_records: state.wal.last.0.saturating_sub(state.wal.durable.0),
                gc_passes: state.gc.passes,
                gc_failures: state.gc.failures,
                gc_freed_bytes: state.gc.freed_bytes,
                gc_copied_bytes: state.gc.copied_bytes,
                cache_limit_bytes: self.volume.cache_manager().limit_bytes(),
            }),
        }
    }

    /// A sentence for each zone and attached bucket that could not be mounted.
    pub(super) fn unmounted(&self) -> Vec<String> {
        let buckets = attachment_conditions(&self.attachments.list());
        let kinds = [ConditionKind::ZoneNotMounted, ConditionKind::AttachmentNotMounted];
        let all = self.zones.conditions().into_iter().chain(buckets);
        all.filter(|found| kinds.contains(&found.kind)).map(|found| printable(&found.message).to_string()).collect()
    }

    fn store(&self) -> Option<StoreStatus> {
        let place = self.volume.identity().cloud.as_ref()?;
        let traffic = self.volume.store_manager().default_traffic().unwrap_or_default();
        let limits = self.volume.store_manager().limits(StoreId(0));
        Some(store_status(DEFAULT_STORE, place, limits, self.volume.store_manager().default_waiting_bytes(), &traffic))
    }

    fn backup(&self) -> Option<BackupStatus> {
        let newest = self.volume.backups()?.newest();
        let age = |taken: Timestamp| u64::try_from(SystemClock.now().sec - taken.sec).unwrap_or(0);
        Some(BackupStatus { age_sec: newest.map(age), late_store: self.volume.store_manager().lagging_store() })
    }

    fn stores(&self) -> Vec<StoreStatus> {
        let stores = self.volume.store_manager().added();
        let status = |state: &StoreState| {
            store_status(&state.store.name, &state.store.place, state.limits, state.waiting_bytes, &state.traffic)
        };
        stores.iter().map(status).collect()
    }

    fn add_store(&self, name: &str, place: StorePlace, fsync: &str, limits: &StoreLimitsText) -> Result<Reply, String> {
        let key = place.key.map(|source| Ok::<_, String>(KeyUse { source: source.parse()?, mark: String::new() }));
        let compression = place.compression.as_deref().map_or(Ok(Default::default()), parse_compression)?;
        let coding = Codec { compression, key: key.transpose()? };
        let fencing = !place.no_fencing;
        let credentials = place.credentials.map(|file| CredentialsFile { file, profile: place.profile });
        let (url, endpoint, region) = (place.url.parse()?, place.endpoint, place.region);
        let place = StoreLocation { coding, url, endpoint, region, credentials };
        let limits = limits_change(limits)?.apply_to(StoreLimits::default());
        if let Some(folder) = place.url.folder() {
            let real = nexus::stores::resolve_symlinks(folder).map_err(|error| error.to_string())?;
            check_outside(&[real], None).map_err(|problem| problem.to_string())?;
        }
        self.volume
            .store_manager()
            .add(name, place, parse_fsync(fsync)?, limits, fencing)
            .map(|()| Reply::Done)
            .map_err(|e| e.to_string())
    }

    fn place(&self, files: &[FileId], store: Option<&str>, fsync: Option<&str>) -> Result<Reply, String> {
        let fsync = fsync.map(parse_fsync).transpose()?;
        let changed = self.volume.placement_manager().set(files, store, fsync).map_err(|error| error.to_string())?;
        Ok(Reply::Placed { changed })
    }

    /// Unmounts the nested mounts: attached buckets and zones.
    fn suspend(&self, how: Unmount) -> Result<(), String> {
        if how == Unmount::WhenIdle && self.mounts.set.has_runs() {
            return Err("the volume is in use by `nexus-fuse run`: end its commands first".to_owned());
        }
        self.attachments.suspend(how)?;
        self.zones.suspend(how).inspect_err(|_| self.attachments.resume())
    }

    fn attach(&self, target: &std::path::Path, spec: crate::attach::Spec, keep_mtime: bool) -> Result<Reply, String> {
        self.attachments.attach_with(target, spec, keep_mtime).map(|()| Reply::Done)
    }

    fn resume(&self) {
        self.zones.resume();
        self.attachments.resume();
    }

    /// Changes the options of the mount at `target`, or of the oldest one.
    fn remount(&self, target: Option<&std::path::Path>, text: &str) -> Result<Reply, String> {
        let options = MountOptions::parse(text).map_err(|error| error.to_string())?;
        let mount = self.mounts.find(target)?;
        if options.supervised && mount.is_supervised == Some(false) {
            return Err("a remount cannot add the option supervised: unmount, and mount again".to_owned());
        }
        if options.writeback && !self.mounts.set.has_writeback_cache() {
            return Err("a remount cannot add the option writeback: unmount, and mount again".to_owned());
        }
        let fs = &mount.fs;
        if let Some(on) = options.read_only {
            self.mounts.set.set_read_only(&mount, on).map_err(|error| error.to_string())?;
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
            self.volume.zone_manager().set_quorum_timeout(timeout);
        }
        if let Some(is_async) = options.zone_async {
            self.volume.zone_manager().set_write_delegation(is_async);
        }
        if let Some(read_only) = options.zone_read_only {
            fs.set_no_majority_read_only(read_only);
        }
        self.volume
            .cache_manager()
            .set_disk_full_policy(options.room_policy(self.volume.cache_manager().disk_full_policy()));
        if !mount.has_mount_table {
            self.zones.remount(&options);
            self.mounts.branches.inherit(&options);
        }
        self.mounts.record_remount(&mount, text);
        Ok(Reply::Done)
    }

    /// Unmounts everything, or nothing if a mount is in use.
    fn unmount(&self) -> Result<(), String> {
        let mounts = &self.mounts;
        if mounts.set.is_mountless() {
            return Err("the volume is served without a mount: stop `nexus-fuse serve` with SIGTERM".to_owned());
        }
        let changing = mounts.branches.change();
        let branches =
            changing.unmount(&mounts.branches.entries().into_keys().collect::<Vec<_>>(), Unmount::WhenIdle)?;
        let unmount_all =
            || mounts.set.all().iter().rev().try_for_each(|mount| mount.mounted.unmount(Unmount::WhenIdle));
        self.unmount_with_nested(unmount_all).inspect_err(|_| changing.mount_again(&branches))
    }

    fn unmount_with_nested(&self, unmount: impl FnOnce() -> Result<(), MountError>) -> Result<(), String> {
        self.suspend(Unmount::WhenIdle)?;
        unmount().map_err(|error| {
            self.resume();
            error.to_string()
        })
    }
}

impl Handler for DaemonHandler {
    fn handle(&self, request: Request) -> Result<Reply, String> {
        self.stream(request, &mut |_| Err("the result of this request is streamed".to_owned()))
    }

    fn stream(&self, request: Request, parts: &mut Parts<'_>) -> Result<Reply, String> {
        self.serve(&Caller::OWNER, request, None, parts)
    }

    fn authenticate(&self, peer: &Peer) -> Result<Caller, String> {
        access::authenticate(&self.volume, peer)
    }

    fn serve(
        &self,
        caller: &Caller,
        request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        let naming = self.mounted.as_deref().map_or(Naming::Root, Naming::Mounts);
        self.serve_named((caller, naming), request, fd, parts)
    }

    fn serve_peer(
        &self,
        (peer, caller): (&Peer, &Caller),
        request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        // An admin of the volume need not be allowed to run programs as the daemon's user.
        if matches!(request, Request::Restart { binary: Some(_), .. }) && caller.is_admin() && !peer.is_owner() {
            let refusal = access::denial("only root and the daemon's user, without a token, may choose its binary");
            self.volume.service_manager().record_command(caller, &request.describe(), Some(&refusal));
            return Err(refusal);
        }
        if let Request::Ui { read_only } = request {
            self.volume.service_manager().record_command(caller, &request.describe(), None);
            return self.dashboard.link(peer, caller, read_only).map(|text| Reply::Text { text });
        }
        let Request::Connect { principal } = &request else { return self.serve(caller, request, fd, parts) };
        let is_other_user = peer.uid != 0 && peer.uid != rustix::process::geteuid().as_raw();
        if is_other_user && !caller.is_admin() && !self.clients.is_listening() {
            return Err(access::denial("modes do not apply to clients, so other users are admitted only by a server"));
        }
        writeback::admit(&self.mounts.served, &request)?;
        self.clients.connect((&self.volume, &self.mounts), (peer, principal.as_deref()), fd)?;
        if principal.is_some() {
            self.volume.service_manager().record_command(caller, &request.describe(), None);
        }
        Ok(Reply::Done)
    }
}

impl DaemonHandler {
    /// Handles a request of one of the server's clients.
    pub(super) fn serve_client(
        &self,
        caller: &Caller,
        request: Request,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        if request.is_local_only() {
            let refusal = access::denial(format!("{} works only on the server's own machine", request.name()));
            self.volume.service_manager().record_command(caller, &request.describe(), Some(&refusal));
            return Err(refusal);
        }
        let mut reply = self.serve_named((caller, Naming::Root), request, None, parts)?;
        naming::paths_from_root(&mut reply, &self.mounts.set.locations());
        Ok(reply)
    }

    /// Checks a request, executes it, records it, and filters its reply.
    fn serve_named(
        &self,
        (caller, naming): (&Caller, Naming<'_>),
        mut request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        let (access, services) = (Access::new(&self.volume, caller), self.volume.service_manager());
        let served = Some(&*self.mounts.served);
        let allowed = access.check_level(&request).and_then(|()| self.resolve_paths(caller, &mut request));
        let allowed = allowed.and_then(|()| access.check_rights(&request, naming, served));
        allowed.inspect_err(|refusal| services.record_command(caller, &request.describe(), Some(refusal)))?;
        let excludes_restart = request.is_recorded() || matches!(request, Request::ServeRun { .. });
        let _no_restart = excludes_restart.then(|| gate::enter().ok_or(gate::RESTARTING)).transpose()?;
        let mut description = request.is_recorded().then(|| request.describe());
        // Once the mounts are gone, the event log closes.
        if let Some(description) = description.take_if(|_| request == Request::Unmount) {
            services.record_command(caller, &description, None);
        }
        let result = self.execute((caller, naming), request, fd, parts);
        if let Some(description) = description {
            // A failed request may have changed something. Its error may repeat a secret.
            services.record_command(caller, &(description + if result.is_ok() { "" } else { " (failed)" }), None);
        }
        result.map(|reply| access.filter(reply))
    }

    /// Fills in the directories that a request names by path, whatever numbers the sender has given them.
    fn resolve_paths(&self, caller: &Caller, request: &mut Request) -> Result<(), String> {
        let dirs = match request {
            Request::Snapshots { ask } => ask.directories_mut(),
            Request::Quota { ask } => ask.directory_mut().into_iter().collect(),
            _ => Vec::new(),
        };
        for dir in dirs.into_iter().filter(|dir| dir.is_by_path()) {
            dir.inode = naming::find_directory(&self.volume, &self.mounts.set, caller, &dir.path.0)?.0;
        }
        Ok(())
    }

    /// Asks the services. A new token gets the pin of the server's key.
    fn ask_services(&self, sender: (&Caller, Naming<'_>), request: &api::Request) -> Result<api::Response, String> {
        let mut answer = views::ask(&self.volume, &self.mounts, sender, request)?;
        if let api::Response::NewToken { secret, .. } = &mut answer
            && let Some(key) = self.clients.key_to_pin(&self.volume)?
        {
            *secret =
                nexus_remote::tls::pin_token(secret, &key).map_err(|error| format!("cannot pin the key: {error}"))?;
        }
        Ok(answer)
    }

    /// Executes a request that is allowed. `fd` is the descriptor that came with it.
    fn execute(
        &self,
        (caller, naming): (&Caller, Naming<'_>),
        request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        writeback::admit(&self.mounts.served, &request)?;
        let text = |error: nexus::Error| error.to_string();
        let is_over = || self.mounts.set.is_closed();
        let watcher = || Watcher::start(self.volume.fs().clone(), &is_over);
        match request {
            Request::Status => Ok(Reply::Status(Box::new(self.status()))),
            Request::Trace => watcher()?.trace(parts),
            Request::Top { interval_ms, rows, order } => watcher()?.top(interval_ms, rows, order, parts),
            Request::UiListen { address, host, tls } => {
                self.dashboard.listen(address, host, tls.as_ref()).map(|()| Reply::Done)
            }
            Request::UiStop => {
                self.dashboard.stop();
                Ok(Reply::Done)
            }
            Request::PrivatePaths => Ok(Reply::Paths { paths: self.private_paths() }),
            Request::Restart { binary, timeout_sec, force } => {
                let requester = fd.ok_or("the request needs the descriptor of a socket")?.into();
                let (binary, timeout) = (binary.map(|path| path.0), Duration::from_secs(timeout_sec.max(1).into()));
                let sent =
                    self.mounts.events.send(Event::Restart(RestartRequest { binary, timeout, force, requester }));
                sent.map(|()| Reply::Done).map_err(|_| "the volume's daemon is exiting".to_owned())
            }
            Request::Sync => self.volume.sync().map(|()| Reply::Done).map_err(text),
            Request::Checkpoint => self.volume.checkpoint().map(|()| Reply::Done).map_err(text),
            Request::Gc => self.volume.reclaim().map(|bytes| Reply::Reclaimed { bytes }).map_err(text),
            Request::Garbage => {
                let Garbage { dead, dead_bytes, sparse, sparse_bytes, unknown } =
                    self.volume.gc().dry_run().map_err(text)?;
                Ok(Reply::Garbage { dead, dead_bytes, sparse, sparse_bytes, unknown })
            }
            Request::Scrub { after } => {
                let done = self.volume.gc().scrub(BlobId(after)).map_err(text)?;
                let (after, damage) = (done.after.map(|id| id.0), done.damage);
                Ok(Reply::Scrubbed { after, blobs: done.blobs, bytes: done.bytes, left_bytes: done.left_bytes, damage })
            }
            Request::Flush { mark } => {
                let flushed = self.volume.flush(mark).map_err(text)?;
                Ok(Reply::Flushed { left_bytes: flushed.left_bytes, mark: flushed.mark })
            }
            Request::FlushFiles { inodes, mark, send } => {
                let flushed =
                    self.volume.cache_manager().flush_files(&naming.nodes(&inodes), mark, send).map_err(text)?;
                Ok(Reply::Flushed { left_bytes: flushed.left_bytes, mark: flushed.mark })
            }
            Request::Check { deep } => {
                let report = self.volume.check(deep).map_err(text)?;
                Ok(Reply::Findings { findings: report.findings, checked: report.checked })
            }
            Request::StoreAdd { name, place, fsync, limits } => self.add_store(&name, place, &fsync, &limits),
            Request::StoreSet { name, limits } => self
                .volume
                .store_manager()
                .set_limits(&name, limits_change(&limits)?)
                .map(|_| Reply::Done)
                .map_err(text),
            Request::StoreRemove { name } => {
                let note = self.volume.store_manager().remove(&name).map_err(text)?;
                Ok(note.map_or(Reply::Done, |text| Reply::Text { text }))
            }
            Request::Place { inodes, store, fsync } => {
                self.place(&naming.nodes(&inodes), store.as_deref(), fsync.as_deref())
            }
            Request::Placement { inode } => {
                let (store, fsync) = self.volume.placement_manager().get(naming.node(inode)).map_err(text)?;
                Ok(Reply::Placement { store, fsync: fsync.to_owned() })
            }
            Request::Residency { inodes } => {
                let Residency { bytes, cached, only_here, of_others } =
                    self.volume.cache_manager().residency(&naming.nodes(&inodes)).map_err(text)?;
                Ok(Reply::Residency {
                    bytes,
                    cached,
                    only_here,
                    of_others,
                    limit: self.volume.cache_manager().limit_bytes(),
                })
            }
            Request::Warm { inodes, file, offset } => {
                let from = Cursor { file, offset };
                let (bytes, next) = self.volume.cache_manager().warm(&naming.nodes(&inodes), from).map_err(text)?;
                Ok(Reply::Warmed { bytes, next: next.map(|cursor| (cursor.file, cursor.offset)) })
            }
            Request::Evict { inodes } => {
                let bytes = self.volume.cache_manager().evict(&naming.nodes(&inodes)).map_err(text)?;
                Ok(Reply::Evicted { bytes })
            }
            Request::Migrate { inodes, store } => {
                let migrated = self.volume.placement_manager().migrate(&naming.nodes(&inodes), &store).map_err(text)?;
                Ok(Reply::Migrated { bytes: migrated.bytes, more: migrated.more })
            }
            Request::Attach { target, spec } => self.attach(&target, spec, false),
            Request::AttachKeepingMtime { target, spec } => self.attach(&target, spec, true),
            Request::AttachmentSet { target, limits } => {
                let limits = self.attachments.set_limits(&target, limits_change(&limits)?)?;
                Ok(Reply::Limits { limits })
            }
            Request::Detach { target, discard } => self.attachments.detach(&target, discard).map(|()| Reply::Done),
            Request::Suspend { lazy } => {
                let how = if lazy { Unmount::Lazy } else { Unmount::WhenIdle };
                self.suspend(how).map(|()| Reply::Done)
            }
            Request::Resume => {
                self.resume();
                Ok(Reply::Done)
            }
            Request::Zone { ask: ZoneRequest::Share { inode, .. } | ZoneRequest::ShareWith { inode, .. } }
                if self.attachments.is_any_within(naming.node(inode)) =>
            {
                Err("a bucket is attached in that directory: detach it first".to_owned())
            }
            Request::Zone { ask: ask @ (ZoneRequest::Share { inode, .. } | ZoneRequest::ShareWith { inode, .. }) } => {
                let share = || self.zones.handle(ask, |inode| naming.node(inode));
                self.volume.service_manager().carrying_over(naming.node(inode), share)
            }
            Request::Snapshots { ask } => {
                let access = Access::new(&self.volume, caller);
                let may_read: &dyn Fn(FileId) -> bool = &|dir| access.may_read(dir);
                let served = Served { paths_from_root: naming.is_root(), ..(*self.mounts.served).clone() };
                // An admin's own `snapshot restore` is how a guarded directory is repaired.
                if !caller.is_admin() || naming.is_root() {
                    snapshots::check_guards(&served, caller, &ask)?;
                }
                let may_read = (!caller.is_admin()).then_some(may_read);
                snapshots::handle(&served, ask, caller.principal.as_deref(), may_read, parts)
                    .map(|answer| Reply::Snapshots { answer })
            }
            Request::Quota { ask } => {
                let access = Access::new(&self.volume, caller);
                let may_read: &dyn Fn(FileId) -> bool = &|dir| access.may_read(dir);
                let served = Served { paths_from_root: naming.is_root(), ..(*self.mounts.served).clone() };
                super::quotas::handle(&served, ask, (!caller.is_admin()).then_some(may_read))
                    .map(|quotas| Reply::Quotas { quotas })
            }
            Request::Zone { ask } => self.zones.handle(ask, |inode| naming.node(inode)),
            Request::Remount { options } => self.remount(None, &options),
            Request::RemountAt { target, options } => self.remount(Some(&target), &options),
            Request::Mount { target, source, options } => self
                .mounts
                .add(&target, &source, &options, None)
                .map(|mount| Reply::Text { text: mount.display().to_string() }),
            Request::Services { ask } => reply_with(self.ask_services((caller, naming), &ask)?, parts),
            Request::MountView { target, source, options, principal } => {
                views::mount(&self.volume, &self.mounts, (&target, &source, &options), &principal)
            }
            Request::ServeRun { agent, generation, replaces, quota_bytes } => {
                views::serve_run(&self.volume, &self.mounts, (&agent, generation), &replaces, quota_bytes, fd)
            }
            Request::Connect { .. } | Request::Ui { .. } => {
                Err("the request must come through a control socket".to_owned())
            }
            Request::FindDirectory { .. } | Request::MakeDirectory { .. } if !naming.is_root() => {
                Err("the volume is mounted: give a path in its mount".to_owned())
            }
            Request::FindDirectory { path } => naming::find_directory(&self.volume, &self.mounts.set, caller, &path.0)
                .map(|dir| Reply::Directory { inode: dir.0 }),
            Request::MakeDirectory { path } => naming::make_directory(&self.volume, &self.mounts.set, &path.0)
                .map(|dir| Reply::Directory { inode: dir.0 }),
            Request::Unmount => self.unmount().map(|()| Reply::Done),
        }
    }
}

fn attachment_status(found: crate::attach::Listed) -> AttachmentStatus {
    AttachmentStatus {
        store: requests(&found.target.to_string_lossy(), &found.spec.url, found.spec.limits.into(), &found.traffic),
        target: found.target,
        url: found.spec.url,
        read_only: found.spec.read_only,
        mounted: found.is_served,
        waiting_files: found.waiting_files,
        limits: found.spec.limits,
    }
}

fn limits_change(text: &StoreLimitsText) -> Result<LimitsChange, String> {
    Ok(LimitsChange {
        max_requests: text.max_requests.as_deref().map(str::parse).transpose()?,
        upload: text.upload.as_deref().map(str::parse).transpose()?,
        download: text.download.as_deref().map(str::parse).transpose()?,
    })
}

fn store_status(
    name: &str,
    place: &StoreLocation,
    limits: StoreLimits,
    waiting_bytes: u64,
    traffic: &StoreStats,
) -> StoreStatus {
    StoreStatus {
        volatile: place.url.is_volatile(),
        waiting_bytes,
        ..requests(name, &place.url.to_string(), limits, traffic)
    }
}

/// The limits and request statistics of a store or an attached bucket.
fn requests(name: &str, url: &str, limits: StoreLimits, traffic: &StoreStats) -> StoreStatus {
    StoreStatus {
        name: name.to_owned(),
        url: url.to_owned(),
        volatile: false,
        max_requests: limits.max_requests,
        upload_limit: limits.upload,
        download_limit: limits.download,
        waiting_bytes: 0,
        cached_bytes: traffic.cached_bytes,
        puts: traffic.puts,
        gets: traffic.gets,
        heads: traffic.heads,
        lists: traffic.lists,
        deletes: traffic.deletes,
        failures: traffic.failures,
        failed_tries: traffic.failed_tries,
        throttled: traffic.throttled,
        throttled_ms: traffic.throttled_ms,
        cache_hits: traffic.cache_hits,
        cache_hit_bytes: traffic.cache_hit_bytes,
        cache_misses: traffic.cache_misses,
        cache_miss_bytes: traffic.cache_miss_bytes,
        bytes_up: traffic.bytes_up,
        bytes_down: traffic.bytes_down,
    }
}

/// The resident memory of this process in bytes, or 0 if it is unavailable.
fn memory_used() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .and_then(|rest| rest.split_ascii_whitespace().next().and_then(|number| number.parse::<u64>().ok()));
    kib.unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests {
    #[test]
    fn this_process_uses_memory() {
        assert!(super::memory_used() > 1 << 20);
    }
}
