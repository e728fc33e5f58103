//! [`Txn`]: the working state of one command.
//!
//! It reads through to the zone's state, collects the changes, and caches the inodes and blobs that it decodes.

use std::cell::Cell;
use std::ops::ControlFlow;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::command::{Command, Outcome};
use crate::error::{Error, Result};
use crate::ids::{BlobId, Ino};
use crate::machine::slots::Slots;
use crate::machine::writes::Writes;
use crate::machine::{Applied, history, journal, quota};
use crate::model::{
    self, Blob, Dentry, HistoryHead, Inode, InodeFlags, SLOT_BITS, Usage, ZoneInfo, history_keys, keys, name_hash,
};
use crate::ports::metastore::{Key, MetaRead, Table, Visitor};
use crate::query::empty_ranges::EmptyRanges;
use crate::query::history::head;
use crate::query::overlay::{self, Direction};

/// The transaction in which one command is applied.
pub(crate) struct Txn<'a> {
    base: &'a dyn MetaRead,
    writes: Writes,
    /// Ranges of the `sys` table in which this command has deleted every key.
    empty_ranges: EmptyRanges,
    /// The directory position that the last lookup found free.
    free: Option<(Ino, u64)>,
    inodes: Slots<Ino, Inode>,
    blobs: Slots<BlobId, Blob>,
    usage: Option<Usage>,
    head: Option<HistoryHead>,
    /// Whether growth beyond a quota fails the command.
    pub(super) enforces_quotas: bool,
}

