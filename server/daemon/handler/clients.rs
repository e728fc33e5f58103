//! The daemon's server: admits remote and local clients, and gives each its view and the control protocol.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use nexus::Volume;
use nexus_control::{
    ClientStatus, Peer, RawPath, Reply, Request, RunReply, RunRequest, ServerStatus, WorkspaceOrigin, answer_line,
    denial,
};
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, error};
use nexus_kernel::FileId;
use nexus_remote::{
    Backend, Export, Login, Observer, Refusal, SavedSession, Server, WorkspaceExport, WorkspaceRequest, tls,
};
use nexus_services::api;
use nexus_services::api::jobs::Assignment;
use nexus_services::{Caller, Credential, WorkspaceSource};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketType, sockopt};

use super::VolumeServer;
use super::session::{Origin, SavedLogin, Shown, export};
use super::tickets::TicketLogin;
use super::workspaces::{BranchObserver, Opening};
use crate::gate;
use crate::runs::WorkspaceClient;
use crate::settings::ServerSettings;

/// The error of a request that arrives while the daemon shuts down.
pub fn exiting() -> CodedError {
    error!(Unavailable, "the volume's daemon is exiting")
}

/// The clients of a daemon. The server starts when it is first needed.
pub struct Clients {
    /// The reference is weak because the handler owns this.
    handler: Weak<VolumeServer>,
    settings: Option<ServerSettings>,
    address: OnceLock<SocketAddr>,
    identity: OnceLock<tls::Identity>,
    state: Mutex<State>,
}

enum State {
    NotStarted,
    Running(Arc<Server>),
    Stopped,
}

impl Clients {
    pub(super) fn new(handler: Weak<VolumeServer>, settings: Option<ServerSettings>) -> Clients {
        Clients {
            handler,
            settings,
            address: OnceLock::new(),
            identity: OnceLock::new(),
            state: Mutex::new(State::NotStarted),
        }
    }

    fn owner(&self) -> CodedResult<Arc<VolumeServer>> {
        self.handler.upgrade().ok_or_else(exiting)
    }

    fn server(&self) -> CodedResult<Arc<Server>> {
        let mut state = self.state.lock();
        match &*state {
            State::Running(server) => Ok(server.clone()),
            State::Stopped => Err(exiting()),
            State::NotStarted => {
                let limits = self.settings.as_ref().map(|settings| settings.limits.clone()).unwrap_or_default();
                let server = Server::start(Arc::new(Admission(self.handler.clone())), limits);
                let server = Arc::new(server.context("cannot start the server")?);
                self.owner()?.served().mounts.exports().set_server(&server);
                *state = State::Running(server.clone());
                Ok(server)
            }
        }
    }

    /// Starts to admit the clients that connect to `listener`, and returns its address.
    pub fn listen(&self, listener: TcpListener) -> CodedResult<SocketAddr> {
        let owner = self.owner()?;
        let volume = owner.volume();
        let settings =
            self.settings.as_ref().ok_or_else(|| error!(InvalidState, "the daemon has no settings for a server"))?;
        volume.service_manager().load_for_clients()?;
        let identity = settings.identity(&server_key(volume)?)?;
        let what = || format!("cannot listen on {}", settings.address);
        let address = listener.local_addr().with_context(what)?;
        self.server()?.listen(listener, identity.clone()).with_context(what)?;
        let _ = self.identity.set(identity);
        tracing::info!("listening for clients on {address}");
        Ok(*self.address.get_or_init(|| address))
    }

    /// Serves a local client on `stream`, as `peer` or as the principal that it names.
    pub(crate) fn connect(&self, peer: &Peer, principal: Option<&str>, stream: Option<OwnedFd>) -> CodedResult<()> {
        let stream = stream
            .filter(is_unix_stream)
            .ok_or_else(|| error!(Protocol, "the request needs the descriptor of a Unix stream socket"))?;
        let token = peer.token.as_ref().map(|token| token.expose().to_owned());
        let origin = Origin::Local { uid: peer.uid, token, principal: principal.map(str::to_owned) };
        let login = Client::log_in(&self.owner()?, origin, None);
        let client = Arc::new(login.map_err(|error| if gate::is_open() { error.into() } else { gate::restarting() })?);
        self.server()?.accept_local(stream.into(), client).context("cannot connect")
    }

