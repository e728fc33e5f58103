//! Requests on replicated zones, where a cached name can be out of date and a caller can be killed long before its
//! request completes.

use std::time::{Duration, Instant};

use nexus_fuse_transport::{Forget, Handler, Header, Operation, Reply};
use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::{Barrier, Handle, OpenFlags, Opened};
use nexus_kernel::{Error, FileId, RequestContext, Result};

use super::FuseHandler;
use crate::adapter::cancel::Effect;
use crate::adapter::translate::{LockKind, context, lock_kind};

/// Most ancestors of a directory that are examined. Concurrent renames could make the walk endless.
const MAX_ANCESTORS: usize = 64;
/// How long a thread on a busy machine may take to store a reply.
const MAX_STORE_DELAY: Duration = Duration::from_millis(200);

impl FuseHandler {
    pub(super) fn dispatch_in_zone(&self, header: &Header, operation: Operation<'_>) -> Result<Reply> {
        let has_locks = || self.fs.cache().has_replicated_locks(self.view.node(header.node));
        let effect = self.interrupts.effect_of(header, &operation, has_locks);
        let call = self.interrupts.begin_in_zone(header, effect).ok_or(Error::Interrupted)?;
        let _in_flight = returns_inode(&operation).then(|| self.sinks.begin_inode_reply());
        super::watchers::note_own_directory(self, header, &operation);
        let reply = self.check_path(header, &operation).and_then(|()| self.dispatch(header, operation));
        if matches!(reply, Err(Error::Stale)) {
            self.removed_names.refuse(header.pid, &operation);
        }
        let mut reply = reply?;
        self.follow_names(header, &operation, &mut reply);
        if call.claim_reply() {
            return Ok(reply);
        }
        // The caller got EINTR early. Linux does not know what happened, and will release nothing of it.
        if effect == Effect::Changes {
            self.invalidator.replaced();
        }
        if let Reply::Entry(entry) | Reply::Created(entry, _) = &reply {
            self.forget(&[Forget { node: entry.node, lookups: 1 }]);
        }
        if let Reply::Opened(opened) | Reply::Created(_, opened) = &reply {
            self.release(&context(header), Handle(opened.handle))?;
        }
        Err(Error::Interrupted)
    }

    /// Records the name that a reply lets Linux cache, or holds back the grant of a lock while Linux has removed ones.
    fn follow_names(&self, header: &Header, operation: &Operation<'_>, reply: &mut Reply) {
        use Operation::*;
        match (operation, reply) {
            (Lookup { name } | Mknod { name, .. } | Link { name, .. }, Reply::Entry(entry)) => {
                entry.ttl = self.removed_names.grant_lease(header.node, name, entry.node, entry.ttl);
            }
            (Open { .. }, _) => self.removed_names.opened(header.node),
            (Setlk { request, .. }, Reply::Done)
                if matches!(lock_kind(request.lock.kind), Ok(LockKind::Take { .. })) =>
            {
                self.await_removed_names(header.node);
            }
            _ => {}
        }
    }

    /// Returns once Linux has dropped the names that other nodes removed before the lock on `locked` was granted.
    fn await_removed_names(&self, locked: u64) {
        let now = Instant::now();
        let mut until = now;
        for (node, lost) in self.removed_names.recent(now).into_iter().filter(|(node, _)| self.lookups.has(*node)) {
            self.invalidator.prune(&[node]);
            if self.open_files.is_open(self.view.node(node)) || !self.is_regular(node) || !self.invalidator.can_prune()
            {
                // The caller's thread may have stored the name of its own file some time after the removal.
                let stored = if node == locked { now.min(lost + MAX_STORE_DELAY) } else { lost };
                until = until.max(self.removed_names.recall_lease(node, stored));
            }
        }
        std::thread::sleep(until.saturating_duration_since(Instant::now()));
    }

    /// Opens a file, unless it may have been reached by a name that another node has removed.
    pub(super) fn open(&self, header: &Header, ctx: &RequestContext, flags: OpenFlags) -> Result<Opened> {
        let file = self.view.node(header.node);
        let opened =
            self.fs.open(ctx, file, OpenFlags { just_resolved: self.removed_names.is_retrying(header.pid), ..flags });
        // Checked afterwards, because the open waits for other nodes' earlier changes.
        if self.is_replicated(header.node) && self.removed_names.must_retry_open(header, |node| !self.is_regular(node))
        {
            if let Ok(opened) = opened {
                self.fs.release(ctx, file, opened.handle)?;
            }
            return Err(Error::Stale);
        }
        if opened.is_ok() && (self.is_replicated(header.node) || self.view_cache.caches_names()) {
            self.invalidator.opened(header.node);
        }
        opened
    }

    /// Rejects a request whose path may lead elsewhere by now. This applies only to system calls that take a path,
    /// which Linux then retries.
    fn check_path(&self, header: &Header, operation: &Operation<'_>) -> Result<()> {
        let file = self.view.node(header.node);
        let last = match operation {
            Operation::Create { .. } | Operation::Mkdir { .. } | Operation::Symlink { .. } => None,
            Operation::Unlink { .. } | Operation::Rmdir { .. } | Operation::Rename { .. } => None,
            Operation::Opendir { .. } => None,
            Operation::Link { node, .. } => Some(*node),
            // truncate(2). A length of zero may come from an open, which cannot be retried at this point.
            Operation::Setattr(set) if set.handle.is_none() && set.size.is_some_and(|size| size > 0) => {
                Some(header.node)
            }
            // The file is not open, so this is not fchmod(2) or the like.
            Operation::Setattr(_) if !self.open_files.is_open(file) && self.is_regular(header.node) => {
                Some(header.node)
            }
            _ => return Ok(()),
        };
        // A call that creates a name has just looked it up, and waited then.
        if !matches!(operation, Operation::Create { .. } | Operation::Mkdir { .. } | Operation::Symlink { .. }) {
            self.fs.cache().catch_up(file, Barrier::Renames)?;
        }
        let must_retry = self.removed_names.must_retry_path(header.pid, last, |node| !self.is_regular(node));
        if must_retry { Err(Error::Stale) } else { Ok(()) }
    }

    /// Whether a thread that did not find a name may have been led to the wrong directory. Linux does not retry
    /// mkdir(2), mknod(2) or link(2) after the lookup of the new name, so this must rarely be wrong.
    pub(super) fn is_in_stale_tree(&self, header: &Header) -> bool {
        let ancestors = std::iter::successors(Some(header.node), |dir| self.parent(*dir));
        header.pid != 0
            && self.is_replicated(header.node)
            && self
                .removed_names
                .is_in_stale_tree(header.pid, ancestors.take(MAX_ANCESTORS), |node| !self.is_regular(node))
    }

    fn parent(&self, node: u64) -> Option<u64> {
        let dir = self.view.node(node);
        let parent = FileId::new(dir.zone(), self.fs.cache().peek(dir)?.parent);
        (parent != dir).then(|| self.view.fuse_id(parent))
    }

    fn is_regular(&self, node: u64) -> bool {
        self.fs.cache().peek(self.view.node(node)).is_some_and(|inode| inode.kind == FileKind::Regular)
    }
}

/// Whether the reply can hand Linux an inode, or open one.
fn returns_inode(operation: &Operation<'_>) -> bool {
    matches!(
        operation,
        Operation::Lookup { .. }
            | Operation::Mknod { .. }
            | Operation::Mkdir { .. }
            | Operation::Symlink { .. }
            | Operation::Link { .. }
            | Operation::Create { .. }
            | Operation::Tmpfile { .. }
            | Operation::Open { .. }
    )
}
