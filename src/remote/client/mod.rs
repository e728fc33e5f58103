//! [`RemoteFs`]: a file system on a server.
//!
//! ```text
//! file_system         FileSystem -> calls
//! prefetch, writes    reading ahead, and writing behind
//! link, endpoint      connecting, reconnecting and waiting
//! state               calls in flight; applies the server's messages to
//! cache, handles      the grants, and the open files with their locks
//! delegation          answering calls locally, in a branch that nobody else uses
//! disk_cache, saved   what outlives the process: content, and at a restart the session
//! ```

mod cache;
mod caller;
mod delegation;
mod disk_cache;
mod endpoint;
mod file_system;
mod handles;
mod link;
mod prefetch;
mod processes;
mod saved;
mod state;
pub(crate) mod warnings;
mod writes;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use nexus_kernel::command::NewKind;
use nexus_kernel::model::mode::S_ISGID;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::Handle;
use nexus_kernel::{FileId, RequestContext, Result};
use parking_lot::Mutex;

use crate::Workspace;
use crate::wire::{self, Operation, pb};
use caller::thread_of;
pub use delegation::DelegationStatus;
use delegation::{Delegation, ListedDirectory};
pub use disk_cache::CacheOptions;
use disk_cache::DiskCache;
use endpoint::Dialer;
pub use endpoint::{ConnectError, ConnectErrorKind, Endpoint, control};
use link::Link;
use prefetch::Prefetcher;
pub use saved::SavedClient;
use state::{Answer, Audience, Pending, State};

/// The settings of a [`RemoteFs`].
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// The directory to serve, as a path from the volume's root.
    pub subdir: PathBuf,
    /// Has the server refuse all changes.
    pub read_only: bool,
    /// How long a call waits while there is no connection, before it fails with EIO.
    pub timeout: Duration,
    /// Refuse a call whose path may have changed. Turn it off to work by ids, without ever repeating a call.
    pub checks_paths: bool,
    /// A file in which the endpoint's token is renewed. The session goes on with a new token that the server accepts.
    pub token_file: Option<PathBuf>,
    /// The branch or snapshot to open, at whose top `subdir` then starts. A branch's token needs none.
    pub workspace: Option<Workspace>,
    /// Ask for a delegation of the branch. While the client has it, most calls return without waiting for the server.
    /// `fsync` and [`RemoteFs::finish`] report if one has failed there.
    pub delegate: bool,
    /// Keep the content that is read on the local disk.
    pub cache: Option<CacheOptions>,
    /// Narrows the view, in a form that the server's [`Login`](crate::Login) understands.
    pub confinement: Vec<u8>,
}

impl Default for ConnectOptions {
    fn default() -> ConnectOptions {
        ConnectOptions {
            subdir: "/".into(),
            read_only: false,
            timeout: Duration::from_secs(60),
            checks_paths: true,
            token_file: None,
            workspace: None,
            delegate: false,
            cache: None,
            confinement: Vec::new(),
        }
    }
}

/// The state of a [`RemoteFs`].
#[derive(Clone, Debug)]
pub struct ClientState {
    /// The server that it is, or was last, connected to.
    pub server: String,
    /// The user or agent whose view it shows.
    pub principal: String,
    /// Why it is not connected.
    pub problem: Option<String>,
    /// How often it has connected again.
    pub reconnects: u64,
    /// How many requests it has made.
    pub requests: u64,
}

/// What a token's principal may see on a server. It reconnects by itself, and closes when it is dropped.
///
/// It departs from a local [`FileSystem`](nexus_kernel::FileSystem) in three ways:
/// - A call fails with `Error::Stale`, and has no effect, if its path was resolved from cached names that another client
///   has moved, or before a reconnection. The same thread must then resolve the path again and repeat the call, as Linux does. See
///   [`ConnectOptions::checks_paths`].
/// - Writes are sent in the background. `flush` and `fsync` report their errors.
/// - References do not keep a removed file. Only handles do.
pub struct RemoteFs {
    link: Link,
    checks_paths: bool,
    wants_delegation: bool,
    disk_cache: Option<Arc<DiskCache>>,
    next_handle: AtomicU64,
    /// Locked after the link's state.
    readers: Mutex<HashMap<Handle, Reader>>,
    prefetched_bytes: Arc<AtomicU64>,
    processes: Mutex<Option<processes::Processes>>,
    /// Where the callers see the root.
    mount_point: std::sync::OnceLock<std::path::PathBuf>,
}

/// What has been fetched for a handle.
enum Reader {
    File(Prefetcher),
    /// The entries after a cookie, and whether a listing from the start has used them.
    Directory {
        cookie: u64,
        page: Answer,
        is_used: bool,
    },
    /// A directory that was opened under a delegation, and its entries once it has been read.
    LocalDirectory(Option<Arc<ListedDirectory>>),
}

