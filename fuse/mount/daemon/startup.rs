//! The steps that precede serving, both at a first start and at a takeover, and their results.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use nexus::Volume;
use nexus::data_dir::{DataDir, Layout};
use nexus_control::Listener;
use nexus_dashboard::http::Endpoint;
use nexus_server::{Extras, ServerSettings};

use super::events::{Event, SignalWatch};
use super::failure::Failure;
use super::mounts::Mounts;
use super::plan::Plan;
use super::{logger, panics};
use crate::mounting::Mounted;

/// The sockets that a daemon binds before it mounts.
#[derive(Default)]
pub(super) struct Listeners {
    pub shared: Option<Listener>,
    pub for_clients: Option<TcpListener>,
    pub http: Option<Endpoint>,
}

/// A daemon's mounts and its signal handlers.
pub(super) struct Started {
    pub mounts: Arc<Mounts>,
    /// The first mount, unless the daemon is mountless.
    pub first: Option<Arc<Mounted>>,
    pub signals: SignalWatch,
}

/// An open volume with its mounts.
pub(super) struct Opened {
    pub volume: Arc<Volume>,
    pub started: Started,
    pub receiver: Receiver<Event>,
    pub listeners: Listeners,
    /// Whether the volume was just created.
    pub made: bool,
    pub notes: Vec<String>,
}

/// Binds the sockets of a volume that is about to be mounted at `target`, or served.
pub(super) fn listen(extras: &Extras, http: Option<SocketAddr>, target: Option<&Path>) -> Result<Listeners, Failure> {
    let for_clients = extras.server.as_ref().map(ServerSettings::bind).transpose()?;
    let http = http.map(Endpoint::start).transpose()?;
    let shared = extras.shared_socket.as_deref().map(|path| listen_shared(path, target)).transpose()?;
    Ok(Listeners { shared, for_clients, http })
}

/// Binds the shared socket of a volume that is about to be mounted at `target`, or served.
fn listen_shared(path: &Path, target: Option<&Path>) -> Result<Listener, Failure> {
    let listener = match path.parent().and_then(|dir| dir.canonicalize().ok()) {
        Some(dir) if target.is_some_and(|target| dir.starts_with(target)) => {
            Err(std::io::Error::other("the mount would hide it"))
        }
        _ => Listener::shared(path),
    };
    listener.map_err(|error| Failure::SharedSocket { path: path.to_owned(), error })
}

/// Starts to log and to watch for panics. Returns the channel of the main thread's events.
pub(super) fn begin(plan: &Plan, folder: &DataDir) -> Result<(Sender<Event>, Receiver<Event>), Failure> {
    if plan.log_to_file {
        let layout = Layout::of(folder.path());
        layout
            .with_room(|| logger::to_file(&layout.daemon_log))
            .map_err(|error| Failure::System("open the log", error))?;
    }
    tracing::info!("nexus-fuse {} is opening {}", env!("CARGO_PKG_VERSION"), folder.path().display());
    let (events, receiver) = mpsc::channel();
    panics::watch(events.clone());
    Ok((events, receiver))
}