impl<'a> Txn<'a> {
    pub(super) fn new(base: &'a dyn MetaRead) -> Result<Txn<'a>> {
        let (inodes, blobs, head) = (Slots::new(), Slots::new(), head(base)?);
        Ok(Txn {
            base,
            writes: Writes::default(),
            empty_ranges: EmptyRanges::default(),
            free: None,
            inodes,
            blobs,
            usage: None,
            head,
            enforces_quotas: true,
        })
    }

    /// Runs the command. After an error, the transaction must be discarded.
    pub(super) fn run(&mut self, command: &Command) -> Result<Outcome> {
        self.check_protection(command)?;
        match command {
            Command::Format { id, hash_seed, mode, uid, gid, now } => {
                let info = ZoneInfo { id: *id, hash_seed: *hash_seed, created: *now };
                self.format(info, *mode, *uid, *gid)
            }
            Command::Create { parent, name, ino, kind, mode, umask, uid, gid, now } => {
                self.create(*parent, name, *ino, kind, (*mode, *umask), (*uid, *gid), *now)
            }
            Command::Link { ino, parent, name, now } => self.link(*ino, *parent, name, *now),
            Command::Unlink { parent, name, keep, now } => self.unlink(*parent, name, *keep, *now),
            Command::RemoveDir { parent, name, keep, now } => self.remove_dir(*parent, name, *keep, *now),
            Command::Rename { .. } => self.rename(command),
            Command::SetAttr { ino, change, now } => self.set_attr(*ino, change, *now),
            Command::SetAtime { ino, atime } => self.set_atime(*ino, *atime),
            Command::Write { ino, offset, pieces, store, kill_privileges, now } => {
                self.write(*ino, *offset, pieces, *store, *kill_privileges, *now)
            }
            Command::Append { ino, pieces, store, kill_privileges, now } => {
                self.append(*ino, pieces, *store, *kill_privileges, *now)
            }
            Command::Range { ino, op, offset, len, kill_privileges, now } => {
                self.range(*ino, *op, *offset, *len, *kill_privileges, *now)
            }
            Command::Clone { from, from_offset, to, to_offset, len, kill_privileges, now } => {
                self.clone_range((*from, *from_offset), (*to, *to_offset), *len, *kill_privileges, *now)
            }
            Command::SetXattr { ino, name, value, mode, kill_setgid, now } => {
                self.set_xattr(*ino, name, value, *mode, *kill_setgid, *now)
            }
            Command::RemoveXattr { ino, name, now } => self.remove_xattr(*ino, name, *now),
            Command::Reap { inos, budget } => self.reap(inos, *budget),
            Command::SealBlob { blob, len } => self.seal_blob(*blob, *len),
            Command::DropBlob { blob } => self.drop_blob(*blob),
            Command::Relocate { from, store, moves } => self.relocate(*from, *store, moves),
            Command::SetSys { key, value } => self.set_sys(key, value.as_deref()),
            Command::CreateUnnamed { parent, ino, mode, umask, uid, gid, now } => {
                self.create_unnamed(*parent, *ino, (*mode, *umask), (*uid, *gid), *now)
            }
            Command::Place { ino, placement, now } => self.place(*ino, *placement, *now),
            Command::SetProtection { ino, protection, now } => self.set_protection(*ino, *protection, *now),
            Command::ReserveInos { count } => self.reserve_inos(*count),
            Command::CompareSys { key, expect, value } => self.compare_sys(key, expect.as_deref(), value.as_deref()),
            Command::Import { pairs, done } => self.import(pairs, *done),
            Command::MountZone { parent, name, replace, target, now } => {
                self.mount_zone((*parent, name), *replace, target, *now)
            }
            Command::UnmountZone { parent, name, now } => self.unmount_zone((*parent, name), *now),
            Command::Pause { expect, mark } => self.pause(expect.as_deref(), mark.as_deref()),
            Command::MountFilled { parent, name, mark, target, now } => {
                self.pause(Some(mark), None)?;
                self.mount_zone((*parent, name), true, target, *now)
            }
            Command::SetLock { ino, lock, change } => self.set_lock(*ino, lock, *change),
            Command::EndLocks { session } => self.end_locks(*session),
            Command::Fenced { session, command } => self.fenced(*session, command),
            Command::WriteMany { ino, writes, store, kill_privileges, now } => {
                self.write_many(*ino, writes, *store, *kill_privileges, *now)
            }
            Command::History(op) => history::run(self, op),
            Command::Authored { command, .. } if matches!(**command, Command::Authored { .. }) => Err(Error::Invalid),
            Command::Authored { command, .. } => self.run(command),
            Command::Journal(op) => journal::run(self, op),
        }
    }

    /// Returns the changes, encoding each dirty record once.
    pub(super) fn finish(mut self, command: &Command, outcome: Outcome) -> Result<Applied> {
        let mut inodes = SmallVec::new();
        for (ino, inode) in self.inodes.take_dirty() {
            self.writes.insert(Table::Inode, keys::ino(ino), inode.as_ref().map(model::encode).transpose()?);
            inodes.push((ino, inode));
        }
        history::index_changed_names(&mut self)?;
        quota::account(&mut self, command, &inodes)?;
        history::save_old_values(&mut self)?;
        for (id, blob) in self.blobs.take_dirty() {
            self.writes.insert(Table::Blob, keys::blob(id), blob.as_ref().map(model::encode).transpose()?);
        }
        if let Some(usage) = self.usage {
            self.writes.insert(Table::Sys, keys::sys(Usage::KEY), Some(model::encode(&usage)?));
        }
        Ok(Applied { outcome, writes: self.writes.into_vec(), inodes })
    }

    pub(super) fn put(&mut self, table: Table, key: Key, value: Bytes) {
        match table {
            Table::Dentry => self.free = None,
            Table::Sys => self.empty_ranges.note_put(&key),
            _ => {}
        }
        self.writes.insert(table, key, Some(value));
    }

    pub(super) fn delete(&mut self, table: Table, key: Key) {
        self.writes.insert(table, key, None);
    }

    /// Returns an inode, or `None` if it does not exist.
    pub(super) fn find_inode(&mut self, ino: Ino) -> Result<Option<Inode>> {
        if let Some(value) = self.inodes.get(ino) {
            return Ok(value);
        }
        let value = self.base.inode(ino)?;
        self.inodes.set(ino, value, false);
        Ok(value)
    }

    /// Returns an inode, or [`Error::Stale`] if it does not exist.
    pub(super) fn inode(&mut self, ino: Ino) -> Result<Inode> {
        self.find_inode(ino)?.ok_or(Error::Stale)
    }

    /// Returns an inode that must be a directory that has not been removed.
    pub(super) fn directory(&mut self, ino: Ino) -> Result<Inode> {
        let inode = self.inode(ino)?;
        if !inode.is_dir() {
            return Err(Error::NotDirectory);
        }
        if inode.nlink == 0 { Err(Error::NotFound) } else { Ok(inode) }
    }

    /// Returns an inode only if this command has already read or changed it.
    pub(super) fn cached_inode(&self, ino: Ino) -> Option<Inode> {
        self.inodes.get(ino).flatten()
    }

    pub(super) fn put_inode(&mut self, ino: Ino, inode: Option<Inode>) {
        self.inodes.set(ino, inode, true);
    }

    pub(super) fn find_blob(&mut self, blob: BlobId) -> Result<Option<Blob>> {
        if let Some(value) = self.blobs.get(blob) {
            return Ok(value);
        }
        let value = match self.base.get(Table::Blob, &keys::blob(blob))? {
            Some(bytes) => Some(model::decode::<Blob>("blob", &bytes)?),
            None => None,
        };
        self.blobs.set(blob, value, false);
        Ok(value)
    }

    pub(super) fn put_blob(&mut self, blob: BlobId, value: Option<Blob>) {
        self.blobs.set(blob, value, true);
    }

    pub(super) fn head(&self) -> Option<HistoryHead> {
        self.head
    }

    pub(super) fn set_head(&mut self, head: HistoryHead) -> Result<()> {
        if self.head.replace(head) != Some(head) {
            self.put(Table::Sys, Key::from([history_keys::HEAD]), model::encode(&head)?);
        }
        Ok(())
    }

    /// Returns whether the state has blob records. That of a branch has none.
    pub(super) fn counts_blobs(&self) -> bool {
        self.head.is_none_or(|head| !head.is_branch)
    }

    /// Returns the state before this command.
    pub(super) fn before(&self) -> &'a dyn MetaRead {
        self.base
    }

