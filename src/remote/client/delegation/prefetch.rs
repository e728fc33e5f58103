//! Prefetches small files in batches, for programs that read many, such as `grep -r` and `git status`.
//!
//! Each small file that a program reads from the server, or from an earlier batch, earns *credit* for a few more. A read
//! that has to wait for the server anyway spends the credit on the nearest files: those in its directory, below that, and
//! then below each directory above. This needs no guess of the program's order, and bounds what is fetched in vain.
//!
//! For example, `grep -r` reads three files one by one. The fourth comes in a batch of 64. If grep reads 16 of those
//! before it misses again, the next batch has 256.

use std::collections::{HashSet, VecDeque};

use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::Handle;
use nexus_kernel::{FileId, RequestContext, Result};

use super::Delegation;
use super::tree::PrefetchStage;
use crate::client::RemoteFs;
use crate::client::state::Pending;
use crate::wire::{self, MAX_DATA_BYTES, MAX_PREFETCHED_FILE_BYTES, MAX_PREFETCHED_FILES, Operation, pb};

/// How many files may be prefetched for each one that is read.
const CREDIT_PER_READ: usize = 16;
const MAX_CREDIT: usize = 2 * MAX_PREFETCHED_FILES;
/// The first batch needs this much, so that a look at a few files fetches no others.
const FIRST_CREDIT: usize = 4 * CREDIT_PER_READ;
/// The search for a batch enters no further directory after this many entries.
const MAX_SEARCHED: usize = 8192;

#[derive(Default)]
pub(crate) struct Prefetching {
    credit: usize,
    has_started: bool,
    /// Only one batch is in flight at a time.
    pending: Option<Pending>,
}

impl Prefetching {
    fn earn(&mut self) {
        self.credit = (self.credit + CREDIT_PER_READ).min(MAX_CREDIT);
        self.has_started |= self.credit >= FIRST_CREDIT;
    }
}

impl Delegation {
    /// Counts the first read of a prefetched file.
    pub(super) fn note_read(&mut self, file: FileId) {
        if self.tree.advance(file, PrefetchStage::Unread, PrefetchStage::Done) {
            self.prefetching.earn();
        }
    }

    /// The size of a file, if it is worth prefetching.
    fn wanted_bytes(&self, file: FileId) -> Option<u64> {
        let node = self.tree.nodes.get(&file)?;
        let inode = &node.attr.inode;
        let is_small = inode.kind == FileKind::Regular && (1..=MAX_PREFETCHED_FILE_BYTES).contains(&inode.size);
        let is_missing = matches!(node.prefetch, PrefetchStage::Untried | PrefetchStage::InFlight)
            && self.contents.get(file).is_none();
        (node.may_read && is_small && is_missing).then_some(inode.size)
    }

    /// Returns the nearest files that the credit allows, and that fit into one reply with `first`.
    fn neighbours(&self, first: FileId) -> Vec<FileId> {
        let mut found = Vec::new();
        let Some(mut top) = self.tree.nodes.get(&first).and_then(|node| node.parent) else { return found };
        let limit = self.prefetching.credit.min(MAX_PREFETCHED_FILES);
        let mut total_bytes = self.wanted_bytes(first).unwrap_or(0);
        let mut seen = HashSet::from([first, top]);
        let mut queue = VecDeque::from([top]);
        let mut searched = 0;
        while searched < MAX_SEARCHED
            && let Some(dir) = queue.pop_front()
        {
            for (name, entry) in self.tree.listings.get(&dir).into_iter().flat_map(|listing| &listing.entries) {
                searched += 1;
                // Most programs pass these by: `.git` is large, and `.env` should not travel without need.
                if name.starts_with(b".") {
                    continue;
                }
                if entry.kind == FileKind::Directory && seen.insert(entry.file) {
                    queue.push_back(entry.file);
                } else if let Some(size_bytes) = self.wanted_bytes(entry.file)
                    && seen.insert(entry.file)
                {
                    total_bytes += size_bytes;
                    if found.len() + 1 >= limit || total_bytes > MAX_DATA_BYTES as u64 {
                        return found;
                    }
                    found.push(entry.file);
                }
            }
            if queue.is_empty()
                && let Some(listing) = self.tree.listings.get(&top)
                && seen.insert(listing.parent)
            {
                top = listing.parent;
                queue.push_back(top);
            }
        }
        found
    }

