//! [`VolumeServer`]: checks, executes and records the control requests of commands and clients.

mod clients;
mod status;
mod tickets;

use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Instant;

use nexus::content::{Cursor, Garbage, Residency};
use nexus::{Config, Volume};
use nexus_control::{Incoming, Parts, Peer, RawPath, Reply, Request, Responder, ZoneRequest, reply_with};
use nexus_dashboard::{Backend, Dashboard};
use nexus_kernel::{BlobId, FileId};
use nexus_services::api::hooks::HookResponse;
use nexus_services::{Caller, api};

pub use self::clients::Clients;
use crate::admission::access::{self, Access};
use crate::admission::naming::{self, Naming};
use crate::front_end::Daemon;
use crate::health::StoreMonitor;
use crate::served::Served;
use crate::settings::Extras;
use crate::stores::{self, limits_change};
use crate::{gate, private_paths, quotas, snapshots};

/// Serves an open volume to commands, clients and the dashboard.
pub struct VolumeServer {
    served: Arc<Served>,
    daemon: Arc<dyn Daemon>,
    clients: Clients,
    dashboard: Dashboard,
    config: Config,
    extras: Extras,
    stores: Arc<StoreMonitor>,
    started: Instant,
}

/// Who has sent a request, and how they name files.
#[derive(Clone, Copy)]
struct Sender<'a> {
    caller: &'a Caller,
    naming: Naming<'a>,
}

impl VolumeServer {
    /// A server that starts now. It listens on no socket yet.
    pub fn start(served: Arc<Served>, daemon: Arc<dyn Daemon>, config: &Config, extras: &Extras) -> Arc<VolumeServer> {
        Arc::new_cyclic(|this| VolumeServer {
            clients: Clients::new(this.clone(), extras.server.clone()),
            dashboard: Dashboard::new(Weak::<VolumeServer>::clone(this), daemon.operation_counters()),
            config: config.clone(),
            extras: extras.clone(),
            stores: StoreMonitor::start(&served.volume, &served.attachments),
            started: Instant::now(),
            served,
            daemon,
        })
    }

    /// The volume with its zones and attached buckets.
    pub fn served(&self) -> &Served {
        &self.served
    }

    /// Its remote and local clients.
    pub fn clients(&self) -> &Clients {
        &self.clients
    }

    /// The files that confined commands must not see.
    pub fn private_paths(&self) -> Vec<RawPath> {
        private_paths::list(self.volume(), &self.config, &self.extras, &self.served.attachments)
    }

    fn volume(&self) -> &Volume {
        &self.served.volume
    }
}

/// The dashboard's requests are handled like those of a server's client.
impl Backend for VolumeServer {
    fn identify(&self, peer: &Peer) -> Result<Caller, String> {
        self.authenticate(peer)
    }

    fn answer(&self, caller: &Caller, request: Request, parts: &mut Parts<'_>) -> Result<Reply, String> {
        self.serve_client(caller, request, parts)
    }

    fn is_loaded(&self, service: &str) -> bool {
        self.volume().services().list().iter().any(|name| name == service)
    }
}

impl Responder for VolumeServer {
    fn authenticate(&self, peer: &Peer) -> Result<Caller, String> {
        access::authenticate(self.volume(), peer)
    }

