//! [`Recorder`]: makes a run's changes to a tree, and keeps what each of them would destroy.
//!
//! Before a change, the recorder compares the path with what the run left there. If they differ, a new *interval*
//! begins, and the version that is there is *wanted*. Its content is saved only when it is at risk: by a hard link if the
//! file loses its name, and by a copy if it is written or moved.
//!
//! | The run does | Journal | Store |
//! |---|---|---|
//! | `mv a b` | `a`: found 1, left nothing. `b`: found nothing, left 1 | A copy of 1 |
//! | `echo x >>b` | `b`: left 2 | A copy of 2 |
//! | (the owner edits `b`) | | |
//! | `rm b` | `b`, second interval: found 3, left nothing | A link to 3 |

mod dropped_commits;
mod intervals;
mod moves;
mod own_files;
mod saving;
mod turns;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use nexus_history::rules::path::reported;
use nexus_kernel::util::id_map::IdMap;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Clock, Error, Result, SystemClock, Timestamp};
use parking_lot::{Condvar, Mutex, MutexGuard};

use self::intervals::Purpose;
use crate::disk::{
    Changing, FileNumber, Identity, Location, Memo, OwnerAccess, Status, Syncer, copy_entry, with_directories,
};
use crate::record::{Blob, Budget, Content, Entry, Interval, Journal, Record, Store, Stored, Touched};
use crate::scopes::Worth;
use crate::tree::Tree;

pub(crate) use self::own_files::{NewFile, OwnFile};
pub(crate) use self::saving::Keep;

/// With more changed paths, and none synced ahead, syncing their file system is cheaper than syncing each.
const MAX_SYNCED_PATHS: usize = 64;
/// The name of a copy in the tracked directory, for the moment before it replaces a file.
pub(crate) const TEMPORARY_NAME: &[u8] = b".nexus-replacement";

/// The record of one run in a tracked directory.
pub struct Recorder {
    pub(crate) tree: Tree,
    pub(crate) store: Store,
    state: Mutex<State>,
    /// Signalled when a large file has been saved, or a path is no longer in flight.
    progress: Condvar,
}

struct State {
    journal: Journal,
    /// The content that each regular file had when the run last saw it.
    known: IdMap<FileNumber, Known>,
    /// The names of the files that the run has linked. They have no others.
    links: HashMap<FileNumber, BTreeSet<Vec<u8>>>,
    worth: Worth,
    /// The large files that are being saved without the lock.
    copying: HashSet<FileNumber>,
    /// The new files that are being changed without the lock.
    in_flight: Vec<Vec<u8>>,
    /// The number of threads that wait for those. No further change goes without the lock meanwhile.
    waiting: usize,
    /// The git directories whose refs have changed since the last sync.
    git_dirs: BTreeSet<Vec<u8>>,
    /// A renamed directory with more entries is not saved file by file.
    max_saved_entries: usize,
    /// The new paths of what was renamed without a saved copy.
    unsaved_moves: BTreeSet<Vec<u8>>,
    /// That of a run whose files are synced while it goes on.
    syncer: Option<Arc<Syncer>>,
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
    /// With the same number of links, another ctime shows a write that has kept the size and the time.
    ctime: Timestamp,
    links: u32,
    /// An interval has found it.
    is_wanted: bool,
    saved: Saved,
}

