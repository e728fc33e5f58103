//! The main loop of the helper process.

use std::io::{self, BufRead, BufReader, Write};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use nexus_fuse_transport::Notifier;
use nix::sys::signal::{SigSet, Signal};
use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::mount::UnmountFlags;

use super::locks::MirroredLocks;
use super::{Request, Response, Target, fusectl, send, touch, writers};
use crate::adapter::{BlockingInvalidator, WritebackSender};
use crate::mounting::table::mount_at;

/// Threads for invalidations, so that one that waits for a busy directory does not hold up the others.
const INVALIDATION_THREADS: usize = 4;
/// How long requests may stay in progress after the daemon has died before they count as stuck.
const STUCK_AFTER: Duration = Duration::from_millis(500);

/// What the threads share.
struct Server {
    socket: Mutex<UnixStream>,
    in_progress: AtomicUsize,
}

/// Serves the daemon on standard input until it exits.
pub fn run() -> io::Result<()> {
    // Otherwise ps(1) and fuser(1) would call it `exe`.
    rustix::thread::set_name(c"nexus-helper")?;
    // Linux sends it if a program opens a file while that is being probed for writers.
    SigSet::from(Signal::SIGIO).thread_block()?;
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut lines = BufReader::new(socket.try_clone()?).lines();
    let target: Arc<Target> =
        Arc::new(serde_json::from_slice(lines.next().transpose()?.unwrap_or_default().as_bytes())?);
    let notifier = Notifier::from_device(io::stdout().as_fd().try_clone_to_owned()?, target.can_expire);
    let server = Arc::new(Server { socket: Mutex::new(socket), in_progress: AtomicUsize::new(0) });

    let (probed, for_writeback) = (target.clone(), notifier.clone());
    let invalidations = server.start(INVALIDATION_THREADS, move |request| {
        match request {
            Request::InvalidatePages { node, start, end } => notifier.pages(node, start..end),
            Request::InvalidateEntry { dir, name, expire_only } => notifier.entry(dir, &name, expire_only),
            Request::InvalidateAll(batch) => notifier.all(&batch),
            Request::HasWriters(paths) => return Response::Writers(writers::probe(&probed, &paths)),
            Request::Touch(paths) => return outcome(touch::all(&probed, &paths)),
            Request::Announce(paths) => return outcome(touch::announce(&probed, &paths)),
            Request::Sync => return outcome(probed.open_root().and_then(|root| Ok(rustix::fs::syncfs(root)?))),
            Request::RoundTrip => return outcome(probed.open_root().and_then(|root| Ok(rustix::fs::fstatfs(root)?))),
            _ => {}
        }
        Response::Done
    })?;
    // One thread, so that lock requests keep their order.
    let mirrored = Mutex::new(MirroredLocks::new(target.clone()));
    let locks = server.start(1, move |request| mirrored.lock().execute(&request))?;

    let mut is_dismissed = false;
    for line in lines.map_while(Result::ok) {
        let Ok((number, request)) = serde_json::from_slice(line.as_bytes()) else { break };
        let queue = match request {
            Request::Exit => {
                is_dismissed = true;
                break;
            }
            Request::WriteBack { node, start, end } => {
                server.write_back(number, for_writeback.clone(), node, start..end);
                continue;
            }
            Request::InvalidatePages { .. } | Request::InvalidateEntry { .. } | Request::InvalidateAll(_) => {
                &invalidations
            }
            Request::HasWriters(_) | Request::Touch(_) | Request::Announce(_) | Request::Sync | Request::RoundTrip => {
                &invalidations
            }
            Request::TryLock { .. } | Request::Unlock { .. } | Request::TestLock { .. } => &locks,
        };
        server.in_progress.fetch_add(1, Ordering::SeqCst);
        let _ = queue.send((number, request));
    }
    let deadline = Instant::now() + STUCK_AFTER;
    while server.in_progress.load(Ordering::SeqCst) > 0 {
        if Instant::now() >= deadline {
            return if is_dismissed { Ok(()) } else { abort_connection(&target) };
        }
        std::thread::sleep(STUCK_AFTER / 50);
    }
    Ok(())
}

impl Server {
    /// Starts threads that execute the requests of the returned queue. The daemon's threads bound its length: each
    /// waits for its response.
    fn start(
        self: &Arc<Self>,
        threads: usize,
        execute: impl Fn(Request) -> Response + Send + Sync + 'static,
    ) -> io::Result<mpsc::Sender<(u64, Request)>> {
        let (queue, requests) = mpsc::channel::<(u64, Request)>();
        let shared = Arc::new((Mutex::new(requests), execute));
        for _ in 0..threads {
            let (server, shared) = (self.clone(), shared.clone());
            std::thread::Builder::new().spawn(move || {
                let next = || shared.0.lock().recv().ok();
                while let Some((number, request)) = next() {
                    server.finish(number, shared.1(request));
                }
            })?;
        }
        Ok(queue)
    }

    /// Starts a write-back on a thread of its own, since each may wait for another file. The daemon bounds their number.
    fn write_back(self: &Arc<Self>, number: u64, notifier: Notifier, node: u64, range: Range<u64>) {
        self.in_progress.fetch_add(1, Ordering::SeqCst);
        let server = self.clone();
        let spawned = std::thread::Builder::new().spawn(move || match notifier.write_back(node, range) {
            true => server.finish(number, Response::Done),
            false => server.finish(number, Response::Failed("Linux has refused the notification".to_owned())),
        });
        if let Err(error) = spawned {
            self.finish(number, Response::Failed(error.to_string()));
        }
    }

    fn finish(&self, number: u64, response: Response) {
        let _ = send(&self.socket.lock(), &(number, response));
        self.in_progress.fetch_sub(1, Ordering::SeqCst);
    }
}

fn outcome<T>(result: io::Result<T>) -> Response {
    result.map_or_else(|error| Response::Failed(error.to_string()), |_| Response::Done)
}

/// Fails the requests that wait for the dead daemon. Linux would do so once the device is closed, but a stuck
/// invalidation holds it open.
fn abort_connection(target: &Target) -> io::Result<()> {
    let aborted = fusectl::open(target.device.1, "abort", OFlags::WRONLY).and_then(|mut file| file.write_all(b"1"));
    let Err(error) = aborted else { return Ok(()) };
    match mount_at(&target.path())?.filter(|entry| entry.device == target.device) {
        Some(entry) => Ok(rustix::mount::unmount(&entry.target, UnmountFlags::FORCE)?),
        None => Err(error),
    }
}
