//! [`FrozenSubtree`]: keeps one directory tree unchanged while it is copied into a zone of its own.
//!
//! Commands that would change the tree wait. Reads, and changes elsewhere, go on. Unlike the locks of large patches, this
//! needs no name index: it lists the tree's inodes, which the copy has to visit anyway.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nexus_kernel::command::{HistoryOp, QuotaOp};
use nexus_kernel::model::FileKind;
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::query::tree::{Next, walk_zone};
use nexus_kernel::util::{interrupt, progress};
use nexus_kernel::{Command, Error, Ino, Result};
use parking_lot::{Condvar, Mutex};

use super::{LocalZone, Subtree};

/// How often a waiting command checks whether it has been cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The tree of a zone that is frozen, if there is one.
#[derive(Default)]
pub(crate) struct Freezer {
    /// Whether `tree` is set, which every command reads.
    is_active: AtomicBool,
    tree: Mutex<Option<Tree>>,
    thawed: Condvar,
}

struct Tree {
    top: Ino,
    since: Instant,
    below: HashSet<Ino>,
}

impl Freezer {
    /// Returns whether a command has to wait. The zone calls this under the lock that orders its commands.
    pub(super) fn delays(&self, command: &Command) -> Result<bool> {
        if !self.is_active.load(Ordering::SeqCst) {
            return Ok(false);
        }
        let tree = self.tree.lock();
        let Some(tree) = &*tree else { return Ok(false) };
        let is_frozen = |ino: Ino| ino == tree.top || tree.below.contains(&ino);
        match command.unfenced() {
            // Garbage collection must not wait, since writers elsewhere depend on it.
            Command::Reap { .. } | Command::Relocate { .. } | Command::SetAtime { .. } => Ok(false),
            Command::History(op) => match (&**op, op.patch()) {
                // After a wait it would apply to the old copy, and be lost.
                (HistoryOp::Quota(QuotaOp::Set { dir, .. } | QuotaOp::Remove { dir }), _) if is_frozen(*dir) => {
                    Err(Error::Unavailable("the directory is being shared: try again afterwards".into()))
                }
                (_, Some(patch)) => Ok(patch.unlink.iter().chain(&patch.link).any(|name| is_frozen(name.parent))
                    || patch.inodes.iter().any(|inode| is_frozen(inode.ino))),
                _ => Ok(false),
            },
            _ => Ok(command.inodes().into_iter().any(is_frozen)),
        }
    }

    /// Waits for a moment, or until the tree thaws. Fails if this thread's request has been cancelled.
    pub(super) fn wait(&self) -> Result<()> {
        let mut tree = self.tree.lock();
        if tree.is_some() {
            self.thawed.wait_for(&mut tree, POLL_INTERVAL);
        }
        drop(tree);
        if interrupt::is_cancelled() { Err(Error::Interrupted) } else { progress::check() }
    }
}

/// Keeps a tree frozen until it is dropped.
pub struct FrozenSubtree<'a> {
    zone: &'a LocalZone,
    top: Ino,
}

impl LocalZone {
    /// Makes all changes in and below the directory `top` wait. Fails with [`Error::Busy`] if another tree is frozen.
    pub fn freeze_subtree(&self, top: Ino) -> Result<FrozenSubtree<'_>> {
        let freezer = &self.inner.freezer;
        {
            let mut tree = freezer.tree.lock();
            if tree.is_some() {
                return Err(Error::Busy);
            }
            *tree = Some(Tree { top, since: Instant::now(), below: HashSet::new() });
            freezer.is_active.store(true, Ordering::SeqCst);
        }
        let frozen = FrozenSubtree { zone: self, top };
        // Each directory is listed only after the last command that could change it, so no move can hide an entry.
        let await_current_command = || drop(self.inner.writer.lock());
        await_current_command();
        walk_zone(self, top, |entry| {
            if let Some(tree) = &mut *freezer.tree.lock() {
                tree.below.insert(entry.dentry.ino);
            }
            if entry.dentry.kind == FileKind::Directory {
                await_current_command();
            }
            Ok(Next::Continue)
        })?;
        Ok(frozen)
    }

    /// The top of the frozen tree, and since when it is frozen.
    pub fn frozen_subtree(&self) -> Option<(Ino, Instant)> {
        self.inner.freezer.tree.lock().as_ref().map(|tree| (tree.top, tree.since))
    }
}

impl FrozenSubtree<'_> {
    /// Returns a state that has the tree as it is. Reading it delays no command.
    pub fn state(&self) -> Result<Arc<dyn MetaSnapshot>> {
        self.zone.inner.checkpoint()?;
        self.zone.inner.state.metastore.snapshot()
    }

    /// The tree's inodes, for [`LocalZone::replace_subtree`].
    pub fn subtree(&self) -> Subtree {
        let mut below = Vec::new();
        if let Some(tree) = &*self.zone.inner.freezer.tree.lock() {
            below.extend(&tree.below);
        }
        below.sort_unstable();
        Subtree { top: self.top, below }
    }
}

impl Drop for FrozenSubtree<'_> {
    fn drop(&mut self) {
        let freezer = &self.zone.inner.freezer;
        let mut tree = freezer.tree.lock();
        *tree = None;
        freezer.is_active.store(false, Ordering::SeqCst);
        freezer.thawed.notify_all();
    }
}