    /// The address that it listens on.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address.get().copied()
    }

    pub(super) fn certificate_status(&self) -> Option<tls::CertificateStatus> {
        self.identity.get()?.certificate_status()
    }

    pub(super) fn is_listening(&self) -> bool {
        self.address.get().is_some()
    }

    /// The key that new tokens pin. With a real certificate they pin none, so that clients verify that one.
    pub(super) fn key_to_pin(&self, volume: &Volume) -> CodedResult<Option<Vec<u8>>> {
        let has_real = self.settings.as_ref().is_some_and(|settings| settings.certificate.is_some());
        (!has_real).then(|| server_key(volume)).transpose()
    }

    /// The sessions and counters, once the server has started.
    pub(super) fn status(&self) -> Option<ServerStatus> {
        let server = self.started()?;
        let clients = server.clients().into_iter().map(|client| ClientStatus {
            principal: client.principal,
            address: client.address,
            connected: client.is_connected,
            handles: client.handles as u64,
            workspace: client.workspace,
        });
        let address = self.address.get().map(ToString::to_string);
        let stats = server.stats();
        Some(ServerStatus { address, clients: clients.collect(), requests: stats.requests, refusals: stats.refusals })
    }

    fn started(&self) -> Option<Arc<Server>> {
        match &*self.state.lock() {
            State::Running(server) => Some(server.clone()),
            State::NotStarted | State::Stopped => None,
        }
    }

    /// Finishes the clients' requests, and keeps them waiting until [`Clients::resume`].
    pub fn pause(&self, deadline: Instant) -> CodedResult<()> {
        match self.started().is_none_or(|server| server.pause(deadline)) {
            true => Ok(()),
            false => Err(error!(TimedOut, "a request of a client does not finish").hint("see `nexus-fuse status`")),
        }
    }

    /// Lets clients connect again.
    pub fn resume(&self) {
        self.started().inspect(|server| server.resume());
    }

    /// Fails if a client's open file could not be handed over.
    pub fn check_open_files(&self) -> CodedResult<()> {
        match self.started().is_some_and(|server| server.has_unreported_errors()) {
            true => Err(error!(Busy, "a client's file has a write error that its program has not seen yet")
                .hint("close it first, or use --force")),
            false => Ok(()),
        }
    }

    /// Returns the sessions of the paused clients, for the next daemon.
    pub fn save(&self) -> Vec<SavedSession> {
        self.started().map(|server| server.save()).unwrap_or_default()
    }

    /// Keeps the clients of the previous daemon from starting new sessions, until [`Clients::resume`].
    pub fn expect_sessions(&self) -> CodedResult<()> {
        self.server()?.pause(Instant::now());
        Ok(())
    }

    /// Continues the sessions of the previous daemon. One whose client has lost its rights since is ended.
    pub fn adopt(&self, sessions: &[SavedSession]) {
        let (Ok(owner), Some(server)) = (self.owner(), self.started()) else { return };
        for session in sessions {
            if let Err(refusal) = server.restore(session) {
                tracing::warn!("cannot continue the session of a client: {refusal}");
                session.discard(&owner.served().mounts.exports().tree());
            }
        }
    }

    /// Ends all sessions, and admits no more clients.
    pub fn stop(&self) {
        let state = std::mem::replace(&mut *self.state.lock(), State::Stopped);
        if let State::Running(server) = state {
            server.collect_all_changes();
            server.stop();
        }
    }
}

fn server_key(volume: &Volume) -> CodedResult<Vec<u8>> {
    Ok(volume.service_manager().server_key(&tls::generate_key)?)
}

fn is_unix_stream(fd: &OwnedFd) -> bool {
    sockopt::socket_domain(fd) == Ok(AddressFamily::UNIX) && sockopt::socket_type(fd) == Ok(SocketType::STREAM)
}

pub(super) fn running(handler: &Weak<VolumeServer>) -> Result<Arc<VolumeServer>, Refusal> {
    handler.upgrade().ok_or_else(|| Refusal::Unavailable(exiting().to_string()))
}

