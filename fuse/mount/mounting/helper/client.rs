//! The daemon's side of the helper process.

use std::collections::{HashMap, HashSet};
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use nexus_fuse_transport::Notifier;
use nexus_kernel::model::{FileLock, LockOwner};
use nexus_kernel::vfs::LockMirror;
use nexus_kernel::{Error, FileId, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{IS_AVAILABLE, PROCESS_NAME, Request, Response, Target, fusectl, send};
use crate::adapter::{BlockingInvalidator, Outdated, WritebackSender};
use crate::restart::descriptor::Descriptor;

/// How long a call waits for the helper. An invalidation takes this long only behind a stalled request of the first
/// mount, and still happens afterwards.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The callers that wait, by request number. `None` once the helper has exited.
type Waiters = Mutex<Option<HashMap<u64, mpsc::Sender<Response>>>>;

/// A running helper process. It exits when this is dropped.
pub(crate) struct Helper {
    /// The socket, and the number of the last request.
    socket: Mutex<(UnixStream, u64)>,
    waiters: Arc<Waiters>,
    /// The owners that hold mirrored locks.
    holders: Mutex<HashSet<(FileId, LockOwner)>>,
    /// For invalidations after the helper has died.
    notifier: Notifier,
    /// The minor device number of its mount, unless it was adopted.
    connection: Option<u32>,
}

/// A helper that goes on during a restart, so that its locks are never released.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedHelper {
    pub socket: Descriptor,
    last_request: u64,
    holders: HashSet<(FileId, LockOwner)>,
}

impl Helper {
    pub(in crate::mounting) fn start(target: &Target, notifier: Notifier) -> io::Result<Helper> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let mut command = Command::new("/proc/self/exe");
        // In a group of its own, it does not get the Ctrl-C that is meant for a daemon in the foreground.
        command.arg0(PROCESS_NAME).current_dir("/").process_group(0);
        let child = command.stdin(OwnedFd::from(theirs)).stdout(notifier.clone_device()?).spawn()?;
        drop(command);
        let mut helper = Helper::connect(socket, Some(child), notifier)?;
        helper.connection = Some(target.device.1);
        send(&helper.socket.lock().0, target)?;
        Ok(helper)
    }

    /// Starts a helper for write-backs and waits until it is ready, so that its start does not use up their timeouts.
    pub(in crate::mounting) fn for_writeback(target: &Target, notifier: Notifier) -> Option<Arc<dyn WritebackSender>> {
        let started = IS_AVAILABLE.load(Ordering::Relaxed).then(|| Helper::start(target, notifier))?;
        let helper =
            started.inspect_err(|error| tracing::warn!("cannot start the mount helper process: {error}")).ok()?;
        helper.all(&[]);
        Some(Arc::new(helper))
    }

    pub(crate) fn save(&self) -> io::Result<SavedHelper> {
        let holders = self.holders.lock().clone();
        let (socket, last_request) = &*self.socket.lock();
        Ok(SavedHelper { socket: Descriptor::new(socket.try_clone()?), last_request: *last_request, holders })
    }

    pub(crate) fn adopt(saved: SavedHelper, notifier: Notifier) -> io::Result<Helper> {
        let helper = Helper::connect(saved.socket.duplicate()?, None, notifier)?;
        helper.socket.lock().1 = saved.last_request;
        *helper.holders.lock() = saved.holders;
        Ok(helper)
    }

    fn connect(socket: UnixStream, child: Option<Child>, notifier: Notifier) -> io::Result<Helper> {
        let responses = BufReader::new(socket.try_clone()?);
        let waiters = Arc::new(Mutex::new(Some(HashMap::new())));
        let helper = Helper {
            socket: Mutex::new((socket, 0)),
            waiters: waiters.clone(),
            holders: Mutex::default(),
            notifier,
            connection: None,
        };
        std::thread::Builder::new().name("mount-helper".into()).spawn(move || {
            let parse =
                |line: io::Result<String>| serde_json::from_slice::<(u64, Response)>(line.ok()?.as_bytes()).ok();
            for (number, response) in responses.lines().map_while(parse) {
                if let Some(waiter) = waiters.lock().as_mut().and_then(|waiters| waiters.remove(&number)) {
                    let _ = waiter.send(response);
                }
            }
            *waiters.lock() = None;
            if let Some(status) = child.and_then(|mut child| child.wait().ok()).filter(|status| !status.success()) {
                tracing::error!(
                    "the mount helper process ended ({status}): locks fail in the volume's further mounts until all \
                     of those have been unmounted"
                );
            }
        })?;
        Ok(helper)
    }

    /// `None` if the helper has exited or does not respond in time.
    fn call(&self, request: &Request) -> Option<Response> {
        self.call_within(request, TIMEOUT)
    }

    fn call_within(&self, request: &Request, timeout: Duration) -> Option<Response> {
        let (waiter, response) = mpsc::channel();
        let mut socket = self.socket.lock();
        socket.1 += 1;
        let number = socket.1;
        self.waiters.lock().as_mut()?.insert(number, waiter);
        let sent = send(&socket.0, &(number, request));
        drop(socket);
        let response = sent.ok().and_then(|()| response.recv_timeout(timeout).ok());
        self.waiters.lock().as_mut().map(|waiters| waiters.remove(&number));
        response
    }

    /// Says for each path below the mount point whether it is open for writing. While the helper is only slow, all are.
    pub(crate) fn has_writers(&self, paths: Vec<std::ffi::OsString>) -> Vec<Option<bool>> {
        let count = paths.len();
        match self.call(&Request::HasWriters(paths)) {
            Some(Response::Writers(answers)) => answers,
            _ => vec![(!self.has_exited()).then_some(true); count],
        }
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.waiters.lock().is_none()
    }

    /// A lock that cannot be mirrored is refused, never granted.
    fn lock_call(&self, file: FileId, request: &Request) -> Result<Response> {
        let problem = match self.call(request) {
            Some(Response::Failed(problem)) => problem,
            Some(response) => return Ok(response),
            None => "the mount helper process does not respond".to_owned(),
        };
        tracing::warn!("cannot lock file {file} in the volume's first mount: {problem}");
        Err(Error::NoLocks)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let socket = &self.socket.get_mut().0;
        let _ = send(socket, &(0, Request::Exit));
        let _ = socket.shutdown(std::net::Shutdown::Write);
    }
}

