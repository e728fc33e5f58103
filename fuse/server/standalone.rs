//! [`Standalone`]: a server inside another program.

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;

use nexus::config::Environment;
use nexus::data_dir::Layout;
use nexus::{Config, Fs, Settings, VolumeBuilder};
use nexus_control::{ControlSocket, Listener, Peer};
use nexus_errors::{CodedResult, Context, error};
use nexus_remote::{ConnectOptions, Endpoint, Limits};

use crate::exports::Exports;
use crate::front_end::NoMounts;
use crate::zones::Zones;
use crate::{Extras, Served, ServerSettings, VolumeServer, distro};

/// An open volume that serves clients, the other members of its zones, and the commands of `nexus-fuse`.
///
/// It starts no confined command, since that needs FUSE. Its jobs run on workers.
pub struct Standalone {
    server: Arc<VolumeServer>,
    address: SocketAddr,
    sockets: Vec<ControlSocket>,
}

impl Standalone {
    /// Opens or creates the volume in `data_dir` with the default settings, and listens for clients on `address`.
    pub fn open(data_dir: impl Into<PathBuf>, address: SocketAddr) -> CodedResult<Standalone> {
        let data = std::path::absolute(data_dir.into()).context("cannot resolve the data directory")?;
        let config = Settings { data: Some(data), ..Settings::default() }.resolve(&Environment::default())?;
        let server = ServerSettings { address, limits: Limits::default(), certificate: None };
        Standalone::open_with(&config, &Extras { server: Some(server), ..Extras::default() })
    }

    /// Opens a volume with all settings. `extras.server` must be set.
    pub fn open_with(config: &Config, extras: &Extras) -> CodedResult<Standalone> {
        let settings = extras.server.as_ref().ok_or_else(|| error!(InvalidInput, "a server needs an address"))?;
        distro::check(config, &extras.stores, &extras.composition)?;
        let listener = settings.bind()?;
        let volume = Arc::new(VolumeBuilder::with_config(config.clone()).service_stores(extras.stores.clone()).open()?);
        for note in distro::load_services(&volume, &extras.stores, &extras.composition)? {
            tracing::warn!("{note}");
        }
        let exports = Exports::new(volume.fs().clone(), Some(volume.service_manager().owner_guards()));
        let mounts = Arc::new(NoMounts(exports));
        let served = Served::new(&volume, mounts.clone(), mounts.clone(), Zones::new(volume.clone(), mounts.clone()));
        let server = VolumeServer::start(served.clone(), mounts, config, extras);
        // From here on, a failure stops what has been started.
        let mut standalone = Standalone { server: server.clone(), address: settings.address, sockets: Vec::new() };
        // As at a mount, a failure leaves the zones readable, and is a health condition.
        if let Err(error) = served.zones.begin(None) {
            tracing::error!("{error}");
        }
        served.attachments.restore();
        let socket = ControlSocket::start(&Layout::of(volume.path()).socket, server.clone());
        standalone.sockets.push(socket.context("cannot create the control socket")?);
        if let Some(path) = &extras.shared_socket {
            let socket = Listener::shared(path).and_then(|listener| ControlSocket::on(listener, server.clone()));
            standalone.sockets.push(socket.context("cannot create the shared socket")?);
        }
        standalone.address = server.clients().listen(listener)?;
        Ok(standalone)
    }

    /// The address that clients connect to.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The volume, for its stores, zones and services.
    pub fn volume(&self) -> &nexus::Volume {
        &self.server.served().volume
    }

    /// Returns the owner's files as a mount shows them, with zones and attached buckets.
    pub fn fs(&self) -> std::io::Result<Fs> {
        let server = Arc::downgrade(&self.server);
        let connect = move || {
            let server = server.upgrade().ok_or_else(|| error!(NotMounted, "the server is closed"))?;
            let (ours, theirs) = UnixStream::pair()?;
            let owner = Peer { uid: rustix::process::geteuid().as_raw(), token: None };
            server.clients().connect(&owner, None, Some(theirs.into()))?;
            Ok(ours)
        };
        Fs::connect_to(&Endpoint::Local(Arc::new(connect)), &ConnectOptions::default())
    }

    /// Ends all sessions, makes everything durable, and closes the volume.
    pub fn close(self) -> CodedResult<()> {
        let volume = self.server.served().volume.clone();
        drop(self);
        Ok(volume.close()?)
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        let served = self.server.served();
        self.server.clients().stop();
        // This gives files that were just closed time to reach their buckets.
        if let Err(error) = served.attachments.suspend(crate::front_end::Unmount::Lazy) {
            tracing::warn!("{error}");
        }
        served.zones.stop();
    }
}
