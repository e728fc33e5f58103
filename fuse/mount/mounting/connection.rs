//! [`Connection`]: a mount as a restart sees it.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_control::RawPath;
use nexus_errors::{CodedResult, error};
use nexus_fuse_transport::{SavedSession, Session, Transport};
use nexus_kernel::FileId;
use nexus_kernel::util::text::printable;
use nexus_services::SavedView;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::adapter::{FuseHandler, SavedHandler};
use crate::restart::descriptor::Descriptor;

/// How long the first attempt to pause waits. Each further one waits twice as long.
const FIRST_DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long requests are taken again between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The handlers of this process's mounts of volumes, including detached mounts that nothing else refers to.
static HANDLERS: Mutex<Vec<Weak<FuseHandler>>> = Mutex::new(Vec::new());

/// The FUSE connection of a mount that shows files of the volume.
pub(crate) struct Connection {
    pub target: PathBuf,
    pub(super) device: (u32, u32),
    pub(super) session: Arc<Session>,
    pub(super) handler: Arc<FuseHandler>,
}

/// A paused connection.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedConnection {
    pub target: RawPath,
    pub descriptor: Descriptor,
    pub(super) device: (u32, u32),
    pub(super) session: SavedSession,
    pub(super) handler: SavedHandler,
}

/// A paused [`VolumeMount`](super::VolumeMount).
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedVolumeMount {
    pub connection: SavedConnection,
    pub principal: Option<String>,
    pub source: String,
    pub(super) options: String,
    pub(super) root: FileId,
    pub(super) has_mount_table: bool,
    pub(super) settings: nexus_kernel::fs::SavedMount,
    pub(super) view: Option<SavedView>,
}

/// What the daemon was asked to serve for a run.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RunSpec {
    pub agent: String,
    pub generation: u64,
    /// The mount point that its view replaces.
    pub replaces: RawPath,
    /// The options of that mount, as the user gave them.
    pub options: String,
    pub read_only: bool,
    pub quota_bytes: Option<u64>,
}

/// The paused view of a run.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedRun {
    pub spec: RunSpec,
    /// Its sandbox's /proc.
    pub processes: Option<Descriptor>,
    pub connection: SavedConnection,
    pub(super) root: FileId,
    pub(super) settings: nexus_kernel::fs::SavedMount,
    pub(super) view: SavedView,
}

impl Connection {
    pub(super) fn register(handler: &Arc<FuseHandler>) {
        let mut handlers = HANDLERS.lock();
        handlers.retain(|handler| handler.strong_count() > 0);
        handlers.push(Arc::downgrade(handler));
    }

    /// Whether this process serves a mount that is not among `known`.
    pub(crate) fn exist_besides(known: &[Connection]) -> bool {
        let is_known = |handler: &Arc<FuseHandler>| known.iter().any(|one| Arc::ptr_eq(&one.handler, handler));
        HANDLERS.lock().iter().filter_map(Weak::upgrade).any(|handler| !handler.has_ended() && !is_known(&handler))
    }

    pub(crate) fn transport(&self) -> Transport {
        self.session.transport()
    }

    /// Fails if an open file could not be handed over.
    pub(crate) fn check_open_files(&self) -> CodedResult<()> {
        SavedHandler::check(&self.handler)
            .map_err(|problem| error!(Busy, "in {}, {problem}", printable(&self.target)).hint("close it first"))
    }

    /// Drains the requests in flight. It may take several attempts, because a request can depend on later ones, as a seek
    /// does on the write-back of a mapping.
    pub(crate) fn pause(&self, deadline: Instant) -> CodedResult<()> {
        let mut timeout = FIRST_DRAIN_TIMEOUT;
        while !self.session.pause(deadline.min(Instant::now() + timeout)) || self.handler.is_forcing_writeback() {
            self.session.resume();
            if Instant::now() >= deadline {
                return Err(error!(TimedOut, "a request in {} does not finish", printable(&self.target))
                    .hint("see `nexus-fuse status`"));
            }
            timeout = (timeout * 2).min(deadline.saturating_duration_since(Instant::now()));
            std::thread::sleep(RETRY_DELAY);
        }
        Ok(())
    }

    pub(crate) fn resume(&self) {
        self.session.resume();
    }

    /// Resumes a connection that another process has paused.
    pub(crate) fn resume_adopted(&self) {
        SavedHandler::invalidate_zones(&self.handler);
        self.resume();
    }

    /// Returns the state of a paused connection.
    pub(crate) fn save(&self) -> SavedConnection {
        let ((session, descriptor), handler) = (self.session.save(), SavedHandler::of(&self.handler));
        let (target, descriptor) = (RawPath(self.target.clone()), Descriptor(descriptor));
        SavedConnection { target, descriptor, device: self.device, session, handler }
    }
}
