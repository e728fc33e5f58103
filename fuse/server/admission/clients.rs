//! The daemon's server: admits remote and local clients, and gives each its view and the control protocol.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use nexus::Volume;
use nexus_remote::{Backend, Export, Limits, Login, Refusal, Server, tls};
use nexus_services::api::jobs::Assignment;
use nexus_services::{Caller, Credential};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketType, sockopt};

use super::handler::DaemonHandler;
use super::mounts::Mounts;
use super::tickets::TicketLogin;
use crate::control::{ClientStatus, Peer, ServerStatus, answer_line};
use crate::mount::MountOptions;

const EXITING: &str = "the volume's daemon is exiting";

/// Where and how a daemon listens for remote clients.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    /// The address to listen on.
    pub address: SocketAddr,
    /// The lease and the limits of clients.
    pub limits: Limits,
    /// The absolute paths of a certificate chain and its key, for clients whose token has no pin.
    pub certificate: Option<(PathBuf, PathBuf)>,
}

impl ServerSettings {
    /// Checks the certificate, and binds the address. It needs no volume.
    pub(super) fn bind(&self) -> Result<TcpListener, String> {
        self.check_certificate()?;
        TcpListener::bind(self.address).map_err(|error| format!("cannot listen on {}: {error}", self.address))
    }

    pub(super) fn check_certificate(&self) -> Result<(), String> {
        if self.certificate.is_some() {
            self.identity(&tls::generate_key().map_err(|error| error.to_string())?)?;
        }
        Ok(())
    }

    fn identity(&self, key: &[u8]) -> Result<tls::Identity, String> {
        let real = self.certificate.as_ref().map(|(chain, key)| (&**chain, &**key));
        tls::Identity::new(key, real).map_err(|error| format!("cannot set up TLS: {error}"))
    }
}

/// The clients of a daemon. The server starts when it is first needed.
pub(super) struct Clients {
    /// The reference is weak because the handler owns this.
    handler: Weak<DaemonHandler>,
    settings: Option<ServerSettings>,
    address: OnceLock<SocketAddr>,
    state: Mutex<State>,
}

enum State {
    NotStarted,
    Running(Arc<Server>),
    Stopped,
}

impl Clients {
    pub fn new(handler: Weak<DaemonHandler>, settings: Option<ServerSettings>) -> Clients {
        Clients { handler, settings, address: OnceLock::new(), state: Mutex::new(State::NotStarted) }
    }

    fn server(&self, mounts: &Mounts) -> Result<Arc<Server>, String> {
        let mut state = self.state.lock();
        match &*state {
            State::Running(server) => Ok(server.clone()),
            State::Stopped => Err(EXITING.to_owned()),
            State::NotStarted => {
                let limits = self.settings.as_ref().map(|settings| settings.limits.clone()).unwrap_or_default();
                let server = Server::start(Arc::new(Admission(self.handler.clone())), limits);
                let server = Arc::new(server.map_err(|error| format!("cannot start the server: {error}"))?);
                mounts.set.set_server(&server);
                *state = State::Running(server.clone());
                Ok(server)
            }
        }
    }

    /// Starts to admit the clients that connect to `listener`, and returns its address.
    pub fn listen(&self, volume: &Volume, mounts: &Mounts, listener: TcpListener) -> Result<SocketAddr, String> {
        let settings = self.settings.as_ref().ok_or("the daemon has no settings for a server")?;
        volume.service_manager().load_for_clients().map_err(|error| error.to_string())?;
        let identity = settings.identity(&server_key(volume)?)?;
        let failed = |error| format!("cannot listen on {}: {error}", settings.address);
        let address = listener.local_addr().map_err(failed)?;
        self.server(mounts)?.listen(listener, identity).map_err(failed)?;
        tracing::info!("listening for clients on {address}");
        Ok(*self.address.get_or_init(|| address))
    }

    /// Serves a local client on `stream`, as `peer` or as the principal that it names.
    pub fn connect(
        &self,
        (volume, mounts): (&Volume, &Mounts),
        (peer, principal): (&Peer, Option<&str>),
        stream: Option<OwnedFd>,
    ) -> Result<(), String> {
        let stream = stream.filter(is_unix_stream).ok_or("the request needs the descriptor of a Unix stream socket")?;
        let credential = (!peer.is_owner()).then(|| super::access::credential(peer));
        let log_in = || volume.service_manager().log_in(credential, principal, &format!("uid {}", peer.uid));
        let login = (credential.is_some() || principal.is_some()).then(log_in).transpose();
        let client = login.and_then(|login| Client::new(self.handler.clone(), login));
        let client = Arc::new(client.map_err(|error| error.to_string())?);
        self.server(mounts)?.accept_local(stream.into(), client).map_err(|error| format!("cannot connect: {error}"))
    }

