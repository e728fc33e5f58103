//! [`Standalone`]: a server inside another program.

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus::config::Environment;
use nexus::data_dir::Layout;
use nexus::{Config, Fs, Settings, VolumeBuilder};
use nexus_control::{ControlSocket, Listener, Peer};
use nexus_errors::{CodedResult, Context, error};
use nexus_remote::{ConnectOptions, Endpoint, Limits};

use crate::exports::Exports;
use crate::front_end::{NoMounts, Unmount};
use crate::zones::Zones;
use crate::{Extras, Served, ServerSettings, VolumeServer, distro};

/// How long [`Standalone::close`] waits for other threads to release the volume.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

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
        let server =
            VolumeServer::start(served.clone(), crate::runs::Runs::new(served.volume.path()), mounts, config, extras);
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
        let exports = self.server.served().mounts.exports().clone();
        drop(self);
        let closed = volume.close();
        // Background threads and requests in flight let go a moment later. Until then the data directory is locked.
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while (Arc::strong_count(&volume) > 1 || Arc::strong_count(&exports) > 1) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(closed?)
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        let served = self.server.served();
        self.sockets.clear();
        self.server.clients().stop();
        // This gives files that were just closed time to reach their buckets.
        if let Err(error) = served.attachments.suspend(Unmount::Lazy) {
            tracing::warn!("{error}");
        }
        served.zones.stop();
    }
}

#[cfg(test)]
mod tests {
    use nexus::bucketfs::{BucketConfig, BucketFs};
    use nexus::cloud::{Bucket, ObjectPrefetcher, TransferMemory};
    use nexus_control::{Client, RawPath, Reply, Request};
    use nexus_errors::ErrorCode;
    use nexus_kernel::command::NewKind;
    use nexus_kernel::{FileId, FileSystem, RequestContext};
    use nexus_services::api::{self, Level, Response};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn open(dir: &tempfile::TempDir) -> Standalone {
        Standalone::open(dir.path().join("data"), "127.0.0.1:0".parse().unwrap()).unwrap()
    }

    #[test]
    fn clients_and_commands_are_served_and_the_volume_opens_again() {
        let dir = tempfile::tempdir().unwrap();
        let server = open(&dir);
        let fs = server.fs().unwrap();
        fs.write("notes.txt", "for ann").unwrap();
        fs.close().unwrap();

        let control = Client::new(&Layout::of(server.volume().path()).socket);
        let ask = |ask| control.ask(&Request::Services { ask }, TIMEOUT).unwrap();
        ask(api::Request::AddUser { name: "ann".into(), level: Level::Agent, uid: None, oidc: None });
        let path = RawPath("/".into());
        ask(api::Request::Grant { user: "user:ann".into(), relation: "viewer".into(), path, condition: None });
        let reply = ask(api::Request::CreateToken { principal: "user:ann".into(), ttl_sec: 600, label: String::new() });
        let Reply::Services { answer: Response::NewToken { secret, .. } } = reply else { panic!("{reply:?}") };
        let refusal = control.ask(&Request::Unmount, TIMEOUT).unwrap_err();
        assert_eq!(nexus_errors::CodedError::from(refusal).code(), ErrorCode::Unsupported);

        let client = Fs::connect(&server.address().to_string(), &secret).unwrap();
        assert_eq!(client.read("notes.txt").unwrap(), b"for ann");
        assert!(client.write("notes.txt", "a viewer cannot write").is_err());
        drop(client);
        server.close().unwrap();

        let server = open(&dir);
        assert_eq!(server.fs().unwrap().read("notes.txt").unwrap(), b"for ann");
        server.close().unwrap();
    }

    /// An `attach` request needs an S3 server, so the bucket is entered into the mount table directly.
    #[test]
    fn the_files_of_a_server_include_its_attached_buckets() {
        let dir = tempfile::tempdir().unwrap();
        let staging = tempfile::tempdir().unwrap();
        let server = open(&dir);
        let ctx = &RequestContext::ROOT;
        let prefetcher = ObjectPrefetcher::new(TransferMemory::new(32 << 20).share()).unwrap();
        let bucket = BucketFs::start(Bucket::in_memory().unwrap(), BucketConfig::new(staging.path()), prefetcher);
        let exports = server.server.served().mounts.exports();
        let covered = exports.tree().mknod(ctx, FileId::ROOT, b"bucket", NewKind::Directory, 0o755).unwrap().node;
        let root = exports.attached().attach(covered, Arc::new(bucket.unwrap())).unwrap();
        exports.tree().mknod(ctx, root, b"photos", NewKind::Directory, 0o755).unwrap();

        assert!(server.fs().unwrap().metadata("bucket/photos").unwrap().is_dir());
        server.close().unwrap();
    }
}
