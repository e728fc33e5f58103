//! [`Recorder`]: makes a run's changes to a tree, and keeps what each of them would destroy.
//!
//! Before a change, the recorder compares the path with what the run left there. If they differ, a new *interval*
//! begins, and the version that is there is *wanted*. Its content is saved only when a change is about to destroy it:
//! by a hard link if the file loses its name, and by a copy if it is written. So a rename saves nothing.
//!
//! | The run does | Journal | Store |
//! |---|---|---|
//! | `mv a b` | `a`: found 1, left nothing. `b`: found nothing, left 1 | |
//! | `echo x >>b` | `b`: left 2 | A copy of 1 |
//! | (the owner edits `b`) | | |
//! | `rm b` | `b`, second interval: found 3, left nothing | A link to 3 |

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use nexus_history::plain::join;
use nexus_kernel::command::RenameMode;
use nexus_kernel::{Error, Result, Timestamp};
use parking_lot::{Mutex, MutexGuard};

use crate::disk::{FileNumber, Identity, Location, Status, copy_entry};
use crate::ignore::Ignore;
use crate::record::{Blob, Budget, Content, Entry, Interval, Journal, Record, Store, Stored, Version, packed_refs_of};
use crate::tree::Tree;

/// A path that changes hands more often between two checkpoints is left alone by an undo.
const MAX_INTERVALS: usize = 64;
/// With more changed paths, syncing their file system is cheaper than syncing each.
const MAX_SYNCED_PATHS: usize = 64;
/// A larger file is kept only at a sync, since a program may close it after each append.
const MAX_KEPT_AT_CLOSE_BYTES: u64 = 1 << 20;
/// How long after the journal's time a change can still be the run's.
const ALIVE_MARGIN_NSEC: i128 = 40_000_000;
/// The name of a copy in the tracked directory, for the moment before it replaces a file.
pub(crate) const TEMPORARY_NAME: &[u8] = b".nexus-replacement";

/// The record of one run in a tracked directory.
pub struct Recorder {
    pub(crate) tree: Tree,
    pub(crate) store: Store,
    state: Mutex<State>,
}

struct State {
    journal: Journal,
    /// The content that each regular file had when the run last saw it.
    known: HashMap<FileNumber, Known>,
    /// The names of the files that the run has linked. They have no others.
    links: HashMap<FileNumber, BTreeSet<Vec<u8>>>,
    ignore: Ignore,
    /// The blobs that were saved since the last sync.
    unsynced: Vec<Blob>,
    /// The number of changes that failed because a version could not be saved.
    refused: u64,
    /// The symbolic link that was read last. Reading it again would change the time of access that was just set.
    last_link: Option<(Identity, Content)>,
}

#[derive(Clone, Copy)]
struct Known {
    blob: Blob,
    size: u64,
    mtime: Timestamp,
    /// An interval has found it.
    is_wanted: bool,
    saved: Saved,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Saved {
    No,
    AsLink,
    AsCopy,
}

/// The right to change the tree and the record. Only one exists at a time.
pub(crate) struct Recording<'a> {
    pub tree: &'a Tree,
    pub store: &'a Store,
    state: MutexGuard<'a, State>,
}

impl Recorder {
    /// Opens or creates the record that is stored in `home`, and completes what a crash has left open.
    pub fn open(tree: Tree, home: &Path, budget: Arc<dyn Budget>) -> Result<Arc<Recorder>> {
        let store = Store::open(home, budget)?;
        let state = State {
            journal: Journal::open(home)?,
            known: HashMap::new(),
            links: HashMap::new(),
            ignore: Ignore::default(),
            unsynced: Vec::new(),
            refused: 0,
            last_link: None,
        };
        let recorder = Recorder { tree, store, state: Mutex::new(state) };
        recorder.lock().recover()?;
        Ok(Arc::new(recorder))
    }

