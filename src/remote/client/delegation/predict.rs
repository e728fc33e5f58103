//! Predicts changes: applies them to the tree exactly as the server will, and sends them without waiting.
//!
//! Each function covers only the plain case, in which the change cannot fail. Everything else is for the server to decide.
//!
//! All of them take the same steps: check the preconditions, call `stamp`, and then update the tree and send the
//! request. An obstacle makes the caller try again or ask the server, so the tree must not change before `stamp` has
//! succeeded.
//!
//! For example, `mkdir d` checks that the parent is writable and has no entry `d`. It takes an inode number and a time
//! from the reservation, and adds the directory with an empty listing. The request carries both values, so the server
//! creates the same inode that the program has already seen.

use std::collections::HashMap;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use nexus_kernel::command::NewKind;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::mode::{PERMISSIONS, S_ISGID, S_ISUID};
use nexus_kernel::model::{FileKind, Inode, InodeFlags, MAX_FILE_BYTES, MAX_LINKS, SNAPSHOTS_NAME};
use nexus_kernel::vfs::{Position, SetAttr, SetTime};
use nexus_kernel::{FileId, Ino, Name, Timestamp};

use super::tree::{Entry, Listing, Node};
use super::{Batch, Phase};
use crate::client::state::{Audience, State};
use crate::wire::{self, MAX_DATA_BYTES, Operation, pb};

/// How deep new directories may nest before the server is asked about their rights.
const MAX_PREDICTED_DEPTH: u32 = 32;
/// The longest target of a symbolic link.
const MAX_TARGET_BYTES: usize = 4095;
/// What a change takes from the reserved bytes besides its data.
const CHANGE_BYTES: u64 = 4096;

/// Why a call cannot be answered from the tree at once.
pub(crate) enum Obstacle {
    /// The tree lacks this file.
    Unknown(FileId),
    /// The tree lacks the entries of this directory.
    Unlisted(FileId),
    /// A reservation is needed.
    Unreserved,
    /// Requests that are in flight have to end first.
    Busy,
    /// Only the server can answer.
    Unpredictable,
}

pub(crate) type Local<T> = Result<T, Obstacle>;

pub(super) fn require(is_predictable: bool) -> Local<()> {
    if is_predictable { Ok(()) } else { Err(Obstacle::Unpredictable) }
}

/// What a change takes from the reservation.
#[derive(Clone, Copy, Default)]
struct Demand {
    bytes: u64,
    entries: u64,
    creates: bool,
}

/// What a change has got from it.
#[derive(Clone, Copy)]
struct Stamp {
    time: Timestamp,
    ino: u64,
}

impl Stamp {
    fn prediction(self) -> Option<pb::Prediction> {
        Some(pb::Prediction { time: wire::time_to_wire(self.time), ino: self.ino })
    }
}

/// Whether the server changes a file without consulting its privileges, protection or ACLs.
fn is_plain(inode: &Inode) -> bool {
    let has_acl = inode.flags.has(InodeFlags::ACL_ACCESS) || inode.flags.has(InodeFlags::ACL_DEFAULT);
    (inode.is_dir() || !inode.has_privileges()) && !has_acl && inode.protection() == Default::default()
}

fn after(time: Timestamp, elapsed: std::time::Duration) -> Timestamp {
    let since_1970 = std::time::Duration::new(time.sec.max(0).unsigned_abs(), time.nsec).saturating_add(elapsed);
    UNIX_EPOCH.checked_add(since_1970).map_or(time, |sum: SystemTime| sum.into())
}

impl State {
    pub(super) fn node(&self, file: FileId) -> Local<&Node> {
        require(self.is_delegated(file))?;
        self.delegation.tree.nodes.get(&file).ok_or(Obstacle::Unknown(file))
    }

    pub(super) fn listing(&self, dir: FileId) -> Local<&Listing> {
        require(self.is_delegated(dir))?;
        let tree = &self.delegation.tree;
        let obstacle = || if tree.knows(dir, true) { Obstacle::Unpredictable } else { Obstacle::Unlisted(dir) };
        tree.listings.get(&dir).ok_or_else(obstacle)
    }

    /// Returns a file that may be changed.
    pub(super) fn writable(&self, file: FileId) -> Local<&Node> {
        let node = self.node(file)?;
        require(node.may_write && is_plain(&node.attr.inode)).map(|()| node)
    }