/// Only a denial is final. The cause of any other error stays on the server, since it may name hosts and files.
pub(super) fn refusal(error: nexus_services::Error) -> Refusal {
    match error {
        // Services that are stopping deny everybody.
        _ if !gate::is_open() => Refusal::Unavailable(gate::restarting().to_string()),
        nexus_services::Error::Denied(reason) => Refusal::Denied(reason),
        error => {
            tracing::debug!("cannot check a client: {error}");
            Refusal::Unavailable(
                "the server cannot check rights now: its record store or identity provider fails".into(),
            )
        }
    }
}

/// Admits remote clients by their tokens.
struct Admission(Weak<VolumeServer>);

impl Admission {
    fn admit(&self, origin: Origin, saved: Option<SavedLogin>) -> Result<Arc<dyn Login>, Refusal> {
        match &origin {
            Origin::Remote { token, .. } if token.starts_with(Assignment::TICKET_PREFIX) => {
                Ok(Arc::new(TicketLogin::new(&self.0, token, saved)?))
            }
            _ => Ok(Arc::new(Client::log_in(&running(&self.0)?, origin, saved).map_err(refusal)?)),
        }
    }
}

impl Backend for Admission {
    fn login(&self, token: &str, source: &str) -> Result<Arc<dyn Login>, Refusal> {
        self.admit(Origin::Remote { token: token.to_owned(), source: source.to_owned() }, None)
    }

    fn restore(&self, saved: &str) -> Result<Arc<dyn Login>, Refusal> {
        let saved: SavedLogin =
            serde_json::from_slice(saved.as_bytes()).map_err(|error| Refusal::Unavailable(error.to_string()))?;
        self.admit(saved.origin.clone(), Some(saved))
    }
}

/// An admitted client.
struct Client {
    handler: Weak<VolumeServer>,
    origin: Origin,
    /// Set if the previous daemon has admitted it.
    saved: Option<SavedLogin>,
    /// `None` for the volume's owner, who needs no service.
    login: Option<nexus_services::Login>,
    principal: String,
}

impl Client {
    fn log_in(
        handler: &Arc<VolumeServer>,
        origin: Origin,
        saved: Option<SavedLogin>,
    ) -> nexus_services::Result<Client> {
        let services = handler.volume().service_manager();
        let login = match &origin {
            Origin::Remote { token, source } => Some(services.log_in(Some(Credential::Token(token)), None, source)?),
            Origin::Local { uid, token, principal } => {
                let credential = match token {
                    Some(token) => Some(Credential::Token(token)),
                    None => (!Peer { uid: *uid, token: None }.is_owner()).then_some(Credential::Uid(*uid)),
                };
                let log_in =
                    || services.log_in(credential, principal.as_deref(), &format!("uid {uid}"))?.refuse_branch_token();
                (credential.is_some() || principal.is_some()).then(log_in).transpose()?
            }
        };
        let principal = login.as_ref().map(|login| login.check()).transpose()?.and_then(|(caller, _)| caller.principal);
        let principal = principal.unwrap_or_else(|| "owner".to_owned());
        Ok(Client { handler: Arc::downgrade(handler), origin, saved, login, principal })
    }

    /// Returns the client's current identity and the revision of its rights.
    fn identify(&self) -> Result<(Caller, u64), Refusal> {
        let Some(login) = &self.login else { return Ok((Caller::OWNER, 0)) };
        let (caller, revision) = login.check().map_err(refusal)?;
        // The session has the view of the principal that it started with.
        match caller.principal.as_ref().is_none_or(|principal| *principal == self.principal) {
            true => Ok((caller, revision)),
            false => Err(Refusal::Denied(format!("the token no longer stands for {}", self.principal))),
        }
    }
}

impl Login for Client {
    fn principal(&self) -> &str {
        &self.principal
    }

    fn is_admin(&self) -> bool {
        self.branch().is_none() && self.identify().is_ok_and(|(caller, _)| caller.is_admin())
    }

    fn check(&self) -> Result<u64, Refusal> {
        self.identify().map(|(_, revision)| revision)
    }

