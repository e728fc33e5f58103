//! Carries out an intent, in an order that leaves no file cut short and no unit half changed if the disk is full.

use std::collections::HashSet;
use std::path::Path;

use nexus_history::rules::path::{is_within, join, names};
use nexus_kernel::command::RenameMode;
use nexus_kernel::model::FileKind;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::failpoint;
use nexus_kernel::{Error, Result};
use rustix::fs::{FileType, Mode, OFlags};

use super::{Action, Failure, INTENT, MARGIN_BYTES, Order, STAGED};
use crate::disk::{Location, OrError, Root, copy_content, read_xattrs, set_times, split, write_xattrs};
use crate::record::{Content, Renamed, Version};
use crate::recorder::{Recorder, Recording, TEMPORARY_NAME};

/// Starts the name of the directory that has staged files in a project on another file system, while an intent runs.
const NEAR_PREFIX: &[u8] = b".nexus-staged-";

fn is_dir(version: &Option<Version>) -> bool {
    version.as_ref().is_some_and(Version::is_dir)
}

impl Action {
    fn removes(&self) -> bool {
        self.expected.is_some() && (self.wanted.is_none() || is_dir(&self.expected) != is_dir(&self.wanted))
    }
}

pub(super) fn execute(actions: &[Action], order: &Order, recorder: &Recorder, home: &Path) -> Result<Vec<Failure>> {
    // What moves here is no stray copy, and copying it could fill the disk.
    recorder.save_moved_directories_up_to(0);
    let staged = Root::open(&home.join(STAGED).canonicalize().or_error()?)?;
    let near_name = [NEAR_PREFIX, home.file_name().unwrap_or_default().as_encoded_bytes()].concat();
    let mut executor =
        Executor { recording: recorder.lock(), staged, near_name, failures: Vec::new(), failed: HashSet::new() };
    for moved in &order.moves {
        executor.move_directory(moved, actions);
    }
    // Files that stand alone go first, which may make room for the rest.
    let grouped: HashSet<_> = order.groups.iter().flatten().collect();
    let is_early = |number: usize, action: &Action| {
        !grouped.contains(&number) && !is_dir(&action.expected) && action.wanted.is_none()
    };
    for (_, action) in actions.iter().enumerate().filter(|(number, action)| is_early(*number, action)) {
        executor.attempt(&action.path, |executor| executor.remove(action));
    }
    for group in &order.groups {
        executor.prepare_group(group, actions);
    }
    for (_, action) in actions.iter().enumerate().rev().filter(|(number, it)| it.removes() && !is_early(*number, it)) {
        executor.attempt(&action.path, |executor| executor.remove(action));
    }
    failpoint::reach("tracked.removed");
    // What refers to git's objects comes after them, and so does the index of a pack.
    let is_object = |action: &Action| names(&action.path).any(|name| name == b"objects");
    let mut puts: Vec<_> = actions.iter().enumerate().collect();
    puts.cold_sort_by_key(|(_, it)| (!is_dir(&it.wanted)).then(|| (!is_object(it), it.path.ends_with(b".idx"))));
    for (number, action) in puts {
        if let Some(wanted) = &action.wanted {
            executor.attempt(&action.path, |executor| executor.put(number, action, wanted));
            failpoint::reach("tracked.written");
        }
    }
    for top in recorder.tree.writable().tops() {
        executor.remove_near(top);
    }
    // A directory gets its mode and time last.
    for action in actions.iter().rev() {
        if let Some(wanted) = action.wanted.as_ref().filter(|wanted| wanted.is_dir()) {
            executor.attempt(&action.path, |executor| executor.finish_directory(action, wanted));
        }
    }
    executor.recording.sync()?;
    std::fs::remove_file(home.join(INTENT)).and_then(|()| std::fs::remove_dir_all(home.join(STAGED))).or_error()?;
    Ok(executor.failures)
}

struct Executor<'a> {
    recording: Recording<'a>,
    staged: Root,
    near_name: Vec<u8>,
    failures: Vec<Failure>,
    failed: HashSet<Vec<u8>>,
}

