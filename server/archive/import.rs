//! Creates the entries of an archive in a directory.
//!
//! A file is written without a name and linked when it is complete, so a failure or a kill leaves nothing of it. No
//! existing file is ever opened for writing, and no directory with entries is ever removed.
//!
//! What GNU tar extracts with at most a warning is adapted here too, and noted: absolute names, and attributes that
//! cannot be set.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, RandomState};
use std::io::Read;

use nexus_errors::{CodedError, CodedResult, Context};
use nexus_kernel::command::{NewKind, RenameMode, XattrMode};
use nexus_kernel::fs::{Attr, XattrFlags};
use nexus_kernel::machine::MAX_XATTR_NAME_BYTES;
use nexus_kernel::model::mode::{S_ISGID, S_ISUID};
use nexus_kernel::model::{FileKind, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT};
use nexus_kernel::vfs::{Position, Resolved, SetAttr, SetTime};
use nexus_kernel::{Error, FileId};
use parking_lot::Mutex;

use super::notes::Notes;
use super::tar::{Attributes, Entry, Kind, NO_ID, Reader, acl};
use super::{BUFFER_BYTES, Directory, Failure, Open, Report, Tally, Totals, join_device, refuse, show};

/// The longest path of an entry.
const MAX_PATH_BYTES: usize = 64 << 10;
/// The memory for the attributes of directories. Beyond it, they are applied early.
const MAX_DEFERRED_BYTES: usize = 64 << 20;
/// The bookkeeping of one deferred directory or attribute, roughly.
const ITEM_BYTES: usize = 192;
/// The most symbolic links on one path, as in Linux.
const MAX_SYMLINKS: usize = 40;
/// An import takes no locks.
const NO_LOCK_OWNER: u64 = 0;

/// How to import.
pub struct ImportOptions<'a> {
    /// Give files the owners that the archive names. Without that, setuid and setgid are dropped from files.
    pub restores_owners: bool,
    /// Leave what exists as it is, instead of replacing it.
    pub keeps_existing: bool,
    /// Held while a temporary name exists. Whoever ends the process takes it first.
    pub temporary_name: &'a Mutex<()>,
}

/// Extracts an archive. An entry that is refused or cannot be created is reported, and the others are still extracted.
pub fn import<'a>(
    into: &'a Directory<'a>,
    options: &'a ImportOptions<'a>,
    input: impl Read,
    report: Report<'_>,
) -> CodedResult<Totals> {
    let mut importer = Importer {
        into,
        options,
        archive: Reader::new(input),
        tally: Tally { totals: Totals::default(), report },
        buffer: vec![0; BUFFER_BYTES],
        ancestors: Vec::new(),
        deferred: BTreeMap::new(),
        deferred_bytes: 0,
        failed: BTreeSet::new(),
        notes: Notes::default(),
        lacks_owners: false,
    };
    let result = importer.run();
    let result = result.map_err(|error| {
        error.reword(|error| format!("{error}; the import stopped there, and the files before it stay"))
    });
    let result = result.and(importer.finish_directories());
    importer.notes.report(importer.tally.report);
    if let Some(warning) = importer.archive.warning() {
        (importer.tally.report)(warning);
    }
    if importer.lacks_owners {
        importer.tally.problem("some files belong to you instead of their owners: give --no-same-owner to accept that");
    }
    result.map(|()| importer.tally.totals)
}

struct Importer<'a, 'r, R> {
    into: &'a Directory<'a>,
    options: &'a ImportOptions<'a>,
    archive: Reader<R>,
    tally: Tally<'r>,
    buffer: Vec<u8>,
    /// The directory that was entered last and those above it, from the top down, with their names.
    ancestors: Vec<(Vec<u8>, Resolved<'a>)>,
    /// The attributes of directories, by path. They wait because creating an entry changes a directory's time, needs
    /// its write permission and inherits its default ACL.
    deferred: BTreeMap<Vec<u8>, Attributes>,
    deferred_bytes: usize,
    /// Hashes of the paths whose entries failed. A hard link to one would get the file that was there before.
    failed: BTreeSet<u64>,
    notes: Notes,
    /// Whether a change of owner was refused.
    lacks_owners: bool,
}

/// After this many failed entries, no more are remembered and all hard links are refused.
const MAX_FAILED: usize = 100_000;

fn path_hash(components: &[&[u8]]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(components)
}

impl<'a, R: Read> Importer<'a, '_, R> {
    fn run(&mut self) -> CodedResult<()> {
        loop {
            let next = self.archive.next_entry();
            let next = next.with_context(|| format!("cannot read the archive at byte {}", self.archive.position()));
            let Some(entry) = next? else { return Ok(()) };
            let added = self.add(&entry);
            if self.failed.len() < MAX_FAILED
                && let Ok(path) = components(&entry.path, "its path")
            {
                match added {
                    Ok(()) => self.failed.remove(&path_hash(&path)),
                    Err(_) => self.failed.insert(path_hash(&path)),
                };
            }
            self.tally.check("import", entry.path.get(..MAX_PATH_BYTES).unwrap_or(&entry.path), added)?;
            if self.deferred_bytes > MAX_DEFERRED_BYTES {
                self.finish_directories()?;
            }
        }
    }