    /// Returns the value that a key had before this command.
    pub(super) fn original(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.base.get(table, key)
    }

    /// Returns this command's changes to the keys of a table below `end`.
    pub(super) fn written(&self, table: Table, end: &[u8]) -> Vec<(Key, Option<Bytes>)> {
        self.writes.range(table, &[], end).map(|(key, value)| (Key::from(key), value.clone())).collect()
    }

    /// Returns whether this command has changed a table whose keys start with an inode number.
    pub(super) fn has_written(&self, table: Table) -> bool {
        self.writes.range(table, &[], &keys::ino(Ino(u64::MAX))).next().is_some()
    }

    /// Deletes all keys in a range.
    pub(super) fn delete_range(&mut self, table: Table, (start, end): (Key, Key)) -> Result<()> {
        let mut found = Vec::new();
        self.scan(table, &start, &end, &mut |key, _| {
            found.push(Key::from(key));
            ControlFlow::Continue(())
        })?;
        found.into_iter().for_each(|key| self.delete(table, key));
        Ok(())
    }

    /// Returns the zone's counters for modification.
    pub(super) fn usage_mut(&mut self) -> Result<&mut Usage> {
        let usage = match self.usage {
            Some(usage) => usage,
            None => self.base.usage()?,
        };
        Ok(self.usage.insert(usage))
    }

    /// Looks up a name. On a miss, remembers the free position for a following insert.
    pub(super) fn find_name(&mut self, parent: Ino, dir: &Inode, name: &[u8]) -> Result<Option<(u64, Dentry)>> {
        let seed = self.hash_seed()?;
        if dir.flags.has(InodeFlags::COLLIDED) {
            return find_dentry(self, seed, parent, name);
        }
        let position = name_hash(seed, name);
        let Some(bytes) = self.get(Table::Dentry, &keys::dentry(parent, position))? else {
            self.free = Some((parent, position));
            return Ok(None);
        };
        dentry_named(position, &bytes, name)
    }

