//! [`RemovedNames`]: keeps programs from using a cached name that somebody else has removed.
//!
//! A request that may have come by such a name fails with ESTALE, and Linux then resolves its path again. It does so only
//! once, so this also follows which threads are retrying. The grant of a lock instead waits until the name has expired.
//!
//! Several methods take `leads_on`, which says whether a path can continue through a node.

use std::time::{Duration, Instant};

use nexus_fuse_transport::{Header, Operation};

use crate::adapter::coherence::{NameLeases, StaleNames, StalePaths};

#[derive(Default)]
pub(crate) struct RemovedNames {
    leases: NameLeases,
    names: StaleNames,
    paths: StalePaths,
}

impl RemovedNames {
    /// Records that the nodes which `lost` lists have lost a name on another member.
    pub(crate) fn note<I: Iterator<Item = u64>>(&self, lost: impl Fn() -> I) {
        self.names.note(lost(), Instant::now());
        self.paths.note(lost(), Instant::now());
    }

    /// The nodes that have just lost a name, and when.
    pub(crate) fn recent(&self, now: Instant) -> Vec<(u64, Instant)> {
        self.names.recent(now)
    }

    /// Records that a request in a replicated zone fails with ESTALE.
    pub(crate) fn refuse(&self, thread: u32, operation: &Operation<'_>) {
        self.paths.refuse(thread, matches!(operation, Operation::Open { .. }), Instant::now());
        if matches!(operation, Operation::Open { .. } | Operation::Create { .. } | Operation::Lookup { .. }) {
            self.begin_retry(thread);
        }
    }

    /// Records that Linux is going to resolve a thread's path again.
    pub(crate) fn begin_retry(&self, thread: u32) {
        self.names.begin_retry(thread, Instant::now());
    }

    pub(crate) fn is_retrying(&self, thread: u32) -> bool {
        self.names.is_retrying(thread)
    }

    pub(crate) fn end_retry(&self, thread: u32) {
        self.names.end_retry(thread);
    }

    /// Whether a LOOKUP belongs to a retry, and must see all changes of other members.
    pub(crate) fn must_catch_up(&self, header: &Header) -> bool {
        self.names.has_missed(header.pid, header.node)
    }

    /// Records the result of a LOOKUP: whether a path can continue through the file, or `None` if there is no file.
    pub(crate) fn looked_up(&self, header: &Header, leads_on: Option<bool>) {
        self.names.looked_up(header.pid, header.node, leads_on);
    }

    /// Records that Linux has learned the current name of a directory.
    pub(crate) fn confirm_directory(&self, node: u64) {
        self.paths.confirm(node);
    }

    /// Whether an OPEN may have reached its file by a removed name.
    pub(crate) fn must_retry_open(&self, header: &Header, leads_on: impl Fn(u64) -> bool) -> bool {
        // Both checks update the record of the thread, so neither may be skipped.
        let has_stale_path = self.must_retry(header.pid, true, None, leads_on) && !self.names.is_retrying(header.pid);
        self.names.must_retry_open(header.node, header.pid, Instant::now()) || has_stale_path
    }

    /// Whether a call other than an open must resolve its path again. `last` is the file that the path ends in, if any.
    pub(crate) fn must_retry_path(&self, thread: u32, last: Option<u64>, leads_on: impl Fn(u64) -> bool) -> bool {
        self.names.end_retry(thread);
        self.must_retry(thread, false, last, leads_on)
    }

    fn must_retry(&self, thread: u32, opens: bool, last: Option<u64>, leads_on: impl Fn(u64) -> bool) -> bool {
        if thread == 0 || self.paths.is_second_try(thread, opens) {
            return false;
        }
        let now = Instant::now();
        last.is_some_and(|last| self.names.has(last, now)) || self.paths.is_any(now, leads_on)
    }

    /// Whether a thread that has not been refused yet may have reached one of `ancestors` by a removed name.
    pub(crate) fn is_in_stale_tree(
        &self,
        thread: u32,
        mut ancestors: impl Iterator<Item = u64>,
        leads_on: impl Fn(u64) -> bool,
    ) -> bool {
        let now = Instant::now();
        self.paths.is_any(now, leads_on)
            && !self.paths.was_refused(thread)
            && ancestors.any(|dir| self.paths.has(dir, now))
    }

    /// Records that `name` in `dir` leads to `node`. Returns for how much of `ttl` Linux may cache that.
    pub(crate) fn grant_lease(&self, dir: u64, name: &[u8], node: u64, ttl: Duration) -> Duration {
        self.leases.grant(dir, name, node, ttl)
    }

    /// Records an open, from which Linux may count the lifetime of the file's name.
    pub(crate) fn opened(&self, node: u64) {
        self.leases.opened(node);
    }

    /// Returns when Linux stops using the name that `node` lost at `lost`, and has that name not cached again.
    pub(crate) fn recall_lease(&self, node: u64, lost: Instant) -> Instant {
        self.leases.recall(node, lost)
    }
}
