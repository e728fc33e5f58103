//! [`Writes`]: the writes and attribute changes that have been reported as done, but that the server has not answered.
//!
//! They are ordered requests, so the answer to a file's last one means that all are done.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use nexus_kernel::fs::Attr;
use nexus_kernel::vfs::{Position, SetAttr, SetTime};
use nexus_kernel::{Clock, FileId, SystemClock};

use super::state::{Audience, Pending, State};
use crate::wire::{self, MAX_DATA_BYTES, Operation, pb};

/// How long a write waits for the next, with which it can share a request.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(2);
/// Writers wait while this much is in flight. Other calls queue behind it.
pub(super) const MAX_IN_FLIGHT_BYTES: usize = 8 << 20;
/// What a request counts for besides its data.
const REQUEST_BYTES: usize = 4096;

/// Writes that continue one another.
struct Batch {
    request: pb::Request,
    at: Position,
    data: Vec<u8>,
    since: Instant,
}

#[derive(Default)]
struct Dirty {
    batch: Option<Batch>,
    last: Option<Pending>,
    /// The attributes that the file will have, if they can be told.
    expected: Option<Attr>,
}

#[derive(Default)]
pub(crate) struct Writes {
    files: HashMap<FileId, Dirty>,
    in_flight_bytes: usize,
}

pub(super) fn cost(request: &pb::Request) -> usize {
    REQUEST_BYTES + if let Some(Operation::Write(write)) = &request.operation { write.data.len() } else { 0 }
}

impl Writes {
    pub(super) fn dirty_files(&self) -> Vec<FileId> {
        self.files.keys().copied().collect()
    }

    pub(super) fn is_dirty(&self, file: FileId) -> bool {
        self.files.contains_key(&file)
    }

    pub(super) fn is_congested(&self) -> bool {
        self.in_flight_bytes >= MAX_IN_FLIGHT_BYTES
    }

    pub(super) fn completed(&mut self, request: &pb::Request, sequence: u64) {
        self.in_flight_bytes -= cost(request);
        let Some(dirty) = self.files.get_mut(&FileId(request.file)) else { return };
        dirty.last.take_if(|last| last.sequence == sequence);
        if dirty.last.is_none() && dirty.batch.is_none() {
            self.files.remove(&FileId(request.file));
        }
    }
}

impl State {
    /// The attributes that a file will have, if changing it can be reported as done before the server has answered. The
    /// server decides by rules of its own for a file with privileges, protection or extended attributes.
    pub(super) fn expected_attr(&self, file: FileId) -> Option<Attr> {
        if self.is_delegated(file) || self.delegation.failure.is_some() {
            return None;
        }
        let attr = self.writes.files.get(&file).map_or_else(|| self.cache.attr(file), |dirty| dirty.expected)?;
        let is_plain = attr.inode.mode & 0o6000 == 0 && !attr.inode.has_privileges();
        (is_plain && attr.inode.protection() == Default::default() && self.cache.has_lease()).then_some(attr)
    }

    /// Adds to the file's batch. `request` has all but the operation. Returns whether a new batch waits to be sent.
    pub(super) fn write(&mut self, request: pb::Request, at: Position, data: &[u8]) -> bool {
        let file = FileId(request.file);
        let continues = |batch: &Batch| {
            let next = if let Position::At(start) = batch.at {
                Position::At(start + batch.data.len() as u64)
            } else {
                batch.at
            };
            batch.request == request && next == at && batch.data.len() + data.len() <= MAX_DATA_BYTES
        };
        if self.writes.files.get(&file).and_then(|dirty| dirty.batch.as_ref()).is_some_and(|batch| !continues(batch)) {
            self.send_batch(file);
        }
        let mut expected = self.expected_attr(file);
        if let Some(Attr { inode, .. }) = &mut expected {
            let start = if let Position::At(start) = at { start } else { inode.size };
            (inode.size, inode.mtime) = (inode.size.max(start.saturating_add(data.len() as u64)), SystemClock.now());
        }
        self.handles.changed(file);
        let dirty = self.writes.files.entry(file).or_default();
        let is_new = dirty.batch.is_none();
        let batch = dirty.batch.get_or_insert_with(|| Batch { request, at, data: Vec::new(), since: Instant::now() });
        batch.data.extend_from_slice(data);
        dirty.expected = expected;
        let is_full = batch.data.len() >= MAX_DATA_BYTES / 2;
        if is_full {
            self.send_batch(file);
        }
        is_new && !is_full
    }

    /// Sends a change of attributes behind the file's writes, and returns the attributes to expect.
    pub(super) fn set_attr(&mut self, request: pb::Request, change: &SetAttr, mut attr: Attr) -> Attr {
        let (inode, now) = (&mut attr.inode, SystemClock.now());
        let time = |time: Option<SetTime>| time.map(|time| if let SetTime::At(time) = time { time } else { now });
        (inode.mode, inode.ctime) = (change.mode.map_or(inode.mode, |mode| mode & 0o7777), now);
        (inode.uid, inode.gid) = (change.uid.unwrap_or(inode.uid), change.gid.unwrap_or(inode.gid));
        (inode.atime, inode.mtime) =
            (time(change.atime).unwrap_or(inode.atime), time(change.mtime).unwrap_or(inode.mtime));
        self.send_batch(attr.node);
        self.send_behind(request, Operation::Setattr(wire::set_attr_to_wire(change))).expected = Some(attr);
        attr
    }

    fn send_behind(&mut self, request: pb::Request, operation: Operation) -> &mut Dirty {
        let (file, request) =
            (FileId(request.file), pb::Request { ordered: true, operation: Some(operation), ..request });
        self.writes.in_flight_bytes += cost(&request);
        let pending = self.submit(request, Audience::File);
        // A call through a lost handle fails at once.
        let is_in_flight = pending.completion.wait_for(Duration::ZERO).is_none();
        let dirty = self.writes.files.entry(file).or_default();
        if is_in_flight {
            dirty.last = Some(pending);
        }
        dirty
    }

    /// Sends the file's batch. Returns the call after which the server has all changes of the file.
    pub(super) fn send_batch(&mut self, file: FileId) -> Option<Pending> {
        if let Some(Batch { request, at, data, .. }) = self.writes.files.get_mut(&file)?.batch.take() {
            let offset = if let Position::At(offset) = at { Some(offset) } else { None };
            self.send_behind(request, Operation::Write(pb::Write { offset, data: data.into() }));
        }
        let last = self.writes.files.get(&file)?.last.clone();
        if last.is_none() {
            self.writes.files.remove(&file);
        }
        last
    }

    /// Sends the batches that have waited long enough. Returns when the next one has.
    pub(super) fn send_due_batches(&mut self) -> Option<Instant> {
        let batches = self
            .writes
            .files
            .iter()
            .filter_map(|(file, dirty)| Some((*file, dirty.batch.as_ref()?.since + BATCH_DELAY)));
        let (due, later): (Vec<_>, Vec<_>) = batches.partition(|(_, at)| *at <= Instant::now());
        due.into_iter().for_each(|(file, _)| drop(self.send_batch(file)));
        later.into_iter().map(|(_, at)| at).min()
    }
}
