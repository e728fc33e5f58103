//! The life of the plugin's process: check the node, listen, be registered, and exit without touching a mount.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use nexus_control::Listener;
use nexus_dashboard::http::{Endpoint, Snapshot};
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::logger;
use nexus_mount::mounting::check_able;
use nexus_mount::remote::RemoteOptions;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::cgroup;
use crate::grpc::{Event, Services};
use crate::node::Node;
use crate::settings::{DRIVER_NAME, Settings};

/// How long the calls in flight may delay the exit. The kubelet repeats them.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the plugin until SIGTERM or SIGINT.
pub fn run(settings: Settings) -> CodedResult<()> {
    logger::init(settings.log);
    check(&settings)?;
    let _lock = lock_state(&settings)?;
    let node = Arc::new(Node::new(settings));
    if let Err(error) = node.remove_orphans() {
        tracing::warn!("cannot remove the state of volumes that are gone: {error}");
    }
    let is_registered = Arc::new(AtomicBool::new(false));
    let _http = start_http(node.clone(), is_registered.clone())?;
    let (events, receiver) = mpsc::channel();
    watch_signals(events.clone())?;

    let path = node.settings.socket();
    let listener = Listener::private(&path).with_context(|| format!("cannot listen on {}", printable(&path)))?;
    listener.socket.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let socket = {
        let _context = runtime.enter();
        tokio::net::UnixListener::from_std(listener.socket.try_clone()?)?
    };
    runtime.spawn(Services { node, events }.serve(socket));
    println!("listening on {}", printable(&path));

    let result = await_end(&receiver, &is_registered);
    drop(listener);
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    result
}

/// Finds at start what would fail every mount.
fn check(settings: &Settings) -> CodedResult<()> {
    if settings.server.addresses()?.is_empty() {
        return Err(error!(InvalidInput, "the driver needs a server").hint("give --server HOST:PORT"));
    }
    if settings.server.token_file.is_some() {
        return Err(error!(InvalidInput, "each volume takes its token from a Secret").hint("leave out --token-file"));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(error!(PermissionDenied, "the driver must run as root"));
    }
    let options = RemoteOptions::parse(&format!("server_timeout={}", settings.server_timeout.as_secs()), false)?;
    check_able(&options.mount)?;
    if let Some(root) = &settings.cgroups {
        cgroup::hierarchies(root)?;
    }
    Ok(())
}

/// Keeps a second plugin from acting on the same volumes, for as long as the result is open.
fn lock_state(settings: &Settings) -> CodedResult<File> {
    let dir = &settings.state_dir;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let file = created.and_then(|()| File::open(dir)).with_context(|| format!("cannot open {}", printable(dir)))?;
    file.try_lock().map_err(|_| error!(Busy, "another driver is using {}", printable(dir)))?;
    Ok(file)
}

fn start_http(node: Arc<Node>, is_registered: Arc<AtomicBool>) -> CodedResult<Option<Endpoint>> {
    let Some(address) = node.settings.http else { return Ok(None) };
    let endpoint = Endpoint::start(address)?;
    endpoint.set_ready(move || {
        let obstacles = if is_registered.load(Ordering::Relaxed) { Vec::new() } else { vec!["not_registered"] };
        Some(Snapshot::new(node.metrics.render(&node.settings.state_dir), obstacles))
    });
    Ok(Some(endpoint))
}

fn watch_signals(events: Sender<Event>) -> CodedResult<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        signals.forever().next();
        // The plugin may be exiting already.
        let _ = events.send(Event::Signal);
    })?;
    Ok(())
}

fn await_end(events: &Receiver<Event>, is_registered: &AtomicBool) -> CodedResult<()> {
    for event in events {
        match event {
            Event::Registration(status) => {
                is_registered.store(status.plugin_registered, Ordering::Relaxed);
                if status.plugin_registered {
                    tracing::info!("the kubelet has registered {DRIVER_NAME}");
                } else {
                    // It tries again by itself.
                    tracing::error!("the kubelet cannot register {DRIVER_NAME}: {}", printable(&status.error));
                }
            }
            Event::SocketFailed(error) => return Err(error).context("cannot accept the kubelet's connection"),
            Event::Signal => break,
        }
    }
    tracing::info!("the driver is exiting, and its mounts stay");
    Ok(())
}