    /// Returns the first free position for the hash `first`.
    pub(super) fn free_position(&self, parent: Ino, first: u64) -> Result<u64> {
        if self.free == Some((parent, first)) {
            return Ok(first);
        }
        for position in first..first + (1 << SLOT_BITS) {
            if self.get(Table::Dentry, &keys::dentry(parent, position))?.is_none() {
                return Ok(position);
            }
        }
        Err(Error::NoSpace)
    }

    fn scan_in(
        &self,
        table: Table,
        direction: Direction,
        start: &[u8],
        end: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        let scan_layers = |start: &[u8], end: &[u8], tombstones: &Cell<usize>, visit: &mut Visitor<'_>| {
            let base = |visit: &mut Visitor<'_>| match direction {
                Direction::Forward => self.base.scan(table, start, end, visit),
                Direction::Backward => self.base.scan_back(table, start, end, visit),
            };
            overlay::merge_counting(self.writes.range(table, start, end), direction, tombstones, base, visit)
        };
        if table == Table::Sys && self.writes.are_many() {
            return self.empty_ranges.scan(direction, start, end, &scan_layers, visit);
        }
        scan_layers(start, end, &Cell::new(0), visit)
    }

    pub(super) fn hash_seed(&self) -> Result<u64> {
        Ok(self.base.zone_info()?.ok_or(Error::NotFound)?.hash_seed)
    }
}

impl MetaRead for Txn<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        if let Some(value) = self.writes.get(table, key) {
            return Ok(value.clone());
        }
        self.base.get(table, key)
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan_in(table, Direction::Forward, start, end, visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan_in(table, Direction::Backward, start, end, visit)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        match self.writes.get(Table::Inode, &keys::ino(ino)) {
            Some(value) => value.as_ref().map(|value| model::decode("inode", value)).transpose(),
            None => self.base.inode(ino),
        }
    }

    fn usage(&self) -> Result<Usage> {
        self.usage.map_or_else(|| self.base.usage(), Ok)
    }
}

/// Looks up a name in a directory whose inode the caller has. It needs a single `get` unless the directory has had a
/// hash collision.
pub fn find_dentry_in(
    state: &dyn MetaRead,
    seed: u64,
    (parent, inode): (Ino, &Inode),
    name: &[u8],
) -> Result<Option<(u64, Dentry)>> {
    if inode.flags.has(InodeFlags::COLLIDED) {
        return find_dentry(state, seed, parent, name);
    }
    let position = name_hash(seed, name);
    match state.get(Table::Dentry, &keys::dentry(parent, position))? {
        Some(bytes) => dentry_named(position, &bytes, name),
        None => Ok(None),
    }
}

/// Decodes an entry and returns it with its position if it has the given name.
fn dentry_named(position: u64, bytes: &Bytes, name: &[u8]) -> Result<Option<(u64, Dentry)>> {
    let dentry = Dentry::decode(bytes)?;
    Ok((dentry.name == name).then_some((position, dentry)))
}

/// Looks up a name by scanning every position that it can have.
pub fn find_dentry(state: &dyn MetaRead, seed: u64, parent: Ino, name: &[u8]) -> Result<Option<(u64, Dentry)>> {
    let first = name_hash(seed, name);
    let (start, end) = (keys::dentry(parent, first), keys::dentry(parent, first + (1 << SLOT_BITS)));
    let mut found = None;
    state.try_scan(Table::Dentry, &start, &end, &mut |key, value| {
        let (at, dentry) = (keys::parse_pair(key)?.1, model::decode::<Dentry>("dentry", value)?);
        if dentry.name != name {
            return Ok(ControlFlow::Continue(()));
        }
        found = Some((at, dentry));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}
