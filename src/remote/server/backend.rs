//! What a [`Server`](super::Server) needs from the program around it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::{FileId, FileSystem, NexusFs, Timestamp};

use super::client_cache::ClientCache;
use crate::Workspace;

/// Identifies clients. Calls may block.
pub trait Backend: Send + Sync {
    /// Checks a token, which has no pin. `source` is the client's IP address.
    fn login(&self, token: &str, source: &str) -> Result<Arc<dyn Login>, Refusal>;

    /// Identifies a client again, from what [`Login::save`] has returned in an earlier process.
    fn restore(&self, _saved: &str) -> Result<Arc<dyn Login>, Refusal> {
        Err(Refusal::Denied("this server keeps no sessions across a restart".to_owned()))
    }
}

/// Why a client is not served. The client is shown the message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The token is not valid, or lacks a right.
    #[error("{0}")]
    Denied(String),
    /// The server cannot tell at the moment. Clients try again.
    #[error("{0}")]
    Unavailable(String),
}

/// A client that has been identified. Calls may block.
pub trait Login: Send + Sync {
    /// The user or agent. Limits apply to each principal.
    fn principal(&self) -> &str;

    /// Whether the client may create what could give it rights on the machines that mount the volume: setuid files,
    /// devices, file capabilities and the like.
    fn is_admin(&self) -> bool;

    /// Fails once the token is no longer valid. Otherwise returns a number that changes whenever rights may have changed.
    /// It is called before every request, so it must be cheap.
    fn check(&self) -> Result<u64, Refusal>;

    /// Returns what the client may see below `subdir`, a path from the volume's root.
    fn export(&self, subdir: &Path, read_only: bool) -> Result<Export, Refusal>;

    /// Returns the branch, snapshot or confined view that the client asks for, or that its token stands for. `None` leaves
    /// the session to [`Login::export`].
    fn export_workspace(&self, request: &WorkspaceRequest) -> Result<Option<WorkspaceExport>, Refusal> {
        match request.workspace.is_none() && request.confinement.is_empty() {
            true => Ok(None),
            false => Err(Refusal::Denied("this client can open no branches, snapshots or runs".to_owned())),
        }
    }

    /// Returns who follows the session of a branch. `client` is [`WorkspaceRequest::client`].
    fn observer(&self, _export: &Export, _client: Option<u128>, _is_of_run: bool) -> Option<Box<dyn Observer>> {
        None
    }

    /// What the client should know of its token. It is called often, so it must be cheap.
    fn warning(&self) -> Option<String> {
        None
    }

    /// The branch that the token is limited to, if any. A session goes on only with a token for the same one.
    fn branch(&self) -> Option<u64> {
        None
    }

    /// Describes the client and the state of its `export`, for [`Backend::restore`]. The result may contain its token.
    fn save(&self, _export: &Export) -> Option<String> {
        None
    }

    /// Runs one request line of the control protocol, and passes each line of its reply to `send`.
    fn control(&self, request: &[u8], send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()>;
}

/// Follows the session of a branch, and is dropped with it. Handles go by the client's numbers.
pub trait Observer: Send + Sync {
    /// Calls `open` once, which returns the file that it has opened for writing.
    fn open(&self, handle: u64, open: &mut dyn FnMut() -> Option<FileId>);

    /// The client has emptied a file.
    fn emptied(&self, file: FileId);

    /// The client goes on writing a file that its last session had open.
    fn take_over(&self, file: FileId);

    /// A program was killed while it had a handle, or a write through that has failed.
    fn interrupted(&self, handle: u64);

    /// The client has closed a handle, or has left in order.
    fn close(&self, handle: u64);

    /// The client has created a file under these ids.
    fn created_as(&self, uid: u32, gid: u32);