    /// Keeps the files of a batch that have not changed since it was asked for.
    pub(super) fn accept_prefetched(&mut self, request: &pb::Prefetch, received: &[pb::WholeFile]) {
        self.prefetching.pending = None;
        for whole in received {
            let Ok(attr) = wire::attr_from_wire(whole.attr.as_ref()) else { continue };
            let Some(node) = self.tree.nodes.get(&attr.node) else { continue };
            // A predicted change shows in the attributes, and any other has ended the stage.
            if wire::is_same_version(&node.attr.inode, &attr.inode)
                && whole.data.len() as u64 == attr.size()
                && self.tree.advance(attr.node, PrefetchStage::InFlight, PrefetchStage::Unread)
            {
                self.contents.write(attr.node, 0, 0, &whole.data);
            }
        }
        // The first file has earned its credit when it was missed.
        if let Some(first) = request.files.first() {
            self.tree.advance(FileId(*first), PrefetchStage::Unread, PrefetchStage::Done);
        }
        // The server has refused those before the last that it has sent. It may have had no time for the others.
        let last = received.last().and_then(|whole| whole.attr).map(|attr| attr.file);
        let mut stage = PrefetchStage::Done;
        for file in &request.files {
            self.tree.advance(FileId(*file), PrefetchStage::InFlight, stage);
            if Some(*file) == last {
                stage = PrefetchStage::Untried;
            }
        }
    }
}

impl RemoteFs {
    /// Waits for a batch, which may bring a file that is being read. Returns `false` if the file must be read by itself.
    pub(in crate::client) fn await_prefetch(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<bool> {
        let Some(pending) = self.start_prefetch(file, handle) else { return Ok(false) };
        // The read itself meets the error again.
        Ok(self.link.watch(ctx, &pending)?.is_ok())
    }

    fn start_prefetch(&self, file: FileId, handle: Handle) -> Option<Pending> {
        let mut state = self.link.state();
        if !state.is_delegated(file) || !state.handles.can_read(handle.0) {
            return None;
        }
        let delegation = &mut state.delegation;
        if delegation.terms.is_none() || delegation.wanted_bytes(file).is_none() {
            return None;
        }
        if delegation.prefetching.pending.is_some() {
            return delegation.prefetching.pending.clone();
        }
        delegation.prefetching.earn();
        let neighbours = if delegation.prefetching.has_started { delegation.neighbours(file) } else { Vec::new() };
        let epoch = delegation.epoch;

        // Other calls must not wait for the disk.
        drop(state);
        let (cached, mut batch): (Vec<_>, Vec<_>) =
            neighbours.into_iter().partition(|other| self.has_cached_start(*other));
        let mut state = self.link.state();
        let delegation = &mut state.delegation;
        // While the lock was released, the tree may have been dropped, or another call may have started a batch.
        if delegation.epoch != epoch || delegation.prefetching.pending.is_some() {
            return delegation.prefetching.pending.clone();
        }
        for other in cached {
            delegation.tree.advance(other, PrefetchStage::Untried, PrefetchStage::Done);
        }
        if batch.is_empty() {
            delegation.tree.advance(file, PrefetchStage::Untried, PrefetchStage::Done);
            return None;
        }
        batch.insert(0, file);
        let mut files = Vec::new();
        for wanted in batch {
            if delegation.tree.advance(wanted, PrefetchStage::Untried, PrefetchStage::InFlight) {
                files.push(wanted.0);
            }
        }
        delegation.prefetching.credit = delegation.prefetching.credit.saturating_sub(files.len());
        let pending = state.submit_own(Operation::Prefetch(pb::Prefetch { files }));
        Some(state.delegation.prefetching.pending.insert(pending).clone())
    }
}
