//! Mounts one FUSE connection and serves it.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;

use nexus_fuse_transport::abi::init;
use nexus_fuse_transport::{
    Choice, Handler, Notifier, SavedSession, Session, SessionError, Settings, Transport, clone_device,
};
use nexus_kernel::fs::AtimePolicy;
use nexus_kernel::vfs::CachePolicy;
use nexus_kernel::{FileId, FileSystem, NexusFs, ZoneIndex};
use nexus_server::front_end::BucketMount;

use super::change::unmount;
use super::connection::{Connection, SavedConnection};
use super::error::MountError;
use super::helper::{Helper, Target};
use super::options::MountOptions;
use super::point::{IfMissing, MountPoint, detach_if_dead, reserve_or};
use super::table::{Entry, mount_at};
use super::{BRANCH_TYPE, Unmount, ZONE_TYPE, attach};
use crate::adapter::readdir32::SUBSTITUTE_INOS;
use crate::adapter::{
    BlockingInvalidator, Coherence, FuseHandler, HandlerOptions, MAX_LOCK_WAITS, Observed, Ownership, SavedHandler,
    View, disown_old_nodes, drop_old_names, wake_watchers,
};
use crate::mounting::link::{self, HeldConnection};

/// Read-ahead of the mount, in KiB: two requests of the largest size, so that one is read while the other is copied.
const READ_AHEAD_KIB: u32 = 2048;
/// Maximum number of threads that handle requests from the device. Further requests queue in Linux.
const MAX_THREADS: usize = 64;

/// What to mount where.
#[derive(Clone, Debug)]
pub(crate) struct MountSpec {
    /// The volume's name, shown as the source in /proc/mounts.
    pub source: String,
    /// The mount point.
    pub target: PathBuf,
    /// Parsed options.
    pub options: MountOptions,
    /// The kind of connection.
    pub coherence: Coherence,
    /// Its type, as /proc/mounts shows it.
    pub fs_type: &'static str,
}

impl MountSpec {
    /// A plain mount of `source` on `target` with default options.
    pub(crate) fn new(source: impl Into<String>, target: impl Into<PathBuf>) -> MountSpec {
        MountSpec {
            source: source.into(),
            target: target.into(),
            options: MountOptions::default(),
            coherence: Coherence::Sole,
            fs_type: super::FS_TYPE,
        }
    }
}

/// A mount that is being served. Dropping it unmounts lazily.
#[derive(Debug)]
pub(crate) struct Mounted {
    source: String,
    target: PathBuf,
    device: (u32, u32),
    view: View,
    readdir32: bool,
    is_branch: bool,
    /// Set if it serves files of the volume or of a server.
    handler: Weak<FuseHandler>,
    /// It is known to be unmounted. Another mount may have its mount point and its device number by now.
    is_gone: AtomicBool,
    session: Arc<Session>,
}

impl Mounted {
    /// A mount that another process has made.
    fn taken_over(spec: MountSpec, device: (u32, u32), view: View, session: Session) -> Mounted {
        Mounted {
            source: spec.source,
            target: spec.target,
            device,
            view,
            readdir32: spec.options.readdir32,
            is_branch: spec.fs_type == BRANCH_TYPE,
            handler: Weak::new(),
            is_gone: AtomicBool::new(false),
            session: Arc::new(session),
        }
    }

    /// The volume's name.
    pub(crate) fn source(&self) -> &str {
        &self.source
    }

    /// The mount point, absolute and without links.
    pub(crate) fn target(&self) -> &Path {
        &self.target
    }

    /// Updates the mount point from `table`, because renaming a parent directory moves a mount. Only paths below `root`
    /// count. Returns whether it has moved.
    pub(crate) fn follow(&mut self, table: &[Entry], root: &Path) -> bool {
        let is_it = |entry: &&Entry| entry.device == self.device && entry.is_ours() && entry.target.starts_with(root);
        let places = || table.iter().filter(is_it).map(|entry| &entry.target);
        let moved = places().next().filter(|_| !places().any(|target| *target == self.target));
        // Linux reuses the device number of a mount that is gone.
        match moved.cloned().filter(|_| self.is_served()) {
            Some(target) => {
                self.target = target;
                true
            }
            None => false,
        }
    }

