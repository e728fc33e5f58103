//! Starts a branch: notes the time, the directories and their names, by which later changes of the host are recognised, and for a frozen
//! branch copies the files.

use std::collections::BTreeMap;
use std::time::Duration;

use nexus_history::rules::git::index::INDEX;
use nexus_history::rules::path::{below, join};
use nexus_history::rules::units::{self, GIT, RepositoryKind, Unit, UnitKind};
use nexus_kernel::{Clock, Error, Result, SystemClock};
use rustix::fs::{FileType, Mode};

use super::lower::{digest_of_staged, hash_of_name};
use super::pins::{MAX_PASSES, stays_live, wait_for_git};
use crate::disk::{ChangeClock, Listed, OrError, Root, Status, copy_entry, read_xattrs, set_times, write_xattrs};
use crate::record::{Entry, Journal};
use crate::scopes::{Project, Scopes};

/// A live branch notes no more directories. Any of the others counts as renamed if it and its parent have changed.
const MAX_DIRECTORIES: usize = 100_000;
const MAX_QUEUED: usize = 4096;
const COPY_THREADS: usize = 4;

pub(super) fn start(host: &Root, project: &Project, journal: &mut Journal, frozen: Option<&Root>) -> Result<()> {
    let started = SystemClock.now();
    let mut scopes = Scopes::of_project(project)?;
    let mut copier =
        frozen.map(|frozen| Copier { host, frozen, live: Vec::new(), dirs: Vec::new(), queue: Vec::new() });
    let mut pending = vec![Vec::new()];
    while let Some(dir) = pending.pop() {
        let entries = match &mut copier {
            Some(copier) => copier.enter(&dir)?,
            None if journal.record.directories.len() > MAX_DIRECTORIES => break,
            None => note_directory(host, journal, &dir)?,
        };
        let mut files = Vec::new();
        for entry in entries {
            let path = join(&dir, &entry.name);
            let id = entry.status.directory_id();
            if let Some(id) = id {
                journal.append(Entry::Directory { path: path.clone(), id })?;
            }
            let is_selected = scopes.of(host, &path, id.is_some())?.is_selected();
            match &mut copier {
                Some(copier) if !is_selected && entry.name != GIT => copier.live.push(path),
                _ if id.is_none() => files.push(entry),
                None if !is_selected => {}
                _ => pending.push(path),
            }
        }
        if let Some(copier) = &mut copier {
            copier.copy_files(&dir, &files)?;
        }
    }
    if let Some(copier) = copier {
        journal.append(Entry::Frozen { live: copier.finish()? })?;
    }
    // Files are stamped by a clock that lags by up to a tick, and FAT rounds that down by up to two seconds. Once such a stamp
    // has passed the start, so has that of every later change.
    let is_rounded = host.status(b"")?.is_some_and(|top| ChangeClock::may_be_rounded(top.inode.ctime));
    while !ChangeClock::now().stamps_after(started, is_rounded) && SystemClock.now() >= started {
        std::thread::sleep(Duration::from_millis(1));
    }
    journal.append(Entry::Started(started))?;
    journal.sync()
}

/// Notes the names in a directory and what its repository has staged, and returns its subdirectories.
fn note_directory(host: &Root, journal: &mut Journal, dir: &[u8]) -> Result<Vec<Listed>> {
    let mut hashes = Vec::new();
    let may_be_dir = |name: &[u8], kind| {
        hashes.push(hash_of_name(name));
        matches!(kind, FileType::Directory | FileType::Unknown)
    };
    let Ok(entries) = host.list_some(dir, may_be_dir, usize::MAX) else { return Ok(Vec::new()) };
    hashes.sort_unstable();
    journal.append(Entry::Names { dir: dir.to_vec(), hashes })?;
    let path = join(&join(dir, GIT), INDEX);
    if entries.iter().any(|entry| entry.name == GIT)
        && let Some(digest) = digest_of_staged(host, &path)
    {
        journal.append(Entry::Staged { path, digest })?;
    }
    Ok(entries)
}

struct Copier<'a> {
    host: &'a Root,
    frozen: &'a Root,
    /// The paths that are not copied.
    live: Vec<Vec<u8>>,
    /// The directories that have been made, parents first.
    dirs: Vec<Vec<u8>>,
    /// The files that stand alone, which several threads copy.
    queue: Vec<Queued>,
}

struct Queued {
    path: Vec<u8>,
    status: Status,
}

