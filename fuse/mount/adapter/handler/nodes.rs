//! [`Nodes`]: translates between files and the node ids of one connection.

use std::hash::{BuildHasher, RandomState};
use std::ops::{ControlFlow, Deref};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_fuse_transport::abi::ROOT_ID;
use nexus_kernel::router::{self, VfsRouter, ViewIdentity};
use nexus_kernel::{FileId, Ino, RequestContext, Result, ZoneIndex};

use super::FuseHandler;
use crate::adapter::{Outdated, View, patch};

/// The indexes from this one on are assigned as files are used: to snapshots, branches and attached file systems.
const FIRST_TRANSIENT_INDEX: u16 = 0x4000;

/// A [`View`] whose node ids, except the root's, may be combined with a salt and a key.
///
/// A daemon that takes a connection over after a crash does not know what Linux holds of it. A new salt sets its own
/// nodes apart from those, which are all stale.
///
/// A node id also outlives its mount, in the file handles that an NFS server gives out. By then, its index may belong to
/// another snapshot. So the inode number in it is XORed with a key of the snapshot. With any other key, it turns into a
/// random 48-bit number that no file has, and the handle is stale.
pub(super) struct Nodes {
    view: View,
    salt: AtomicU64,
    /// The key of the indexes that have none of their own. 0 turns all keys off, on a connection that a release
    /// before 0.5.0 has made, and that restarts have passed on.
    pub connection_key: u64,
    /// Has the keys of snapshots and branches.
    router: Option<Arc<VfsRouter>>,
}

impl Nodes {
    pub(super) fn new(view: View, salt: u64, connection_key: u64, router: Option<Arc<VfsRouter>>) -> Nodes {
        Nodes { view, salt: AtomicU64::new(salt), connection_key, router }
    }

    pub(super) fn salt(&self) -> u64 {
        self.salt.load(Ordering::Relaxed)
    }

    /// The file of a node id.
    pub(super) fn node(&self, fuse_id: u64) -> FileId {
        self.view.node(self.keyed(self.salted(fuse_id)))
    }

    /// The node id of a file.
    pub(super) fn fuse_id(&self, file: FileId) -> u64 {
        self.salted(self.keyed(self.view.fuse_id(file)))
    }

    /// The identity of the snapshot or branch that a file is in.
    pub(super) fn identity(&self, file: FileId) -> Option<ViewIdentity> {
        self.router.as_ref()?.view_identity(file.zone())
    }

    fn keyed(&self, id: u64) -> u64 {
        if FileId(id).zone().0 < FIRST_TRANSIENT_INDEX || self.connection_key == 0 {
            return id;
        }
        let key = self.identity(FileId(id)).map_or(self.connection_key, |identity| identity.instance);
        id ^ (key & Ino::MAX.0)
    }

    fn salted(&self, id: u64) -> u64 {
        if id <= ROOT_ID { id } else { id ^ self.salt() }
    }
}

impl Deref for Nodes {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

/// The inode number of a file in a snapshot. It depends only on the snapshot's name and on the file's own number, so that
/// a backup program knows the file again in tomorrow's snapshot of the same name. No live file has such a number.
pub(super) fn snapshot_ino(identity: ViewIdentity, file: FileId) -> u64 {
    // The top bit stays clear, since many programs keep the number in a signed integer.
    let index = FIRST_TRANSIENT_INDEX | (FileId(identity.name).zone().0 % FIRST_TRANSIENT_INDEX);
    FileId::new(ZoneIndex(index), Ino((identity.name ^ file.ino().0) & Ino::MAX.0)).0
}

/// A file in a snapshot that shows this inode number. Snapshots of several directories can have the same name, so there
/// may be more than one.
pub(crate) fn snapshot_file(handler: &FuseHandler, st_ino: u64) -> Option<FileId> {
    let router = handler.view.router.as_ref()?;
    router.views().into_iter().find_map(|(index, view)| {
        if matches!(view, router::View::Branch(_)) {
            return None;
        }
        let identity = router.view_identity(index)?;
        let file = FileId::new(index, Ino((identity.name ^ st_ino) & Ino::MAX.0));
        let exists = || handler.fs.getattr(&RequestContext::ROOT, file, None).is_ok();
        (snapshot_ino(identity, file) == st_ino && exists()).then_some(file)
    })
}

/// The file of a node id.
pub(in crate::adapter) fn file_of(handler: &FuseHandler, node: u64) -> FileId {
    handler.view.node(node)
}

/// Makes all nodes stale that Linux has got from a crashed daemon. Call it before the first request.
pub(crate) fn disown_old_nodes(handler: &FuseHandler) {
    handler.view.salt.store(RandomState::new().hash_one(()), Ordering::Relaxed);
}

/// Whether Linux has got a node from a crashed daemon.
pub(super) fn is_disowned(handler: &FuseHandler, node: u64) -> bool {
    handler.view.salt() != 0 && node > ROOT_ID && !handler.lookups.has(node)
}

/// Has Linux drop the names in the root, and with them all that it has cached of a crashed daemon's nodes.
pub(crate) fn drop_old_names(handler: &Arc<FuseHandler>) -> Result<()> {
    let mut outdated = vec![Outdated::Pages(ROOT_ID)];
    outdated.extend(root_names(handler)?.into_iter().map(|name| Outdated::Name(ROOT_ID, name, false)));
    patch::wait(&patch::drop_pages(handler.clone(), outdated));
    Ok(())
}

fn root_names(handler: &FuseHandler) -> Result<Vec<Box<[u8]>>> {
    let ctx = &RequestContext::ROOT;
    let handle = handler.fs.opendir(ctx, handler.view.root)?;
    let mut names = Vec::new();
    let mut cookie = 0;
    let listed = loop {
        let after = cookie;
        let page = handler.fs.readdir(ctx, handler.view.root, handle, after, false, &mut |entry| {
            cookie = entry.cookie;
            names.extend((entry.name != "." && entry.name != "..").then(|| Box::from(&*entry.name)));
            ControlFlow::Continue(())
        });
        if page.is_err() || cookie == after {
            break page;
        }
    };
    handler.fs.releasedir(ctx, handler.view.root, handle).and(listed).map(|_| names)
}