impl Known {
    fn new(blob: Blob, status: &Status) -> Known {
        let nexus_kernel::model::Inode { size, mtime, ctime, nlink, .. } = status.inode;
        Known { blob, size, mtime, ctime, links: nlink, is_wanted: false, saved: Saved::No }
    }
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
        let mut journal = Journal::open(home)?;
        if journal.is_new() {
            journal.append(Entry::Started(SystemClock.now()))?;
        }
        if !journal.record.unsynced.is_empty() {
            store.mark_all_unsynced()?;
        }
        let state = State {
            journal,
            known: IdMap::default(),
            links: HashMap::new(),
            worth: Worth::in_project(&tree.project()),
            copying: HashSet::new(),
            in_flight: Vec::new(),
            waiting: 0,
            git_dirs: BTreeSet::new(),
            max_saved_entries: moves::MAX_SAVED_ENTRIES,
            unsaved_moves: BTreeSet::new(),
            syncer: None,
            refused: 0,
            last_link: None,
        };
        let recorder = Recorder { tree, store, state: Mutex::new(state), progress: Condvar::new() };
        let _access = OwnerAccess::begin();
        recorder.lock().recover()?;
        Ok(Arc::new(recorder))
    }

    pub(crate) fn lock(&self) -> Recording<'_> {
        let mut state = self.state.lock();
        state.waiting += 1;
        self.progress.wait_while(&mut state, |state| !state.in_flight.is_empty());
        state.waiting -= 1;
        Memo::forget_statuses();
        Recording { tree: &self.tree, store: &self.store, state }
    }

    /// Makes all that the run has done so far durable, and keeps the versions that it has left.
    pub fn sync(&self) -> Result<()> {
        self.lock().sync()
    }

    /// Starts to list the changed paths. From now on, a sync skips what `syncer` has done.
    pub(crate) fn follow_changes(&self, syncer: Arc<Syncer>) {
        let mut state = self.state.lock();
        state.journal.touched = Some(Vec::new());
        state.syncer = Some(syncer);
    }

    /// The changes since the last call.
    pub(crate) fn take_touched(&self) -> Vec<Touched> {
        self.state.lock().journal.touched.as_mut().map(std::mem::take).unwrap_or_default()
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

    /// The number of the last entry of its journal.
    pub fn position(&self) -> u64 {
        self.lock().record().position()
    }

    /// Whether there is nothing to show or undo.
    pub fn is_empty(&self) -> bool {
        let recording = self.lock();
        recording.record().paths.is_empty() && recording.record().moves.is_empty()
    }

    /// Whether any of its changes has been undone.
    pub fn has_undone_changes(&self) -> bool {
        !self.lock().record().undone.is_empty()
    }

    /// The space that the saved versions take.
    pub fn saved_bytes(&self) -> u64 {
        self.store.used_bytes()
    }

    /// Whether the versions that the run has written exceed a size. They are the most that its checkpoints can cause to be
    /// saved. Build output does not count, since it gives up its room.
    pub fn has_left_more_than(&self, max_bytes: u64) -> Result<bool> {
        let _access = OwnerAccess::begin();
        let mut recording = self.lock();
        recording.settle_all()?;
        let state = &mut *recording.state;
        let paths = &state.journal.record.paths;
        let exceeds = |counts: &mut dyn FnMut(&[u8]) -> bool| {
            let intervals = paths.iter().filter(|(path, _)| counts(path)).flat_map(|(_, all)| all);
            let versions = intervals.filter_map(|one| one.left.as_ref()?.stored());
            let sizes = versions.filter(|left| !self.store.is_duplicate(left.blob)).map(|left| left.size);
            sizes.fold(0, u64::saturating_add) > max_bytes
        };
        // The first sum needs no ignore rules.
        Ok(exceeds(&mut |_| true) && exceeds(&mut |path| !state.worth.is_build_output(path)))
    }

    /// Whether the run has moved a directory as a whole.
    pub fn has_moves(&self) -> bool {
        !self.lock().record().moves.is_empty()
    }

    /// The number of changes that failed because their old version could not be saved.
    pub fn refused_changes(&self) -> u64 {
        self.state.lock().refused
    }

    /// Says what an undo may not be able to bring back.
    pub fn notices(&self) -> Vec<String> {
        let recording = self.lock();
        let mut notices = Vec::new();
        let mut unsaved = recording.state.unsaved_moves.iter().filter(|path| self.tree.status(path) != Ok(None));
        if let Some(first) = unsaved.next() {
            let more = if unsaved.next().is_some() { ", like other paths," } else { "" };
            notices.push(format!(
                "{}{more} was renamed and is too large to keep a copy of: undo can move it back only while it exists",
                printable(&reported(first))
            ));
        }
        if self.store.has_lost_build_output() {
            notices.push("the build output that this run replaced is no longer saved, for lack of room: after an undo, build again".to_owned());
        }
        notices
    }

    /// Sets how many entries a renamed directory may have for its files to be saved.
    pub fn save_moved_directories_up_to(&self, entries: usize) {
        self.state.lock().max_saved_entries = entries;
    }
}