    /// Returns what has a name that may be added or removed.
    fn changeable_entry(&self, dir: FileId, name: &[u8]) -> Local<Option<Entry>> {
        let entry = self.listing(dir)?.entries.get(name).copied();
        require(self.writable(dir)?.attr.inode.nlink > 0 && self.writable(dir)?.attr.inode.nlink < MAX_LINKS)?;
        require(Name::new(name).is_ok() && name != SNAPSHOTS_NAME && !self.delegation.is_ruled(name))?;
        if let Some(entry) = entry {
            self.writable(entry.file)?;
        }
        Ok(entry)
    }

    pub(super) fn has_room_for_handle(&self) -> bool {
        // Handles that are still being opened by other calls are not counted.
        self.delegation.terms.as_ref().is_some_and(|terms| self.handles.count() < terms.max_handles / 2)
    }

    /// Takes what a change needs from the reservation. It is the last step that can fail.
    fn stamp(&mut self, demand: Demand) -> Local<Stamp> {
        let delegation = &mut self.delegation;
        // The tree lacks the effect of a change that is not predicted until its reply has arrived.
        if delegation.unpredicted > 0 || delegation.is_congested() {
            return Err(Obstacle::Busy);
        }
        let reservation = match &mut delegation.phase {
            Phase::Draining => return Err(Obstacle::Busy),
            Phase::Changing(reservation) if delegation.asking.is_none() => reservation,
            Phase::Idle | Phase::Changing(_) => return Err(Obstacle::Unreserved),
        };
        let bytes = demand.bytes + CHANGE_BYTES;
        let lacks_number = demand.creates && reservation.inos.is_empty();
        if bytes > reservation.bytes || demand.entries > reservation.entries || lacks_number {
            // Near a limit, the server has to say which change exceeds it.
            return Err(if reservation.is_fresh { Obstacle::Unpredictable } else { Obstacle::Unreserved });
        }
        reservation.bytes -= bytes;
        reservation.entries -= demand.entries;
        reservation.is_fresh = false;
        reservation.last_used = Instant::now();
        let estimate = after(reservation.clock, reservation.last_used - reservation.received);
        // The estimate of the server's clock is a little slow, but each change must be later than all before it.
        delegation.latest = estimate.max(after(delegation.latest, std::time::Duration::from_nanos(1)));
        let ino = if demand.creates { reservation.inos.pop_front().unwrap_or(0) } else { 0 };
        // It has files as they were before this change.
        self.cache.clear();
        Ok(Stamp { time: self.delegation.latest, ino })
    }

    fn send_predicted(&mut self, request: pb::Request, stamp: Stamp, operation: Operation) {
        let request = pb::Request { prediction: stamp.prediction(), operation: Some(operation), ..request };
        self.submit(request, Audience::Nobody);
    }

    fn update(&mut self, file: FileId, change: impl FnOnce(&mut Inode)) -> Local<Attr> {
        let node = self.delegation.tree.nodes.get_mut(&file).ok_or(Obstacle::Unpredictable)?;
        change(&mut node.attr.inode);
        Ok(node.attr)
    }

    fn add_name(&mut self, dir: FileId, name: &[u8], entry: Entry, time: Timestamp) -> Local<Attr> {
        self.delegation.tree.set_entry(dir, name, entry);
        self.update(dir, |inode| {
            inode.size += 1;
            inode.nlink += u32::from(entry.kind == FileKind::Directory);
            inode.mtime = time;
            inode.ctime = time;
        })
    }

    fn remove_name(&mut self, dir: FileId, name: &[u8], time: Timestamp) -> Local<Attr> {
        let entry = self.delegation.tree.take_entry(dir, name);
        self.update(dir, |inode| {
            inode.size = inode.size.saturating_sub(1);
            let is_dir = entry.is_some_and(|entry| entry.kind == FileKind::Directory);
            inode.nlink = inode.nlink.saturating_sub(u32::from(is_dir));
            inode.mtime = time;
            inode.ctime = time;
        })
    }

    fn drop_link(&mut self, file: FileId, time: Timestamp) -> Local<()> {
        self.update(file, |inode| {
            inode.nlink = if inode.is_dir() { 0 } else { inode.nlink.saturating_sub(1) };
            inode.ctime = time;
        })?;
        self.forget_if_removed(file);
        Ok(())
    }