    fn add(&mut self, entry: &Entry) -> Result<(), Failure> {
        let path = components(&entry.path, "its path")?;
        if entry.path.starts_with(b"/") {
            self.notes.add("removed the leading / from the name", &entry.path);
        }
        let device = |numbers| join_device(numbers).map_or_else(|| refuse("its device number is too large"), Ok);
        let (name, parents) = match (path.split_last(), &entry.kind) {
            (_, Kind::Directory) => return self.add_directory(&path, &entry.attributes),
            (None, _) => return refuse("it has no name"),
            (Some((name, parents)), _) => (*name, parents),
        };
        let kind = match &entry.kind {
            Kind::File => return self.add_file(parents, name, entry),
            Kind::HardLink(target) => return self.add_link(parents, name, target),
            Kind::Symlink(target) if target.is_empty() || target.contains(&0) => {
                return refuse("its target is invalid");
            }
            Kind::Symlink(target) => NewKind::Symlink(target.clone()),
            Kind::Fifo => NewKind::Fifo,
            Kind::CharDevice(numbers) => NewKind::CharDevice(device(*numbers)?),
            Kind::BlockDevice(numbers) => NewKind::BlockDevice(device(*numbers)?),
            Kind::Directory | Kind::Unsupported(_) => return refuse("its type of entry is not supported"),
        };
        let (Directory { fs, ctx, .. }, dir) = (self.into, self.enter(parents, true)?);
        let mode = if matches!(kind, NewKind::Symlink(_)) { 0o777 } else { 0o600 };
        let Some(file) = self.publish(dir, parents, name, &|name| fs.mknod(ctx, dir, name, kind.clone(), mode))? else {
            return Ok(());
        };
        let _reference = Reference(self.into, file.node);
        self.tally.totals.entries += 1;
        self.apply(&file, &entry.path, &entry.attributes)
    }

    fn add_directory(&mut self, path: &[&[u8]], attributes: &Attributes) -> Result<(), Failure> {
        let is_new = match path.split_last() {
            None => false,
            Some((name, parents)) => {
                let dir = self.enter(parents, true)?;
                // It stays private until it has its own mode.
                let mut is_new = self.make_directory(dir, name, 0o700)?;
                if !is_new && !self.options.keeps_existing && !is_directory(&self.into.lookup(dir, name)?.attr) {
                    self.into.fs.unlink(&self.into.ctx, dir, name)?;
                    self.notes.add("replaced a file or link by a directory", &path.join(&b'/'));
                    is_new = self.make_directory(dir, name, 0o700)?;
                }
                is_new
            }
        };
        self.enter(path, false)?;
        if is_new || !self.options.keeps_existing {
            let (path, Attributes { xattrs, acls, .. }) = (path.join(&b'/'), attributes);
            let values = xattrs.iter().map(|(name, value)| name.len() + value.len()).chain(acls.values().map(Vec::len));
            self.deferred_bytes += values.chain([path.len()]).map(|bytes| bytes + ITEM_BYTES).sum::<usize>();
            self.deferred.insert(path, attributes.clone());
            self.tally.totals.entries += 1;
        }
        Ok(())
    }

    /// Applies the deferred attributes, to each directory before its parent.
    fn finish_directories(&mut self) -> CodedResult<()> {
        self.deferred_bytes = 0;
        while let Some((path, attributes)) = self.deferred.pop_last() {
            let applied = components(&path, "its path").and_then(|names| {
                let id = self.enter(&names, false)?;
                self.apply(&self.into.fs.getattr(&self.into.ctx, id, None)?, &path, &attributes)
            });
            self.tally.check("set the attributes of", &path, applied)?;
        }
        Ok(())
    }