    /// The file for which `stat` reports this inode number.
    pub(crate) fn node(&self, st_ino: u64) -> FileId {
        if let Some(file) = self.handler().and_then(|handler| crate::adapter::snapshot_file(&handler, st_ino)) {
            return file;
        }
        match FileId(if self.readdir32 { SUBSTITUTE_INOS.widen(st_ino) } else { st_ino }) {
            file if self.is_branch && file.zone() == ZoneIndex(0) => FileId::new(self.view.root.zone(), file.ino()),
            file => self.view.node(file.0),
        }
    }

    /// Its handler, while that serves files of the volume.
    pub(crate) fn handler(&self) -> Option<Arc<FuseHandler>> {
        self.handler.upgrade()
    }

    /// Its connection, while that serves files of the volume.
    pub(crate) fn connection(&self) -> Option<Connection> {
        Some(Connection {
            target: self.target.clone(),
            device: self.device,
            session: self.session.clone(),
            handler: self.handler()?,
        })
    }

    /// The state of its session and a further descriptor of its connection, with which another process could go on.
    pub(crate) fn spare_connection(&self) -> Option<(SavedSession, OwnedFd)> {
        let (session, device) = (self.transport() == Transport::Device).then(|| self.session.save())?;
        // A duplicate would keep the requests that this process has read from failing when it dies.
        Some((session, clone_device(&device)?))
    }

    /// What a helper process needs to act on this mount, which `handler` serves.
    pub(super) fn helper_target(&self, handler: &FuseHandler) -> Target {
        Target {
            path: self.target.clone().into(),
            device: self.device,
            alias_prefix: handler.alias_prefix().to_owned(),
            can_expire: self.notifier().expires(),
        }
    }

    pub(crate) fn device(&self) -> (u32, u32) {
        self.device
    }

    pub(super) fn notifier(&self) -> Notifier {
        self.session.notifier()
    }

    /// The FUSE transport in use.
    pub(crate) fn transport(&self) -> Transport {
        self.session.transport()
    }

    /// Why io_uring is not in use, or `None` if it is.
    pub(crate) fn why_not_ring(&self) -> Option<&str> {
        self.session.why_not_ring()
    }

    /// Whether it is still mounted and served.
    pub(crate) fn is_served(&self) -> bool {
        self.session.is_served()
    }

    /// Whether it is still mounted although its connection has ended, as after a forced unmount while in use.
    pub(crate) fn is_dead(&self) -> bool {
        !self.is_served() && self.is_here()
    }

    /// Waits until the mount is gone, regardless of who unmounts it.
    pub(crate) fn wait(&self) -> Result<(), MountError> {
        let failed = |text: String| MountError::Session { target: self.target.clone(), error: io::Error::other(text) };
        self.session.wait().map_err(failed)
    }

    /// Unmounts it. Succeeds if it is already unmounted.
    pub(crate) fn unmount(&self, how: Unmount) -> Result<(), MountError> {
        if !self.is_here() {
            return Ok(());
        }
        unmount(&self.target, how)
    }

    /// Detaches it if its connection was aborted, and leaves its mount point alone from now on. Call it once the
    /// connection has ended.
    pub(crate) fn clear_if_dead(&self) {
        if self.is_here() {
            detach_if_dead(&self.target);
        }
        self.is_gone.store(true, Ordering::Relaxed);
    }

    /// Whether the topmost mount on the mount point is this one.
    fn is_here(&self) -> bool {
        !self.is_gone.load(Ordering::Relaxed)
            && matches!(mount_at(&self.target), Ok(Some(entry)) if entry.device == self.device && entry.is_ours_or_remote())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // During a restart, the mount is for another process to serve. After a panic, it stays as after any crash.
        if nexus_server::gate::is_open()
            && !thread::panicking()
            && let Err(error) = self.unmount(Unmount::Lazy)
        {
            tracing::warn!("{error}");
        }
    }
}

/// Mounts the directory `root` of `fs` alone, without crossing into zones, and returns once the mount answers. The
/// options of a plain mount become the settings of `fs`. A daemon mounts a volume through [`MountSet`](super::MountSet).
pub(crate) fn serve(spec: MountSpec, fs: Arc<NexusFs>, root: FileId) -> Result<Mounted, MountError> {
    if spec.coherence == Coherence::Sole {
        apply_options(&fs, &spec.options);
    }
    let is_further = spec.coherence == Coherence::Shared && fs.cache().policy(root) == CachePolicy::Local;
    Ok(start_on(spec, fs.clone(), fs, (root, is_further.then_some(root)))?.0)
}

