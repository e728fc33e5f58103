//! [`Branch`]: takes the changes to a tracked directory, which itself stays as it is.
//!
//! The branch has a directory `files` with its own version of each changed path, and a journal. A path that `files`
//! lacks shows the `lower` layer, unless the journal has a *whiteout* or one of the `pins` for it.
//! Directories show the entries of
//! both. Before a path first changes, the journal gets the host's version, which is the base of a later merge.
//!
//! A directory in `files` that only leads to changed paths is a *scaffold*, and shows the host's attributes.

mod lower;
mod pins;
mod start;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use nexus_history::rules::path::{ancestors, join};
use nexus_kernel::model::mode::S_ISGID;
use nexus_kernel::{Error, Result};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{AtFlags, Mode, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};

use self::lower::Lower;
use crate::disk::{
    Digest, Identity, Listed, Location, Memo, OrError, Root, Status, copy_entry, set_times, split, unless_absent,
};
use crate::record::{Budget, Entry, Journal, LARGE_BYTES, Renamed, Room, Store, Version};
use crate::scopes::{Project, Worth, is_git_object};

pub(crate) use self::pins::is_object_store;

const FILES: &str = "files";
/// The name of a copy until it is complete.
const PARTIAL: &[u8] = b"partial";
/// The name of a large file that was copied without the lock.
const AHEAD: &[u8] = b"ahead";

/// A branch of a tracked directory.
pub struct Branch {
    pub(crate) lower: Lower,
    pub(crate) files: Arc<Root>,
    home: Root,
    pub(crate) store: Store,
    state: Mutex<State>,
    /// Held from the start of a copy without the lock until that copy has been used.
    copying: Mutex<()>,
    /// Counts the pins, after each of which open files may be stored elsewhere.
    pub(crate) pins: AtomicU64,
}

pub(crate) struct State {
    pub journal: Journal,
    /// The identities that the copies had in the host.
    origins: HashMap<Identity, Identity>,
    worth: Worth,
    /// The directories whose repositories, if they have any, are pinned.
    examined: HashSet<Vec<u8>>,
    ahead: Option<Ahead>,
}

/// A large file of the lower layer that has been copied already.
#[derive(Clone, Copy)]
struct Ahead {
    /// Its [`Status::stamp`].
    stamp: u64,
    digest: Option<Digest>,
}

impl Branch {
    /// Opens or creates the branch of `dir` that is stored in `home`.
    pub fn open(dir: &Path, home: &Path, budget: Arc<dyn Budget>) -> Result<Arc<Branch>> {
        let is_new = !home.join(FILES).exists();
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(home.join(FILES)).or_error()?;
        let home = home.canonicalize().or_error()?;
        let host = Arc::new(Root::open(dir)?);
        let project = Project { dir: dir.into(), repository: None, files: host.clone() };
        // New files inherit the group of a setgid directory.
        if is_new && let Some(top) = host.status(b"")?.filter(|top| top.inode.mode & S_ISGID != 0) {
            let files = Root::open(&home)?.locate(FILES.as_bytes())?;
            let _ = files.set_owner(None, Some(top.inode.gid));
            files.set_mode(S_ISGID | 0o700)?;
        }
        let mut journal = Journal::open(&home)?;
        if journal.is_new() {
            start::start(&host, &project, &mut journal, None)?;
        }
        let lower = Lower::open(&host, &home, &journal.record)?;
        let store = Store::open(&home, budget)?;
        if !journal.record.unsynced.is_empty() {
            store.mark_all_unsynced()?;
        }
        let worth = Worth::in_project(&project);
        let state = State { journal, origins: HashMap::new(), worth, examined: HashSet::new(), ahead: None };
        Ok(Arc::new(Branch {
            lower,
            copying: Mutex::default(),
            pins: AtomicU64::new(0),
            files: Arc::new(Root::open(&home.join(FILES))?),
            home: Root::open(&home)?,
            store,
            state: Mutex::new(state),
        }))
    }

