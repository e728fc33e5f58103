//! Begins and ends the intervals of a path, and notices when somebody else has been there.

use std::collections::BTreeSet;

use nexus_history::rules::git::reftable;
use nexus_kernel::{Result, Timestamp};

use super::{Known, Recording, Saved};
use crate::disk::{Status, split};
use crate::record::{Blob, Content, Entry, Interval, Stored, Version};

/// A path that changes hands more often between two checkpoints is left alone by an undo.
const MAX_INTERVALS: usize = 64;
/// A larger file is kept only at a sync, since a program may close it after each append.
const MAX_KEPT_AT_CLOSE_BYTES: u64 = 1 << 20;
/// How long after the journal's time a change can still be the run's.
const ALIVE_MARGIN_NSEC: i128 = 40_000_000;

/// Why an interval is needed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Change,
    /// The last version of a file is saved however often it has changed hands.
    Removal,
}

impl Recording<'_> {
    /// Records the state of some paths before and after `change`, which may fail halfway.
    pub(super) fn change<T>(&mut self, paths: &[&[u8]], change: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.change_for(Purpose::Change, paths, change)
    }

    /// Records what `apply` does to some paths, through another recorder, as a revert.
    pub(crate) fn revert<T>(&mut self, paths: &[&[u8]], apply: impl FnOnce() -> Result<T>) -> Result<T> {
        self.append(Entry::Reverting(true))?;
        let result = self.change_for(Purpose::Removal, paths, |this| {
            paths.iter().try_for_each(|path| this.save_copy_at(path))?;
            let applied = apply();
            // The intervals follow a directory that has moved back, and end at their new paths.
            this.notice_returned_directories()?;
            Vec::from_iter(this.record().unsynced.iter().cloned()).iter().try_for_each(|path| this.end(path))?;
            applied
        });
        let ended = self.append(Entry::Reverting(false)).and_then(|()| self.sync());
        result.and_then(|applied| ended.map(|()| applied))
    }

    pub(super) fn change_for<T>(
        &mut self,
        purpose: Purpose,
        paths: &[&[u8]],
        change: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        if let Some(branch) = &self.tree.branch {
            paths.iter().try_for_each(|path| branch.pin_units_of(self.tree, path))?;
        }
        // A new turn ends the intervals of its unit, so all turns begin before any path does. One that a later path has
        // begun must include the earlier paths too.
        let mut is_new_turn = false;
        for path in paths {
            is_new_turn |= self.enter_unit(path, purpose)?;
        }
        if is_new_turn && paths.len() > 1 {
            paths.iter().try_for_each(|path| self.enter_unit(path, purpose).map(drop))?;
        }
        let begun = paths.iter().try_for_each(|path| self.begin(path, self.tree.status(path)?, purpose));
        self.state.journal.renew();
        let result = begun.and_then(|()| change(self));
        for path in paths {
            if let Err(error) = self.end(path) {
                tracing::warn!("cannot record the end of a change: {error}");
            }
        }
        // `HEAD` may be on another branch now, whose commit an undo compares, and a reftable's list may name other tables.
        for head in paths.iter().filter(|path| split(path).1 == b"HEAD" || path.ends_with(reftable::LIST)) {
            let _ = self.enter_unit(head, purpose);
        }
        result
    }

    /// The last interval of a path, unless a checkpoint or a revert has ended it.
    pub(super) fn current(&self, path: &[u8]) -> Option<&Interval> {
        let record = self.record();
        record.last(path).filter(|last| last.checkpoint == record.checkpoint && last.sequence > record.last_revert)
    }

    /// Whether nobody else has changed a path in its current interval.
    pub(super) fn is_as_left(&mut self, path: &[u8], now: Option<&Status>) -> bool {
        let blob = now.filter(|now| now.is_regular()).map(|now| {
            let is_rewritten = |known: &Known| known.links == now.inode.nlink && known.ctime != now.inode.ctime;
            if self.state.known.get(&now.number).is_some_and(is_rewritten) {
                self.state.known.remove(&now.number);
            }
            self.know(now).blob
        });
        self.current(path).is_some_and(|last| {
            let left_blob = last.left.as_ref().and_then(Version::stored).map(|stored| stored.blob);
            !last.is_mixed && describes_left(last, now) && left_blob == blob
        })
    }

    pub(super) fn is_in_progress(&mut self, path: &[u8], now: &Status) -> bool {
        self.current(path).is_some_and(|last| last.is_open) && self.is_as_left(path, Some(now))
    }

    pub(super) fn begin(&mut self, path: &[u8], now: Option<Status>, purpose: Purpose) -> Result<()> {
        if self.is_as_left(path, now.as_ref()) && !(purpose == Purpose::Removal && self.is_shared_object(path)) {
            self.state.journal.record.unsynced.insert(path.to_vec());
            if self.current(path).is_some_and(|last| !last.is_open) {
                self.append(Entry::Resumed { path: path.to_vec() })?;
            }
        } else if purpose == Purpose::Removal || !self.gives_up_on(path)? {
            self.start_interval(path, now)?;
        }
        Ok(())
    }

    /// Marks a path as mixed if it has changed hands too often, and returns whether it has.
    pub(super) fn gives_up_on(&mut self, path: &[u8]) -> Result<bool> {
        let record = self.record();
        let oldest = record.paths.get(path).and_then(|all| all.iter().nth_back(MAX_INTERVALS - 1));
        if oldest.is_none_or(|oldest| oldest.checkpoint != record.checkpoint) {
            return Ok(false);
        }
        if self.current(path).is_some_and(|last| !last.is_mixed) {
            self.append(Entry::Mixed { path: path.to_vec() })?;
        }
        Ok(true)
    }

    pub(super) fn start_interval(&mut self, path: &[u8], now: Option<Status>) -> Result<()> {
        self.settle(path)?;
        let (dir, _) = split(path);
        if !self.record().directories.contains_key(dir)
            && let Some(id) = self.tree.status(dir)?.and_then(|status| status.directory_id())
        {
            self.append(Entry::Directory { path: dir.to_vec(), id })?;
        }
        let version = self.version(path, now.as_ref())?;
        let state = &mut *self.state;
        if let Some(now) = now.filter(|now| now.is_regular() && !now.is_below_branch)
            && let Some(known) = state.known.get_mut(&now.number)
        {
            // The path at which it was first found counts, so a move into a build directory makes no file dispensable.
            if !known.is_wanted && known.saved == Saved::No && state.worth.is_build_output(path) {
                self.store.mark_as_build_output(known.blob);
            }
            known.is_wanted = true;
        }
        self.append(Entry::Found { path: path.to_vec(), version })
    }

    pub(super) fn end(&mut self, path: &[u8]) -> Result<()> {
        if !self.record().last(path).is_some_and(|last| last.is_open) {
            return Ok(());
        }
        let now = self.tree.status(path)?;
        if let Some(names) = now.and_then(|now| self.state.links.get_mut(&now.number)) {
            names.insert(path.to_vec());
        }
        let version = self.version(path, now.as_ref())?;
        self.leave(path, version, u64::MAX)
    }

    /// Notes, in memory, what an open interval has left so far.
    pub(super) fn note_left(&mut self, path: &[u8], blob: Blob, status: &Status) -> Option<&mut Version> {
        let Status { number, inode, .. } = *status;
        self.state.known.insert(number, Known::new(blob, status));
        let content = Content::File(Stored { blob, number, size: inode.size, is_below_branch: false });
        let version = Version {
            content,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            xattrs: Vec::new(),
            mtime: inode.mtime,
        };
        Some(self.state.journal.record.last_mut(path)?.left.insert(version))
    }

    /// Ends a change in progress with the version that the run last knew.
    pub(super) fn settle(&mut self, path: &[u8]) -> Result<()> {
        let Some(last) = self.record().last(path).filter(|last| last.is_open) else { return Ok(()) };
        self.leave(path, last.left.clone(), MAX_KEPT_AT_CLOSE_BYTES)
    }

    /// Records the version that a change has left. Others may change it next, so an edit of up to `max_kept_bytes` is kept
    /// at once.
    fn leave(&mut self, path: &[u8], version: Option<Version>, max_kept_bytes: u64) -> Result<()> {
        let stored = version.as_ref().and_then(Version::stored);
        self.append(Entry::Left { path: path.to_vec(), version })?;
        if let Some(stored) = stored
            && (stored.size <= max_kept_bytes && self.record().was_found(path) || self.is_git_state(path))
        {
            self.keep_left(path);
        }
        Ok(())
    }

    /// Returns the content of a regular file, under a new number if it has changed since the run saw it.
    pub(super) fn know(&mut self, status: &Status) -> Known {
        let state = &mut *self.state;
        let Status { number, inode, .. } = status;
        let known = match state.known.get(number).filter(|known| known.size == inode.size && known.mtime == inode.mtime)
        {
            Some(same) => Known { ctime: inode.ctime, links: inode.nlink, ..*same },
            None => Known::new(state.journal.record.new_blob(), status),
        };
        state.known.insert(*number, known);
        known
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
    pub(super) fn names_of(&self, path: Option<&[u8]>, status: &Status) -> Result<BTreeSet<Vec<u8>>> {
        let mut names = BTreeSet::from_iter(path.map(<[u8]>::to_vec));
        for name in self.state.links.get(&status.number).into_iter().flatten() {
            if self.tree.status(name)?.is_some_and(|other| other.number == status.number) {
                names.insert(name.clone());
            }
        }
        Ok(names)
    }

    /// Ends the changes that a crash has interrupted. A file that has changed since may hold somebody else's work.
    pub(super) fn recover(&mut self) -> Result<()> {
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
                    ctime: Timestamp::default(),
                    links: 0,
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
            if is_later && self.record().last(&path).is_some_and(|last| !describes_left(last, now.as_ref())) {
                self.state.journal.append(Entry::Mixed { path })?;
            } else {
                self.end(&path)?;
            }
        }
        Ok(())
    }
}

fn describes_left(interval: &Interval, now: Option<&Status>) -> bool {
    match (&interval.left, now) {
        (Some(left), Some(now)) => left.describes(now),
        (left, now) => left.is_none() && now.is_none(),
    }
}