/// Mounts the branch whose root is `root`. `fs` must be a new handle to the volume, and `tree`
/// that or a layer on top of it.
pub(crate) fn serve_branch(
    spec: MountSpec,
    (tree, fs): (Arc<dyn FileSystem>, Arc<NexusFs>),
    root: FileId,
) -> Result<Mounted, MountError> {
    fs.set_atime_policy(spec.options.atime_policy());
    fs.set_sync_policy(spec.options.sync_policy());
    fs.set_mount_read_only(spec.options.is_read_only());
    Ok(start_on(spec, tree, fs, (root, None))?.0)
}

/// Applies a mount's options to its handle to the volume.
pub(crate) fn apply_options(fs: &NexusFs, options: &MountOptions) {
    fs.set_atime_policy(options.atime_policy());
    fs.set_consistency(options.consistency.unwrap_or_default());
    fs.set_no_quorum_read_only(options.zone_read_only == Some(true));
    fs.set_sync_policy(options.sync_policy());
}

/// Mounts the directory `root` of `fs`, which is `volume` or something on top of it.
pub(super) fn start_on(
    spec: MountSpec,
    fs: Arc<dyn FileSystem>,
    volume: Arc<NexusFs>,
    (root, first_mount_root): (FileId, Option<FileId>),
) -> Result<(Mounted, Arc<FuseHandler>), MountError> {
    // A zone's directory is missing if it has just been moved, or the mount around it unmounted. Creating it would leave
    // directories in the volume, or in the directory that the volume was mounted on.
    let if_missing = if spec.fs_type == super::ZONE_TYPE { IfMissing::Fail } else { IfMissing::Create };
    let (options, point) = (&spec.options, reserve_or(if_missing, &spec.target, spec.options.nonempty)?);
    let (handler, view) = new_handler(&spec, (fs, volume), (root, first_mount_root), false, None);
    let numbering = View { root: first_mount_root.unwrap_or(root), ..view };
    let observed = Observed::new(handler.clone(), view, (&point.target, options.principal.clone()), false);
    if let Some(held) = link::take_held(&point.target) {
        return revive(spec, held, handler, observed, numbering);
    }
    let mounted = start(spec.fs_type, spec.source, options, (point, numbering), observed, &handler.settings())?;
    Ok(connect(mounted, handler))
}

/// Serves the connection of a daemon that crashed. What was open then is stale, but the mount has never been away.
fn revive(
    spec: MountSpec,
    held: HeldConnection,
    handler: Arc<FuseHandler>,
    observed: Arc<dyn Handler>,
    view: View,
) -> Result<(Mounted, Arc<FuseHandler>), MountError> {
    let failed = |error| MountError::Session { target: spec.target.clone(), error };
    let device = clone_device(&held.descriptor).ok_or_else(|| failed(io::Error::other("its connection has ended")))?;
    let (threads, max_threads) = pool_size(view, spec.fs_type);
    disown_old_nodes(&handler);
    let session = Session::adopt(device, observed, held.session, threads, max_threads).map_err(failed)?;
    let (mounted, handler) = connect(Mounted::taken_over(spec, held.device, view, session), handler);
    mounted.session.resume();
    if let Err(error) = drop_old_names(&handler) {
        tracing::error!("{} may show files as they were at the crash: {error}", mounted.target.display());
    }
    Ok((mounted, handler))
}

/// Like [`start_on`], for a mount that the previous daemon has made. It stays paused, and is not accessed.
pub(crate) fn adopt(
    spec: MountSpec,
    tree: (Arc<dyn FileSystem>, Arc<NexusFs>),
    (root, first_mount_root): (FileId, Option<FileId>),
    saved: SavedConnection,
) -> Result<(Mounted, Arc<FuseHandler>), MountError> {
    let failed = |error| MountError::Session { target: spec.target.clone(), error };
    let (handler, view) = new_handler(&spec, tree, (root, first_mount_root), false, Some(&saved.handler));
    let observed = Observed::new(handler.clone(), view, (&spec.target, spec.options.principal.clone()), false);
    let device = saved.device;
    let session = adopt_session(&handler, observed, saved, pool_size(view, spec.fs_type)).map_err(failed)?;
    let numbering = View { root: first_mount_root.unwrap_or(root), ..view };
    Ok(connect(Mounted::taken_over(spec, device, numbering, session), handler))
}