    fn respond(&self, incoming: Incoming<'_>, parts: &mut Parts<'_>) -> Result<Reply, String> {
        let Incoming { peer, caller, request, fd } = incoming;
        // An admin of the volume need not be allowed to run programs as the daemon's user.
        if matches!(request, Request::Restart { binary: Some(_), .. }) && caller.is_admin() && !peer.is_owner() {
            let refusal = access::denial("only root and the daemon's user, without a token, may choose its binary");
            self.volume().service_manager().record_command(caller, &request.describe(), Some(&refusal));
            return Err(refusal);
        }
        if let Request::Ui { read_only } = request {
            self.volume().service_manager().record_command(caller, &request.describe(), None);
            return self.dashboard.link(peer, caller, read_only).map(|text| Reply::Text { text });
        }
        let Request::Connect { principal } = &request else {
            let naming = self.daemon.first_mount().map_or(Naming::Root, Naming::Mounts);
            return self.serve_named(Sender { caller, naming }, request, fd, parts);
        };
        let is_other_user = peer.uid != 0 && peer.uid != rustix::process::geteuid().as_raw();
        if is_other_user && !caller.is_admin() && !self.clients.is_listening() {
            return Err(access::denial("modes do not apply to clients, so other users are admitted only by a server"));
        }
        self.daemon.admit(&request)?;
        self.clients.connect(peer, principal.as_deref(), fd)?;
        if principal.is_some() {
            self.volume().service_manager().record_command(caller, &request.describe(), None);
        }
        Ok(Reply::Done)
    }
}

impl VolumeServer {
    /// Handles a request of one of the server's clients.
    fn serve_client(&self, caller: &Caller, request: Request, parts: &mut Parts<'_>) -> Result<Reply, String> {
        if request.is_local_only() {
            let refusal = access::denial(format!("{} works only on the server's own machine", request.name()));
            self.volume().service_manager().record_command(caller, &request.describe(), Some(&refusal));
            return Err(refusal);
        }
        let mut reply = self.serve_named(Sender { caller, naming: Naming::Root }, request, None, parts)?;
        naming::paths_from_root(&mut reply, &self.served.mounts.locations());
        Ok(reply)
    }

    /// Checks a request, executes it, records it, and filters its reply.
    fn serve_named(
        &self,
        sender: Sender<'_>,
        mut request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        let Sender { caller, naming } = sender;
        let (access, services) = (Access::new(self.volume(), caller), self.volume().service_manager());
        let served = Some(&*self.served);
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
        let result = self.execute(sender, request, fd, parts);
        if let Some(description) = description {
            // A failed request may have changed something. Its error may repeat a secret.
            services.record_command(caller, &(description + if result.is_ok() { "" } else { " (failed)" }), None);
        }
        result.map(|reply| access.filter(reply, &self.served.mounts.locations()))
    }

    /// Fills in the directories that a request names by path, whatever numbers the sender has given them.
    fn resolve_paths(&self, caller: &Caller, request: &mut Request) -> Result<(), String> {
        let dirs = match request {
            Request::Snapshots { ask } => ask.directories_mut(),
            Request::Quota { ask } => ask.directory_mut().into_iter().collect(),
            _ => Vec::new(),
        };
        for dir in dirs.into_iter().filter(|dir| dir.is_by_path()) {
            dir.inode = naming::find_directory(self.volume(), self.served.mounts.exports(), caller, &dir.path.0)?.0;
        }
        Ok(())
    }

    /// Asks the services. A new token gets the pin of the server's key.
    fn ask_services(&self, sender: Sender<'_>, request: &api::Request) -> Result<api::Response, String> {
        let paths = sender.naming.mount_map(&*self.served.mounts);
        let mut answer = self.volume().service_manager().handle(sender.caller, request, &paths)?;
        if let api::Response::Hooks(answer) = &mut answer
            && let HookResponse::Added { mounts, .. } = &mut **answer
        {
            mounts.extend(self.daemon.owner_mounts(sender.caller));
        }
        // Of the changes, these can take rights away. Views must not go on showing directories that they have cached.
        let is_routine = matches!(request, api::Request::EndRun { .. } | api::Request::Heartbeat { .. });
        if answer == api::Response::Done && !is_routine || matches!(request, api::Request::Unload { .. }) {
            self.daemon.await_leases();
        }
        if let api::Response::NewToken { secret, .. } = &mut answer
            && let Some(key) = self.clients.key_to_pin(self.volume())?
        {
            *secret =
                nexus_remote::tls::pin_token(secret, &key).map_err(|error| format!("cannot pin the key: {error}"))?;
        }
        Ok(answer)
    }