impl BlockingInvalidator for Helper {
    fn pages(&self, node: u64, range: Range<u64>) {
        if self.call(&Request::InvalidatePages { node, start: range.start, end: range.end }).is_none()
            && self.has_exited()
        {
            self.notifier.pages(node, range);
        }
    }

    fn entry(&self, dir: u64, name: &[u8], expire_only: bool) {
        if self.call(&Request::InvalidateEntry { dir, name: name.to_vec(), expire_only }).is_none() && self.has_exited()
        {
            self.notifier.entry(dir, name, expire_only);
        }
    }

    fn all(&self, batch: &[Outdated]) {
        if self.call_within(&Request::InvalidateAll(batch.to_vec()), Duration::MAX).is_none() {
            self.notifier.all(batch);
        }
    }

    /// Every helper knows this request, which opens each path.
    fn look_up(&self, paths: &[PathBuf]) {
        self.has_writers(paths.iter().map(Into::into).collect());
    }

    fn announce(&self, paths: &[PathBuf]) {
        self.call(&Request::Announce(paths.iter().map(Into::into).collect()));
    }

    fn touch(&self, paths: &[PathBuf]) {
        self.call(&Request::Touch(paths.iter().map(Into::into).collect()));
    }
}

impl WritebackSender for Helper {
    fn write_back(&self, node: u64, range: Range<u64>) -> bool {
        match self.call_within(&Request::WriteBack { node, start: range.start, end: range.end }, Duration::MAX) {
            Some(response) => matches!(response, Response::Done),
            None => self.notifier.write_back(node, range),
        }
    }

    fn start_sync(&self) -> bool {
        matches!(self.call_within(&Request::Sync, Duration::MAX), Some(Response::Done))
    }

    fn round_trip(&self) {
        self.call_within(&Request::RoundTrip, Duration::MAX);
    }

    fn unanswered_requests(&self) -> Option<u64> {
        fusectl::unanswered_requests(self.connection?)
    }
}

impl LockMirror for Helper {
    fn try_lock(&self, file: FileId, lock: &FileLock) -> Result<()> {
        match self.lock_call(file, &Request::TryLock { file, lock: *lock }) {
            Ok(Response::Conflict(_)) => Err(Error::Conflict),
            Ok(_) => {
                self.holders.lock().insert((file, lock.owner));
                Ok(())
            }
            Err(error) => {
                // After a timeout the helper may still take the lock, and no unlock would ever follow.
                if !self.holders.lock().contains(&(file, lock.owner)) {
                    let _ = send(&self.socket.lock().0, &(0, Request::Unlock { file, range: *lock, is_last: true }));
                }
                Err(error)
            }
        }
    }

    fn unlock(&self, file: FileId, range: &FileLock, is_last: bool) {
        if is_last {
            self.holders.lock().remove(&(file, range.owner));
        }
        self.call(&Request::Unlock { file, range: *range, is_last });
    }

    fn test(&self, file: FileId, lock: &FileLock) -> Result<Option<FileLock>> {
        match self.lock_call(file, &Request::TestLock { file, lock: *lock })? {
            Response::Conflict(found) => Ok(found),
            _ => Ok(None),
        }
    }
}
