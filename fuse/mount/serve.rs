//! Mounts one FUSE connection and serves it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use nexus_fuse_transport::{Handler, Session, SessionError, Settings, Transport};
use nexus_kernel::fs::{AtimePolicy, SyncPolicy};
use nexus_kernel::vfs::CachePolicy;
use nexus_kernel::{FileId, FileSystem, NexusFs};

use super::change::{Unmount, unmount};
use super::error::MountError;
use super::options::MountOptions;
use super::point::{MountPoint, prepare};
use super::table::{Entry, mount_at};
use super::{direct, fusermount, is_root};
use crate::adapter::readdir32::swap_ino;
use crate::adapter::{Coherence, FuseHandler, HandlerOptions, MAX_LOCK_WAITS, Ownership, View};

/// Read-ahead of the mount, in KiB: two requests of the largest size, so that one is read while the other is copied.
const READ_AHEAD_KIB: u32 = 2048;
/// Threads that may block in requests from the device at once; beyond, requests wait in the kernel.
const MOST_THREADS: usize = 64;

/// What to mount where.
#[derive(Clone, Debug)]
pub struct MountSpec {
    /// The volume's name, shown as the source in /proc/mounts.
    pub source: String,
    /// The mount point.
    pub target: PathBuf,
    /// Parsed options.
    pub options: MountOptions,
    /// Whether this is the only mount of the file system.
    pub coherence: Coherence,
    /// Its type, as /proc/mounts shows it.
    pub fs_type: &'static str,
}

impl MountSpec {
    /// A sole mount of `source` on `target` with default options.
    pub fn new(source: impl Into<String>, target: impl Into<PathBuf>) -> MountSpec {
        MountSpec {
            source: source.into(),
            target: target.into(),
            options: MountOptions::default(),
            coherence: Coherence::Sole,
            fs_type: super::FS_TYPE,
        }
    }
}

/// A mount that is being served. Dropping it takes the mount away, lazily if need be.
#[derive(Debug)]
pub struct Mounted {
    source: String,
    target: PathBuf,
    device: (u32, u32),
    view: View,
    readdir32: bool,
    session: Session,
}

impl Mounted {
    /// The volume's name.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// The mount point, absolute and without links.
    pub fn target(&self) -> &Path {
        &self.target
    }

    /// Notes where it stands by now, below `root`, as this table of mounts tells; whether that is elsewhere than before. Who
    /// renames a directory above it takes it along.
    pub fn follow(&mut self, table: &[Entry], root: &Path) -> bool {
        let is_it = |entry: &&Entry| entry.device == self.device && entry.is_ours() && entry.target.starts_with(root);
        let places = || table.iter().filter(is_it).map(|entry| &entry.target);
        let moved = places().next().filter(|_| !places().any(|target| *target == self.target));
        // The number of a device that is gone is given to the next mount.
        match moved.cloned().filter(|_| self.is_served()) {
            Some(target) => {
                self.target = target;
                true
            }
            None => false,
        }
    }

    /// The node that `stat` shows with this inode number.
    pub fn node(&self, st_ino: u64) -> FileId {
        self.view.node(if self.readdir32 { swap_ino(st_ino) } else { st_ino })
    }

    pub(super) fn device(&self) -> (u32, u32) {
        self.device
    }

    pub(super) fn notifier(&self) -> nexus_fuse_transport::Notifier {
        self.session.notifier()
    }

    /// What carries the kernel's requests.
    pub fn transport(&self) -> Transport {
        self.session.transport()
    }

    /// Why that is not io_uring; `None` if it is.
    pub fn why_not_ring(&self) -> Option<&str> {
        self.session.why_not_ring()
    }

    /// Whether it is still mounted and served.
    pub fn is_served(&self) -> bool {
        self.session.is_served()
    }

    /// Whether it stands there and nobody answers: it was forced away under its users.
    pub fn is_dead(&self) -> bool {
        !self.is_served() && self.is_here()
    }

    /// Waits until the mount is gone, by whomever.
    pub fn wait(&self) -> Result<(), MountError> {
        let failed = |text: String| MountError::Session { target: self.target.clone(), error: io::Error::other(text) };
        self.session.wait().map_err(failed)
    }

    /// Takes the mount away. Done already is fine.
    pub fn unmount(&self, how: Unmount) -> Result<(), MountError> {
        if !self.is_here() {
            return Ok(());
        }
        unmount(&self.target, how)
    }

    /// Whether what stands at the mount point is this mount, and not a later one.
    fn is_here(&self) -> bool {
        matches!(mount_at(&self.target), Ok(Some(entry)) if entry.device == self.device && entry.is_ours())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = self.unmount(Unmount::Lazy) {
            tracing::warn!("{error}");
        }
    }
}

/// Mounts the directory `root` of `fs` alone, without crossing into zones, and returns once the mount answers. The
/// options of a plain mount become the settings of `fs`. A daemon mounts a volume through [`MountSet`](super::MountSet).
pub fn serve(spec: MountSpec, fs: Arc<NexusFs>, root: FileId) -> Result<Mounted, MountError> {
    if spec.coherence == Coherence::Sole {
        apply_options(&fs, &spec.options);
    }
    let is_further = spec.coherence == Coherence::Shared && fs.cache().policy(root) == CachePolicy::Local;
    Ok(start_on(spec, fs.clone(), fs, (root, is_further.then_some(root)))?.0)
}