    pub fn address(&self) -> Option<SocketAddr> {
        self.address.get().copied()
    }

    pub fn is_listening(&self) -> bool {
        self.address.get().is_some()
    }

    /// The key that new tokens pin. With a real certificate they pin none, so that clients verify that one.
    pub fn key_to_pin(&self, volume: &Volume) -> Result<Option<Vec<u8>>, String> {
        let has_real = self.settings.as_ref().is_some_and(|settings| settings.certificate.is_some());
        (!has_real).then(|| server_key(volume)).transpose()
    }

    pub fn status(&self) -> Option<ServerStatus> {
        let server = match &*self.state.lock() {
            State::Running(server) => server.clone(),
            State::NotStarted | State::Stopped => return None,
        };
        let clients = server.clients().into_iter().map(|client| ClientStatus {
            principal: client.principal,
            address: client.address,
            connected: client.is_connected,
            handles: client.handles as u64,
        });
        let (address, stats) = (self.address.get().map(ToString::to_string), server.stats());
        Some(ServerStatus { address, clients: clients.collect(), requests: stats.requests, refusals: stats.refusals })
    }

    /// Ends all sessions, and admits no more clients.
    pub fn stop(&self) {
        let state = std::mem::replace(&mut *self.state.lock(), State::Stopped);
        if let State::Running(server) = state {
            server.stop();
        }
    }
}

fn server_key(volume: &Volume) -> Result<Vec<u8>, String> {
    volume.service_manager().server_key(&tls::generate_key).map_err(|error| error.to_string())
}

fn is_unix_stream(fd: &OwnedFd) -> bool {
    sockopt::socket_domain(fd) == Ok(AddressFamily::UNIX) && sockopt::socket_type(fd) == Ok(SocketType::STREAM)
}

pub(super) fn running(handler: &Weak<DaemonHandler>) -> Result<Arc<DaemonHandler>, Refusal> {
    handler.upgrade().ok_or_else(|| Refusal::Unavailable(EXITING.to_owned()))
}

/// Only a denial is final. The cause of any other error stays on the server, since it may name hosts and files.
pub(super) fn refusal(error: nexus_services::Error) -> Refusal {
    match error {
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
struct Admission(Weak<DaemonHandler>);

impl Backend for Admission {
    fn login(&self, token: &str, source: &str) -> Result<Arc<dyn Login>, Refusal> {
        if token.starts_with(Assignment::TICKET_PREFIX) {
            return Ok(Arc::new(TicketLogin::new(&self.0, token)?));
        }
        let login = running(&self.0)?.volume.service_manager().log_in(Some(Credential::Token(token)), None, source);
        Ok(Arc::new(login.and_then(|login| Client::new(self.0.clone(), Some(login))).map_err(refusal)?))
    }
}

/// An admitted client.
struct Client {
    handler: Weak<DaemonHandler>,
    /// `None` for the volume's owner, who needs no service.
    login: Option<nexus_services::Login>,
    principal: String,
}

impl Client {
    fn new(handler: Weak<DaemonHandler>, login: Option<nexus_services::Login>) -> nexus_services::Result<Client> {
        let principal = login.as_ref().map(|login| login.check()).transpose()?.and_then(|(caller, _)| caller.principal);
        Ok(Client { handler, login, principal: principal.unwrap_or_else(|| "owner".to_owned()) })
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
        self.identify().is_ok_and(|(caller, _)| caller.is_admin())
    }

    fn check(&self) -> Result<u64, Refusal> {
        self.identify().map(|(_, revision)| revision)
    }

    fn export(&self, subdir: &Path, read_only: bool) -> Result<Export, Refusal> {
        let (handler, (caller, _)) = (running(&self.handler)?, self.identify()?);
        let mounts = &handler.mounts;
        let open_view = || handler.volume.service_manager().open_own_view(&caller).map_err(refusal);
        let view = caller.principal.is_some().then(open_view).transpose()?;
        let options = MountOptions { read_only: Some(read_only), ..mounts.first_options.clone() };
        mounts.set.export(view.as_ref(), subdir, &options)
    }

    fn control(&self, request: &[u8], send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        answer_line(request, send, |request, parts| {
            let explain = |refusal| match refusal {
                Refusal::Denied(reason) => super::access::denial(reason),
                Refusal::Unavailable(reason) => reason,
            };
            let (caller, _) = self.identify().map_err(explain)?;
            running(&self.handler).map_err(explain)?.serve_client(&caller, request, parts)
        })
    }
}
