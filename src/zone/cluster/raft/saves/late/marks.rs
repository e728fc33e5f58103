//! [`Marks`]: the names in one zone that have had late text on this member.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use bytes::Bytes;
use nexus_kernel::query::names::InodeName;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::{Error, Ino, Result, model};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::MAX_AGE;
use super::lines::LateLines;
use super::place::Place;
use crate::cluster::raft::OldText;

const MAX_MARKS: usize = if cfg!(test) { 16 } else { 1 << 14 };
/// The most arrivals of one name that wait to be compared.
const MAX_ARRIVALS: usize = 4;

/// A late change of the regular file under a name. `None` means that there was none.
#[derive(Clone)]
pub(super) struct Arrival {
    pub before: Option<OldText>,
    pub after: Option<OldText>,
}

struct Mark {
    /// Where its directory was when the last text arrived.
    place: Place,
    /// When the last text arrived.
    since: SystemTime,
    /// Changes with each arrival.
    serial: u64,
    lines: LateLines,
    /// The arrivals that `lines` does not include yet.
    arrivals: Vec<Arrival>,
    /// The version that arrived last, for a call that was already in flight then.
    latest: Option<OldText>,
    /// The files that late versions have taken the name from, as they were then. A program may still be writing one.
    unnamed: Vec<OldText>,
    /// Whether the name was new. A stale editor is less likely to have such a file.
    is_new: bool,
}

/// A mark as it outlasts the process.
#[derive(Serialize, Deserialize)]
struct StoredMark {
    parent: Ino,
    name: Bytes,
    place: Place,
    since: SystemTime,
    lines: LateLines,
    is_new: bool,
}

#[derive(Default)]
struct State {
    marks: BTreeMap<InodeName, Mark>,
    /// The names whose marks have arrivals.
    uncompared: BTreeSet<InodeName>,
    last_serial: u64,
    is_dirty: bool,
}

impl State {
    fn entry(&mut self, name: InodeName, is_new: bool) -> &mut Mark {
        if self.marks.len() >= MAX_MARKS && !self.marks.contains_key(&name) {
            self.make_room();
        }
        self.is_dirty = true;
        self.last_serial += 1;
        let since = SystemTime::now();
        let unmarked = Mark {
            place: Place::default(),
            since,
            serial: 0,
            lines: LateLines::NONE,
            arrivals: Vec::new(),
            latest: None,
            unnamed: Vec::new(),
            is_new,
        };
        let mark = self.marks.entry(name).or_insert(unmarked);
        mark.since = since;
        mark.serial = self.last_serial;
        mark.is_new &= is_new;
        mark
    }

    /// Drops a quarter of the marks: first those of new files, and the oldest first.
    fn make_room(&mut self) {
        let rank = |mark: &Mark| (!mark.is_new, mark.serial);
        let mut ranks: Vec<_> = self.marks.values().map(rank).collect();
        let lowest_kept = *ranks.select_nth_unstable(MAX_MARKS / 4).1;
        self.marks.retain(|_, mark| rank(mark) >= lowest_kept);
        self.uncompared.retain(|name| self.marks.contains_key(name));
        tracing::warn!("more than {MAX_MARKS} files of a zone have late text; saves over the oldest keep no copy");
    }
}

#[derive(Default)]
pub(crate) struct Marks {
    state: Mutex<State>,
    /// Whether there may be any, readable without the lock.
    is_active: AtomicBool,
    /// Starts the background work.
    pub wake: OnceLock<Arc<Notify>>,
}

impl Marks {
    pub(in crate::cluster::raft::saves) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    pub(super) fn wake(&self) {
        if let Some(wake) = self.wake.get() {
            wake.notify_one();
        }
    }

    /// Marks a name. The arrival's versions are compared later.
    pub(super) fn add(&self, name: InodeName, place: Place, arrival: Arrival) {
        let mut state = self.state.lock();
        let mark = state.entry(name.clone(), arrival.before.is_none());
        mark.place = place;
        mark.latest.clone_from(&arrival.after);
        if let Some(before) = &arrival.before
            && arrival.after.as_ref().is_none_or(|after| after.ino != before.ino)
        {
            mark.unnamed.insert(0, before.clone());
            mark.unnamed.truncate(MAX_ARRIVALS);
        }
        let count = mark.arrivals.len();
        match mark.arrivals.last_mut() {
            // A save takes several commands, and only its last version matters.
            Some(last) if OldText::is_same_version(last.after.as_ref(), arrival.before.as_ref()) => {
                last.after = arrival.after;
            }
            _ if count < MAX_ARRIVALS => mark.arrivals.push(arrival),
            _ => mark.lines = LateLines::All,
        }
        state.uncompared.insert(name);
        self.is_active.store(true, Ordering::Release);
        self.wake();
    }

    /// Returns the version that a file had when a late change took its name away, if one has.
    pub(in crate::cluster::raft::saves) fn when_unnamed(&self, ino: Ino) -> Option<OldText> {
        let state = self.state.lock();
        state.marks.values().flat_map(|mark| &mark.unnamed).find(|text| text.ino == ino).cloned()
    }

