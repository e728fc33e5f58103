//! [`Tree`]: what the clones of an [`Fs`](super::Fs) share, and how its calls reach the file system.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use nexus_kernel::vfs::{Follow, Groups, Resolved, walk, walk_to_parent};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result};

use crate::error::io_error;
use crate::volume::Volume;

/// How often a call resolves its paths while others keep replacing the files on them.
const ATTEMPTS: usize = 16;
/// The umask if the process's own cannot be read.
const DEFAULT_UMASK: u32 = 0o022;

/// A directory of a file system, which paths cannot leave.
pub(super) struct Tree {
    // Fields drop in this order: the file system before the view or branch that it shows, and the volume last.
    pub fs: Arc<dyn FileSystem>,
    pub root: FileId,
    pub caller: Caller,
    /// Keeps the root valid.
    _guard: Box<dyn Send + Sync>,
    pub origin: Origin,
}

/// What a tree belongs to.
#[derive(Clone, Default)]
pub(super) struct Origin {
    pub volume: Option<Arc<OpenVolume>>,
    #[cfg(feature = "remote")]
    pub server: Option<Arc<super::history::ServerHistory>>,
    /// The tree gives no access to the rest of its volume or server.
    pub is_confined: bool,
}

impl Tree {
    pub(crate) fn new(fs: Arc<dyn FileSystem>, root: FileId, origin: Origin) -> Tree {
        Tree { fs, root, caller: Caller::of_process(), _guard: Box::new(()), origin }
    }

    /// Another directory of the same file system, which `guard` keeps valid.
    pub(super) fn at(&self, root: FileId, guard: impl Send + Sync + 'static) -> Tree {
        let (fs, caller, origin) = (self.fs.clone(), self.caller.clone(), self.origin.clone());
        Tree { fs, root, caller, _guard: Box::new(guard), origin }
    }

    pub(super) fn ctx(&self) -> RequestContext<'_> {
        let Caller { uid, gid, groups, umask, principal } = &self.caller;
        let mut ctx = RequestContext::new(*uid, *gid).with_umask(*umask);
        ctx.groups = Groups::List(groups);
        ctx.principal = principal.as_deref();
        ctx
    }

    pub(super) fn walk(&self, path: &Path, follow: Follow) -> Result<Resolved<'_>> {
        walk(&*self.fs, &self.ctx(), self.root, path.as_os_str().as_bytes(), follow)
    }

    pub(super) fn walk_to_parent<'p>(&self, path: &'p Path) -> Result<(Resolved<'_>, &'p [u8])> {
        walk_to_parent(&*self.fs, &self.ctx(), self.root, path.as_os_str().as_bytes())
    }

    pub(super) fn lookup(&self, dir: FileId, name: &[u8]) -> Result<Resolved<'_>> {
        Resolved::lookup(&*self.fs, &self.ctx(), dir, name)
    }

    /// Runs a call that resolves paths. [`Error::Stale`] means that a path changed before the call took effect, so the
    /// call is repeated, as Linux does.
    pub(super) fn resolving<T>(&self, call: impl Fn(&dyn FileSystem, &RequestContext) -> Result<T>) -> io::Result<T> {
        let mut attempts = std::iter::repeat_with(|| call(&*self.fs, &self.ctx())).take(ATTEMPTS);
        attempts.find(|result| !matches!(result, Err(Error::Stale))).unwrap_or(Err(Error::Stale)).map_err(io_error)
    }
}

/// A reference to a file, which keeps its id valid. Unlike [`Resolved`], it borrows nothing.
pub(super) struct Held {
    pub tree: Arc<Tree>,
    pub id: FileId,
}

impl Held {
    pub(crate) fn new(tree: &Arc<Tree>, found: Resolved<'_>) -> Held {
        Held { tree: tree.clone(), id: std::mem::ManuallyDrop::new(found).id() }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.tree.fs.forget(self.id, 1);
    }
}

/// On whose behalf a tree is used.
#[derive(Clone)]
pub(super) struct Caller {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    umask: u32,
    pub principal: Option<String>,
}

impl Caller {
    fn of_process() -> Caller {
        // umask(2) can only read the mask by changing it, which would affect other threads.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let umask = status.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok());
        Caller {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            groups: rustix::process::getgroups().unwrap_or_default().iter().map(|group| group.as_raw()).collect(),
            umask: umask.unwrap_or(DEFAULT_UMASK),
            principal: None,
        }
    }
}

/// A volume that is closed cleanly when it is dropped.
pub(super) struct OpenVolume {
    pub volume: Volume,
    is_closed: bool,
}

impl OpenVolume {
    pub(crate) fn new(volume: Volume) -> OpenVolume {
        OpenVolume { volume, is_closed: false }
    }

    pub(super) fn close(&mut self) -> crate::error::Result<()> {
        if std::mem::replace(&mut self.is_closed, true) { Ok(()) } else { self.volume.close() }
    }
}

impl Drop for OpenVolume {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::error!("{error}");
        }
    }
}
