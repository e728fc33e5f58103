//! The dashboard of `nexus-fuse ui`: pages that the daemon renders for a browser.
//!
//! It has no access rules of its own. Pages and actions send control requests as the caller who asked for the link,
//! whose credential is checked again for each of them.

mod actions;
mod client;
mod history;
mod html;
pub mod http;
mod logins;
pub mod metrics;
mod pages;
mod patch;
mod plot;
mod routes;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_control::{Parts, Peer, Reply, Request, TlsIdentity};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_services::Caller;
use parking_lot::Mutex;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto};

use crate::http::server::{HttpServer, Site};
use history::{History, ReadCounters};
pub use logins::LINK_LIFETIME;
use logins::Login;
use routes::App;

/// Long enough for a large merge.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// What the dashboard needs from the daemon.
pub trait Backend: Send + Sync {
    /// Finds out who `peer` is now.
    fn identify(&self, peer: &Peer) -> CodedResult<Caller>;
    /// Checks and executes a request, with paths from the volume's root.
    fn answer(&self, caller: &Caller, request: Request, parts: &mut Parts<'_>) -> CodedResult<Reply>;
    /// Whether a service is loaded.
    fn is_loaded(&self, service: &str) -> bool;
}

/// A daemon's dashboard. It has no port until somebody asks for a link, and dropping it closes the port.
pub struct Dashboard {
    /// The reference is weak because the backend owns this.
    backend: Weak<dyn Backend>,
    history: Arc<History>,
    listener: Mutex<Option<Listener>>,
}

struct Listener {
    port: u16,
    app: Arc<App>,
    _server: HttpServer,
}

impl Dashboard {
    /// `counters` reads the counters of FUSE requests, for the plots.
    pub fn new(backend: Weak<impl Backend + 'static>, counters: ReadCounters) -> Dashboard {
        Dashboard { backend, history: Arc::new(History::start(counters)), listener: Mutex::new(None) }
    }

    /// Returns a link that logs one browser in as `peer`.
    pub fn link(&self, peer: &Peer, caller: &Caller, read_only: bool) -> CodedResult<String> {
        let (mut listener, loopback) = (self.listener.lock(), Ipv4Addr::LOCALHOST);
        let Listener { port, app, .. } = match &mut *listener {
            Some(listener) => listener,
            closed => closed.insert(self.open((loopback, 0).into(), loopback.to_string(), None)?),
        };
        let peer = Peer { uid: peer.uid, token: peer.token.clone() };
        let code = app.logins.invite(Login { peer, principal: caller.principal.clone(), read_only }, Instant::now())?;
        Ok(format!("{}://{}:{port}/#login={code}", app.scheme, app.host))
    }

    /// Replaces the listener, and with it all logins.
    pub fn listen(&self, address: SocketAddr, host: Option<String>, tls: Option<&TlsIdentity>) -> CodedResult<()> {
        if tls.is_none() && (!address.ip().is_loopback() || host.is_some()) {
            return Err(
                error!(InvalidInput, "beyond loopback, the dashboard needs TLS").hint("give --tls-cert and --tls-key")
            );
        }
        let (host, tls) =
            (url_host(&host.unwrap_or_else(|| address.ip().to_string()))?, tls.map(acceptor).transpose()?);
        let mut listener = self.listener.lock();
        // A listener on another port stays if the new one fails.
        listener.take_if(|old| old.port == address.port());
        *listener = Some(self.open(address, host, tls)?);
        Ok(())
    }

    /// Closes the port, which ends all logins.
    pub fn stop(&self) {
        *self.listener.lock() = None;
    }

    fn open(&self, address: SocketAddr, host: String, tls: Option<TlsAcceptor>) -> CodedResult<Listener> {
        let failed = |error: std::io::Error| {
            CodedError::from(error).context(format!("cannot listen on {address}")).hint("give --listen another address")
        };
        let socket = TcpListener::bind(address).map_err(failed)?;
        let (bound, scheme) = (socket.local_addr().map_err(failed)?, if tls.is_some() { "https" } else { "http" });
        let app = Arc::new(App::new(scheme, host, self.backend.clone(), self.history.clone()));
        let site = Site { routes: routes::routes(app.clone()), tls, connection_timeout: CONNECTION_TIMEOUT };
        let server = HttpServer::start(socket, site).map_err(failed)?;
        tracing::info!("the dashboard is listening on {bound}");
        Ok(Listener { port: bound.port(), app, _server: server })
    }
}

/// A name or IP address as browsers write it in a URL.
fn url_host(host: &str) -> CodedResult<String> {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => {
            Err(error!(InvalidInput, "a link cannot lead to {ip}").hint("give this machine's name with --host"))
        }
        Ok(IpAddr::V4(ip)) => Ok(ip.to_string()),
        Ok(IpAddr::V6(ip)) => Ok(format!("[{ip}]")),
        Err(_) if DnsName::try_from(host).is_ok() => Ok(host.to_ascii_lowercase()),
        Err(_) => Err(error!(InvalidInput, "invalid host {host:?}: expected a name or an IP address, without a port")),
    }
}

fn acceptor(identity: &TlsIdentity) -> CodedResult<TlsAcceptor> {
    let chain = CertificateDer::pem_slice_iter(identity.chain.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain = chain
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or_else(|| error!(InvalidInput, "--tls-cert has no certificate in PEM format"))?;
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes());
    let key = key.map_err(|_| error!(InvalidInput, "--tls-key has no unencrypted private key in PEM format"))?;
    #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
    ServerConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map(|config| Arc::new(config).into())
        .map_err(|error| error!(InvalidInput, "cannot use --tls-cert with --tls-key: {error}"))
}