    /// Executes a request that is allowed. `fd` is the descriptor that came with it.
    fn execute(
        &self,
        sender: Sender<'_>,
        request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> Result<Reply, String> {
        let Sender { caller, naming } = sender;
        let exports = self.served.mounts.exports();
        self.daemon.admit(&request)?;
        let text = |error: nexus::Error| error.to_string();
        match request {
            Request::Status => Ok(Reply::Status(Box::new(self.status()))),
            Request::Trace
            | Request::Top { .. }
            | Request::Restart { .. }
            | Request::Mount { .. }
            | Request::MountView { .. }
            | Request::ServeRun { .. }
            | Request::Remount { .. }
            | Request::RemountAt { .. }
            | Request::Suspend { .. }
            | Request::Resume
            | Request::Unmount => self.daemon.execute(request, fd, parts),
            Request::UiListen { address, host, tls } => {
                self.dashboard.listen(address, host, tls.as_ref()).map(|()| Reply::Done)
            }
            Request::UiStop => {
                self.dashboard.stop();
                Ok(Reply::Done)
            }
            Request::PrivatePaths => Ok(Reply::Paths { paths: self.private_paths() }),
            Request::Sync => self.volume().sync().map(|()| Reply::Done).map_err(text),
            Request::Checkpoint => self.volume().checkpoint().map(|()| Reply::Done).map_err(text),
            Request::Gc => self.volume().reclaim().map(|bytes| Reply::Reclaimed { bytes }).map_err(text),
            Request::Garbage => {
                let Garbage { dead, dead_bytes, sparse, sparse_bytes, unknown } =
                    self.volume().gc().dry_run().map_err(text)?;
                Ok(Reply::Garbage { dead, dead_bytes, sparse, sparse_bytes, unknown })
            }
            Request::Scrub { after } => {
                let done = self.volume().gc().scrub(BlobId(after)).map_err(text)?;
                let (after, damage) = (done.after.map(|id| id.0), done.damage);
                Ok(Reply::Scrubbed { after, blobs: done.blobs, bytes: done.bytes, left_bytes: done.left_bytes, damage })
            }
            Request::Flush { mark } => {
                let flushed = self.volume().flush(mark).map_err(text)?;
                Ok(Reply::Flushed { left_bytes: flushed.left_bytes, mark: flushed.mark })
            }
            Request::FlushFiles { inodes, mark, send } => {
                let flushed =
                    self.volume().cache_manager().flush_files(&naming.nodes(&inodes), mark, send).map_err(text)?;
                Ok(Reply::Flushed { left_bytes: flushed.left_bytes, mark: flushed.mark })
            }
            Request::Check { deep } => {
                let report = self.volume().check(deep).map_err(text)?;
                Ok(Reply::Findings { findings: report.findings, checked: report.checked })
            }
            Request::StoreAdd { name, place, fsync, limits } => {
                stores::add(self.volume(), &name, place, &fsync, &limits)
            }
            Request::StoreSet { name, limits } => self
                .volume()
                .store_manager()
                .set_limits(&name, limits_change(&limits)?)
                .map(|_| Reply::Done)
                .map_err(text),
            Request::StoreRemove { name } => {
                let note = self.volume().store_manager().remove(&name).map_err(text)?;
                Ok(note.map_or(Reply::Done, |text| Reply::Text { text }))
            }
            Request::Place { inodes, store, fsync } => {
                stores::place(self.volume(), &naming.nodes(&inodes), store.as_deref(), fsync.as_deref())
            }
            Request::Placement { inode } => {
                let (store, fsync) = self.volume().placement_manager().get(naming.node(inode)).map_err(text)?;
                Ok(Reply::Placement { store, fsync: fsync.to_owned() })
            }
            Request::Residency { inodes } => {
                let Residency { bytes, cached, only_here, of_others } =
                    self.volume().cache_manager().residency(&naming.nodes(&inodes)).map_err(text)?;
                Ok(Reply::Residency {
                    bytes,
                    cached,
                    only_here,
                    of_others,
                    limit: self.volume().cache_manager().limit_bytes(),
                })
            }
            Request::Warm { inodes, file, offset } => {
                let from = Cursor { file, offset };
                let (bytes, next) = self.volume().cache_manager().warm(&naming.nodes(&inodes), from).map_err(text)?;
                Ok(Reply::Warmed { bytes, next: next.map(|cursor| (cursor.file, cursor.offset)) })
            }
            Request::Evict { inodes } => {
                let bytes = self.volume().cache_manager().evict(&naming.nodes(&inodes)).map_err(text)?;
                Ok(Reply::Evicted { bytes })
            }
            Request::Migrate { inodes, store } => {
                let migrated =
                    self.volume().placement_manager().migrate(&naming.nodes(&inodes), &store).map_err(text)?;
                Ok(Reply::Migrated { bytes: migrated.bytes, more: migrated.more })
            }
            Request::Attach { target, spec } => self.served.attachments.attach(&target, spec).map(|()| Reply::Done),
            Request::AttachKeepingMtime { target, spec } => {
                self.served.attachments.attach_with(&target, spec, true).map(|()| Reply::Done)
            }
            Request::AttachmentSet { target, limits } => {
                let limits = self.served.attachments.set_limits(&target, limits_change(&limits)?)?;
                Ok(Reply::Limits { limits })
            }
            Request::Detach { target, discard } => {
                self.served.attachments.detach(&target, discard).map(|()| Reply::Done)
            }
            Request::Zone { ask: ZoneRequest::Share { inode, .. } | ZoneRequest::ShareWith { inode, .. } }
                if self.served.attachments.is_any_within(naming.node(inode)) =>
            {
                Err("a bucket is attached in that directory: detach it first".to_owned())
            }
            Request::Zone { ask: ask @ (ZoneRequest::Share { inode, .. } | ZoneRequest::ShareWith { inode, .. }) } => {
                let share = || self.served.zones.handle(ask, |inode| naming.node(inode));
                self.volume().service_manager().carrying_over(naming.node(inode), share)
            }
            Request::Snapshots { ask } => {
                let access = Access::new(self.volume(), caller);
                let may_read: &dyn Fn(FileId) -> bool = &|dir| access.may_read(dir);
                let served = Served { paths_from_root: naming.is_root(), ..(*self.served).clone() };
                // An admin's own `snapshot restore` is how a guarded directory is repaired.
                if !caller.is_admin() || naming.is_root() {
                    snapshots::check_guards(&served, caller, &ask)?;
                }
                let may_read = (!caller.is_admin()).then_some(may_read);
                snapshots::handle(&served, ask, caller.principal.as_deref(), may_read, parts)
                    .map(|answer| Reply::Snapshots { answer })
            }
            Request::Quota { ask } => {
                let access = Access::new(self.volume(), caller);
                let may_read: &dyn Fn(FileId) -> bool = &|dir| access.may_read(dir);
                let served = Served { paths_from_root: naming.is_root(), ..(*self.served).clone() };
                quotas::handle(&served, ask, (!caller.is_admin()).then_some(may_read))
                    .map(|quotas| Reply::Quotas { quotas })
            }
            Request::Zone { ask } => self.served.zones.handle(ask, |inode| naming.node(inode)),
            Request::Services { ask } => reply_with(self.ask_services(sender, &ask)?, parts),
            Request::Connect { .. } | Request::Ui { .. } => {
                Err("the request must come through a control socket".to_owned())
            }
            Request::FindDirectory { .. } | Request::MakeDirectory { .. } if !naming.is_root() => {
                Err("the volume is mounted: give a path in its mount".to_owned())
            }
            Request::FindDirectory { path } => naming::find_directory(self.volume(), exports, caller, &path.0)
                .map(|dir| Reply::Directory { inode: dir.0 }),
            Request::MakeDirectory { path } => {
                naming::make_directory(self.volume(), exports, &path.0).map(|dir| Reply::Directory { inode: dir.0 })
            }
        }
    }
}
