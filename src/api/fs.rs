//! [`Fs`]: opening and closing a tree of files.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use nexus_kernel::vfs::{Follow, MountTable};
use nexus_kernel::{Error, FileId, FileSystem};
use nexus_services::Stack;

use super::tree::{Held, OpenVolume, Origin, Tree};
use crate::builder::VolumeBuilder;
use crate::config::memory;
use crate::volume::Volume;

/// The memory limit of [`Fs::open`]. What the optional features run does not fit into the smallest one.
const MEMORY_BYTES: u64 = match cfg!(any(feature = "cloud", feature = "cluster", feature = "services")) {
    true => memory::DEFAULT_BYTES,
    false => memory::MIN_EMBEDDED_BYTES,
};

/// A tree of files: a volume, a snapshot, a branch, or the view of a user or agent.
///
/// Its methods behave like the functions of [`std::fs`]. Every path starts at the tree's root, with or without a
/// leading slash, and neither `..` nor a symbolic link leads above the root. Calls are made with the user, groups and
/// umask that the process had when it opened the tree.
///
/// Clones share the tree, and any number of threads may use it at once.
///
/// # Errors
///
/// A failed file operation has the errno of the system call. A failure of the storage or the connection, which is EIO
/// in a mount, has a message instead, and the kind [`io::ErrorKind::Other`].
#[derive(Clone)]
pub struct Fs {
    pub(super) tree: Arc<Tree>,
}

impl Fs {
    /// Opens the volume in a data directory, or creates it if the directory is missing or empty. Fails with
    /// [`io::ErrorKind::ResourceBusy`] if the volume is mounted or open elsewhere.
    ///
    /// The memory limit is 256 MiB, or 16 MiB without the `cloud`, `cluster` and `services` features. Removing
    /// many files can exceed it. For other settings, open the volume with a [`VolumeBuilder`] and pass it to
    /// [`Fs::from`].
    pub fn open(data_dir: impl AsRef<Path>) -> io::Result<Fs> {
        Ok(Fs::from(VolumeBuilder::new(data_dir.as_ref())?.memory_limit(MEMORY_BYTES).open()?))
    }

    /// Gives paths to the directory `root` of any file system. It adds no permission checks.
    pub fn new(fs: Arc<dyn FileSystem>, root: FileId) -> Fs {
        Fs::of(Tree::new(fs, root, Origin::default()))
    }

    pub(super) fn of(tree: Tree) -> Fs {
        Fs { tree: Arc::new(tree) }
    }

    /// Returns the tree below a directory, as chroot(2) would. It has no access to the volume, its snapshots or its
    /// branches.
    pub fn subtree(&self, dir: impl AsRef<Path>) -> io::Result<Fs> {
        let dir = self.hold_dir(dir.as_ref())?;
        let mut tree = self.tree.at(dir.id, dir);
        tree.origin.is_confined = true;
        Ok(Fs::of(tree))
    }

    pub(super) fn hold_dir(&self, dir: &Path) -> io::Result<Held> {
        self.tree.resolving(|_, _| {
            let found = self.tree.walk(dir, Follow::All)?;
            if found.attr.inode.is_dir() { Ok(Held::new(&self.tree, found)) } else { Err(Error::NotDirectory) }
        })
    }

    /// The volume, for its stores, zones and services. A connection, a subtree and a principal's view have none.
    pub fn volume(&self) -> Option<&Volume> {
        let origin = &self.tree.origin;
        origin.volume.as_ref().filter(|_| !origin.is_confined).map(|open| &open.volume)
    }

    /// The file system below the paths, for the calls that have no method here, such as locks and extended attributes.
    /// [`Metadata::file_id`](super::Metadata::file_id) returns the id of a path.
    pub fn file_system(&self) -> &Arc<dyn FileSystem> {
        &self.tree.fs
    }

    /// Releases this handle. The last handle to a volume or connection closes it, where clones, open files, branches
    /// and views all count as handles. Any other handle to a volume syncs it.
    ///
    /// Dropping the last handle closes too, but can only log an error.
    pub fn close(self) -> io::Result<()> {
        let volume = self.tree.origin.volume.clone();
        #[cfg(feature = "remote")]
        let server = self.tree.origin.server.clone();
        drop(self);
        #[cfg(feature = "remote")]
        if let Some(server) = server.filter(|server| server.session.delegation().is_some()) {
            let is_last = Arc::strong_count(&server) == 1;
            let session = &server.session;
            return if is_last { session.finish() } else { session.send_changes() }.map_err(crate::error::io_error);
        }
        match volume.map(Arc::try_unwrap) {
            Some(Ok(mut last)) => Ok(last.close()?),
            Some(Err(shared)) => Ok(shared.volume.sync()?),
            None => Ok(()),
        }
    }
}

/// The whole tree of a volume, with its zones. Modes and ACLs are checked as in a mount, and the guards of hooks apply.
impl From<Volume> for Fs {
    fn from(volume: Volume) -> Fs {
        #[cfg(feature = "services")]
        let guards = Some(volume.service_manager().owner_guards());
        #[cfg(not(feature = "services"))]
        let guards: Option<Arc<dyn nexus_kernel::vfs::Layer + Send + Sync>> = None;
        let base = Arc::new(MountTable::new(volume.fs().clone(), Arc::default()));
        let fs = Stack::of_owner(guards.as_deref()).checking_modes().build(base);
        let origin = Origin { volume: Some(Arc::new(OpenVolume::new(volume))), ..Origin::default() };
        Fs::of(Tree::new(fs, FileId::ROOT, origin))
    }
}

impl fmt::Debug for Fs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fs").field("volume", &self.volume().map(Volume::path)).finish_non_exhaustive()
    }
}