/// Gives a handler the means to invalidate the caches of its mount.
fn connect(mut mounted: Mounted, handler: Arc<FuseHandler>) -> (Mounted, Arc<FuseHandler>) {
    Connection::register(&handler);
    mounted.handler = Arc::downgrade(&handler);
    set_notifier(&handler, mounted.notifier(), mounted.helper_target(&handler));
    wake_watchers(&handler, mounted.device);
    (mounted, handler)
}

/// Gives a handler its connection's notifier, and the means to start helper processes.
fn set_notifier(handler: &FuseHandler, notifier: Notifier, target: Target) {
    handler.connect(notifier.clone());
    let target = Target { can_expire: notifier.expires(), ..target };
    if handler.serves_volume() {
        let (target, notifier) = (target.clone(), notifier.clone());
        handler.set_helper_factory(Box::new(move || -> Arc<dyn BlockingInvalidator> {
            match Helper::start(&target, notifier.clone()) {
                Ok(helper) => Arc::new(helper),
                Err(error) => {
                    tracing::warn!("cannot start the mount helper process: {error}");
                    Arc::new(notifier.clone())
                }
            }
        }));
    }
    handler.set_writeback_helper(move || Helper::for_writeback(&target, notifier.clone()));
}

/// Serves a connection that another process has mounted as `spec` says.
pub(super) fn start_on_device(
    spec: &MountSpec,
    tree: (Arc<dyn FileSystem>, Arc<NexusFs>),
    (root, first_mount_root): (FileId, FileId),
    (device, drops_set_id): (OwnedFd, bool),
) -> Result<(Session, Arc<FuseHandler>), MountError> {
    let (handler, view) = new_handler(spec, tree, (root, Some(first_mount_root)), drops_set_id, None);
    let observed = Observed::new(handler.clone(), view, (&spec.target, spec.options.principal.clone()), true);
    let session = start_session(device, &handler, observed);
    Ok((session.map_err(|error| MountError::Session { target: spec.target.clone(), error })?, handler))
}

/// Like [`start_on_device`], for a connection of the previous daemon. It stays paused.
pub(super) fn adopt_device(
    spec: &MountSpec,
    tree: (Arc<dyn FileSystem>, Arc<NexusFs>),
    (root, first_mount_root): (FileId, FileId),
    saved: SavedConnection,
) -> Result<(Session, Arc<FuseHandler>), MountError> {
    let (handler, view) = new_handler(spec, tree, (root, Some(first_mount_root)), false, Some(&saved.handler));
    let observed = Observed::new(handler.clone(), view, (&spec.target, spec.options.principal.clone()), true);
    let target = Target::foreign(&*saved.descriptor.0);
    let session = adopt_session(&handler, observed, saved, (1, MAX_THREADS + MAX_LOCK_WAITS));
    let session = session.map_err(|error| MountError::Session { target: spec.target.clone(), error })?;
    set_notifier(&handler, session.notifier(), target);
    Ok((session, handler))
}

/// Restores the state of `handler`, and serves its connection with `outer`, which wraps it.
fn adopt_session(
    handler: &FuseHandler,
    outer: Arc<dyn Handler>,
    saved: SavedConnection,
    (threads, max_threads): (usize, usize),
) -> io::Result<Session> {
    saved.handler.restore(handler).map_err(io::Error::other)?;
    Session::adopt(saved.descriptor.duplicate()?, outer, saved.session, threads, max_threads)
}

/// Serves the files of a server on a connection that another process has mounted.
pub fn serve_remote_on(device: OwnedFd, owner: Ownership, fs: Arc<dyn FileSystem>) -> io::Result<Box<Session>> {
    let view = View { root: FileId::ROOT, owner, coherence: Coherence::Shared };
    let options = HandlerOptions { is_remote: true, ..HandlerOptions::default() };
    let handler = FuseHandler::new(fs, None, view, options);
    start_session(device, &handler, handler.clone()).map(Box::new)
}

/// Serves `device` with `outer`, which is `handler` or wraps it.
fn start_session(device: OwnedFd, handler: &FuseHandler, outer: Arc<dyn Handler>) -> io::Result<Session> {
    let (settings, transport) = (handler.settings(), Choice::Only(Transport::Device));
    let target = Target::foreign(&device);
    // There can be many runs, and only a pool's first threads keep their buffers.
    let started = Session::start(device, outer, &settings, transport, 1, MAX_THREADS + MAX_LOCK_WAITS);
    let session = started.map_err(cause)?;
    set_notifier(handler, session.notifier(), target);
    Ok(session)
}

