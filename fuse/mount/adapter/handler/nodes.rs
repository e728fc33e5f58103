//! [`Nodes`]: translates between files and the node ids of one connection.

use std::hash::{BuildHasher, RandomState};
use std::ops::{ControlFlow, Deref};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_fuse_transport::abi::ROOT_ID;
use nexus_kernel::{FileId, RequestContext, Result};

use super::FuseHandler;
use crate::adapter::{Outdated, View, patch};

/// A [`View`] whose node ids, except the root's, may be combined with a salt.
///
/// A daemon that takes a connection over after a crash does not know what Linux holds of it. A new salt sets its own
/// nodes apart from those, which are all stale.
pub(super) struct Nodes {
    view: View,
    salt: AtomicU64,
}

impl Nodes {
    pub fn new(view: View, salt: u64) -> Nodes {
        Nodes { view, salt: AtomicU64::new(salt) }
    }

    pub fn salt(&self) -> u64 {
        self.salt.load(Ordering::Relaxed)
    }

    /// The file of a node id.
    pub fn node(&self, fuse_id: u64) -> FileId {
        self.view.node(self.salted(fuse_id))
    }

    /// The node id of a file.
    pub fn fuse_id(&self, file: FileId) -> u64 {
        self.salted(self.view.fuse_id(file))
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