    fn add_link(&mut self, parents: &[&[u8]], name: &[u8], target: &[u8]) -> Result<(), Failure> {
        let (into, target) = (self.into, components(target, "the target of its hard link")?);
        let Some((target_name, target_parents)) = target.split_last() else { return refuse("its target is invalid") };
        if self.failed.len() >= MAX_FAILED || self.failed.contains(&path_hash(&target)) {
            return refuse("the target of its hard link was not imported");
        }
        let file = match into.lookup(self.enter(target_parents, false)?, target_name) {
            Err(Error::NotFound) => return refuse("the target of its hard link does not exist"),
            file => file?,
        };
        let dir = self.enter(parents, true)?;
        // Renaming one name of a file over another would leave both.
        if !into.lookup(dir, name).is_ok_and(|existing| existing.id() == file.id()) {
            let Some(linked) =
                self.publish(dir, parents, name, &|name| into.fs.link(&into.ctx, file.id(), dir, name))?
            else {
                return Ok(());
            };
            into.fs.forget(linked.node, 1);
        }
        self.tally.totals.entries += 1;
        Ok(())
    }

    fn add_file(&mut self, parents: &[&[u8]], name: &[u8], entry: &Entry) -> Result<(), Failure> {
        let (within, dir) = (self.into, self.enter(parents, true)?);
        let Directory { fs, ctx, .. } = within;
        if self.options.keeps_existing && within.lookup(dir, name).is_ok() {
            return Ok(());
        }
        let (attr, opened) = match fs.tmpfile(ctx, dir, 0o600) {
            Err(Error::NotSupported) => return refuse("it is in an attached bucket: use `nexus-fuse cp` or tar there"),
            created => created?,
        };
        let (id, handle) = (attr.node, opened.handle);
        let (_reference, _open) = (Reference(within, id), Open { within, id, handle, is_dir: false });
        for range in &entry.data {
            let mut offset = range.start;
            while offset < range.end {
                let length = (range.end - offset).min(BUFFER_BYTES as u64) as usize;
                let mut rest = self.buffer.get_mut(..length).unwrap_or_default();
                self.archive.read(rest)?;
                while !rest.is_empty() {
                    let written = fs.write(ctx, id, handle, Position::At(offset), rest)?;
                    rest = rest.get_mut(written..).filter(|_| written > 0).ok_or(Error::NoSpace)?;
                    offset += written as u64;
                }
            }
        }
        if entry.data.last().map_or(0, |last| last.end) < entry.size {
            fs.setattr(ctx, id, Some(handle), &SetAttr { size: Some(entry.size), ..SetAttr::default() })?;
        }
        self.apply(&attr, &entry.path, &entry.attributes)?;
        fs.flush(ctx, id, handle, NO_LOCK_OWNER)?;
        let link = |link_name: &[u8]| {
            // Only durable content replaces a file.
            (link_name != name).then(|| fs.fsync(ctx, id, handle, false)).transpose()?;
            fs.link(ctx, id, dir, link_name)
        };
        if self.publish(dir, parents, name, &link)?.is_some() {
            fs.forget(id, 1);
            self.tally.totals.entries += 1;
            self.tally.totals.bytes += entry.data_bytes();
        }
        Ok(())
    }