    /// Remembers that the branch would lose nothing if a change of this file failed with the server's process.
    fn note_if_unlinked(&mut self, file: FileId) {
        if self.delegation.tree.nodes.get(&file).map(|node| node.attr).is_some_and(|attr| attr.inode.nlink == 0) {
            self.handles.mark_unlinked(file);
        }
    }

    /// Drops a file that has neither a name nor a handle from the tree.
    pub(crate) fn forget_if_removed(&mut self, file: FileId) {
        let tree = &mut self.delegation.tree;
        if tree.nodes.get(&file).is_some_and(|node| node.attr.inode.nlink == 0) && !self.handles.is_open(file) {
            tree.remove(file);
            self.delegation.contents.remove(file);
        }
    }

    /// Creates a file in the directory of `request`. With `flags`, it also opens it under the request's handle.
    pub(super) fn predict_create(
        &mut self,
        request: pb::Request,
        mknod: &pb::Mknod,
        flags: Option<pb::OpenFlags>,
    ) -> Local<Attr> {
        let dir = FileId(request.file);
        require(self.changeable_entry(dir, &mknod.name)?.is_none() && mknod.mode & (S_ISUID | S_ISGID) == 0)?;
        require(flags.is_none() || self.has_room_for_handle())?;
        let parent = self.node(dir)?.clone();
        let has_rules = self.delegation.terms.as_ref().is_none_or(|terms| !terms.ruled_names.is_empty());
        let kind = match wire::new_kind_from_wire(mknod) {
            Ok(NewKind::Regular) => FileKind::Regular,
            Ok(NewKind::Directory) if parent.depth < MAX_PREDICTED_DEPTH => FileKind::Directory,
            // Rules refuse the links that would lead around them.
            Ok(NewKind::Symlink(target)) if !has_rules && (1..=MAX_TARGET_BYTES).contains(&target.len()) => {
                FileKind::Symlink
            }
            _ => return Err(Obstacle::Unpredictable),
        };
        let caller = request.caller.clone().unwrap_or_default();
        let stamp = self.stamp(Demand { bytes: mknod.target.len() as u64, entries: 1, creates: true })?;
        let file = FileId(stamp.ino);
        let is_dir = kind == FileKind::Directory;
        let inherited = parent.attr.inode.mode & S_ISGID;
        let mode = if kind == FileKind::Symlink { 0o777 } else { mknod.mode & PERMISSIONS & !(caller.umask & 0o777) };
        let inode = Inode {
            kind,
            mode: mode | if is_dir { inherited } else { 0 },
            uid: caller.uid,
            gid: if inherited == 0 { caller.gid } else { parent.attr.inode.gid },
            nlink: if is_dir { 2 } else { 1 },
            rdev: 0,
            size: mknod.target.len() as u64,
            allocated: 0,
            atime: stamp.time,
            mtime: stamp.time,
            ctime: stamp.time,
            btime: stamp.time,
            parent: Ino(0),
            flags: parent.attr.inode.flags.inherited(),
        };
        let attr = Attr { node: file, inode };
        let target = mknod.target.clone();
        let tree = &mut self.delegation.tree;
        tree.insert(Node { attr, target, parent: Some(dir), depth: parent.depth + 1, ..parent });
        if is_dir {
            tree.listings.insert(file, Listing { parent: dir, entries: HashMap::new(), unused: 0 });
        }
        self.add_name(dir, &mknod.name, Entry { file, kind }, stamp.time)?;
        let operation = match flags {
            Some(flags) => {
                self.handles.insert_predicted(request.handle, file, flags);
                Operation::Create(pb::Create {
                    name: mknod.name.clone(),
                    mode: mknod.mode & 0o7777,
                    flags: Some(flags),
                })
            }
            None => Operation::Mknod(mknod.clone()),
        };
        self.send_predicted(request, stamp, operation);
        // This comes last, because `add_name` needs the parent's node.
        if self.delegation.tree.is_full() {
            self.delegation.drop_tree();
        }
        Ok(attr)
    }