    /// What the client's user should know now.
    fn warning(&self) -> Option<String>;
}

/// The files of one session.
pub struct Export {
    /// The tree, which checks the client's rights.
    pub fs: Arc<dyn FileSystem>,
    /// The handle to the volume below `fs`. No other session or mount may use it.
    pub volume: Arc<NexusFs>,
    /// The directory to serve.
    pub root: FileId,
    /// Is dropped when the session has ended and its handles are closed.
    pub guard: Box<dyn Send + Sync>,
}

/// What a client asks to see.
pub struct WorkspaceRequest {
    /// The branch or snapshot that it has named.
    pub workspace: Option<Workspace>,
    /// The directory to serve, as a path from the top of that.
    pub subdir: PathBuf,
    /// Whether changes are to be refused.
    pub read_only: bool,
    /// From [`ConnectOptions::confinement`](crate::ConnectOptions::confinement).
    pub confinement: Vec<u8>,
    /// Identifies the client across sessions, if it may ask for a delegation.
    pub client: Option<u128>,
    /// The [`Fork::id`] of its last session, if it has had one.
    pub previous_id: Option<[u8; 16]>,
    /// What it caches of the result.
    pub cache: ClientCache,
}

/// The files of a session that does not show the live view of its token.
pub struct WorkspaceExport {
    /// The files.
    pub export: Export,
    /// Set for a branch or snapshot. The session reaches nothing outside it.
    pub fork: Option<Fork>,
    /// Set if the client can get a delegation.
    pub delegator: Option<Box<dyn Delegator>>,
    /// Fails once the session must end. It is called after each [`Login::check`], with the result of that.
    pub check: Box<dyn Fn(u64) -> Result<(), Refusal> + Send + Sync>,
}

/// Identifies a branch or snapshot.
pub struct Fork {
    /// It stays the same for as long as that exists, and is never given to another.
    pub id: [u8; 16],
    /// For people.
    pub description: String,
    /// When it was made. Only its files with an earlier ctime are still those of the original.
    pub forked: Timestamp,
}

/// What the holder of a delegation may do with a file without asking.
#[derive(Clone, Copy, Default)]
pub struct FileRights {
    /// It may be opened for reading.
    pub read: bool,
    /// It may be changed. A directory may get the names that are not [ruled](Delegator::ruled_names), at any depth.
    pub write: bool,
}

/// Delegates a branch to one client. The calls that take a sequence number come in its order, one at a time.
pub trait Delegator: Send + Sync {
    /// Fails if there can be no delegation now. Otherwise returns texts of which each name has one that the rules may treat
    /// differently from the others in its directory.
    fn ruled_names(&self) -> Result<Vec<Vec<u8>>, Refusal>;

    /// The client's rights on a file.
    fn rights(&self, file: FileId) -> FileRights;

    /// Logs that a file is sent to the client without an open. If this fails, it is not sent.
    fn record_prefetch(&self, file: FileId) -> nexus_kernel::Result<()>;

    /// Records that changes are to come, and returns inode numbers for them in ascending order.
    fn reserve(&self, sequence: u64, count: usize) -> nexus_kernel::Result<Vec<u64>>;

    /// Calls `change`, so that it stamps files with `time`, and gives the one that it creates the reserved number `ino`.
    /// Once a change has failed, all later ones fail too.
    fn apply(
        &self,
        sequence: u64,
        time: Timestamp,
        ino: Option<u64>,
        change: &mut dyn FnMut() -> nexus_kernel::Result<()>,
    ) -> nexus_kernel::Result<()>;

    /// Calls `change`, which the client has not predicted. It may have sent that before it heard of an earlier failure.
    fn apply_awaited(&self, change: &mut dyn FnMut() -> nexus_kernel::Result<()>) -> nexus_kernel::Result<()>;

    /// Fails if a change has failed, so that no later one may be made.
    fn check(&self) -> nexus_kernel::Result<()>;

    /// The last change that was made, perhaps in an earlier session or process, if further ones can follow.
    fn applied(&self) -> Option<u64>;

    /// Whether changes are still to come.
    fn is_changing(&self) -> bool;

    /// Records that none are.
    fn finish(&self) -> nexus_kernel::Result<()>;

    /// Records that changes are lost.
    fn lose(&self, reason: &str) -> nexus_kernel::Result<()>;
}
