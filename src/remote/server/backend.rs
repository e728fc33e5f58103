//! What a [`Server`](super::Server) needs from the program around it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use nexus_kernel::{FileId, FileSystem, NexusFs};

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

    /// Describes the client and the state of its `export`, for [`Backend::restore`]. The result may contain its token.
    fn save(&self, _export: &Export) -> Option<String> {
        None
    }

    /// Runs one request line of the control protocol, and passes each line of its reply to `send`.
    fn control(&self, request: &[u8], send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()>;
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