    fn export(&self, subdir: &Path, read_only: bool) -> Result<Export, Refusal> {
        let handler = running(&self.handler)?;
        let (caller, _) = self.identify()?;
        if self.branch().is_some() {
            return Err(Refusal::Denied("the token opens only its branch".to_owned()));
        }
        let open_view = || handler.volume().service_manager().open_own_view(&caller).map_err(refusal);
        let view = caller.principal.is_some().then(open_view).transpose()?;
        let shown = view.as_ref().map(|view| Shown::View { view, top: Path::new("/") });
        let shown = shown.unwrap_or(Shown::Whole { top: FileId::ROOT });
        export(&*handler.served().mounts, shown, subdir, read_only, self.saved.as_ref())
    }

    fn export_workspace(&self, request: &WorkspaceRequest) -> Result<Option<WorkspaceExport>, Refusal> {
        let server = &*running(&self.handler)?;
        let (caller, _) = &self.identify()?;
        Opening { server, caller, request, token_branch: self.branch(), saved: self.saved.as_ref() }.open()
    }

    fn observer(&self, export: &Export, client: Option<u128>, is_of_run: bool) -> Option<Box<dyn Observer>> {
        let volume = self.handler.upgrade()?.served().volume.clone();
        // Whoever merges knows of its own open files, but not of those of a command that it has confined.
        let principal = if is_of_run || self.branch().is_some() { None } else { Some(&*self.principal) };
        let session = volume.snapshots().notes().client_session(export.root, client, principal)?;
        Some(Box::new(BranchObserver { volume, session, is_remote: matches!(self.origin, Origin::Remote { .. }) }))
    }

    fn warning(&self) -> Option<String> {
        self.login.as_ref()?.warning()
    }

    fn branch(&self) -> Option<u64> {
        self.login.as_ref()?.branch()
    }

    fn save(&self, export: &Export) -> Option<String> {
        SavedLogin::encode(&*self.handler.upgrade()?.served().mounts, &self.origin, export)
    }

    fn control(&self, request: &[u8], send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        answer_line(request, send, |request, parts| {
            let explain = |refusal| match refusal {
                Refusal::Denied(reason) => denial(reason),
                Refusal::Unavailable(reason) => CodedError::new(ErrorCode::Unavailable, reason),
            };
            let (caller, _) = self.identify().map_err(explain)?;
            let is_about_itself = matches!(
                request,
                Request::Services { ask: api::Request::WhoAmI }
                    | Request::Runs {
                        ask: RunRequest::Own { .. } | RunRequest::FindWorkspace { .. } | RunRequest::Hold { .. }
                    }
                    | Request::Runs { ask: RunRequest::HeldNotices { number: None } }
            );
            if self.branch().is_some() && !is_about_itself {
                return Err(denial("a branch's token opens its files, and allows no command"));
            }
            let server = running(&self.handler).map_err(explain)?;
            if let Some(id) = self.branch()
                && server.volume().snapshots().branch_ids()?.iter().all(|(_, other)| *other != id)
            {
                return Err(denial("the token's branch has been removed, or is on another server"));
            }
            // Only here is it known which branch the token stands for.
            if let Request::Runs { ask } = &request
                && let RunRequest::FindWorkspace { branch, snapshot } | RunRequest::Hold { branch, snapshot, .. } = ask
            {
                let source = match (self.branch(), branch, snapshot) {
                    (Some(id), ..) => WorkspaceSource::TokenBranch(id),
                    (None, Some(name), None) => WorkspaceSource::Branch(name),
                    (None, None, Some(name)) => WorkspaceSource::Snapshot(name),
                    _ => return Err(error!(InvalidInput, "name either a branch or a snapshot")),
                };
                let found = server.volume().service_manager().find_workspace(&caller, source)?;
                if let RunRequest::Hold { step, .. } = ask {
                    let _no_restart = gate::enter().ok_or_else(gate::restarting)?;
                    let volume = &server.served().volume;
                    let client = WorkspaceClient { runs: &server.runs, volume, caller: &caller, name: &found.name };
                    return Ok(Reply::Runs { answer: RunReply::Hold(client.answer(*step)?) });
                }
                let branches = server.volume().snapshots().branch_ids()?;
                let origin = WorkspaceOrigin {
                    branch_id: branches.into_iter().find(|(name, _)| *name == found.name).map(|(_, id)| id),
                    name: found.name,
                    directory: RawPath(found.directory),
                    project_id: found.project_id,
                };
                return Ok(Reply::Runs { answer: RunReply::Workspace(origin) });
            }
            server.serve_client(&caller, request, parts)
        })
    }
}