    /// Has `create` make `name`, or else a temporary name that then replaces it. Returns the file with a reference to it,
    /// or `None` if an existing one is kept.
    fn publish(
        &mut self,
        dir: FileId,
        parents: &[&[u8]],
        name: &[u8],
        create: &dyn Fn(&[u8]) -> Result<Attr, Error>,
    ) -> Result<Option<Attr>, Failure> {
        let Directory { fs, ctx, .. } = self.into;
        match create(name) {
            Err(Error::Exists) if self.options.keeps_existing => return Ok(None),
            Err(Error::Exists) => {}
            created => return Ok(Some(created?)),
        }
        if self.into.lookup(dir, name).is_ok_and(|existing| is_directory(&existing.attr)) {
            if let Err(error) = fs.rmdir(ctx, dir, name) {
                return refuse(format!("a directory has its name, and cannot be removed: {error}"));
            }
            self.deferred.remove(&[parents, &[name]].concat().join(&b'/'));
            return Ok(Some(create(name)?));
        }
        // Such a directory would take the temporary name, and never give it up.
        if fs.getattr(ctx, dir, None)?.inode.protection().is_set() {
            return refuse("it exists, and its directory is append-only or immutable");
        }
        let temporary = format!(".nexus-import-{:016x}", RandomState::new().hash_one(0));
        let _guard = self.options.temporary_name.lock();
        let file = create(temporary.as_bytes())?;
        let Err(error) = fs.rename(ctx, (dir, temporary.as_bytes()), (dir, name), RenameMode::Replace, false) else {
            return Ok(Some(file));
        };
        fs.forget(file.node, 1);
        match fs.unlink(ctx, dir, temporary.as_bytes()) {
            Ok(()) | Err(Error::NotFound) => Err(error.into()),
            Err(_) => Err(Failure::Fatal(
                CodedError::from(error).reword(|error| format!("{error}; {temporary} may be left beside it")),
            )),
        }
    }