    /// Creates a branch of `dir` in the empty directory `home`, with a copy of all that git does not ignore.
    pub fn create_frozen(dir: &Path, home: &Path) -> Result<()> {
        let frozen = home.canonicalize().or_error()?.join(lower::FROZEN);
        std::fs::DirBuilder::new().mode(0o700).create(&frozen).or_error()?;
        let host = Arc::new(Root::open(dir)?);
        let project = Project { dir: dir.into(), repository: None, files: host.clone() };
        start::start(&host, &project, &mut Journal::open(home)?, Some(&Root::open(&frozen)?))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn status(&self, path: &[u8]) -> Result<Option<Status>> {
        self.status_in(&self.state(), path)
    }

    fn status_in(&self, state: &State, path: &[u8]) -> Result<Option<Status>> {
        self.examine(state, path, |layer| layer.status(path))
    }

    /// See [`Root::probe`].
    pub(crate) fn probe(&self, path: &[u8]) -> Result<Option<Status>> {
        self.examine(&self.state(), path, |layer| layer.probe(path))
    }

    /// Opens and examines the file that a path shows, if it is no directory.
    pub(crate) fn open_directly(&self, path: &[u8], flags: OFlags) -> Result<(File, Status)> {
        let mut opened = None;
        let status = self.examine(&self.state(), path, |layer| match layer.open_directly(path, flags) {
            Err(Error::NotFound) => Ok(None),
            file => Status::of(&*opened.insert(file?)).map(Some),
        })?;
        opened.zip(status).ok_or(Error::NotFound)
    }

    /// Returns what a path shows. `status_in` is asked about each layer that has a part in that.
    fn examine(
        &self,
        state: &State,
        path: &[u8],
        mut status_in: impl FnMut(&Root) -> Result<Option<Status>>,
    ) -> Result<Option<Status>> {
        let own = status_in(&self.files)?;
        let is_hidden = own.is_some_and(|own| !own.is_dir()) || state.hides(path);
        Ok(state.combine(path, own, if is_hidden { None } else { status_in(self.lower.root(path))? }))
    }

    pub(crate) fn list(&self, path: &[u8]) -> Result<Vec<Listed>> {
        self.list_in(&self.state(), path)
    }

    fn list_in(&self, state: &State, path: &[u8]) -> Result<Vec<Listed>> {
        let mut own: HashMap<_, _> =
            self.files.list(path)?.into_iter().map(|entry| (entry.name, entry.status)).collect();
        let mut listed = Vec::new();
        for Listed { name, status } in self.lower.list(path)? {
            let path = join(path, &name);
            if !state.hides(&path) {
                listed.extend(
                    state.combine(&path, own.remove(&name), Some(status)).map(|status| Listed { name, status }),
                );
            }
        }
        let added = own.into_iter().filter_map(|(name, status)| {
            Some(Listed { status: state.combine(&join(path, &name), Some(status), None)?, name })
        });
        listed.extend(added);
        Ok(listed)
    }

    /// Finds the file that a path shows, for reading.
    pub(crate) fn locate<'a>(&self, path: &'a [u8]) -> Result<Location<'a>> {
        let status = self.status(path)?.ok_or(Error::NotFound)?;
        if status.is_below_branch { self.lower.root(path) } else { &self.files }.inspect(path)
    }

    /// Gives the branch its own version of a file, and returns that.
    pub(crate) fn for_change<'a>(&self, path: &'a [u8]) -> Result<Location<'a>> {
        self.copy_up(&mut self.state(), path)?;
        self.files.locate(path)
    }

    /// Returns where to create a file.
    pub(crate) fn for_create<'a>(&self, path: &'a [u8]) -> Result<Location<'a>> {
        let mut state = self.state();
        if self.status_in(&state, path)?.is_some() {
            return Err(Error::Exists);
        }
        self.claim(&mut state, path)?;
        self.files.locate(path)
    }

    pub(crate) fn remove(&self, path: &[u8], is_dir: bool) -> Result<()> {
        let mut state = self.state();
        let status = self.status_in(&state, path)?.ok_or(Error::NotFound)?;
        self.check_replaceable(&state, path, &status, is_dir)?;
        self.claim(&mut state, path)?;
        self.hide(&mut state, path)?;
        self.forget_origin(&mut state, path)?;
        let own = self.files.locate(path)?;
        if unless_absent(own.remove(is_dir))?.is_some() {
            return Ok(());
        }
        let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
        let times = Timestamps { last_access: time(UTIME_OMIT), last_modification: time(UTIME_NOW) };
        rustix::fs::utimensat(&own.dir, ".", &times, AtFlags::empty()).or_error()
    }

    /// Forgets the original of a copy that is about to lose its last name. Where birth times do not tell files apart, the next
    /// new file may get the copy's identity.
    fn forget_origin(&self, state: &mut State, path: &[u8]) -> Result<()> {
        if let Some(own) = self.files.status(path)?.filter(|own| own.is_dir() || own.inode.nlink <= 1) {
            state.origins.remove(&own.identity);
        }
        Ok(())
    }

    /// Makes it possible to rename `from` to `to` within `files`, or with `is_exchange`, to exchange them.
    pub(crate) fn prepare_rename(&self, from: &[u8], to: &[u8], is_exchange: bool) -> Result<()> {
        let mut state = self.state();
        let source = self.status_in(&state, from)?.ok_or(Error::NotFound)?;
        if let Some(target) = self.status_in(&state, to)?
            && !is_exchange
        {
            self.check_replaceable(&state, to, &target, source.is_dir())?;
            self.forget_origin(&mut state, to)?;
        }
        self.prepare_move(&mut state, from, to)?;
        if is_exchange {
            self.prepare_move(&mut state, to, from)?;
        } else if source.is_dir() || state.journal.record.was_found(from) {
            state.journal.append(Entry::Renamed(Renamed::new(from, to)))?;
        }
        Ok(())
    }

    /// Copies a whole tree into the branch, so that the host has no part in it any more.
    fn prepare_move(&self, state: &mut State, from: &[u8], to: &[u8]) -> Result<()> {
        let mut pending = vec![Vec::new()];
        let mut below = Vec::new();
        while let Some(rest) = pending.pop() {
            let path = join(from, &rest);
            pending.extend(self.list_in(state, &path)?.iter().map(|entry| join(&rest, &entry.name)));
            below.push(rest);
        }
        // A read-only directory gets its mode after its entries.
        below.iter().rev().try_for_each(|rest| self.copy_up(state, &join(from, rest)))?;
        self.claim(state, to)?;
        for rest in &below {
            self.record_base(state, &join(to, rest))?;
            self.hide(state, &join(from, rest))?;
        }
        Ok(())
    }

    fn check_replaceable(&self, state: &State, path: &[u8], status: &Status, by_dir: bool) -> Result<()> {
        match (status.is_dir(), by_dir) {
            (true, false) => Err(Error::IsDirectory),
            (false, true) => Err(Error::NotDirectory),
            (true, true) if !self.list_in(state, path)?.is_empty() => Err(Error::NotEmpty),
            _ => Ok(()),
        }
    }

    fn hide(&self, state: &mut State, path: &[u8]) -> Result<()> {
        let was_in_host =
            state.journal.record.paths.get(path).is_some_and(|all| all.iter().any(|one| one.found.is_some()));
        if state.journal.record.whiteouts.contains(path)
            || !was_in_host && self.lower.root(path).status(path)?.is_none()
        {
            return Ok(());
        }
        state.journal.append(Entry::Whiteout { path: path.to_vec() })
    }

    /// Copies a large file that is about to change, while other changes go on. The copy is good while the guard lives.
    pub(crate) fn copy_ahead(&self, path: &[u8]) -> Result<Option<MutexGuard<'_, ()>>> {
        let copying = self.copying.lock();
        let is_due =
            |shown: &Status| shown.is_below_branch && shown.is_regular() && shown.inode.allocated > LARGE_BYTES;
        let Some(shown) = self.status(path)?.filter(is_due) else { return Ok(None) };
        self.state().ahead = None;
        let copy = self.home.locate(AHEAD)?;
        let _ = copy.remove(false);
        copy_entry(&self.lower.root(path).locate(path)?, &shown, &copy)?;
        let digest = if shown.inode.allocated <= Digest::MAX_BYTES {
            Some(Digest::of_file(&copy.open_regular()?)?)
        } else {
            None
        };
        self.state().ahead = Some(Ahead { stamp: shown.stamp(), digest });
        Ok(Some(copying))
    }

    fn copy_up(&self, state: &mut State, path: &[u8]) -> Result<()> {
        let shown = self.status_in(state, path)?.ok_or(Error::NotFound)?;
        if !shown.is_below_branch {
            return Ok(());
        }
        self.claim(state, path)?;
        let original = self.lower.root(path).locate(path)?;
        let own = self.files.locate(path)?;
        if shown.is_dir() {
            self.scaffold(state, path)?;
            own.restore_owner(shown.inode.uid, shown.inode.gid);
            crate::disk::write_xattrs(&own, &crate::disk::read_xattrs(&original))?;
            own.set_mode(shown.inode.mode)?;
        } else {
            let is_copied = state.ahead.take_if(|ahead| ahead.stamp == shown.stamp()).is_some();
            let partial = self.home.locate(if is_copied { AHEAD } else { PARTIAL })?;
            let before = Status::of(&own.dir)?.inode.mtime;
            if !is_copied {
                let _ = partial.remove(false);
                copy_entry(&original, &shown, &partial)?;
            }
            partial.move_to(&own)?;
            set_times(&own.sibling(b".")?, None, before)?;
        }
        let copy = own.status()?;
        state.origins.insert(copy.identity, shown.identity);
        let version = Version::read(&own, &copy, Default::default())?;
        state.journal.append(Entry::Left { path: path.to_vec(), version: Some(version) })
    }

    /// Prepares for a change of a path: makes the directories above it, and records its base.
    fn claim(&self, state: &mut State, path: &[u8]) -> Result<()> {
        if !path.is_empty() && self.files.status(split(path).0)?.is_none() {
            let dirs: Vec<_> = ancestors(path).map(|(dir, _)| dir).collect();
            dirs.into_iter().rev().try_for_each(|dir| self.scaffold(state, dir))?;
        }
        self.record_base(state, path)
    }

    fn scaffold(&self, state: &mut State, dir: &[u8]) -> Result<()> {
        if self.files.status(dir)?.is_some() {
            return Ok(());
        }
        let shown = self.status_in(state, dir)?.filter(Status::is_dir).ok_or(Error::NotFound)?;
        let own = self.files.locate(dir)?;
        let before = Status::of(&own.dir)?.inode.mtime;
        rustix::fs::mkdirat(&own.dir, own.name, Mode::RWXU).or_error()?;
        // New files inherit the group of a setgid directory.
        let _ = own.set_owner(None, Some(shown.inode.gid));
        own.set_mode(shown.inode.mode | 0o700)?;
        set_times(&own, None, shown.inode.mtime)?;
        set_times(&own.sibling(b".")?, None, before)?;
        state.origins.insert(own.status()?.identity, shown.identity);
        Ok(())
    }

    /// Records the host's version of a path, unless the branch has its own already.
    fn record_base(&self, state: &mut State, path: &[u8]) -> Result<()> {
        if state.journal.record.paths.contains_key(path) {
            if self.has_changed(state, path)? {
                return Ok(());
            }
            self.forget_bases(state, path, 0)?;
        }
        if state.hides(path) {
            return self.add_base(state, path, None);
        }
        self.add_base(state, path, Some(self.lower.root(path)))?;
        // Asked after the base was read, so that a change in between counts.
        let _fresh = Memo::suspend();
        if self.lower.has_changed_since_start(&state.journal.record, path)? {
            state.journal.append(Entry::Mixed { path: path.to_vec() })?;
        }
        Ok(())
    }

    /// Whether the branch has its own version of a recorded path, or has deleted it.
    pub(crate) fn has_changed(&self, state: &State, path: &[u8]) -> Result<bool> {
        Ok(state.journal.record.whiteouts.contains(path) || self.files.status(path)?.is_some())
    }

    /// Makes the branch's version of a path the base of later merges.
    pub(crate) fn rebase(&self, state: &mut State, path: &[u8]) -> Result<()> {
        if !state.journal.record.paths.contains_key(path) {
            return Ok(());
        }
        self.forget_bases(state, path, 1)?;
        self.add_base(state, path, Some(&self.files))
    }

    fn forget_bases(&self, state: &mut State, path: &[u8], remaining: usize) -> Result<()> {
        let forgotten = state.journal.record.paths.get(path).into_iter().flatten().skip(remaining);
        let blobs: HashSet<_> = forgotten.filter_map(|base| Some(base.found.as_ref()?.stored()?.blob)).collect();
        state.journal.append(Entry::Forgotten { path: path.to_vec(), remaining })?;
        blobs.into_iter().for_each(|blob| self.store.remove(blob));
        Ok(())
    }

    fn add_base(&self, state: &mut State, path: &[u8], side: Option<&Root>) -> Result<()> {
        let mut version = None;
        if let Some(side) = side
            && let Some(status) = side.status(path)?
        {
            let file = side.locate(path)?;
            let blob = state.journal.record.new_blob();
            let size_bytes = status.inode.size;
            if status.is_regular()
                && let Ok(content) = file.open_regular()
            {
                if state.worth.is_merge_base(path, size_bytes) {
                    self.store.copy(blob, &content, Room::Needed)?;
                } else if status.inode.allocated <= Digest::MAX_BYTES
                    && !is_git_object(path)
                    && !state.worth.is_build_output(path)
                {
                    let known =
                        state.ahead.filter(|ahead| ahead.stamp == status.stamp()).and_then(|ahead| ahead.digest);
                    let digest = known.map_or_else(|| Digest::of_file(&content), Ok)?;
                    state.journal.append(Entry::Digest { blob, digest })?;
                }
            }
            version = Some(Version::read(&file, &status, blob)?);
        }
        state.journal.append(Entry::Found { path: path.to_vec(), version })
    }
}

impl State {
    /// Returns what a path shows, given the branch's file and the host's.
    fn combine(&self, path: &[u8], own: Option<Status>, host: Option<Status>) -> Option<Status> {
        let host = host.map(|mut host| {
            host.identity.path_hash = xxhash_rust::xxh3::xxh3_64(path);
            Status { is_below_branch: true, ..host }
        });
        let Some(mut own) = own else { return host };
        own.identity = self.origins.get(&own.identity).copied().unwrap_or(own.identity);
        let Some(host) = host.filter(|host| host.is_dir() && own.is_dir()) else { return Some(own) };
        // A directory that the branch has made or copied has a version of its own in the journal.
        let is_own =
            self.journal.record.paths.get(path).into_iter().flatten().any(|one| one.found.is_none() || !one.is_open);
        let mut shown = if is_own { own } else { host };
        if !is_own {
            shown.inode.mtime = own.inode.mtime.max(host.inode.mtime);
        }
        shown.inode.ctime = own.inode.ctime.max(host.inode.ctime);
        // The number of subdirectories is not known, and 1 tells programs so.
        shown.inode.nlink = 1;
        Some(shown)
    }
}