    pub(super) fn place(&self, name: &InodeName) -> Option<Place> {
        self.state.lock().marks.get(name).map(|mark| mark.place.clone())
    }

    /// Identifies the last arrival under a name, if that is marked.
    pub(super) fn serial(&self, name: &InodeName) -> Option<u64> {
        self.state.lock().marks.get(name).map(|mark| mark.serial)
    }

    /// Returns the last version that has arrived under a name and its serial, unless that is `known_serial`.
    pub(super) fn arrived_since(&self, name: &InodeName, known_serial: Option<u64>) -> Option<(u64, OldText)> {
        let state = self.state.lock();
        let mark = state.marks.get(name).filter(|mark| Some(mark.serial) != known_serial)?;
        Some((mark.serial, mark.latest.clone()?))
    }

    pub(super) fn uncompared(&self, limit: usize) -> Vec<InodeName> {
        self.state.lock().uncompared.iter().take(limit).cloned().collect()
    }

    /// Has `compare` turn the arrivals of a name into lines, without the lock. Returns the name's late lines, which are
    /// all of them if its mark has been dropped.
    pub(super) fn compare_arrivals(&self, name: &InodeName, compare: impl Fn(&Arrival) -> LateLines) -> LateLines {
        let mut state = self.state.lock();
        state.uncompared.remove(name);
        let Some(mark) = state.marks.get_mut(name) else { return LateLines::All };
        let arrivals = std::mem::take(&mut mark.arrivals);
        drop(state);
        let changes: Vec<LateLines> = arrivals.iter().map(compare).collect();

        let mut state = self.state.lock();
        let Some(mark) = state.marks.get_mut(name) else { return LateLines::All };
        for change in changes {
            mark.lines.add(change);
        }
        mark.lines.clone()
    }

    /// Ends a mark, unless more text has arrived since `serial`.
    pub(super) fn remove(&self, name: &InodeName, serial: u64) {
        let mut state = self.state.lock();
        if state.marks.get(name).is_some_and(|mark| mark.serial == serial) {
            state.marks.remove(name);
            state.uncompared.remove(name);
            state.is_dirty = true;
            self.is_active.store(!state.marks.is_empty(), Ordering::Release);
        }
    }

    pub(super) fn expire(&self) {
        let mut state = self.state.lock();
        let count = state.marks.len();
        state.marks.retain(|_, mark| !mark.since.elapsed().is_ok_and(|age| age > MAX_AGE));
        state.is_dirty |= state.marks.len() < count;
        self.is_active.store(!state.marks.is_empty(), Ordering::Release);
    }

    /// Writes the marks to a file, if they have changed.
    pub(super) fn store(&self, path: &Path) -> Result<()> {
        let mut state = self.state.lock();
        if !std::mem::take(&mut state.is_dirty) {
            return Ok(());
        }
        let mut stored = Vec::new();
        for (InodeName { parent, name }, mark) in &state.marks {
            // Arrivals are not stored, so the next process could not find out which lines they have brought.
            let lines = if mark.arrivals.is_empty() { mark.lines.clone() } else { LateLines::All };
            stored.push(StoredMark {
                parent: *parent,
                name: name.clone(),
                place: mark.place.clone(),
                since: mark.since,
                lines,
                is_new: mark.is_new,
            });
        }
        drop(state);
        AtomicFile::new(path).write(&model::encode(&stored)?, SyncScope::Full).map(drop).map_err(|error| {
            self.state.lock().is_dirty = true;
            Error::from_io(format_args!("write {}", path.display()), &error)
        })
    }

    /// Adds the marks of an earlier process.
    pub(crate) fn load(&self, path: &Path) -> Result<()> {
        let stored: Vec<StoredMark> = match std::fs::read(path) {
            Ok(bytes) => model::decode("marks of late text", &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(Error::from_io(format_args!("read {}", path.display()), &error)),
        };
        let mut state = self.state.lock();
        let was_dirty = state.is_dirty;
        for StoredMark { parent, name, place, since, lines, is_new } in stored {
            let mark = state.entry(InodeName { parent, name }, is_new);
            mark.place = place;
            mark.since = since;
            mark.lines.add(lines);
        }
        // The file already has the marks that were just added.
        state.is_dirty = was_dirty;
        drop(state);
        self.expire();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> InodeName {
        InodeName { parent: Ino::ROOT, name: number.to_string().into() }
    }

    #[test]
    fn the_marks_of_new_files_give_way_first_and_the_rest_outlast_the_process() {
        let marks = Marks::default();
        marks.state.lock().entry(name(0), false);
        for number in 1..10 * MAX_MARKS {
            marks.state.lock().entry(name(number), true);
            assert!(marks.state.lock().marks.len() <= MAX_MARKS);
        }
        marks.state.lock().entry(name(1), false).since -= 2 * MAX_AGE;
        let dir = tempfile::tempdir().unwrap();
        marks.store(&dir.path().join("late")).unwrap();

        let loaded = Marks::default();
        loaded.load(&dir.path().join("late")).unwrap();
        let is_marked = [0, 1, 2, 10 * MAX_MARKS - 1].map(|number| loaded.serial(&name(number)).is_some());
        assert_eq!(is_marked, [true, false, false, true]);
    }
}