/// Gives a mount's handle to the volume the settings that its options name.
pub(super) fn apply_options(fs: &NexusFs, options: &MountOptions) {
    fs.set_atime_policy(options.atime_policy());
    fs.set_consistency(options.consistency.unwrap_or_default());
    fs.set_no_majority_read_only(options.zone_read_only == Some(true));
    fs.set_sync_policy(match (options.sync, options.dirsync) {
        (Some(true), _) => SyncPolicy::Metadata,
        (_, Some(true)) => SyncPolicy::Names,
        _ => SyncPolicy::OnRequest,
    });
}

/// Mounts the directory `root` of `fs`, which is `volume` or something on top of it.
pub(super) fn start_on(
    spec: MountSpec,
    fs: Arc<dyn FileSystem>,
    volume: Arc<NexusFs>,
    (root, first_mount_root): (FileId, Option<FileId>),
) -> Result<(Mounted, Arc<FuseHandler>), MountError> {
    let (options, point) = (&spec.options, prepare(&spec.target, spec.options.nonempty)?);
    let view = View { root, owner: Ownership { uid: options.uid, gid: options.gid }, coherence: spec.coherence };
    let handler_options = HandlerOptions {
        note_every_read: options.atime_policy() == AtimePolicy::Strict,
        root_only: options.root_only,
        readdir32: options.readdir32,
        first_mount_root,
    };
    let handler = FuseHandler::new(fs, Some(volume), view, handler_options);
    let numbering = View { root: first_mount_root.unwrap_or(root), ..view };
    let mounted = start(spec.fs_type, spec.source, options, (point, numbering), handler.clone(), &handler.settings())?;
    handler.connect(mounted.notifier());
    Ok((mounted, handler))
}

/// Mounts the attached bucket whose root in `tree` is `root` on the empty directory `target`.
pub(crate) fn serve_bucket(
    source: &str,
    target: &Path,
    options: &MountOptions,
    (tree, root): (Arc<dyn FileSystem>, FileId),
) -> Result<Mounted, MountError> {
    let view = View { root, owner: Ownership::default(), coherence: Coherence::Shared };
    let handler = FuseHandler::new(tree, None, view, HandlerOptions::default());
    let mounted = serve_attached(source, target, options, handler.clone(), &handler.settings())?;
    handler.connect(mounted.notifier());
    Ok(mounted)
}

/// Mounts an attached bucket, which `handler` answers for, on the empty directory `target`.
pub fn serve_attached(
    source: &str,
    target: &Path,
    options: &MountOptions,
    handler: Arc<dyn Handler>,
    settings: &Settings,
) -> Result<Mounted, MountError> {
    let point = prepare(target, false)?;
    let view = View { root: FileId::ROOT, owner: Ownership::default(), coherence: Coherence::Shared };
    start(super::ATTACHED_TYPE, source.to_owned(), options, (point, view), handler, settings)
}

fn start(
    fs_type: &str,
    source: String,
    options: &MountOptions,
    (point, view): (MountPoint, View),
    handler: Arc<dyn Handler>,
    settings: &Settings,
) -> Result<Mounted, MountError> {
    let target = point.target;
    let options = &MountOptions { max_read: Some(settings.max_read(options.max_read)), ..options.clone() };
    let (device, undo): (_, fn(&Path)) = if is_root() {
        (direct::mount(fs_type, &source, &target, options)?, |target| drop(direct::unmount(target, true)))
    } else {
        (fusermount::mount(fs_type, &source, &target, options)?, |target| drop(fusermount::unmount(target, true)))
    };
    let standing = mount_at(&target).ok().flatten().filter(Entry::is_ours);
    let choice = options.transport.unwrap_or_default();
    // Those that wait for locks keep none from the others.
    let most = if view.coherence == Coherence::Shared { MOST_THREADS + MAX_LOCK_WAITS } else { MOST_THREADS };
    let started = Session::start(device, handler, settings, choice, default_threads(), most);
    let session = started.map_err(|error| {
        undo(&target);
        MountError::Session { target: target.clone(), error: cause(error) }
    })?;
    // From here on the mount stands, and goes again if anything fails.
    let mounted = Mounted {
        source,
        target,
        device: standing.map(|entry| entry.device).unwrap_or_default(),
        view,
        readdir32: options.readdir32,
        session,
    };
    // The session threads answer this; a refusal is an answer too, but a dead mount's is not.
    if let Err(errno @ (rustix::io::Errno::NOTCONN | rustix::io::Errno::CONNABORTED)) =
        rustix::fs::statfs(&mounted.target)
    {
        return Err(MountError::Session { target: mounted.target.clone(), error: errno.into() });
    }
    widen_read_ahead(mounted.device);
    Ok(mounted)
}

/// A session's error as what it is, or as what it says.
fn cause(error: SessionError) -> io::Error {
    match error {
        SessionError::Device(error) => error,
        error => io::Error::other(error),
    }
}

/// Enough to answer while one thread waits for a disk, few enough to share two cores.
fn default_threads() -> usize {
    thread::available_parallelism().map_or(2, usize::from).clamp(2, 4)
}

/// Reads ahead further than the kernel's 128 KiB, whatever INIT says. Root only, and only
/// for speed, so a failure is no matter.
fn widen_read_ahead((major, minor): (u32, u32)) {
    let path = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    if let Err(error) = fs::write(&path, READ_AHEAD_KIB.to_string()) {
        tracing::debug!("{path}: {error}");
    }
}