fn new_handler(
    spec: &MountSpec,
    (fs, volume): (Arc<dyn FileSystem>, Arc<NexusFs>),
    (root, first_mount_root): (FileId, Option<FileId>),
    drops_set_id: bool,
    previous: Option<&SavedHandler>,
) -> (Arc<FuseHandler>, View) {
    let options = &spec.options;
    let view = View { root, owner: Ownership { uid: options.uid, gid: options.gid }, coherence: spec.coherence };
    let handler_options = HandlerOptions {
        note_every_read: options.atime_policy() == AtimePolicy::Strict,
        root_only: options.root_only,
        readdir32: options.readdir32,
        first_mount_root,
        is_branch: spec.fs_type == BRANCH_TYPE,
        is_view: options.principal.is_some(),
        is_remote: false,
        drops_set_id,
        writeback: options.writeback,
    };
    (FuseHandler::succeeding(fs, Some(volume), view, handler_options, previous), view)
}

/// Mounts an attached bucket on an empty directory, or takes over the `saved` mount of the previous daemon.
pub(crate) fn serve_bucket(
    bucket: BucketMount<'_>,
    options: &MountOptions,
    saved: Option<SavedConnection>,
) -> Result<Mounted, MountError> {
    let BucketMount { url: source, target, tree, root, .. } = bucket;
    let view = View { root, owner: Ownership::default(), coherence: Coherence::Shared };
    let previous = saved.as_ref().map(|saved| &saved.handler);
    let handler = FuseHandler::succeeding(tree, None, view, HandlerOptions::default(), previous);
    let observed = Observed::new(handler.clone(), view, (target, None), false);
    let mut mounted = match saved {
        None => {
            let point = reserve_or(IfMissing::Fail, target, false)?;
            let place = (point, View { root: FileId::ROOT, ..view });
            start(super::ATTACHED_TYPE, source.to_owned(), options, place, observed, &handler.settings())?
        }
        Some(saved) => {
            let device = saved.device;
            let session = adopt_session(&handler, observed, saved, pool_size(view, super::ATTACHED_TYPE));
            let session = session.map_err(|error| MountError::Session { target: target.to_owned(), error })?;
            Mounted::taken_over(MountSpec::new(source, target), device, View { root: FileId::ROOT, ..view }, session)
        }
    };
    Connection::register(&handler);
    mounted.handler = Arc::downgrade(&handler);
    set_notifier(&handler, mounted.notifier(), mounted.helper_target(&handler));
    Ok(mounted)
}

/// Mounts the files of a server.
pub(crate) fn serve_remote(
    source: &str,
    point: MountPoint,
    options: &MountOptions,
    fs: Arc<dyn FileSystem>,
) -> Result<Mounted, MountError> {
    let (handler, view) = remote_handler(options, fs, None);
    if let Some(held) = link::take_held(&point.target) {
        let spec = MountSpec { fs_type: super::REMOTE_TYPE, ..MountSpec::new(source, point.target) };
        return Ok(revive(spec, held, handler.clone(), handler, view)?.0);
    }
    let settings = handler.settings();
    let mut mounted = start(super::REMOTE_TYPE, source.to_owned(), options, (point, view), handler.clone(), &settings)?;
    mounted.handler = Arc::downgrade(&handler);
    set_notifier(&handler, mounted.notifier(), mounted.helper_target(&handler));
    Ok(mounted)
}

/// Like [`serve_remote`], for a mount that the previous daemon has made. It stays paused, and is not accessed.
pub(crate) fn adopt_remote(
    source: &str,
    options: &MountOptions,
    fs: Arc<dyn FileSystem>,
    saved: SavedConnection,
) -> Result<Mounted, MountError> {
    let spec = MountSpec { fs_type: super::REMOTE_TYPE, ..MountSpec::new(source, saved.target.0.clone()) };
    let (handler, view) = remote_handler(options, fs, Some(&saved.handler));
    let device = saved.device;
    let session = adopt_session(&handler, handler.clone(), saved, pool_size(view, spec.fs_type));
    let session = session.map_err(|error| MountError::Session { target: spec.target.clone(), error })?;
    let mut mounted = Mounted::taken_over(spec, device, view, session);
    mounted.handler = Arc::downgrade(&handler);
    set_notifier(&handler, mounted.notifier(), mounted.helper_target(&handler));
    Ok(mounted)
}

