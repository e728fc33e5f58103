//! Operations on names: lookup, mknod, unlink, rmdir, rename, link and readlink.

use bytes::Bytes;

use super::open::with_writer;
use crate::command::{Command, NewKind, ReadSet, RenameMode, SmallBytes};
use crate::error::{Error, Result};
use crate::fs::{Attr, Caller, NexusFs, directory_inode, existing_inode, outcome_attr};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::machine;
use crate::model::Name;
use crate::model::{Dentry, FileKind, SNAPSHOTS_NAME, keys};
use crate::ports::metastore::Table;
use crate::ports::saves::SaveStep;
use crate::ports::zone::Zone;

/// The maximum length of a symlink target in bytes.
pub(crate) const MAX_TARGET_BYTES: usize = 4095;

/// The open that creates a file.
#[derive(Clone, Copy, Default)]
pub(super) struct Creator {
    /// The handle through which the file is about to be written, if any.
    pub writer: Option<u64>,
    /// Whether the program has asked for `O_EXCL`.
    pub is_exclusive: bool,
}

impl NexusFs {
    /// Looks up a name, including "." and "..".
    pub fn lookup(&self, parent: FileId, name: &[u8]) -> Result<Attr> {
        let (zone, dir) = self.router.resolve(parent)?;
        if name == b"." {
            return Ok(Attr { node: parent, inode: directory_inode(&self.router, &*zone, dir)? });
        }
        if name == b".." {
            return self.getattr(self.parent_of(parent)?);
        }
        let name = Name::new(name)?;
        let index = parent.zone();
        if let Some(of) = self.listed_zone(index) {
            return self.lookup_snapshot(FileId::new(of, dir), name);
        }
        let is_fresh = self.revalidate_if_strict(&*zone, ReadSet::Name(dir, name.as_bytes()))?;
        let removal_pending = zone.is_renaming(Some((dir, name.as_bytes())));
        let mut found = zone.lookup(dir, name)?;
        if (found.is_none() || removal_pending)
            && !is_fresh
            && self.revalidate(&*zone, ReadSet::Name(dir, name.as_bytes()))?
        {
            // Another node may already have acknowledged its creation or removal.
            found = zone.lookup(dir, name)?;
        }
        directory_inode(&self.router, &*zone, dir)?;
        let Some((position, dentry)) = found else {
            return if name.as_bytes() == SNAPSHOTS_NAME { self.snapshot_list(parent) } else { Err(Error::NotFound) };
        };
        self.prefetcher.siblings.note_entry(dentry.ino, dir, position);
        let file = child(index, &dentry);
        self.revalidate_if_strict(&*zone, ReadSet::Inode(dentry.ino))?;
        match zone.inode(dentry.ino)? {
            Some(inode) => Ok(Attr { node: file, inode }),
            None => self.lookup_consistent(index, &*zone, dir, name),
        }
    }

    /// Looks up a name and its inode in one read transaction. Used when the entry changed between two separate reads.
    fn lookup_consistent(&self, index: ZoneIndex, zone: &dyn Zone, dir: Ino, name: Name<'_>) -> Result<Attr> {
        let seed = zone.info().hash_seed;
        let mut found = Err(Error::NotFound);
        zone.read_buffered(&mut |state| {
            found = match machine::find_dentry(state, seed, dir, name.as_bytes())? {
                None => Err(Error::NotFound),
                Some((_, dentry)) => match state.inode(dentry.ino)? {
                    Some(inode) => Ok(Attr { node: child(index, &dentry), inode }),
                    None => Err(Error::Corrupt(format!(
                        "an entry of directory {dir} refers to inode {}, which is missing",
                        dentry.ino
                    ))),
                },
            };
            Ok(())
        })?;
        found
    }

    /// Returns a directory's parent. The root is its own parent.
    pub(crate) fn parent_of(&self, file: FileId) -> Result<FileId> {
        let (zone, ino) = self.router.resolve(file)?;
        let inode = existing_inode(&*zone, ino)?;
        if !inode.is_dir() {
            return Err(Error::NotDirectory);
        }
        if inode.parent == ino
            && let Some(parent) = self.parent_of_view(file)?
        {
            return Ok(parent);
        }
        Ok(FileId::new(file.zone(), if inode.parent == Ino(0) { ino } else { inode.parent }))
    }

    /// Returns the target of a symbolic link.
    pub fn readlink(&self, file: FileId) -> Result<Bytes> {
        let (zone, ino) = self.router.resolve(file)?;
        let inode = existing_inode(&*zone, ino)?;
        if inode.kind != FileKind::Symlink {
            return Err(Error::Invalid);
        }
        let mut target = None;
        zone.read(&mut |state| {
            target = state.get(Table::Symlink, &keys::ino(ino))?;
            Ok(())
        })?;
        let target = target.ok_or(Error::Stale)?;
        self.touch(&*zone, ino, &inode);
        Ok(target)
    }

    /// Creates a file of any type. It covers mknod(2), mkdir(2) and symlink(2).
    pub fn mknod(&self, caller: &Caller, parent: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        self.create_inode(caller, parent, name, kind, mode, Creator::default())
    }