    /// Adds a name beside the one that a file has. In another directory it could have other rights.
    pub(super) fn predict_link(&mut self, request: pb::Request, dir: FileId, name: &Bytes) -> Local<Attr> {
        let file = FileId(request.file);
        let Node { attr: Attr { inode, .. }, parent, .. } = *self.writable(file)?;
        require(parent == Some(dir) && inode.kind == FileKind::Regular && (1..MAX_LINKS).contains(&inode.nlink))?;
        require(self.changeable_entry(dir, name)?.is_none())?;
        let stamp = self.stamp(Demand { entries: 1, ..Demand::default() })?;
        self.add_name(dir, name, Entry { file, kind: inode.kind }, stamp.time)?;
        self.send_predicted(request, stamp, Operation::Link(pb::Entry { dir: dir.0, name: name.clone() }));
        self.update(file, |inode| {
            inode.nlink += 1;
            inode.ctime = stamp.time;
        })
    }

    pub(super) fn predict_removal(&mut self, request: pb::Request, name: &Bytes, is_dir: bool) -> Local<()> {
        let dir = FileId(request.file);
        let entry = self.changeable_entry(dir, name)?.ok_or(Obstacle::Unpredictable)?;
        require(is_dir == (entry.kind == FileKind::Directory))?;
        // The size counts hidden entries too, and the listing has those that a view adds.
        require(
            !is_dir || self.node(entry.file)?.attr.inode.size == 0 && self.listing(entry.file)?.entries.is_empty(),
        )?;
        let stamp = self.stamp(Demand::default())?;
        self.remove_name(dir, name, stamp.time)?;
        let operation = if is_dir { Operation::Rmdir } else { Operation::Unlink };
        self.send_predicted(request, stamp, operation(name.clone()));
        self.drop_link(entry.file, stamp.time)
    }

    /// Renames a regular file within its directory, as programs do to replace one.
    pub(super) fn predict_rename(&mut self, request: pb::Request, rename: &pb::Rename) -> Local<()> {
        let dir = FileId(request.file);
        let to = rename.to.as_ref().filter(|to| to.dir == dir.0 && !rename.whiteout).ok_or(Obstacle::Unpredictable)?;
        let moved = self.changeable_entry(dir, &rename.name)?.ok_or(Obstacle::Unpredictable)?;
        let replaced = self.changeable_entry(dir, &to.name)?;
        let is_replaceable = |entry: Entry| {
            rename.mode() == pb::rename::Mode::Replace && entry.kind != FileKind::Directory && entry != moved
        };
        require(moved.kind == FileKind::Regular && rename.mode() != pb::rename::Mode::Exchange)?;
        require(replaced.is_none_or(is_replaceable))?;
        let stamp = self.stamp(Demand::default())?;
        if let Some(replaced) = replaced {
            self.remove_name(dir, &to.name, stamp.time)?;
            self.drop_link(replaced.file, stamp.time)?;
        }
        self.remove_name(dir, &rename.name, stamp.time)?;
        self.add_name(dir, &to.name, moved, stamp.time)?;
        self.send_predicted(request, stamp, Operation::Rename(rename.clone()));
        self.update(moved.file, |inode| inode.ctime = stamp.time).map(drop)
    }

    pub(super) fn predict_setattr(&mut self, request: pb::Request, change: &SetAttr) -> Local<Attr> {
        let file = FileId(request.file);
        let old = self.writable(file)?.attr.inode;
        require(change.mode.is_none_or(|mode| mode & (S_ISUID | S_ISGID) == 0) && old.mode & (S_ISUID | S_ISGID) == 0)?;
        require(request.handle == 0 || self.handles.check_write(request.handle).is_ok())?;
        require(request.handle != 0 || old.nlink > 0)?;
        self.note_if_unlinked(file);
        // How much stays allocated of a file that is cut short depends on its holes.
        let is_plain_size = |size: u64| size == 0 || (old.size..=MAX_FILE_BYTES).contains(&size);
        require(change.size.is_none_or(|size| old.kind == FileKind::Regular && is_plain_size(size)))?;
        let stamp = self.stamp(Demand::default())?;
        if let Some(size) = change.size {
            self.delegation.contents.resize(file, size);
            self.handles.changed(file);
        }
        self.send_predicted(request, stamp, Operation::Setattr(wire::set_attr_to_wire(change)));
        let time = |time: SetTime| if let SetTime::At(time) = time { time } else { stamp.time };
        self.update(file, |inode| {
            if let Some(size) = change.size {
                inode.size = size;
                inode.allocated = if size == 0 { 0 } else { inode.allocated };
                inode.mtime = stamp.time;
            }
            inode.mode = change.mode.map_or(inode.mode, |mode| mode & PERMISSIONS);
            inode.uid = change.uid.unwrap_or(inode.uid);
            inode.gid = change.gid.unwrap_or(inode.gid);
            inode.atime = change.atime.map_or(inode.atime, time);
            inode.mtime = change.mtime.map_or(inode.mtime, time);
            inode.ctime = stamp.time;
        })
    }