fn remote_handler(
    options: &MountOptions,
    fs: Arc<dyn FileSystem>,
    previous: Option<&SavedHandler>,
) -> (Arc<FuseHandler>, View) {
    let owner = Ownership { uid: options.uid, gid: options.gid };
    let view = View { root: FileId::ROOT, owner, coherence: Coherence::Shared };
    let handler_options = HandlerOptions { root_only: options.root_only, is_remote: true, ..HandlerOptions::default() };
    (FuseHandler::succeeding(fs, None, view, handler_options, previous), view)
}

fn start(
    fs_type: &str,
    source: String,
    options: &MountOptions,
    (point, view): (MountPoint, View),
    handler: Arc<dyn Handler>,
    settings: &Settings,
) -> Result<Mounted, MountError> {
    let options = &MountOptions { max_read: Some(settings.max_read(options.max_read)), ..options.clone() };
    let device = attach::mount(fs_type, &source, &point, options)?;
    let target = point.target;
    let table_entry = mount_at(&target).ok().flatten().filter(Entry::is_ours_or_remote);
    let choice = match options.transport.unwrap_or_default() {
        // Only this transport's connections can go on in another process.
        Choice::Auto if link::needs_connections() => Choice::Only(Transport::Device),
        choice => choice,
    };
    let mut settings = *settings;
    if options.readdir32 && choice == Choice::Only(Transport::Fuser) {
        // It would list node ids in the place of the narrow inode numbers.
        settings.wanted &= !(init::DO_READDIRPLUS | init::READDIRPLUS_AUTO);
    }
    let is_branch = fs_type == BRANCH_TYPE;
    let (threads, max_threads) = pool_size(view, fs_type);
    let started = Session::start(device, handler, &settings, choice, threads, max_threads);
    let session = started.map_err(|error| {
        // In the place of a dead mount, it stays as one.
        if point.cleared == 0 {
            attach::undo(&target);
        }
        MountError::Session { target: target.clone(), error: cause(error) }
    })?;
    // From here on, dropping `mounted` unmounts if anything fails.
    let mounted = Mounted {
        source,
        target,
        device: table_entry.map(|entry| entry.device).unwrap_or_default(),
        view,
        readdir32: options.readdir32,
        is_branch,
        handler: Weak::new(),
        is_gone: AtomicBool::new(false),
        session: Arc::new(session),
    };
    // Check that the session responds. Any error other than a dead connection counts as a response.
    if let Err(errno @ (rustix::io::Errno::NOTCONN | rustix::io::Errno::CONNABORTED)) =
        rustix::fs::statfs(&mounted.target)
    {
        return Err(MountError::Session { target: mounted.target.clone(), error: errno.into() });
    }
    widen_read_ahead(mounted.device);
    Ok(mounted)
}

/// The initial and the largest number of a mount's threads.
fn pool_size(view: View, fs_type: &str) -> (usize, usize) {
    // Extra threads keep blocked lock requests from starving the others.
    let max_threads = if view.coherence == Coherence::Shared { MAX_THREADS + MAX_LOCK_WAITS } else { MAX_THREADS };
    let threads = match fs_type {
        // There can be a thousand zones, most of them idle.
        ZONE_TYPE => 0,
        // There can be hundreds of branch mounts, and only a pool's first threads keep their buffers.
        BRANCH_TYPE => 1,
        _ => default_threads(),
    };
    (threads, max_threads)
}

/// Converts a session error to an I/O error, unwrapping it if it is one.
fn cause(error: SessionError) -> io::Error {
    match error {
        SessionError::Device(error) => error,
        error => io::Error::other(error),
    }
}

/// Enough threads to keep serving while one waits for the disk, and few enough for two cores.
fn default_threads() -> usize {
    thread::available_parallelism().map_or(2, usize::from).clamp(2, 4)
}

/// Raises the read-ahead above the 128 KiB that Linux allows through INIT. This needs root and only affects speed, so
/// failures are ignored.
fn widen_read_ahead((major, minor): (u32, u32)) {
    let path = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    if let Err(error) = fs::write(&path, READ_AHEAD_KIB.to_string()) {
        tracing::debug!("{path}: {error}");
    }
}