impl Executor<'_> {
    /// If a path is on another file system than the staged files, the directory there that they are copied to.
    fn near(&self, path: &[u8]) -> Option<Vec<u8>> {
        let root = self.recording.tree.writable();
        (!self.staged.is_on_device_of(root, path)).then(|| join(root.top_of(path), &self.near_name))
    }

    /// Changes a path, unless that has failed before.
    fn attempt(&mut self, path: &[u8], part: impl Fn(&mut Self) -> Result<()>) {
        if !self.failed.contains(path)
            && let Err(error) = self.in_writable_directory(path, part)
        {
            self.fail(path, error);
        }
    }

    /// Changes a path. Its directory is made writable for the moment if it is read-only.
    fn in_writable_directory(&mut self, path: &[u8], part: impl Fn(&mut Self) -> Result<()>) -> Result<()> {
        let result = part(self);
        if result == Err(Error::AccessDenied)
            && let Ok(dir) = self.recording.tree.writable().locate(split(path).0)
            && let Ok(status) = dir.status()
            && dir.set_mode(status.inode.mode | 0o700).is_ok()
        {
            return part(self).and(dir.set_mode(status.inode.mode));
        }
        result
    }

    fn fail(&mut self, path: &[u8], error: Error) {
        if self.failed.insert(path.to_vec()) {
            self.failures.push(Failure { path: path.to_vec(), error });
        }
    }

    fn move_directory(&mut self, moved: &Renamed, actions: &[Action]) {
        let Renamed { from, to } = moved;
        let tree = self.recording.tree;
        let rename = |this: &mut Self| match (tree.status(from)?, tree.status(to)?) {
            (Some(_), None) => this.recording.rename(from, to, RenameMode::Replace),
            // An interrupted attempt has done it.
            (_, Some(_)) if this.recording.record().moves.iter().any(|own| own.paths == *moved) => Ok(()),
            (None, Some(_)) => Ok(()),
            _ => Err(Error::Conflict),
        };
        // A directory that gets another parent must be writable itself, for its entry `..`.
        let with_itself = |this: &mut Self| {
            let result = this.in_writable_directory(from, rename);
            let Some(status) = tree.status(from)? else { return result };
            if result != Err(Error::AccessDenied) {
                return result;
            }
            tree.locate(from)?.for_change().set_mode(status.inode.mode | 0o200)?;
            let result = this.in_writable_directory(from, rename);
            tree.locate(if result.is_ok() { to } else { from })?.for_change().set_mode(status.inode.mode).and(result)
        };
        if let Err(error) = self.in_writable_directory(to, with_itself) {
            self.fail(to, error.clone());
            for action in actions.iter().filter(|action| is_within(&action.path, to)) {
                self.fail(&action.path, error.clone());
            }
        }
    }

    /// Does all for a group that can fail or needs space, so that renames can complete it. Otherwise all of it fails.
    fn prepare_group(&mut self, group: &[usize], actions: &[Action]) {
        let members = || group.iter().filter_map(|number| Some((*number, actions.get(*number)?)));
        for (number, action) in members() {
            if let Err(error) = self.prepare(number, action) {
                self.fail(&action.path, error.clone());
                members().for_each(|(_, other)| self.fail(&other.path, error.clone()));
                return;
            }
        }
    }

    fn prepare(&mut self, number: usize, action: &Action) -> Result<()> {
        let is_directory = is_dir(&action.expected) || is_dir(&action.wanted);
        if !is_directory && !self.is_as_expected(action)? {
            return Err(Error::Conflict);
        }
        if self.near(&action.path).is_some() && !is_directory {
            self.recording.save_now(&action.path)?;
        }
        if action.is_staged {
            self.staged_file(number.to_string().as_bytes(), &action.path)?;
        }
        Ok(())
    }

    /// Returns a staged file on the file system of `path`, or `None` if an interrupted attempt has used it.
    fn staged_file<'n>(&mut self, name: &'n [u8], path: &[u8]) -> Result<Option<Location<'n>>> {
        let far = self.staged.locate(name)?;
        let is_there = self.staged.status(name)?.is_some();
        let Some(dir) = self.near(path) else { return Ok(is_there.then_some(far)) };
        let root = self.recording.tree.writable();
        if root.status(&dir)?.is_none() {
            self.in_writable_directory(&dir, |_| {
                rustix::fs::mkdirat(root.locate(&dir)?.dir, split(&dir).1, Mode::RWXU).or_error()
            })?;
        }
        let near = root.locate(&[&dir[..], b"/", name].concat())?.sibling(name)?;
        if is_there {
            let copy = near.open(OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC, 0o600)?;
            let copied = copy_content(&far.open_regular()?, &copy).and_then(|()| copy.sync_data().or_error());
            copied.inspect_err(|_| drop(near.remove(false)))?;
            far.remove(false)?;
        }
        Ok(near.status().is_ok().then_some(near))
    }

    fn remove_near(&mut self, top: &[u8]) {
        let Some(dir) = self.near(top) else { return };
        let root = self.recording.tree.writable();
        for entry in root.list(&dir).unwrap_or_default() {
            let _ = root.locate(&[&dir[..], b"/", &entry.name].concat()).and_then(|file| file.remove(false));
        }
        let _ = self.in_writable_directory(&dir, |_| root.locate(&dir)?.remove(true));
    }

    /// Whether the path is as the plan expects it, or as an interrupted attempt has left it.
    fn is_as_expected(&self, action: &Action) -> Result<bool> {
        let now = self.recording.tree.status(&action.path)?;
        let describes = |version: &Option<Version>| match (version, &now) {
            (Some(version), Some(now)) => version.describes(now),
            (version, now) => version.is_none() && now.is_none(),
        };
        let own = self.recording.record().last(&action.path).filter(|last| !last.is_mixed);
        Ok(describes(&action.expected) || own.is_some_and(|own| describes(&own.left)))
    }

    fn remove(&mut self, action: &Action) -> Result<()> {
        let was_dir = action.expected.as_ref().is_some_and(Version::is_dir);
        match self.recording.tree.status(&action.path)? {
            Some(now) if now.is_dir() != was_dir && action.wanted.is_some() => Ok(()),
            Some(_) if self.is_as_expected(action)? => self.recording.remove(&action.path, was_dir),
            Some(_) => Err(Error::Conflict),
            None => Ok(()),
        }
    }

    fn put(&mut self, number: usize, action: &Action, wanted: &Version) -> Result<()> {
        let path = &*action.path;
        let now = self.recording.tree.status(path)?;
        let name = number.to_string();
        let staged = if action.is_staged { self.staged_file(name.as_bytes(), path)? } else { None };
        if now.is_some_and(|now| now.is_dir()) && wanted.is_dir() || action.is_staged && staged.is_none() {
            return Ok(());
        }
        if !self.is_as_expected(action)? {
            return Err(Error::Conflict);
        }
        match &wanted.content {
            Content::Directory => {
                self.recording.create(path, |new| rustix::fs::mkdirat(&new.dir, new.name, Mode::RWXU).or_error())
            }
            Content::File(stored) => {
                let Some(staged) = staged else {
                    self.recording.make_private(path)?;
                    return self.recording.set_attributes(path, |file| set_attributes(file, wanted));
                };
                // A program that had the file open may have gone on writing to the saved one.
                let sizes = [stored.size, staged.current_size()?];
                self.install(action, wanted, &staged, stored.size)?;
                match self.recording.tree.locate(path)?.current_size()? {
                    restored if sizes.contains(&restored) => Ok(()),
                    restored => Err(Error::Io(format!("it has {restored} bytes now, and should have {}", stored.size))),
                }
            }
            Content::Symlink(target) => {
                self.replace_with(path, wanted, |new| rustix::fs::symlinkat(&**target, &new.dir, new.name).or_error())
            }
            Content::Special { kind, device } => self.replace_with(path, wanted, |new| {
                rustix::fs::mknodat(
                    &new.dir,
                    new.name,
                    FileType::from_raw_mode(kind.mode_bits()),
                    Mode::empty(),
                    (*device).into(),
                )
                .or_error()
            }),
        }
    }

    /// Gives a path the content of a staged file, and the attributes of `wanted`.
    fn install(&mut self, action: &Action, wanted: &Version, staged: &Location<'_>, size_bytes: u64) -> Result<()> {
        let path = &*action.path;
        let now = self.recording.tree.status(path)?;
        // Writing in place needs room for the new content and for a copy of the old. Replacing needs none, so it
        // also completes a write that has failed half way.
        let free_bytes = self.staged.free_bytes().min(self.recording.tree.writable().free_bytes());
        // Replacing a colleague's file would make it this user's.
        let user = rustix::process::geteuid();
        if let Some(now) = now.filter(|now| now.is_regular())
            && (action.in_place || !user.is_root() && now.inode.uid != user.as_raw())
            && free_bytes > MARGIN_BYTES.saturating_add(now.inode.size).saturating_add(size_bytes)
            && self.write_in_place(path, staged, wanted).is_ok()
        {
            return staged.remove(false);
        }
        match set_attributes(staged, wanted).and_then(|()| self.recording.replace(path, staged)) {
            // Two mounts of one file system.
            Err(Error::CrossZone) => {
                staged.set_mode(0o600)?;
                let copy = |new: &Location<'_>| {
                    copy_content(
                        &staged.open_regular()?,
                        &new.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?,
                    )
                };
                self.replace_with(path, wanted, copy).and_then(|()| staged.remove(false))
            }
            moved => moved,
        }
    }

    fn write_in_place(&mut self, path: &[u8], staged: &Location<'_>, wanted: &Version) -> Result<()> {
        self.recording.make_private(path)?;
        let file = self.recording.tree.for_change(path)?.open(OFlags::WRONLY, 0)?;
        let source = staged.open_regular()?;
        let written = self.recording.write(Some(path), &file, || copy_content(&source, &file));
        failpoint::reach("tracked.rewritten");
        written.and_then(|_| self.recording.set_attributes(path, |file| set_attributes(file, wanted)))
    }

    /// Makes a file under a temporary name, and moves it to `path`.
    fn replace_with(
        &mut self,
        path: &[u8],
        wanted: &Version,
        make: impl FnOnce(&Location<'_>) -> Result<()>,
    ) -> Result<()> {
        let tree = self.recording.tree;
        let near = if tree.branch.is_some() { self.staged.locate(b"")? } else { tree.host.locate(path)? };
        let new = near.sibling(TEMPORARY_NAME)?;
        let _ = new.remove(false);
        let made = make(&new).and_then(|()| set_attributes(&new, wanted));
        made.and_then(|()| self.recording.replace(path, &new)).inspect_err(|_| drop(new.remove(false)))
    }

    fn finish_directory(&mut self, action: &Action, wanted: &Version) -> Result<()> {
        let Some(now) = self.recording.tree.status(&action.path)?.filter(|now| now.is_dir()) else { return Ok(()) };
        let existed = action.expected.as_ref().is_some_and(Version::is_dir);
        let wanted = Version { mtime: if existed { now.inode.mtime } else { wanted.mtime }, ..wanted.clone() };
        self.recording.set_attributes(&action.path, |dir| set_attributes(dir, &wanted))
    }
}

fn set_attributes(file: &Location<'_>, wanted: &Version) -> Result<()> {
    let inode = file.status()?.inode;
    if inode.uid != wanted.uid || inode.gid != wanted.gid {
        file.restore_owner(wanted.uid, wanted.gid);
    }
    if read_xattrs(file) != wanted.xattrs {
        if inode.kind != FileKind::Symlink && inode.mode & 0o600 != 0o600 {
            file.set_mode(inode.mode | 0o600)?;
        }
        write_xattrs(file, &wanted.xattrs)?;
    }
    if inode.kind != FileKind::Symlink && file.status()?.inode.mode != wanted.mode {
        file.set_mode(wanted.mode)?;
    }
    match set_times(file, None, wanted.mtime) {
        Err(Error::NotPermitted | Error::AccessDenied) => Ok(()),
        set => set,
    }
}