    /// Creates a file.
    pub(super) fn create_inode(
        &self,
        caller: &Caller,
        parent: FileId,
        name: &[u8],
        kind: NewKind,
        mode: u32,
        creator: Creator,
    ) -> Result<Attr> {
        self.writable()?;
        let (zone, dir) = self.router.resolve(parent)?;
        directory_inode(&self.router, &*zone, dir)?;
        let step = SaveStep::CreateExclusive { parent: dir, name };
        let name = checked_name(name)?;
        if let NewKind::Symlink(target) = &kind {
            match target.len() {
                0 => return Err(Error::NotFound),
                len if len > MAX_TARGET_BYTES => return Err(Error::TooLong),
                _ if target.contains(&0) => return Err(Error::Invalid),
                _ => {}
            }
        }
        let ino = zone.allocate_ino()?;
        let command = Command::Create {
            parent: dir,
            name,
            ino,
            kind,
            mode,
            umask: caller.umask,
            uid: caller.uid,
            gid: caller.gid,
            now: zone.now(),
        };
        let create = |command| outcome_attr(parent.zone(), &self.authorship.propose(&*zone, command)?);
        with_writer(&*zone, ino, creator.writer, || {
            // Taking a failed create back would not be linearizable.
            if creator.is_exclusive && !self.is_strict() {
                self.in_save(FileId::new(parent.zone(), ino), step, || create(command.clone()))
            } else {
                create(command)
            }
        })
    }

    /// Removes a name of a non-directory.
    pub fn unlink(&self, parent: FileId, name: &[u8]) -> Result<()> {
        self.remove(parent, name, |parent, name, keep, now| Command::Unlink { parent, name, keep, now })
    }

    /// Removes an empty directory.
    pub fn rmdir(&self, parent: FileId, name: &[u8]) -> Result<()> {
        self.remove(parent, name, |parent, name, keep, now| Command::RemoveDir { parent, name, keep, now })
    }

    fn remove(
        &self,
        parent: FileId,
        name: &[u8],
        command: impl FnOnce(Ino, SmallBytes, bool, crate::Timestamp) -> Command,
    ) -> Result<()> {
        self.writable()?;
        let (zone, dir) = self.router.resolve(parent)?;
        directory_inode(&self.router, &*zone, dir)?;
        let checked_name = checked_name(name)?;
        let _gate = (!self.caching_client).then(|| self.open_gate.write());
        let keep = self.must_keep_inode(&*zone, parent, name)?;
        let outcome = self.authorship.propose(&*zone, command(dir, checked_name, keep, zone.now()))?;
        self.after_removal(parent.zone(), &*zone, &outcome);
        Ok(())
    }

    /// Renames an entry. `whiteout` leaves a 0:0 character device at the source.
    pub fn rename(
        &self,
        parent: FileId,
        name: &[u8],
        new_parent: FileId,
        new_name: &[u8],
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        self.writable()?;
        if whiteout && mode == RenameMode::Exchange {
            return Err(Error::Invalid);
        }
        if parent.zone() != new_parent.zone() {
            return Err(Error::CrossZone);
        }
        let (zone, dir) = self.router.resolve(parent)?;
        let (small_name, small_new) = (checked_name(name)?, checked_name(new_name)?);
        let _gate = (!self.caching_client).then(|| self.open_gate.write());
        let keep = self.must_keep_inode(&*zone, new_parent, new_name)?;
        let command = Command::Rename {
            parent: dir,
            name: small_name,
            new_parent: new_parent.ino(),
            new_name: small_new,
            mode,
            whiteout: if whiteout { Some(zone.allocate_ino()?) } else { None },
            keep,
            now: zone.now(),
        };
        let outcome = self.authorship.propose(&*zone, command)?;
        self.after_removal(parent.zone(), &*zone, &outcome);
        Ok(())
    }

    /// Creates a hard link.
    pub fn link(&self, file: FileId, new_parent: FileId, new_name: &[u8]) -> Result<Attr> {
        self.writable()?;
        if file.zone() != new_parent.zone() {
            return Err(Error::CrossZone);
        }
        let (zone, ino) = self.router.resolve(file)?;
        let command = Command::Link { ino, parent: new_parent.ino(), name: checked_name(new_name)?, now: zone.now() };
        let outcome = self.authorship.propose(&*zone, command)?;
        if outcome.inode.is_some_and(|(_, inode)| inode.nlink == 1) {
            self.reaper.named(file);
        }
        outcome_attr(file.zone(), &outcome)
    }

    /// Returns whether the inode must be kept after losing this name, because it may be in use here or on another node.
    fn must_keep_inode(&self, zone: &dyn Zone, parent: FileId, name: &[u8]) -> Result<bool> {
        if self.caching_client || zone.is_replicated() {
            return Ok(true);
        }
        let entry = zone.lookup(parent.ino(), Name::new(name)?)?;
        Ok(entry.is_some_and(|(_, dentry)| self.handles.is_open(FileId::new(parent.zone(), dentry.ino))))
    }
}

/// Returns the file id of an entry. For a mount point, that is the covered directory.
pub(crate) fn child(index: ZoneIndex, dentry: &Dentry) -> FileId {
    FileId::new(index, dentry.ino)
}

/// Validates a name and converts it for use in a command.
pub(crate) fn checked_name(name: &[u8]) -> Result<SmallBytes> {
    Ok(SmallBytes::from(Name::new(name)?.as_bytes()))
}