    /// Appends up to [`MAX_DATA_BYTES`] of another file that has no holes, as `cp` does. Returns how much.
    pub(super) fn predict_copy(&mut self, request: pb::Request, from: FileId, copy: pb::Copy) -> Local<u64> {
        let file = FileId(request.file);
        let range = copy.source.unwrap_or_default();
        let source = self.node(from)?.attr.inode;
        let size = self.writable(file)?.attr.inode.size;
        require(self.handles.can_read(copy.source_handle) && self.handles.check_write(request.handle).is_ok())?;
        require(from != file && !self.writes.is_dirty(from) && !self.writes.is_dirty(file))?;
        require(self.delegation.terms.is_some())?;
        let length = range.length.min(source.size.saturating_sub(range.offset));
        if length == 0 {
            return Ok(0);
        }
        require(
            length <= MAX_DATA_BYTES as u64 && copy.offset == size && size.saturating_add(length) <= MAX_FILE_BYTES,
        )?;
        // A new session could not open a source again that has no name, or may no longer be read.
        require(source.allocated == source.size && source.nlink > 0 && self.node(from)?.may_read)?;
        self.note_if_unlinked(file);
        let stamp = self.stamp(Demand { bytes: length, ..Demand::default() })?;
        self.handles.changed(file);
        self.delegation.contents.remove(file);
        let copy = pb::Copy { source: Some(pb::Range { length, ..range }), ..copy };
        self.send_predicted(request, stamp, Operation::Copy(copy));
        self.update(file, |inode| {
            inode.size += length;
            inode.allocated += length;
            inode.mtime = stamp.time;
            inode.ctime = stamp.time;
        })?;
        Ok(length)
    }

    /// Adds up to [`MAX_DATA_BYTES`] to the batch of writes.
    pub(super) fn predict_write(&mut self, request: pb::Request, at: Position, data: &[u8]) -> Local<()> {
        let file = FileId(request.file);
        let size = self.writable(file)?.attr.inode.size;
        let offset = if let Position::At(offset) = at { offset } else { size };
        let length = data.len() as u64;
        let end = offset.saturating_add(length);
        require(end <= MAX_FILE_BYTES && self.handles.check_write(request.handle).is_ok())?;
        self.note_if_unlinked(file);
        let stamp = self.stamp(Demand { bytes: length, ..Demand::default() })?;
        let continues = |batch: &Batch| {
            let is_same_writer = batch.request.handle == request.handle && batch.request.caller == request.caller;
            let fits = batch.data.len() + data.len() <= MAX_DATA_BYTES;
            is_same_writer && fits && batch.offset + batch.data.len() as u64 == offset
        };
        if !self.delegation.batch.as_ref().is_some_and(continues) {
            self.send_predicted_batch();
        }
        let new = || Batch { request, offset, data: Vec::new(), since: Instant::now() };
        let batch = self.delegation.batch.get_or_insert_with(new);
        batch.data.extend_from_slice(data);
        batch.request.prediction = stamp.prediction();
        if batch.data.len() >= MAX_DATA_BYTES / 2 {
            self.send_predicted_batch();
        }
        self.handles.changed(file);
        // The kept content lacks the buffered writes of a dirty file, so it cannot be brought up to date.
        match self.writes.is_dirty(file) {
            true => self.delegation.contents.remove(file),
            false => self.delegation.contents.write(file, size, offset, data),
        }
        self.update(file, |inode| {
            // Within the old size this is an estimate, since the client does not know the holes.
            let filled = end.min(size).saturating_sub(offset).min(size.saturating_sub(inode.allocated));
            inode.allocated += filled + end.saturating_sub(offset.max(size));
            inode.size = size.max(end);
            inode.mtime = stamp.time;
            inode.ctime = stamp.time;
        })
        .map(drop)
    }
}
