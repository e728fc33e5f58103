//! The settings of a server, beyond those of its volume.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;

use nexus::config::{Composition, ServiceStoreConfig};
use nexus_errors::{CodedResult, Context};
use nexus_remote::{Limits, tls};

/// The settings of a daemon that are not part of its [`Config`](nexus::Config).
#[derive(Clone, Debug, Default)]
pub struct Extras {
    /// The distro, and the services to load.
    pub composition: Composition,
    /// The stores of the services.
    pub stores: ServiceStoreConfig,
    /// The absolute path of a second control socket, which every local user can reach.
    pub shared_socket: Option<PathBuf>,
    /// The absolute path of the configuration file that `--config` named.
    pub config_file: Option<PathBuf>,
    /// Where and how to listen for remote clients.
    pub server: Option<ServerSettings>,
}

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
    pub fn bind(&self) -> CodedResult<TcpListener> {
        self.check_certificate()?;
        TcpListener::bind(self.address).with_context(|| format!("cannot listen on {}", self.address))
    }

    /// Fails if the certificate or its key cannot be used.
    pub fn check_certificate(&self) -> CodedResult<()> {
        if self.certificate.is_some() {
            self.identity(&tls::generate_key()?)?;
        }
        Ok(())
    }

    pub(crate) fn identity(&self, key: &[u8]) -> CodedResult<tls::Identity> {
        let real = self.certificate.as_ref().map(|(chain, key)| (&**chain, &**key));
        tls::Identity::new(key, real).context("cannot set up TLS")
    }
}