impl RemoteFs {
    /// The endpoint, with the token that a server has last accepted.
    pub fn endpoint(&self) -> Endpoint {
        self.link.endpoint()
    }

    /// Starts a session on the first server that admits the client. Fails if none does.
    pub fn connect(endpoint: &Endpoint, options: &ConnectOptions) -> std::result::Result<RemoteFs, ConnectError> {
        let mut state = State::default();
        if options.delegate {
            let client = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
            let failed = |_| ConnectError::new(ConnectErrorKind::Invalid, "the system has no source of random numbers");
            state.delegation = Delegation::new(client.map_err(failed)?.expose().to_vec().into());
        }
        let fs = RemoteFs::start(endpoint, options, state)?;
        // A refusal leaves the client working, and shows in its status.
        let _ = fs.request_delegation();
        Ok(fs)
    }

    fn start(
        endpoint: &Endpoint,
        options: &ConnectOptions,
        mut state: State,
    ) -> std::result::Result<RemoteFs, ConnectError> {
        let open_cache = |cache: &CacheOptions| {
            DiskCache::open(cache, endpoint.identity()).map(Arc::new).map_err(|error| {
                let message = format!("cannot use the cache in {}: {error}", printable(&cache.dir));
                ConnectError::new(ConnectErrorKind::Invalid, message)
            })
        };
        let disk_cache = options.cache.as_ref().map(open_cache).transpose()?;
        state.disk_cache = disk_cache.clone();
        Ok(RemoteFs {
            wants_delegation: state.delegation.is_wanted(),
            link: Link::connect(Dialer::new(endpoint)?, options, state)?,
            checks_paths: options.checks_paths,
            disk_cache,
            next_handle: AtomicU64::new(1),
            readers: Mutex::default(),
            prefetched_bytes: Arc::default(),
            processes: Mutex::default(),
            mount_point: Default::default(),
        })
    }

    /// Describes the branch or snapshot that the server has opened, as in `branch NAME`.
    pub fn workspace(&self) -> Option<String> {
        self.link.state().workspace.as_ref().map(|opened| printable(&opened.description).to_string())
    }

    /// What the server wants the user to know, such as that the branch is about to expire.
    pub fn warning(&self) -> Option<String> {
        self.link.state().warning.clone()
    }

    /// Takes a descriptor of the callers' /proc, so that a branch learns which files' writers are killed.
    pub fn watch_processes(&self, dir: std::os::fd::OwnedFd) {
        if self.workspace().is_some() {
            *self.processes.lock() = Some(processes::Processes::new(dir));
        }
    }

    /// Takes the canonical path of the mount, with which an exclusive create can do without its lookup.
    pub fn set_mount_point(&self, path: std::path::PathBuf) {
        let _ = self.mount_point.set(path);
    }

    /// Whether a lookup is for the last name of a path that its caller opens with `O_CREAT` and `O_EXCL`.
    fn is_created_exclusively(&self, ctx: &nexus_kernel::RequestContext, dir: FileId, name: &[u8]) -> bool {
        let Some(mount_point) = self.mount_point.get() else { return false };
        let Some(path) = caller::exclusively_created(ctx) else { return false };
        let Some(Ok(parent)) = path.parent().map(|parent| parent.strip_prefix(mount_point)) else { return false };
        // The name alone would not do, since a directory or a link's target on the way may have it too.
        path.file_name().is_some_and(|last| last.as_encoded_bytes() == name)
            && self.link.state().cache.is_path_of(dir, parent)
    }

    /// Whether calls no longer just wait for the connection to come back, but fail.
    pub fn has_timed_out(&self) -> bool {
        self.link.has_timed_out()
    }

    /// Returns the state of the delegation, if one was asked for.
    pub fn delegation(&self) -> Option<DelegationStatus> {
        self.link.state().delegation_status(self.link.round_trips())
    }

    /// Returns the state of the connection, without waiting.
    pub fn state(&self) -> ClientState {
        let state = self.link.state();
        ClientState {
            server: state.server.clone(),
            principal: printable(&state.principal).to_string(),
            problem: state.outage.as_ref().map(|(_, error)| error.to_string()),
            reconnects: state.connections.saturating_sub(1),
            requests: state.sequence,
        }
    }

    /// Sends the pending writes and ends the session. Further calls fail.
    pub fn close(&self) {
        if !self.link.state().is_closed
            && let Err(error) = self.drain_all(&RequestContext::ROOT)
        {
            tracing::error!("writes to files that were still open are lost: {error}");
        }
        self.link.close();
        self.disk_cache.iter().for_each(|cache| cache.close());
    }

