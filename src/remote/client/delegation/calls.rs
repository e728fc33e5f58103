//! The calls that a delegation answers locally. Each returns `None` if the server has to answer instead.
//!
//! A call tries to answer from the tree. If an obstacle stops it, `locally` removes that obstacle and tries again from
//! the start, since the state may have changed while it waited.
//!
//! For example, a first `mkdir a/b` finds that the tree has no listing of `a`, and waits for `describe`. Its second try
//! finds no reservation, and waits for `reserve`. The third predicts the change and returns.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::fs::{Attr, DirEntry};
use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::{DirSink, Handle, OpenFlags, Opened, Position, SetAttr};
use nexus_kernel::{Error, FileId, Name, RequestContext, Result};

use super::predict::{Local, Obstacle, require};
use crate::client::state::{Audience, State};
use crate::client::{RemoteFs, request};
use crate::wire::{self, Operation, pb};

/// How often a call asks the server for something that it lacks, before it leaves the whole call to the server.
const MAX_STEPS: usize = 16;
/// How long a change waits for a gap between changes that are not predicted.
const MAX_BUSY: Duration = Duration::from_millis(200);
/// The cookies of `.` and `..` come first.
const FIRST_COOKIE: u64 = 3;

/// The entries of a directory that only the client has open, as they were when it was first read, by their cookies.
pub(crate) type ListedDirectory = Vec<DirEntry>;

/// A name's cookie depends on nothing else, so that a listing can go on whatever has changed.
fn listed(name: Bytes, node: FileId, kind: FileKind) -> DirEntry {
    let cookie = match &*name {
        b"." => 1,
        b".." => 2,
        name => (xxhash_rust::xxh3::xxh3_64(name) >> 1).max(FIRST_COOKIE),
    };
    DirEntry { cookie, node, kind, name, attr: None }
}

/// Changes with a file's content.
fn version(attr: &Attr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (attr.inode.ctime, attr.inode.mtime, attr.inode.size).hash(&mut hasher);
    hasher.finish()
}

impl RemoteFs {
    /// Calls `answer` until it has all that it needs.
    fn locally<T>(&self, ctx: &RequestContext, mut answer: impl FnMut(&mut State) -> Local<T>) -> Result<Option<T>> {
        if !self.wants_delegation {
            return Ok(None);
        }
        let start = Instant::now();
        let mut steps = 0..MAX_STEPS;
        let mut state = self.link.state();
        loop {
            let had_batch = state.delegation.batch.is_some();
            let answered = answer(&mut state);
            let describe = |state: &mut State, file, with_entries| {
                let describe = state.delegation.tree.describe(file, with_entries);
                state.submit_own(Operation::Describe(describe))
            };
            let needed = match answered {
                Ok(answer) => {
                    if !had_batch && state.delegation.batch.is_some() {
                        self.link.schedule_batch();
                    }
                    return Ok(Some(answer));
                }
                Err(Obstacle::Busy) if state.delegation.unpredicted > 0 && start.elapsed() > MAX_BUSY => {
                    return Ok(None);
                }
                Err(Obstacle::Busy) => {
                    self.link.await_progress(ctx, &mut state, start)?;
                    continue;
                }
                // Each of the remaining obstacles costs a request, and uses up one step.
                Err(_) if steps.next().is_none() => return Ok(None),
                Err(Obstacle::Unknown(file)) => describe(&mut state, file, false),
                Err(Obstacle::Unlisted(dir)) => describe(&mut state, dir, true),
                Err(Obstacle::Unreserved) => state.ask_for_reservation(),
                Err(Obstacle::Unpredictable) => {
                    let Some(asking) = state.ask_for_delegation() else { return Ok(None) };
                    asking
                }
            };
            drop(state);
            // The call itself meets the error again.
            if self.link.watch(ctx, &needed)?.is_err() {
                return Ok(None);
            }
            state = self.link.state();
        }
    }

    /// Asks for the delegation now, if one is wanted.
    pub(in crate::client) fn request_delegation(&self) -> Result<()> {
        self.locally(&RequestContext::ROOT, |state| require(state.is_delegated(FileId::ROOT))).map(drop)
    }

    pub(in crate::client) fn lookup_locally(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &Bytes,
    ) -> Result<Option<Attr>> {
        let found = self.locally(ctx, |state| {
            let file = match &**name {
                b"." => Some(dir),
                b".." => Some(state.listing(dir)?.parent),
                name => {
                    require(Name::new(name).is_ok() && state.node(dir)?.attr.inode.is_dir())?;
                    if state.delegation.tree.take_single_lookup(dir) {
                        return Err(Obstacle::Unpredictable);
                    }
                    state.delegation.tree.note_use(dir, 1);
                    state.listing(dir)?.entries.get(name).map(|entry| entry.file)
                }
            };
            // The log is to show attempts to reach a hidden file.
            if file.is_none() && state.node(dir)?.attr.inode.size > state.listing(dir)?.entries.len() as u64 {
                let operation = Some(Operation::Lookup(name.clone()));
                let prediction = Some(pb::Prediction::default());
                if state.delegation.is_congested() {
                    return Err(Obstacle::Busy);
                }
                let lookup = pb::Request { operation, prediction, ..request(state, ctx, dir, Handle::NONE) };
                state.submit(lookup, Audience::Nobody);
            }
            file.map(|file| state.node(file).map(|node| node.attr)).transpose()
        })?;
        found.map(|found| found.ok_or(Error::NotFound)).transpose()
    }

    pub(in crate::client) fn getattr_locally(&self, ctx: &RequestContext, file: FileId) -> Result<Option<Attr>> {
        self.locally(ctx, |state| state.node(file).map(|node| node.attr))
    }