    /// Returns whether the name was free.
    fn make_directory(&self, dir: FileId, name: &[u8], mode: u32) -> Result<bool, Failure> {
        match self.into.fs.mknod(&self.into.ctx, dir, name, NewKind::Directory, mode) {
            Ok(made) => self.into.fs.forget(made.node, 1),
            Err(Error::Exists) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    /// Returns the directory at `path`, which stays valid until the next call. A symbolic link is followed only as far as it
    /// stays in the target.
    fn enter(&mut self, path: &[&[u8]], creates: bool) -> Result<FileId, Failure> {
        let shared = self.ancestors.iter().zip(path).take_while(|((entered, _), name)| entered == *name).count();
        self.ancestors.truncate(shared);
        let mut pending: VecDeque<Vec<u8>> = path.iter().skip(shared).map(|name| name.to_vec()).collect();
        let mut symlinks = 0;
        loop {
            let dir = self.ancestors.last().map_or(self.into.root, |(_, entered)| entered.id());
            let Some(name) = pending.pop_front() else { return Ok(dir) };
            if name == b".." {
                match self.ancestors.pop() {
                    Some(_) => continue,
                    None => return refuse("a symbolic link on its path leads out of the target"),
                }
            }
            let found = match self.into.lookup(dir, &name) {
                Err(Error::NotFound) if creates => {
                    self.make_directory(dir, &name, 0o777)?;
                    self.into.lookup(dir, &name)?
                }
                found => found?,
            };
            let names = self.ancestors.iter().map(|(entered, _)| entered.as_slice());
            let walked = names.chain([name.as_slice()]).collect::<Vec<_>>().join(&b'/');
            if found.attr.inode.kind == FileKind::Symlink {
                let target = self.into.fs.readlink(&self.into.ctx, found.id())?;
                symlinks += 1;
                if target.starts_with(b"/") {
                    return refuse(format!("{} is a symbolic link that leads out of the target", show(&walked)));
                }
                if symlinks > MAX_SYMLINKS {
                    return refuse("its path has too many symbolic links");
                }
                names_in(&target).rev().for_each(|name| pending.push_front(name.to_vec()));
                continue;
            }
            if !is_directory(&found.attr) {
                return refuse(format!("{} exists and is not a directory", show(&walked)));
            }
            if let Err(reason) = self.into.check_reachable(&walked, &found.attr) {
                return refuse(format!("{} cannot be entered: {reason}", show(&walked)));
            }
            self.ancestors.push((name, found));
        }
    }

    /// Gives a file the owner and group in `attributes`, and returns whether it has both.
    fn restore_owner(&mut self, file: &Attr, path: &[u8], attributes: &Attributes) -> Result<bool, Failure> {
        let Attributes { uid, gid, .. } = *attributes;
        if (uid, gid) == (file.inode.uid, file.inode.gid) {
            return Ok(true);
        }
        let valid = |id| (id != NO_ID).then_some(id);
        let change = SetAttr { uid: valid(uid), gid: valid(gid), ..SetAttr::default() };
        match self.into.fs.setattr(&self.into.ctx, file.node, None, &change).map_err(Failure::from) {
            Ok(_) if change.uid.is_some() && change.gid.is_some() => return Ok(true),
            Ok(_) => self.notes.add("ignored an owner or group that is not a valid id", path),
            Err(Failure::Entry(reason)) => {
                self.lacks_owners = true;
                self.notes.add(&format!("cannot set the owner ({reason})"), path);
            }
            Err(fatal) => return Err(fatal),
        }
        Ok(false)
    }

    /// Sets a file's attributes. The order matters: a change of owner clears setuid and capabilities, the mode can
    /// forbid setting attributes, and it would change an ACL's mask.
    fn apply(&mut self, file: &Attr, path: &[u8], attributes: &Attributes) -> Result<(), Failure> {
        let (Directory { fs, ctx, .. }, Attr { node: id, inode }) = (self.into, *file);
        let set = |change: SetAttr| fs.setattr(ctx, id, None, &change);
        let flags = XattrFlags { mode: XattrMode::Set, kill_setgid: false };
        let is_acl = |name: &[u8]| name == XATTR_ACL_ACCESS || name == XATTR_ACL_DEFAULT;
        // Without its ACL, the mode of a file would give the rights of the mask to its group.
        let mut acls = BTreeMap::new();
        acls.extend(attributes.xattrs.iter().filter(|(name, _)| is_acl(name)).map(|(name, it)| (&**name, it.clone())));
        for (name, text) in &attributes.acls {
            if !acls.contains_key(name) {
                let mut unknown =
                    |who: &str| self.notes.add(&format!("left out the ACL entry of the unknown {who}"), path);
                acls.extend(acl::from_text(text, &mut unknown).map_err(Failure::Entry)?.map(|value| (*name, value)));
            }
        }

        // Setuid and capabilities are privileges that only a trusted archive may grant, and only with their owner.
        let is_trusted = self.options.restores_owners && self.restore_owner(file, path, attributes)?;
        let is_kept = |name: &[u8]| !is_acl(name) && (is_trusted || name != b"security.capability");
        for (name, value) in attributes.xattrs.iter().filter(|(name, _)| is_kept(name)) {
            match fs.setxattr(ctx, id, name, value, flags).map_err(Failure::from) {
                Err(Failure::Entry(reason)) => {
                    let name = show(name.get(..MAX_XATTR_NAME_BYTES).unwrap_or(name));
                    self.notes.add(&format!("left out the extended attribute {name} ({reason})"), path);
                }
                result => result?,
            }
        }
        let mut mode = attributes.mode;
        if !is_trusted && !inode.is_dir() {
            mode &= !(S_ISUID | S_ISGID);
        }
        // Programs on Windows give directories the modes of files, and only root could enter those.
        if !is_trusted && inode.is_dir() && mode & 0o511 == 0o400 {
            mode |= (mode & 0o444) >> 2;
            self.notes.add("added the permission to enter a directory", path);
        }
        let mode = (inode.kind != FileKind::Symlink).then_some(mode);
        let changed = set(SetAttr { mode, mtime: Some(SetTime::At(attributes.mtime)), ..SetAttr::default() })?;
        if mode.is_some_and(|mode| mode & !changed.inode.mode & (S_ISUID | S_ISGID) != 0) {
            self.notes.add("left out the setuid or setgid bit", path);
        }
        for (name, value) in acls.iter().filter(|_| mode.is_some()) {
            fs.setxattr(ctx, id, name, value, flags)?;
        }
        Ok(())
    }
}

/// The reference that creating a file has taken, which is returned when this is dropped.
struct Reference<'a>(&'a Directory<'a>, FileId);

impl Drop for Reference<'_> {
    fn drop(&mut self) {
        self.0.fs.forget(self.1, 1);
    }
}

fn is_directory(file: &Attr) -> bool {
    matches!(file.inode.kind, FileKind::Directory | FileKind::Mount)
}

fn names_in(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> + Clone {
    path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."))
}

/// The names on a path that stays below its start, where an absolute one starts too. Messages call the path `what`.
fn components<'p>(path: &'p [u8], what: &str) -> Result<Vec<&'p [u8]>, Failure> {
    let names = names_in(path);
    match path {
        _ if path.len() > MAX_PATH_BYTES => refuse(format!("{what} is too long")),
        _ if path.contains(&0) => refuse(format!("{what} contains a NUL byte")),
        _ if names.clone().any(|name| name == b"..") => {
            refuse(format!("{what} contains .., which could lead out of the target"))
        }
        _ => Ok(names.collect()),
    }
}