impl Recording<'_> {
    pub(crate) fn record(&self) -> &Record {
        &self.state.journal.record
    }

    /// Creates a file of any kind.
    pub(crate) fn create<T>(&mut self, path: &[u8], create: impl FnOnce(&Location<'_>) -> Result<T>) -> Result<T> {
        if self.tree.status(path)?.is_some() {
            return Err(Error::Exists);
        }
        self.change(&[path], |this| {
            let location = this.tree.for_create(path)?;
            let created = this.unless_taken(path, create(&location))?;
            // Linux reuses the numbers of files that are gone.
            let number = location.status()?.number;
            this.state.known.remove(&number);
            this.state.links.remove(&number);
            this.state.last_link = None;
            Ok(created)
        })
    }

    /// Keeps a file that somebody else has just created from counting as the run's.
    fn unless_taken<T>(&mut self, path: &[u8], created: Result<T>) -> Result<T> {
        if matches!(created, Err(Error::Exists)) {
            self.settle(path)?;
        }
        created
    }

    /// Gives a file another name. The new name of an open file without any has no `source`.
    pub(crate) fn link(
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
            this.unless_taken(path, link(&location))?;
            let names = source.into_iter().chain([path]).map(<[u8]>::to_vec);
            this.state.links.entry(location.status()?.number).or_default().extend(names);
            Ok(())
        })
    }

    pub(crate) fn remove(&mut self, path: &[u8], is_dir: bool) -> Result<()> {
        self.tree.host.check_movable(path)?;
        self.change_for(Purpose::Removal, &[path], |this| this.unnaming(path, |this| this.tree.remove(path, is_dir)))
    }

    /// Puts the file at `new` in the place of `path`. The host's directory must have both, or else the branch.
    pub(crate) fn replace(&mut self, path: &[u8], new: &Location<'_>) -> Result<()> {
        let linked = self.state.known.get(&new.status()?.number).filter(|known| known.saved == Saved::AsLink).copied();
        self.change(&[path], |this| {
            let target = match this.tree.status(path)? {
                Some(_) => this.tree.for_change(path)?,
                None => this.tree.for_create(path)?,
            };
            this.unnaming(path, |_| new.move_to(&target))
        })?;
        if let Some(linked) = linked {
            // The link still saves the content if there is no room for a copy.
            let _ = self.unshare(path, linked.blob);
        }
        Ok(())
    }

    /// Makes a file safe to change in place, and returns whether it is stored elsewhere than before.
    ///
    /// A branch copies it. So does a run in place if the file has other names, since those may be outside the directory.
    pub(crate) fn make_private(&mut self, path: &[u8]) -> Result<bool> {
        let status = self.tree.status(path)?.ok_or(Error::Stale)?;
        if status.is_below_branch {
            return self.change(&[path], |this| this.tree.for_change(path)).map(|_| true);
        }
        let is_in_store = self.state.known.get(&status.number).is_some_and(|known| known.saved == Saved::AsLink);
        let names = status.inode.nlink.saturating_sub(is_in_store.into());
        let is_shared = !status.is_dir() && names > 1 && !self.state.links.contains_key(&status.number);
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
    pub(crate) fn set_attributes(&mut self, path: &[u8], set: impl FnOnce(&Location<'_>) -> Result<()>) -> Result<()> {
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
    pub(crate) fn write<T>(
        &mut self,
        path: Option<&[u8]>,
        file: &File,
        write: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Status)> {
        let before = Status::of(file)?;
        let names = self.names_of(path, &before)?;
        for name in &names {
            if !self.is_in_progress(name, &before) {
                self.enter_unit(name, Purpose::Change)?;
                self.begin(name, Some(before), Purpose::Change)?;
            }
            self.save_database_of(name)?;
        }
        let mut known = self.know(&before);
        // Somebody has moved the file, perhaps out of the directory.
        if names.is_empty() && before.inode.nlink > 0 && known.saved != Saved::AsLink {
            return Err(Error::Stale);
        }
        if known.is_wanted {
            self.save_copy(&before, || saving::reopen(file))?;
        } else if known.saved != Saved::No {
            self.store.remove(known.blob);
        }
        if known.is_wanted || self.record().digests.contains_key(&known.blob) {
            known.blob = self.state.journal.record.new_blob();
        }
        self.state.journal.renew();
        let changing = Changing::begin();
        let written = write();
        drop(changing);
        let after = Status::of(file)?;
        let Known { blob, .. } = known;
        let now = Known::new(blob, &after);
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
    fn close(&mut self, path: &[u8], status: &Status) -> Result<()> {
        self.names_of(Some(path), status)?.iter().try_for_each(|name| self.settle(name))
    }

    /// Adds an entry that says what has been undone.
    pub(crate) fn append(&mut self, entry: Entry) -> Result<()> {
        self.state.journal.append(entry)
    }

    /// Removes saved content that an undo has made live files.
    pub(crate) fn discard(&mut self, blobs: &BTreeSet<Blob>) {
        self.state.known.retain(|_, known| !blobs.contains(&known.blob));
        self.store.release(blobs);
    }

    /// Ends all changes in progress, and keeps the versions that the run has left since the last sync.
    pub(crate) fn settle_all(&mut self) -> Result<()> {
        // The run may have written its own rules meanwhile.
        self.state.worth = Worth::in_project(&self.tree.project());
        self.notice_returned_directories()?;
        self.settle_and_keep(&Vec::from_iter(self.record().unsynced.iter().cloned()))
    }

    pub(crate) fn sync(&mut self) -> Result<()> {
        let _access = OwnerAccess::begin();
        self.settle_all()?;
        self.save_dropped_commits();
        if self.record().unsynced.is_empty() {
            return Ok(());
        }
        let unsynced = &self.record().unsynced;
        if self.state.syncer.is_none() && (self.tree.branch.is_some() || unsynced.len() > MAX_SYNCED_PATHS) {
            self.tree.writable().sync_all().and_then(|()| self.store.root.sync_all())?;
        } else {
            let syncer = self.state.syncer.clone().unwrap_or_default();
            let mut of_branch = HashSet::new();
            if let Some(branch) = &self.tree.branch {
                // It also copies files that the run has not changed, with the rest of their repository or database.
                of_branch.clone_from(&branch.state().journal.record.unsynced);
                branch.store.sync(&syncer)?;
            }
            syncer.sync(self.tree.writable(), &with_directories(unsynced.union(&of_branch)))?;
            self.store.sync(&syncer)?;
        }
        if let Some(branch) = &self.tree.branch {
            branch.state().journal.sync()?;
        }
        self.state.journal.sync()
    }
}