    pub(in crate::client) fn readlink_locally(&self, ctx: &RequestContext, file: FileId) -> Result<Option<Bytes>> {
        self.locally(ctx, |state| {
            let node = state.node(file)?;
            require(node.may_read && !node.target.is_empty()).map(|()| node.target.clone())
        })
    }

    /// The server gets the open too, and logs it.
    pub(in crate::client) fn open_locally(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        flags: OpenFlags,
    ) -> Result<Option<Opened>> {
        self.locally(ctx, |state| {
            let node = if flags.write { state.writable(file)? } else { state.node(file)? };
            let attr = node.attr;
            require(node.may_read && attr.inode.kind == FileKind::Regular && attr.inode.nlink > 0)?;
            require(!flags.truncate && state.has_room_for_handle())?;
            if state.delegation.is_congested() {
                return Err(Obstacle::Busy);
            }
            let flags = wire::flags_to_wire(flags);
            state.handles.insert_predicted(handle.0, file, flags.unwrap_or_default());
            let open = pb::Request {
                operation: Some(Operation::Open(pb::Open { flags, cached_version: None })),
                prediction: Some(pb::Prediction::default()),
                skips_content: true,
                ..request(state, ctx, file, handle)
            };
            state.submit(open, Audience::Nobody);
            Ok(Opened { handle, version: Some(version(&attr)) })
        })
    }

    /// Creates a file. With `flags`, it also opens it as `handle`.
    pub(in crate::client) fn create_locally(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        mknod: &pb::Mknod,
        handle: Handle,
        flags: Option<OpenFlags>,
    ) -> Result<Option<(Attr, Opened)>> {
        let flags = flags.and_then(wire::flags_to_wire);
        let created =
            self.locally(ctx, |state| state.predict_create(request(state, ctx, dir, handle), mknod, flags))?;
        Ok(created.map(|attr| (attr, Opened { handle, version: Some(version(&attr)) })))
    }

    pub(in crate::client) fn link_locally(
        &self,
        ctx: &RequestContext,
        file: FileId,
        to: &pb::Entry,
    ) -> Result<Option<Attr>> {
        self.locally(ctx, |state| state.predict_link(request(state, ctx, file, Handle::NONE), FileId(to.dir), &to.name))
    }

    pub(in crate::client) fn remove_locally(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &Bytes,
        is_dir: bool,
    ) -> Result<Option<()>> {
        self.locally(ctx, |state| state.predict_removal(request(state, ctx, dir, Handle::NONE), name, is_dir))
    }

    pub(in crate::client) fn rename_locally(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        rename: &pb::Rename,
    ) -> Result<Option<()>> {
        self.locally(ctx, |state| state.predict_rename(request(state, ctx, dir, Handle::NONE), rename))
    }

    pub(in crate::client) fn setattr_locally(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        change: &SetAttr,
    ) -> Result<Option<Attr>> {
        self.locally(ctx, |state| state.predict_setattr(request(state, ctx, file, handle), change))
    }

    pub(in crate::client) fn write_locally(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        at: Position,
        data: &[u8],
    ) -> Result<Option<()>> {
        self.locally(ctx, |state| state.predict_write(request(state, ctx, file, handle), at, data))
    }

    pub(in crate::client) fn copy_locally(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        from: FileId,
        copy: pb::Copy,
    ) -> Result<Option<u64>> {
        self.locally(ctx, |state| state.predict_copy(request(state, ctx, file, handle), from, copy))
    }

    /// Whether a directory can be opened without the server.
    pub(in crate::client) fn lists_locally(&self, ctx: &RequestContext, dir: FileId) -> Result<bool> {
        Ok(self.locally(ctx, |state| state.listing(dir).map(drop))?.is_some())
    }

    /// Reads a whole directory, from the tree if that still can.
    pub(in crate::client) fn list_whole(&self, ctx: &RequestContext, dir: FileId) -> Result<ListedDirectory> {
        let cached = self.locally(ctx, |state| {
            state.delegation.tree.note_use(dir, usize::MAX);
            let listing = state.listing(dir)?;
            let own = [(".", dir), ("..", listing.parent)];
            let own = own.map(|(name, node)| listed(name.into(), node, FileKind::Directory));
            let entries = listing.entries.iter().map(|(name, entry)| listed(name.clone(), entry.file, entry.kind));
            Ok(own.into_iter().chain(entries).collect())
        })?;
        let of_server = || -> Result<ListedDirectory> {
            let entries = self.list_on_server(ctx, dir)?.into_iter();
            Ok(entries.map(|entry| listed(entry.name, entry.node, entry.kind)).collect())
        };
        let mut entries = cached.map_or_else(of_server, Ok)?;
        entries.sort_unstable_by_key(|entry: &DirEntry| entry.cookie);
        Ok(entries)
    }

    /// Passes the entries after `cookie` that still exist to `sink`.
    pub(in crate::client) fn pass_entries(
        &self,
        dir: FileId,
        entries: &[DirEntry],
        cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) {
        for entry in entries.iter().skip(entries.partition_point(|entry| entry.cookie <= cookie)) {
            let mut entry = entry.clone();
            {
                let state = self.link.state();
                // A listing has no entries for `.` and `..`.
                if let Ok(listing) = state.listing(dir)
                    && entry.cookie >= FIRST_COOKIE
                {
                    let Some(now) = listing.entries.get(&entry.name) else { continue };
                    entry.node = now.file;
                    entry.kind = now.kind;
                    entry.attr = state.delegated_attr(now.file).filter(|_| with_attr);
                }
            }
            if sink(entry).is_break() {
                break;
            }
        }
    }
}
