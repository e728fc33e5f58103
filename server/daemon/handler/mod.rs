//! [`VolumeServer`]: checks and records the control requests of commands and clients.

mod archive;
mod clients;
mod execute;
mod session;
mod status;
mod tickets;
mod workspaces;

use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Instant;

use nexus::{Config, Volume};
use nexus_control::{Incoming, Parts, Peer, RawPath, Reply, Request, Responder, denial};
use nexus_dashboard::{Backend, Dashboard};
use nexus_errors::CodedResult;
use nexus_services::Caller;

use self::clients::Clients;
pub use self::clients::exiting;
use crate::admission::access::{self, Access};
use crate::admission::naming::{self, Naming};
use crate::front_end::Daemon;
use crate::health::StoreMonitor;
use crate::runs::Runs;
use crate::served::Served;
use crate::settings::Extras;
use crate::{gate, private_paths};

/// Serves an open volume to commands, clients and the dashboard.
pub struct VolumeServer {
    served: Arc<Served>,
    runs: Arc<Runs>,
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
    pub fn start(
        served: Arc<Served>,
        runs: Arc<Runs>,
        daemon: Arc<dyn Daemon>,
        config: &Config,
        extras: &Extras,
    ) -> Arc<VolumeServer> {
        Arc::new_cyclic(|this| VolumeServer {
            clients: Clients::new(this.clone(), extras.server.clone()),
            dashboard: Dashboard::new(Weak::<VolumeServer>::clone(this), daemon.operation_counters()),
            config: config.clone(),
            extras: extras.clone(),
            stores: StoreMonitor::start(&served.volume, &served.attachments),
            started: Instant::now(),
            served,
            runs,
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
    fn identify(&self, peer: &Peer) -> CodedResult<Caller> {
        self.authenticate(peer)
    }

    fn answer(&self, caller: &Caller, request: Request, parts: &mut Parts<'_>) -> CodedResult<Reply> {
        self.serve_client(caller, request, parts)
    }

    fn is_loaded(&self, service: &str) -> bool {
        self.volume().services().list().iter().any(|name| name == service)
    }
}

impl Responder for VolumeServer {
    fn authenticate(&self, peer: &Peer) -> CodedResult<Caller> {
        access::authenticate(self.volume(), peer)
    }

    fn respond(&self, incoming: Incoming<'_>, parts: &mut Parts<'_>) -> CodedResult<Reply> {
        let Incoming { peer, caller, request, fd } = incoming;
        // An admin of the volume need not be allowed to run programs as the daemon's user.
        if matches!(request, Request::Restart { binary: Some(_), .. }) && caller.is_admin() && !peer.is_owner() {
            let refusal = denial("only root and the daemon's user, without a token, may choose its binary");
            self.volume().service_manager().record_command(caller, &request.describe(), Some(&refusal.to_string()));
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
            return Err(denial("modes do not apply to clients, so other users are admitted only by a server"));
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
    fn serve_client(&self, caller: &Caller, request: Request, parts: &mut Parts<'_>) -> CodedResult<Reply> {
        if request.is_local_only() {
            let refusal = denial(format!("{} works only on the server's own machine", request.name()));
            self.volume().service_manager().record_command(caller, &request.describe(), Some(&refusal.to_string()));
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
    ) -> CodedResult<Reply> {
        let Sender { caller, naming } = sender;
        let _busy = self.runs.mark_busy();
        let access = Access::new(self.volume(), caller);
        let services = self.volume().service_manager();
        let allowed = access.check_level(&request).and_then(|()| self.resolve_paths(caller, &mut request));
        let allowed = allowed.and_then(|()| access.check_rights(&request, naming, &self.served));
        allowed
            .inspect_err(|refusal| services.record_command(caller, &request.describe(), Some(&refusal.to_string())))?;
        let excludes_restart = request.is_recorded()
            || matches!(
                request,
                Request::ServeRun { .. } | Request::Runs { ask: nexus_control::RunRequest::Start { .. } }
            );
        let _no_restart = excludes_restart.then(|| gate::enter().ok_or_else(gate::restarting)).transpose()?;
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
        result.map(|reply| access.filter(reply, &*self.served.mounts))
    }

    /// Fills in the directories that a request names by path, whatever numbers the sender has given them.
    fn resolve_paths(&self, caller: &Caller, request: &mut Request) -> CodedResult<()> {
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
}
