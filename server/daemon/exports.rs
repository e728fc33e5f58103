//! [`Exports`]: the tree of a volume with its zones and attached buckets, and the sessions of the clients that use it.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use nexus_kernel::vfs::{AttachedFileSystems, Follow, Layer, MountTable, Resolved, walk};
use nexus_kernel::{Error, FileId, FileSystem, NexusFs, RequestContext, ZoneIndex};
use nexus_remote::Server;
use nexus_services::{Stack, View, ViewState};
use parking_lot::Mutex;

/// How long RELEASE requests may trail the close(2) calls of a program that has just exited.
pub const RELEASE_DELAY: Duration = Duration::from_millis(500);

/// Where a mount shows which part of the volume.
#[derive(Clone)]
pub struct Location {
    /// The mount point.
    pub target: PathBuf,
    /// The mounted directory, relative to the volume's root.
    pub subdir: PathBuf,
    /// The mount's handle to the volume.
    pub fs: Arc<NexusFs>,
    /// Whether zones and buckets have to be mounted inside it.
    pub is_plain: bool,
}

impl Location {
    /// Where this mount shows a path of the volume, if it does.
    pub fn show(&self, path: &Path) -> Option<PathBuf> {
        path.strip_prefix(&self.subdir).ok().map(|rest| self.target.iter().chain(rest).collect())
    }
}

/// What all mounts and clients of a volume share.
pub struct Exports {
    volume: Arc<NexusFs>,
    attached: Arc<AttachedFileSystems>,
    /// Applies the guards of hooks to the owner's sessions and supervised mounts.
    guards: Option<Arc<dyn Layer + Send + Sync>>,
    /// The server, once it has started. Its sessions refer to this.
    server: OnceLock<Weak<Server>>,
    sessions: Mutex<Vec<Session>>,
}

/// The session of a client.
struct Session {
    /// Its own handle to the volume.
    fs: Arc<NexusFs>,
    root: FileId,
    view: Option<ViewState>,
}

/// A handle to the volume for one mount or session, and the whole tree on top of it.
pub struct OwnTree {
    /// The handle, which has the settings of the mount.
    pub fs: Arc<NexusFs>,
    /// The tree, with zones and attached buckets.
    pub table: Arc<MountTable>,
}

/// Keeps the session of a client in [`Exports`].
pub(crate) struct SessionGuard {
    /// Holds a reference to `root`.
    table: Arc<MountTable>,
    fs: Arc<NexusFs>,
    root: FileId,
    /// Keeps the mounts coherent with the session.
    pub coherence: Option<Box<dyn Send + Sync>>,
    exports: Arc<Exports>,
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.table.forget(self.root, 1);
        self.exports.sessions.lock().retain(|session| !Arc::ptr_eq(&session.fs, &self.fs));
    }
}

impl Exports {
    /// For a volume without attached buckets or sessions yet.
    pub fn new(volume: Arc<NexusFs>, guards: Option<Arc<dyn Layer + Send + Sync>>) -> Arc<Exports> {
        Arc::new(Exports {
            volume,
            attached: Arc::default(),
            guards,
            server: OnceLock::new(),
            sessions: Mutex::default(),
        })
    }

    /// The buckets that mount tables show.
    pub fn attached(&self) -> &Arc<AttachedFileSystems> {
        &self.attached
    }

    /// The whole tree of the volume, with its zones and attached buckets.
    pub fn tree(&self) -> MountTable {
        MountTable::new(self.volume.clone(), self.attached.clone())
    }

    /// The whole tree as clients see it, with paths from the volume's root.
    pub fn root_location(&self) -> Location {
        Location { target: "/".into(), subdir: PathBuf::new(), fs: self.volume.clone(), is_plain: false }
    }

    /// Makes a new handle to the volume, whose changes are those of `view` if there is one.
    pub fn own_tree(&self, view: Option<&View>) -> OwnTree {
        let fs = Arc::new(view.map_or_else(|| self.volume.new_mount(), |view| self.volume.new_mount_as(view.author())));
        let attached = view.and_then(View::attached).unwrap_or_else(|| self.attached.clone());
        OwnTree { table: Arc::new(MountTable::new(fs.clone(), attached)), fs }
    }

    /// Applies the guards of hooks to a tree that is no view.
    pub fn guard(&self, tree: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        Stack::of_owner(self.guards.as_deref()).build(tree)
    }

    pub(crate) fn set_server(&self, server: &Arc<Server>) {
        let _ = self.server.set(Arc::downgrade(server));
    }

    pub(crate) fn server(&self) -> Option<Arc<Server>> {
        self.server.get()?.upgrade()
    }

    /// Makes all clients drop what they have cached, because a zone or bucket was mounted or unmounted.
    pub fn invalidate_sessions(&self) {
        self.server().inspect(|server| server.revoke_all());
    }

    /// Counts a session until the result is dropped, which also gives up its reference to `root` in `own`.
    pub(crate) fn add_session(self: &Arc<Self>, own: &OwnTree, root: FileId, view: Option<&View>) -> SessionGuard {
        self.sessions.lock().push(Session { fs: own.fs.clone(), root, view: view.map(View::state) });
        SessionGuard { exports: self.clone(), table: own.table.clone(), fs: own.fs.clone(), root, coherence: None }
    }

    /// The view of the session that has this handle to the volume.
    pub(crate) fn view_of(&self, fs: &Arc<NexusFs>) -> Option<ViewState> {
        self.sessions.lock().iter().find(|session| Arc::ptr_eq(&session.fs, fs))?.view.clone()
    }

    pub(crate) fn has_sessions(&self) -> bool {
        !self.sessions.lock().is_empty()
    }

    /// Whether a zone or attached bucket has open files or the root of a session, or `is_used_by_mounts` says so. Files
    /// that are just being closed get time.
    pub fn is_in_use(&self, zone: ZoneIndex, is_used_by_mounts: impl Fn() -> bool) -> bool {
        let deadline = Instant::now() + RELEASE_DELAY;
        let has_session = || self.sessions.lock().iter().any(|session| session.root.zone() == zone);
        while is_used_by_mounts() || self.server().is_some_and(|server| server.has_open_files_in(zone)) || has_session()
        {
            if Instant::now() >= deadline {
                return true;
            }
            std::thread::sleep(RELEASE_DELAY / 50);
        }
        false
    }
}

/// Finds the directory that `subdir=` names, and takes a reference to it. Symbolic links are not followed.
pub fn find_root(fs: &dyn FileSystem, path: &Path) -> Result<FileId, Error> {
    find_below(fs, FileId::ROOT, path)
}

/// Like [`find_root`], for a path that starts at `top`.
pub(crate) fn find_below(fs: &dyn FileSystem, top: FileId, path: &Path) -> Result<FileId, Error> {
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(Error::Invalid);
    }
    let ctx = &RequestContext::ROOT;
    let path = [b"/", path.as_os_str().as_bytes(), b"/"].concat();
    // The second lookup takes the reference.
    Ok(fs.lookup(ctx, walk(fs, ctx, top, &path, Follow::Never)?.id(), b".")?.node)
}

/// Finds a file by its path from the volume's root, without checking rights or following symbolic links.
pub(crate) fn find_exact<'a>(tree: &'a dyn FileSystem, path: &Path) -> nexus_kernel::Result<Resolved<'a>> {
    let path = Path::new("/").join(path);
    walk(tree, &RequestContext::ROOT, FileId::ROOT, path.as_os_str().as_bytes(), Follow::Never)
}