    pub(crate) fn lock(&self) -> Recording<'_> {
        Recording { tree: &self.tree, store: &self.store, state: self.state.lock() }
    }

    /// Makes all that the run has done so far durable, and keeps the versions that it has left.
    pub fn sync(&self) -> Result<()> {
        self.lock().sync()
    }

    /// Adds a point to which an undo can return, and returns its number.
    pub fn checkpoint(&self) -> Result<u32> {
        let mut recording = self.lock();
        recording.sync()?;
        recording.state.journal.append(Entry::Checkpoint)?;
        recording.state.journal.sync()?;
        Ok(recording.record().checkpoint)
    }

    /// The number of the last checkpoint.
    pub fn checkpoints(&self) -> u32 {
        self.lock().record().checkpoint
    }

    /// Whether there is nothing to show or undo.
    pub fn is_empty(&self) -> bool {
        self.lock().record().paths.is_empty()
    }

    /// The space that the saved versions take.
    pub fn saved_bytes(&self) -> u64 {
        self.store.used_bytes()
    }

    /// The number of changes that failed because their old version could not be saved.
    pub fn refused_changes(&self) -> u64 {
        self.state.lock().refused
    }
}

impl Recording<'_> {
    pub fn record(&self) -> &Record {
        &self.state.journal.record
    }

    /// Creates a file of any kind.
    pub fn create<T>(&mut self, path: &[u8], create: impl FnOnce(&Location<'_>) -> Result<T>) -> Result<T> {
        if self.tree.status(path)?.is_some() {
            return Err(Error::Exists);
        }
        self.change(&[path], |this| {
            let location = this.tree.for_create(path)?;
            let created = create(&location)?;
            // Linux reuses the numbers of files that are gone.
            let number = location.status()?.number;
            this.state.known.remove(&number);
            this.state.links.remove(&number);
            this.state.last_link = None;
            Ok(created)
        })
    }

    /// Gives a file another name. The new name of an open file without any has no `source`.
    pub fn link(
        &mut self,
        source: Option<&[u8]>,
        path: &[u8],
        link: impl FnOnce(&Location<'_>) -> Result<()>,
    ) -> Result<()> {
        if self.tree.status(path)?.is_some() {
            return Err(Error::Exists);
        }
        self.change(&[path], |this| {
            let location = this.tree.for_create(path)?;
            link(&location)?;
            let names = source.into_iter().chain([path]).map(<[u8]>::to_vec);
            this.state.links.entry(location.status()?.number).or_default().extend(names);
            Ok(())
        })
    }

    pub fn remove(&mut self, path: &[u8], is_dir: bool) -> Result<()> {
        self.change(&[path], |this| this.unnaming(path, |this| this.tree.remove(path, is_dir)))
    }

    /// Puts the file at `new` in the place of `path`. The host's directory must have both, or else the branch.
    pub fn replace(&mut self, path: &[u8], new: &Location<'_>) -> Result<()> {
        self.change(&[path], |this| {
            let target = match this.tree.status(path)? {
                Some(_) => this.tree.for_change(path)?,
                None => this.tree.for_create(path)?,
            };
            this.unnaming(path, |_| new.move_to(&target))
        })
    }

    pub fn rename(&mut self, from: &[u8], to: &[u8], mode: RenameMode) -> Result<()> {
        let mut below = self.tree.descendants(from)?;
        if mode == RenameMode::Exchange {
            below.extend(self.tree.descendants(to)?);
        }
        below.push(Vec::new());
        let paths: BTreeSet<_> = below.iter().flat_map(|rest| [join(from, rest), join(to, rest)]).collect();
        self.change(&paths.iter().map(Vec::as_slice).collect::<Vec<_>>(), |this| match mode {
            RenameMode::Replace => this.unnaming(to, |this| this.tree.rename(from, to, mode)),
            _ => this.tree.rename(from, to, mode),
        })
    }

    /// Makes a file safe to change in place, and returns whether it is stored elsewhere than before.
    ///
    /// A branch copies it. So does a run in place if the file has other names, since those may be outside the directory.
    pub fn make_private(&mut self, path: &[u8]) -> Result<bool> {
        let status = self.tree.status(path)?.ok_or(Error::Stale)?;
        if status.is_below_branch {
            return self.change(&[path], |this| this.tree.for_change(path)).map(|_| true);
        }
        let is_shared = !status.is_dir() && status.inode.nlink > 1 && !self.state.links.contains_key(&status.number);
        if !is_shared || self.tree.branch.is_some() {
            return Ok(false);
        }
        let original = self.tree.for_change(path)?;
        let copy = original.sibling(TEMPORARY_NAME)?;
        let _ = copy.remove(false);
        copy_entry(&original, &status, &copy)?;
        self.replace(path, &copy).inspect_err(|_| drop(copy.remove(false))).map(|()| true)
    }

    /// Changes the mode, owner, times or extended attributes of a file that [`Recording::make_private`] has prepared.
    pub fn set_attributes(&mut self, path: &[u8], set: impl FnOnce(&Location<'_>) -> Result<()>) -> Result<()> {
        let before = self.tree.status(path)?.ok_or(Error::Stale)?;
        let names = self.names_of(Some(path), &before)?;
        self.change(&names.iter().map(Vec::as_slice).collect::<Vec<_>>(), |this| {
            let file = this.tree.for_change(path)?;
            let result = set(&file);
            let after = file.status()?;
            if let Some(known) = this.state.known.get_mut(&after.number).filter(|known| known.size == after.inode.size)
            {
                known.mtime = after.inode.mtime;
            }
            result
        })
    }

    /// Changes the content of an open file, which may have lost its `path`. The change lasts until [`Recording::close`].
    pub fn write<T>(
        &mut self,
        path: Option<&[u8]>,
        file: &File,
        write: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Status)> {
        let before = Status::of(file)?;
        let names = self.names_of(path, &before)?;
        names.iter().try_for_each(|name| self.begin(name, Some(before)))?;
        let mut known = self.know(&before);
        // Somebody has moved the file, perhaps out of the directory.
        if names.is_empty() && before.inode.nlink > 0 && known.saved != Saved::AsLink {
            return Err(Error::Stale);
        }
        match known.saved {
            Saved::No if known.is_wanted => self.saving(known.blob, |store| store.copy(known.blob, &reopen(file)?))?,
            Saved::AsLink if known.is_wanted => self.saving(known.blob, |store| store.unshare(known.blob))?,
            Saved::AsLink | Saved::AsCopy if !known.is_wanted => self.store.remove(known.blob),
            _ => {}
        }
        if known.is_wanted {
            known.blob = self.state.journal.record.new_blob();
        }
        self.state.journal.renew();
        let written = write();
        let after = Status::of(file)?;
        let Known { blob, .. } = known;
        let now = Known { blob, size: after.inode.size, mtime: after.inode.mtime, is_wanted: false, saved: Saved::No };
        self.state.known.insert(after.number, now);
        for name in &names {
            if let Some(Interval { left: Some(left), .. }) = self.state.journal.record.last_mut(name) {
                left.content =
                    Content::File(Stored { blob, number: after.number, size: now.size, is_below_branch: false });
                left.mtime = now.mtime;
                left.mode = after.inode.mode;
            }
        }
        Ok((written?, after))
    }

    /// Completes the changes of [`Recording::write`].
    pub fn close(&mut self, path: &[u8], status: &Status) -> Result<()> {
        self.names_of(Some(path), status)?.iter().try_for_each(|name| self.settle(name))
    }

    /// Drops a path's intervals after the first `remaining`, which have been undone.
    pub fn forget(&mut self, path: &[u8], remaining: usize) -> Result<()> {
        self.state.journal.append(Entry::Forgotten { path: path.to_vec(), remaining })
    }

    /// Removes saved content that no interval needs any more.
    pub fn discard(&mut self, blobs: &BTreeSet<Blob>) {
        self.state.known.retain(|_, known| !blobs.contains(&known.blob));
        blobs.iter().for_each(|blob| self.store.remove(*blob));
    }

    /// Ends all changes in progress, and keeps the versions that the run has left since the last sync.
    pub fn settle_all(&mut self) -> Result<()> {
        // The run may have written its own rules meanwhile.
        self.state.ignore = Ignore::default();
        for path in self.record().unsynced.clone() {
            self.settle(&path)?;
            self.keep_left(&path);
        }
        Ok(())
    }

    pub fn sync(&mut self) -> Result<()> {
        self.settle_all()?;
        if self.record().unsynced.is_empty() {
            return Ok(());
        }
        let blobs = std::mem::take(&mut self.state.unsynced);
        if let Some(branch) = &self.tree.branch {
            branch.sync()?;
        } else if self.record().unsynced.len() > MAX_SYNCED_PATHS {
            self.tree.host.sync_all().and_then(|()| self.store.sync_file_system())?;
        } else {
            self.record().unsynced.iter().try_for_each(|path| self.tree.sync_path(path))?;
            self.store.sync(&blobs)?;
        }
        self.state.journal.sync()
    }

    /// Records the state of some paths before and after `change`, which may fail halfway.
    fn change<T>(&mut self, paths: &[&[u8]], change: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let begun = paths.iter().try_for_each(|path| self.begin(path, self.tree.status(path)?));
        self.state.journal.renew();
        let result = begun.and_then(|()| change(self));
        for path in paths {
            if let Err(error) = self.end(path) {
                tracing::warn!("cannot record the end of a change: {error}");
            }
        }
        result
    }

    fn begin(&mut self, path: &[u8], now: Option<Status>) -> Result<()> {
        let record = self.record();
        let mut current =
            record.paths.get(path).into_iter().flatten().filter(|one| one.checkpoint == record.checkpoint);
        let count = current.clone().count();
        match current.next_back() {
            Some(last) if is_as_left(last, now.as_ref()) && !last.is_mixed => {
                let is_open = last.is_open;
                self.state.journal.record.unsynced.insert(path.to_vec());
                return if is_open {
                    Ok(())
                } else {
                    self.state.journal.append(Entry::Resumed { path: path.to_vec() })
                };
            }
            Some(last) if count >= MAX_INTERVALS => {
                return if last.is_mixed {
                    Ok(())
                } else {
                    self.state.journal.append(Entry::Mixed { path: path.to_vec() })
                };
            }
            _ => self.settle(path)?,
        }
        packed_refs_of(path).try_for_each(|packed_refs| self.keep_packed_refs(&packed_refs))?;
        let version = self.version(path, now.as_ref())?;
        if let Some(known) = now
            .filter(|now| now.is_regular() && !now.is_below_branch)
            .and_then(|now| self.state.known.get_mut(&now.number))
        {
            known.is_wanted = true;
        }
        self.state.journal.append(Entry::Found { path: path.to_vec(), version })
    }

    /// A loose ref overrides a packed one, so writing it changes a value that the run's record would lack otherwise.
    fn keep_packed_refs(&mut self, path: &[u8]) -> Result<()> {
        let now = self.tree.status(path)?;
        let record = self.record();
        if record.last(path).is_some_and(|last| last.checkpoint == record.checkpoint && is_as_left(last, now.as_ref()))
        {
            return Ok(());
        }
        self.change(&[path], |_| Ok(()))?;
        self.keep_left(path);
        Ok(())
    }

    fn end(&mut self, path: &[u8]) -> Result<()> {
        let Some(last) = self.record().last(path).filter(|last| last.is_open) else { return Ok(()) };
        let old = last.found.as_ref().and_then(Version::stored);
        let now = self.tree.status(path)?;
        if let Some(names) = now.and_then(|now| self.state.links.get_mut(&now.number)) {
            names.insert(path.to_vec());
        }
        let version = self.version(path, now.as_ref())?;
        let is_edit =
            old.zip(version.as_ref().and_then(Version::stored)).is_some_and(|(old, new)| old.blob != new.blob);
        self.state.journal.append(Entry::Left { path: path.to_vec(), version })?;
        if is_edit {
            self.keep_left(path);
        }
        Ok(())
    }

    /// Ends a change in progress with the version that the run last knew.
    fn settle(&mut self, path: &[u8]) -> Result<()> {
        let Some(last) = self.record().last(path).filter(|last| last.is_open) else { return Ok(()) };
        let size = |version: &Option<Version>| version.as_ref().and_then(Version::stored).map(|stored| stored.size);
        let is_edit =
            size(&last.found).is_some() && size(&last.left).is_some_and(|size| size <= MAX_KEPT_AT_CLOSE_BYTES);
        let version = last.left.clone();
        self.state.journal.append(Entry::Left { path: path.to_vec(), version })?;
        if is_edit {
            self.keep_left(path);
        }
        Ok(())
    }

    /// Copies the version that the run has left, which is the base if others edit the file later. Without it, their edit
    /// is a conflict, so a failure loses nothing.
    fn keep_left(&mut self, path: &[u8]) {
        let Some(left) = self.record().last(path).and_then(|last| last.left.clone()) else { return };
        let Some(stored) = left.stored().filter(|stored| !stored.is_below_branch) else { return };
        let is_unsaved = |known: &Known| known.blob == stored.blob && known.saved == Saved::No;
        let Some(known) = self.state.known.get(&stored.number).copied().filter(is_unsaved) else { return };
        // What the run has only moved follows the edits of others, unless it is the old value of a ref.
        let is_moved = known.is_wanted && !path.ends_with(nexus_history::plain::PACKED_REFS);
        let tree = self.tree;
        if is_moved || !self.state.ignore.is_worth_keeping(path, stored.size, &|path| tree.read(path)) {
            return;
        }
        let Ok(file) = tree.locate(path).and_then(|file| file.open_regular()) else { return };
        let is_intact = || Status::of(&file).is_ok_and(|now| left.describes(&now));
        if is_intact() && self.store.copy(stored.blob, &file).is_ok() {
            if is_intact() {
                self.state.known.insert(stored.number, Known { saved: Saved::AsCopy, ..known });
                self.state.unsynced.push(stored.blob);
            } else {
                self.store.remove(stored.blob);
            }
        }
    }

    /// Saves the file at `path` if it is wanted, and runs a change that takes the name from it.
    fn unnaming(&mut self, path: &[u8], change: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let Some(status) = self.tree.status(path)?.filter(|status| status.is_regular() && !status.is_below_branch)
        else {
            return change(self);
        };
        let mut known = self.know(&status);
        let needs_saving = known.is_wanted && known.saved == Saved::No;
        if needs_saving {
            let file = self.tree.locate(path)?;
            known.saved = self.saving(known.blob, |store| match store.link(known.blob, &file, &status)? {
                true => Ok(Saved::AsLink),
                false => store.copy(known.blob, &file.open_regular()?).map(|()| Saved::AsCopy),
            })?;
        }
        self.state.journal.renew();
        if let Err(error) = change(self) {
            needs_saving.then(|| self.store.remove(known.blob));
            return Err(error);
        }
        if known.is_wanted || status.inode.nlink > 1 {
            self.state.known.insert(status.number, known);
        } else {
            self.state.known.remove(&status.number);
            (known.saved != Saved::No).then(|| self.store.remove(known.blob));
        }
        Ok(())
    }

    fn saving<T>(&mut self, blob: Blob, save: impl FnOnce(&Store) -> Result<T>) -> Result<T> {
        self.state.unsynced.push(blob);
        save(self.store).inspect_err(|_| self.state.refused += 1)
    }

    /// Returns the content of a regular file, under a new number if it has changed since the run saw it.
    fn know(&mut self, status: &Status) -> Known {
        let State { known, journal, .. } = &mut *self.state;
        let Status { number, inode, .. } = status;
        if let Some(same) = known.get(number).filter(|known| known.size == inode.size && known.mtime == inode.mtime) {
            return *same;
        }
        let new = Known {
            blob: journal.record.new_blob(),
            size: inode.size,
            mtime: inode.mtime,
            is_wanted: false,
            saved: Saved::No,
        };
        known.insert(*number, new);
        new
    }

    fn version(&mut self, path: &[u8], status: Option<&Status>) -> Result<Option<Version>> {
        let Some(status) = status else { return Ok(None) };
        let blob = if status.is_regular() { self.know(status).blob } else { Blob::default() };
        let file = self.tree.locate(path)?;
        if let Some((_, content)) = self.state.last_link.as_ref().filter(|(link, _)| *link == status.identity) {
            return Ok(Some(Version::with_content(&file, status, content.clone())));
        }
        let version = Version::read(&file, status, blob)?;
        if let Content::Symlink(_) = version.content {
            self.state.last_link = Some((status.identity, version.content.clone()));
        }
        Ok(Some(version))
    }

    /// Returns the names under which a change of a file shows.
    fn names_of(&self, path: Option<&[u8]>, status: &Status) -> Result<BTreeSet<Vec<u8>>> {
        let mut names = BTreeSet::from_iter(path.map(<[u8]>::to_vec));
        for name in self.state.links.get(&status.number).into_iter().flatten() {
            if self.tree.status(name)?.is_some_and(|other| other.number == status.number) {
                names.insert(name.clone());
            }
        }
        Ok(names)
    }

    /// Ends the changes that a crash has interrupted. A file that has changed since may hold somebody else's work.
    fn recover(&mut self) -> Result<()> {
        let is_open = |intervals: &[Interval]| intervals.last().is_some_and(|last| last.is_open);
        let open: Vec<_> =
            self.record().paths.iter().filter(|(_, all)| is_open(all)).map(|(path, _)| path.clone()).collect();
        // A rename may have happened without its last entries.
        for path in &open {
            let Some(last) = self.record().last(path) else { continue };
            let is_wanted =
                |blob| last.found.as_ref().and_then(Version::stored).is_some_and(|found| found.blob == blob);
            if let Some(left) = &last.left
                && let Some(stored) = left.stored().filter(|stored| self.store.status(stored.blob).is_none())
            {
                let known = Known {
                    blob: stored.blob,
                    size: stored.size,
                    mtime: left.mtime,
                    is_wanted: is_wanted(stored.blob),
                    saved: Saved::No,
                };
                self.state.known.insert(stored.number, known);
            }
        }
        let nanoseconds = |time: Timestamp| i128::from(time.sec) * 1_000_000_000 + i128::from(time.nsec);
        let deadline = nanoseconds(self.state.journal.last_alive) + ALIVE_MARGIN_NSEC;
        for path in open {
            let now = self.tree.status(&path)?;
            let is_later = now.is_some_and(|now| !now.is_dir() && nanoseconds(now.inode.ctime) > deadline);
            if is_later && self.record().last(&path).is_some_and(|last| !is_as_left(last, now.as_ref())) {
                self.state.journal.append(Entry::Mixed { path })?;
            } else {
                self.end(&path)?;
            }
        }
        Ok(())
    }
}

fn is_as_left(interval: &Interval, now: Option<&Status>) -> bool {
    match (&interval.left, now) {
        (Some(left), Some(now)) => left.describes(now),
        (left, now) => left.is_none() && now.is_none(),
    }
}

/// Opens a file for reading that may be open for writing only.
fn reopen(file: &File) -> Result<File> {
    use std::os::fd::AsRawFd;
    crate::disk::OrError::or_error(File::open(format!("/proc/self/fd/{}", file.as_raw_fd())))
}
