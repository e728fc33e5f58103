//! [`RemoteFs`]: a file system on a server.
//!
//! ```text
//! file_system         FileSystem -> calls
//! prefetch, writes    reading ahead, and writing behind
//! link, endpoint      connecting, reconnecting and waiting
//! state               calls in flight; applies the server's messages to
//! cache, handles      the grants, and the open files with their locks
//! ```

mod cache;
mod caller;
mod endpoint;
mod file_system;
mod handles;
mod link;
mod prefetch;
mod state;
mod writes;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use nexus_kernel::model::mode::S_ISGID;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::Handle;
use nexus_kernel::{FileId, RequestContext, Result};
use parking_lot::Mutex;

use crate::wire::{Operation, pb};
use caller::thread_of;
use endpoint::Dialer;
pub use endpoint::{ConnectError, ConnectErrorKind, Endpoint, control};
use link::Link;
use prefetch::Prefetcher;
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
}

impl Default for ConnectOptions {
    fn default() -> ConnectOptions {
        ConnectOptions {
            subdir: "/".into(),
            read_only: false,
            timeout: Duration::from_secs(60),
            checks_paths: true,
            token_file: None,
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
///   has moved. The same thread must then resolve the path again and repeat the call, as Linux does. See
///   [`ConnectOptions::checks_paths`].
/// - Writes are sent in the background. `flush` and `fsync` report their errors.
/// - References do not keep a removed file. Only handles do.
pub struct RemoteFs {
    link: Link,
    checks_paths: bool,
    next_handle: AtomicU64,
    /// Locked after the link's state.
    readers: Mutex<HashMap<Handle, Reader>>,
    prefetched_bytes: Arc<AtomicU64>,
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
}

impl RemoteFs {
    /// The endpoint, with the token that a server has last accepted.
    pub fn endpoint(&self) -> Endpoint {
        self.link.endpoint()
    }

    /// Starts a session on the first server that admits the client. Fails if none does.
    pub fn connect(endpoint: &Endpoint, options: &ConnectOptions) -> std::result::Result<RemoteFs, ConnectError> {
        let link = Link::connect(Dialer::new(endpoint)?, options)?;
        Ok(RemoteFs {
            link,
            checks_paths: options.checks_paths,
            next_handle: AtomicU64::new(1),
            readers: Mutex::default(),
            prefetched_bytes: Arc::default(),
        })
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
    }

    /// Closes like [`RemoteFs::close`], and fails unless the server has made every change that was reported as done.
    pub fn finish(&self) -> Result<()> {
        let drained = self.drain_all(&RequestContext::ROOT);
        self.link.close();
        drained.and(self.link.state().lost_change.clone().map_or(Ok(()), Err))
    }

    /// Waits until the server has answered all changes of a file. Returns whether there were any.
    fn drain(&self, ctx: &RequestContext, file: FileId) -> Result<bool> {
        let last = self.link.state().send_batch(file);
        // Its own error is for the next close or fsync.
        last.map_or(Ok(false), |last| self.link.watch(ctx, &last).map(|_| true))
    }

    fn drain_all(&self, ctx: &RequestContext) -> Result<()> {
        let files = self.link.state().writes.dirty_files();
        files.into_iter().try_for_each(|file| self.drain(ctx, file).map(drop))
    }

    /// Sends a call. It runs after the file's pending changes.
    fn submit(&self, ctx: &RequestContext, (file, handle): (FileId, Handle), operation: Operation) -> Pending {
        use Operation::{Create, Flush, Fsync, Link, Lookup, Mknod, Open, Opendir, Rename, Rmdir, Unlink};
        let (mut state, thread) = (self.link.state(), thread_of(ctx));
        let resolved_at = match operation {
            Lookup(_) => state.cache.resolved_at(thread, false),
            Open(_) | Create(_) | Opendir(_) | Mknod(_) | Link(_) | Unlink(_) | Rmdir(_) | Rename(_) => {
                state.cache.resolved_at(thread, true)
            }
            _ => None,
        };
        let resolved_at = resolved_at.filter(|_| self.checks_paths);
        let ordered = state.send_batch(file).is_some() || matches!(operation, Flush(_) | Fsync(_));
        let request =
            pb::Request { ordered, resolved_at, operation: Some(operation), ..request(&state, ctx, file, handle) };
        state.submit(request, Audience::Caller(thread))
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
    let group = state.cache.attr(file).filter(|attr| attr.inode.mode & S_ISGID != 0).map(|attr| attr.inode.gid);
    let groups = group.into_iter().filter(|gid| ctx.in_group(*gid) != Some(false)).collect();
    let RequestContext { uid, gid, umask, drops_privileges, .. } = *ctx;
    let caller = Some(pb::Caller { uid, gid, umask, groups, drops_privileges });
    pb::Request { caller, file: file.0, handle: handle.0, ..Default::default() }
}
