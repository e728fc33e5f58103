//! What [`Served`] does where other nodes have the files, too: names that the kernel has may be out of date, and callers
//! may be killed long before they are answered.

use std::sync::atomic::Ordering;
use std::time::Instant;

use nexus_fuse_transport::{Answer, Forget, Handler, Header, Operation};
use nexus_kernel::fs::Client;
use nexus_kernel::model::FileKind;
use nexus_kernel::{Error, NodeId, Result, ZoneIndex};

use super::super::killed::Effect;
use super::Served;

/// Directories above one that are looked at; they may be moved meanwhile.
const MOST_ABOVE: usize = 64;

impl Served {
    /// Answers in a zone, where the caller may be killed long before.
    pub(super) fn answer_shared(&self, header: &Header, operation: Operation<'_>) -> Result<Answer> {
        let effect = Effect::of(header.node, &operation, || {
            self.callers.may_lock(header.node) || self.adapter.has_locks(header.node)
        });
        let call = self.callers.begin(header, effect).ok_or(Error::Interrupted)?;
        let _giving = gives_nodes(&operation).then(|| self.calls.begin());
        let answer = self.check_path(header, &operation).and_then(|()| self.answer(header, operation));
        if matches!(answer, Err(Error::Stale)) {
            self.lost_paths.refuse(header.pid, matches!(operation, Operation::Open { .. }), Instant::now());
            if matches!(operation, Operation::Open { .. } | Operation::Create { .. } | Operation::Lookup { .. }) {
                self.lost_names.sent_back(header.pid, Instant::now());
            }
        }
        let answer = answer?;
        if call.is_heard() {
            return Ok(answer);
        }
        // The kernel knows nothing of what was done, and will give nothing back.
        if effect == Effect::Changes {
            self.notices.replaced();
        }
        if let Answer::Entry(entry) | Answer::Created(entry, _) = &answer {
            self.forget(&[Forget { node: entry.node, lookups: 1 }]);
        }
        match answer {
            Answer::Created(entry, opened) => self.release(entry.node, opened.handle)?,
            Answer::Opened(opened) if matches!(operation, Operation::Open { .. }) => {
                self.release(header.node, opened.handle)?
            }
            _ => {}
        }
        Err(Error::Interrupted)
    }

    pub(super) fn open(&self, header: &Header, flags: u32, kill_privileges: bool) -> Result<u64> {
        let opened =
            self.adapter.open(header, header.node, flags, kill_privileges, self.lost_names.is_back(header.pid));
        // Afterwards: opening it waits for what others have done before.
        if self.is_shared() && self.is_lost(header) {
            if let Ok(handle) = opened {
                self.adapter.release(header.node, handle)?;
            }
            return Err(Error::Stale);
        }
        opened
    }

    pub(super) fn keeps_pages(&self, node: u64, handle: u64) -> bool {
        let is_only_mount = self.is_shared() && !self.is_accompanied.load(Ordering::SeqCst);
        is_only_mount && self.adapter.getattr(node).is_ok_and(|attr| self.files.keeps_pages(handle, &attr))
    }

    /// Whether a file that is opened may have been found by a name that was lost elsewhere.
    fn is_lost(&self, header: &Header) -> bool {
        let is_astray = self.is_astray(header, true, None) && !self.lost_names.is_back(header.pid);
        self.lost_names.is_doubtful(header.node, header.pid, Instant::now()) || is_astray
    }

    /// Refuses a request that may have come by a name that stands for something else by now. Only those of system calls
    /// that take a path, which Linux then tries again.
    fn check_path(&self, header: &Header, operation: &Operation<'_>) -> Result<()> {
        let file = match operation {
            Operation::Create { .. } | Operation::Mkdir { .. } | Operation::Symlink { .. } => None,
            Operation::Unlink { .. } | Operation::Rmdir { .. } | Operation::Rename { .. } => None,
            Operation::Opendir { .. } => None,
            Operation::Link { node, .. } => Some(*node),
            // As truncate(2) has it. A length of zero may be an open's, which can't look again any more.
            Operation::Setattr(set) if set.handle.is_none() && set.size.is_some_and(|size| size > 0) => {
                Some(header.node)
            }
            // It is none of fchmod(2) and its like then.
            Operation::Setattr(_) if !self.files.has(header.node) && self.is_regular(header.node) => Some(header.node),
            _ => return Ok(()),
        };
        // What makes a name has looked for it just now, and so waited already.
        if !matches!(operation, Operation::Create { .. } | Operation::Mkdir { .. } | Operation::Symlink { .. }) {
            self.adapter.await_renames(header.node)?;
        }
        self.lost_names.asks_otherwise(header.pid);
        if self.is_astray(header, false, file) { Err(Error::Stale) } else { Ok(()) }
    }

    /// Whether a thread is to walk its path again, which may end in a `file`.
    fn is_astray(&self, header: &Header, opens: bool, file: Option<u64>) -> bool {
        if header.pid == 0 || self.lost_paths.is_second_try(header.pid, opens) {
            return false;
        }
        let now = Instant::now();
        file.is_some_and(|file| self.lost_names.has(file, now))
            || self.lost_paths.is_any(now, |node| !self.is_regular(node))
    }

    /// Whether a thread that finds no such name may have been led to another directory than it means.
    pub(super) fn is_in_lost_tree(&self, header: &Header) -> bool {
        let (lost, now) = (&self.lost_paths, Instant::now());
        let above = std::iter::successors(Some(header.node), |dir| self.adapter.parent(*dir));
        header.pid != 0
            && lost.is_any(now, |node| !self.is_regular(node))
            && !lost.was_refused(header.pid)
            && above.take(MOST_ABOVE).any(|dir| lost.has(dir, now))
    }

    fn is_regular(&self, node: u64) -> bool {
        self.adapter.kind(node) == Some(FileKind::Regular)
    }
}

impl Client for Served {
    fn zone(&self) -> ZoneIndex {
        self.adapter.view().root.zone()
    }

    fn has(&self, node: NodeId) -> bool {
        self.references.has(self.adapter.view().fuse_id(node))
    }

    fn settle(&self, until: Instant) -> bool {
        self.calls.settle(until)
    }

    fn changed(&self, nodes: &[NodeId]) {
        self.notices.changed(nodes.iter().map(|node| self.adapter.view().fuse_id(*node)), false);
    }

    fn renamed(&self, nodes: &[NodeId]) {
        let nodes = || nodes.iter().map(|node| self.adapter.view().fuse_id(*node));
        self.lost_names.note(nodes().filter(|node| self.references.has(*node)), Instant::now());
        self.lost_paths.note(nodes().filter(|node| self.references.has(*node)), Instant::now());
        self.notices.changed(nodes(), true);
    }

    fn unnamed(&self, dir: NodeId, name: &[u8]) {
        // Names that others change, too, are kept for a moment alone.
        if !self.is_shared() {
            self.notices.unnamed(self.adapter.view().fuse_id(dir), name);
        }
    }

    fn replaced(&self) {
        if self.is_shared() {
            self.notices.replaced();
        }
    }

    fn accompanied(&self) {
        self.is_accompanied.store(true, Ordering::SeqCst);
        self.notices.replaced();
    }
}

/// Whether the answer may tell the kernel of a node, or open one.
fn gives_nodes(operation: &Operation<'_>) -> bool {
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