    /// Closes like [`RemoteFs::close`], and fails unless the server has made every change that was reported as done.
    pub fn finish(&self) -> Result<()> {
        let drained = self.drain_all(&RequestContext::ROOT);
        self.link.close();
        self.disk_cache.iter().for_each(|cache| cache.close());
        self.link.state().lost_change.clone().map_or(drained, Err)
    }

    /// Waits until the server has made all changes. Fails if one that a delegation had allowed is lost.
    pub fn send_changes(&self) -> Result<()> {
        let drained = self.drain_all(&RequestContext::ROOT);
        self.link.state().delegation.check().and(drained)
    }

    /// Waits until the server has answered all changes of a file. Returns whether there were any.
    fn drain(&self, ctx: &RequestContext, file: FileId) -> Result<bool> {
        let last = self.link.state().send_batch(file);
        // Its own error is for the next close or fsync.
        last.map_or(Ok(false), |last| self.link.watch(ctx, &last).map(|_| true))
    }

    fn drain_all(&self, ctx: &RequestContext) -> Result<()> {
        let files = self.link.state().writes.dirty_files();
        files.into_iter().try_for_each(|file| self.drain(ctx, file).map(drop))?;
        let finished = self.finish_delegated_changes(ctx);
        let state = self.link.state();
        // A session can end with a request in flight that carries no change, such as one for a reservation.
        if state.outage.is_some() && state.delegation.is_confirmed() { Ok(()) } else { finished }
    }

    fn finish_delegated_changes(&self, ctx: &RequestContext) -> Result<()> {
        let mut state = self.link.state();
        let start = std::time::Instant::now();
        while !state.delegation.is_finished() {
            state.finish_changes();
            if !state.delegation.is_finished() {
                self.link.await_progress(ctx, &mut state, start)?;
            }
        }
        // The end of the session would overtake it.
        let Some(finish) = state.delegation.last_finish.clone() else { return Ok(()) };
        drop(state);
        // Until it is answered, every other caller must wait for it too.
        let answer = self.link.watch(ctx, &finish)?;
        self.link.state().delegation.last_finish.take_if(|last| last.sequence == finish.sequence);
        answer.map(drop)
    }

    /// Sends a call. It runs after the file's pending changes.
    fn submit(&self, ctx: &RequestContext, (file, handle): (FileId, Handle), operation: Operation) -> Pending {
        use Operation::{Create, Flush, Fsync, Link, Lookup, Mknod, Open, Opendir, Rename, Rmdir, Unlink};
        let skips_content = matches!(operation, Open(_)) && self.has_cached_start(file);
        let (mut state, thread) = (self.link.state(), thread_of(ctx));
        let resolved_at = match operation {
            Lookup(_) => state.cache.resolved_at(thread, false),
            Open(_) | Create(_) | Opendir(_) | Mknod(_) | Link(_) | Unlink(_) | Rmdir(_) | Rename(_) => {
                state.cache.resolved_at(thread, true)
            }
            _ => None,
        };
        // Linux does not repeat bind(2) after ESTALE.
        let binds =
            matches!(&operation, Mknod(mknod) if matches!(wire::new_kind_from_wire(mknod), Ok(NewKind::Socket)));
        let resolved_at = resolved_at.filter(|_| self.checks_paths && !binds && !state.is_delegated(file));
        let ordered = state.send_batch(file).is_some() || matches!(operation, Flush(_) | Fsync(_));
        let operation = Some(operation);
        let request =
            pb::Request { ordered, resolved_at, skips_content, operation, ..request(&state, ctx, file, handle) };
        state.submit(request, Audience::Caller(thread))
    }

    fn has_cached_start(&self, file: FileId) -> bool {
        let Some(cache) = &self.disk_cache else { return false };
        let content = self.link.state().current_content(file);
        content.is_some_and(|content| cache.has_start(&content))
    }

    fn call(&self, ctx: &RequestContext, target: (FileId, Handle), operation: Operation) -> Result<Arc<pb::Reply>> {
        Ok(self.link.wait(ctx, &self.submit(ctx, target, operation))?.reply)
    }
}

impl Drop for RemoteFs {
    fn drop(&mut self) {
        self.close();
    }
}

/// A request without an operation.
fn request(state: &State, ctx: &RequestContext, file: FileId, handle: Handle) -> pb::Request {
    // Reading the caller's groups is slow, and they matter only for the setgid bit.
    let group = state.attr(file).filter(|attr| attr.inode.mode & S_ISGID != 0).map(|attr| attr.inode.gid);
    let groups = group.into_iter().filter(|gid| ctx.in_group(*gid) != Some(false)).collect();
    let RequestContext { uid, gid, umask, drops_privileges, .. } = *ctx;
    let caller = Some(pb::Caller { uid, gid, umask, groups, drops_privileges });
    pb::Request { caller, file: file.0, handle: handle.0, ..Default::default() }
}