impl Copier<'_> {
    /// Makes a directory, and returns the entries that are still to be copied.
    fn enter(&mut self, dir: &[u8]) -> Result<Vec<Listed>> {
        let found = units::repository_at(self.host, dir).and_then(|kind| Ok((kind, self.host.list(dir)?)));
        match found {
            Ok((Some(kind), _)) => self.copy_unit(&Unit { kind: UnitKind::Repository(kind), path: dir.to_vec() })?,
            Ok((None, entries)) => return self.make_directory(dir).map(|()| entries),
            Err(Error::AccessDenied) if !dir.is_empty() => self.live.push(dir.to_vec()),
            Err(error) => return Err(error),
        }
        Ok(Vec::new())
    }

    fn make_directory(&mut self, dir: &[u8]) -> Result<()> {
        if !dir.is_empty() {
            let new = self.frozen.locate(dir)?;
            rustix::fs::mkdirat(&new.dir, new.name, Mode::RWXU).or_error()?;
        }
        self.dirs.push(dir.to_vec());
        Ok(())
    }

    fn copy_files(&mut self, dir: &[u8], files: &[Listed]) -> Result<()> {
        let journals = files.iter().filter(|file| units::is_journal(&file.name));
        let mut databases: Vec<_> = journals.map(|journal| units::stem(&journal.name)).collect();
        databases.retain(|main| {
            files.iter().any(|file| file.name == main && units::may_be_database(main, file.status.inode.size))
        });
        for file in files {
            let path = join(dir, &file.name);
            if databases.contains(&&*file.name) || units::has_database_extension(&file.name) {
                self.copy_unit(&Unit { kind: UnitKind::Database, path })?;
            } else if !databases.contains(&units::stem(&file.name)) {
                self.queue.push(Queued { path, status: file.status });
            }
        }
        if self.queue.len() >= MAX_QUEUED { self.copy_queued() } else { Ok(()) }
    }

    fn copy_queued(&mut self) -> Result<()> {
        let queue = std::mem::take(&mut self.queue);
        let copy_all = |files: &[Queued]| -> Result<Vec<_>> {
            files.iter().map(|file| self.copy(&file.path, &file.status)).collect()
        };
        let unreadable = std::thread::scope(|scope| {
            let shares = queue.chunks(queue.len().div_ceil(COPY_THREADS).max(1));
            let threads: Vec<_> =
                shares.map(|files| std::thread::Builder::new().spawn_scoped(scope, || copy_all(files))).collect();
            let results = threads
                .into_iter()
                .map(|thread| thread.or_error()?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
            results.collect::<Result<Vec<_>>>()
        })?;
        self.live.extend(unreadable.into_iter().flatten().flatten());
        Ok(())
    }

    /// Returns the path if the file cannot be read, and so has to stay live.
    fn copy(&self, path: &[u8], status: &Status) -> Result<Option<Vec<u8>>> {
        let copy = self.frozen.locate(path)?;
        match self.host.locate(path).and_then(|original| copy_entry(&original, status, &copy)) {
            Err(Error::AccessDenied | Error::NotPermitted | Error::CrossZone) => {
                let _ = copy.remove(false);
                Ok(Some(path.to_vec()))
            }
            Ok(()) | Err(Error::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Copies a unit until it is the same before and after a pass, so that its files are of one moment.
    fn copy_unit(&mut self, unit: &Unit) -> Result<()> {
        let stamp = |status: &Status| if status.is_dir() { 0 } else { status.stamp() };
        let mut copied = BTreeMap::<Vec<u8>, Status>::new();
        for _ in 0..MAX_PASSES {
            let now = self.scan(unit)?;
            let differs = |path: &Vec<u8>| copied.get(path).map(stamp) != now.get(path).map(stamp);
            if !copied.keys().chain(now.keys()).any(differs) {
                return Ok(());
            }
            for (path, old) in copied.iter().rev().filter(|(path, _)| differs(path)) {
                let _ = self.frozen.locate(path)?.remove(old.is_dir());
            }
            for (path, status) in now.iter().filter(|(path, _)| differs(path)) {
                if status.is_dir() { self.make_directory(path)? } else { self.live.extend(self.copy(path, status)?) }
            }
            copied = now;
        }
        Err(Error::Busy)
    }

    fn scan(&mut self, unit: &Unit) -> Result<BTreeMap<Vec<u8>, Status>> {
        let is_git = unit.kind == UnitKind::Repository(RepositoryKind::Git);
        if is_git {
            wait_for_git(self.host, &unit.path);
        }
        let mut found = BTreeMap::new();
        let mut pending = unit.tops();
        pending.retain(|top| unit.kind != UnitKind::Database || !units::is_shared_memory(top));
        while let Some(path) = pending.pop() {
            let Some(status) = self.host.status(&path)? else { continue };
            if is_git && below(&path, &unit.path).is_some_and(stays_live) {
                self.live.push(path);
            } else if !(is_git && path.ends_with(b".lock") || unit.kind == UnitKind::Database && status.is_dir()) {
                pending.extend(self.host.list(&path)?.iter().map(|entry| join(&path, &entry.name)));
                found.insert(path, status);
            }
        }
        Ok(found)
    }

    /// Makes the copy durable, and returns the paths that it lacks.
    fn finish(mut self) -> Result<Vec<Vec<u8>>> {
        self.copy_queued()?;
        // A directory gets its mode and time after its entries.
        for dir in self.dirs.iter().rev() {
            let Some(status) = self.frozen.status(dir)?.and(self.host.status(dir)?).filter(Status::is_dir) else {
                continue;
            };
            let copy = self.frozen.locate(dir)?;
            copy.restore_owner(status.inode.uid, status.inode.gid);
            write_xattrs(&copy, &read_xattrs(&self.host.locate(dir)?))?;
            set_times(&copy, None, status.inode.mtime)?;
            copy.set_mode(status.inode.mode)?;
        }
        self.frozen.sync_all()?;
        Ok(self.live)
    }
}
