//! The entries of a journal, and the [`Record`] that they add up to.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use nexus_history::rules::path::{below, entries_within, join, lineage};
use nexus_kernel::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Blob, Version, own_blob};
use crate::disk::{Digest, DirectoryId, FileNumber};

/// One fact. The order of the variants is part of the format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    /// The following entries were written during this boot of the machine.
    Boot(String),
    /// A change of the path begins, and the path is not as the run left it. `None` stands for no file.
    Found { path: Vec<u8>, version: Option<Version> },
    /// A further change begins.
    Resumed { path: Vec<u8> },
    /// The change is complete.
    Left { path: Vec<u8>, version: Option<Version> },
    /// Others have changed the path too, and their changes cannot be told from the run's. In a branch: they changed it
    /// between the start of the branch and its first change there.
    Mixed { path: Vec<u8> },
    /// The next checkpoint begins. Each step of a run is one here.
    Checkpoint,
    /// All earlier entries, and the files that they describe, are durable.
    Synced,
    /// The machine went down since the last `Synced`.
    PowerCut,
    /// Only this many of the path's intervals are left, because the others were undone.
    Forgotten { path: Vec<u8>, remaining: usize },
    /// A branch no longer shows the host's file at the path.
    Whiteout { path: Vec<u8> },
    /// The run or branch began.
    Started(Timestamp),
    /// It stands for a blob whose content is not kept.
    Digest { blob: Blob, digest: Digest },
    /// The host had this directory at the path.
    Directory { path: Vec<u8>, id: DirectoryId },
    /// Says where a file or directory came from. The paths that changed have entries of their own.
    Renamed(Renamed),
    /// A directory is about to be renamed, and the paths in it get no entries for that.
    Moved { paths: Renamed, id: DirectoryId, is_small: bool },
    /// The directory that was moved to this path is at its old one again.
    MovedBack { path: Vec<u8> },
    /// An undo has set back all but some refs of a repository.
    Remainder(Remainder),
    /// A branch has its own version of a whole unit.
    Pinned { path: Vec<u8>, pin: Pin },
    /// A branch shows a copy of the directory, except at and below these paths.
    Frozen { live: Vec<Vec<u8>> },
    /// The sorted hashes of the names that a directory had when a live branch began.
    Names { dir: Vec<u8>, hashes: Vec<u64> },
    /// What the git index at this path staged then.
    Staged { path: Vec<u8>, digest: Digest },
    /// The changes of a revert begin or end. No interval goes on past this entry.
    Reverting(bool),
    /// An undo has made a saved blob the live file with this number, so the store no longer has it.
    Released { blob: Blob, number: FileNumber },
    /// The undo that wrote the entries with these numbers has been taken back.
    Redone(RangeInclusive<u64>),
}

impl Entry {
    pub(super) fn is_of_format_1(&self) -> bool {
        use Entry::*;
        matches!(self, Boot(_) | Found { .. } | Resumed { .. } | Left { .. } | Mixed { .. } | Checkpoint | Synced)
            || matches!(self, PowerCut | Forgotten { .. } | Whiteout { .. })
    }
}

/// The old and the new path of a file or directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Renamed {
    pub from: Vec<u8>,
    pub to: Vec<u8>,
}

impl Renamed {
    pub(crate) fn new(from: &[u8], to: &[u8]) -> Renamed {
        Renamed { from: from.to_vec(), to: to.to_vec() }
    }

    pub(crate) fn reversed(&self) -> Renamed {
        Renamed::new(&self.to, &self.from)
    }

    /// Returns where the rename takes a path, if it concerns that.
    pub(crate) fn apply(&self, path: &[u8]) -> Option<Vec<u8>> {
        below(path, &self.from).map(|rest| join(&self.to, rest))
    }

    /// Takes the entries that it concerns out of a map, and returns them under their new paths.
    pub(crate) fn take_from<T>(&self, map: &mut BTreeMap<Vec<u8>, T>) -> BTreeMap<Vec<u8>, T> {
        let paths: Vec<_> = entries_within(map, &self.from).map(|(path, _)| path.clone()).collect();
        paths.iter().filter_map(|path| self.apply(path).zip(map.remove(path))).collect()
    }
}

/// A directory that a run has renamed as a whole. Neither of its paths is at, above or below a path of another.
#[derive(Clone, Debug)]
pub(crate) struct Move {
    pub paths: Renamed,
    pub id: DirectoryId,
    /// Each of its files has an interval at its new path.
    pub is_small: bool,
    pub checkpoint: u32,
    pub sequence: u64,
}

/// What is left to undo of the refs of a repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Remainder {
    pub git_dir: Vec<u8>,
    /// The intervals that it concerns.
    pub sequences: RangeInclusive<u64>,
    /// The paths of the refs.
    pub refs: Vec<Vec<u8>>,
}

/// The kind of unit that a branch has pinned. The order of the variants is part of the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Pin {
    Git,
    OtherRepository,
    Database,
}

/// See [`Entry::Released`].
#[derive(Clone, Copy)]
pub(crate) struct Released {
    pub blob: Blob,
    pub number: FileNumber,
}

/// A time in which nobody but the run has changed a path.
#[derive(Clone, Debug)]
pub(crate) struct Interval {
    /// The checkpoint after which it began. The start of the run is 0.
    pub checkpoint: u32,
    /// The number of the entry that began it.
    pub sequence: u64,
    pub found: Option<Version>,
    /// While the interval is open, the last version that is known.
    pub left: Option<Version>,
    /// A change may be in progress.
    pub is_open: bool,
    pub is_mixed: bool,
    /// A power cut may have lost a part of it.
    pub is_uncertain: bool,
    /// It takes back a step or some hunks.
    pub is_revert: bool,
}

/// A part of a run, by the checkpoints of its record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// The checkpoint at its start.
    pub since: u32,
    /// If it is one step, the checkpoint at its end, which may be still to come. A step includes no revert.
    pub until: Option<u32>,
}

impl Span {
    /// All after a checkpoint.
    pub fn since(since: u32) -> Span {
        Span { since, until: None }
    }

    pub(crate) fn covers(self, checkpoint: u32) -> bool {
        checkpoint >= self.since && self.until.is_none_or(|until| checkpoint < until)
    }

    pub(crate) fn has(self, interval: &Interval) -> bool {
        self.covers(interval.checkpoint) && !(interval.is_revert && self.until.is_some())
    }
}

/// Spares each step of a timeline a pass over all intervals.
#[derive(Default)]
pub(crate) struct PathIndex {
    /// A path at which each blob was found.
    pub found_at: HashMap<Blob, Arc<[u8]>>,
    by_checkpoint: BTreeMap<u32, Vec<Arc<[u8]>>>,
}

/// All that a journal says.
#[derive(Default)]
pub(crate) struct Record {
    /// The intervals of each path, oldest first.
    pub paths: BTreeMap<Vec<u8>, Vec<Interval>>,
    /// The intervals that have been undone, whose versions can still be shown.
    pub undone: BTreeMap<Vec<u8>, Vec<Interval>>,
    /// The blobs that undos have made live files, by the numbers of their entries.
    pub released: BTreeMap<u64, Released>,
    /// The entries of the undos that have been taken back.
    pub(super) redone: Vec<RangeInclusive<u64>>,
    pub moves: Vec<Move>,
    pub remainders: Vec<Remainder>,
    pub digests: HashMap<Blob, Digest>,
    pub directories: Arc<HashMap<Vec<u8>, DirectoryId>>,
    pub names: HashMap<Vec<u8>, Vec<u64>>,
    pub staged: HashMap<Vec<u8>, Digest>,
    /// The first path of what has been renamed, by its current one.
    origins: BTreeMap<Vec<u8>, Vec<u8>>,
    pub pins: HashMap<Vec<u8>, Pin>,
    /// In a frozen branch, the paths that show the host's files all the same.
    pub live: Option<Vec<Vec<u8>>>,
    /// In format 1, when the journal was created.
    pub started: Timestamp,
    pub has_start: bool,
    pub whiteouts: HashSet<Vec<u8>>,
    pub checkpoint: u32,
    /// The paths that have changed since the last sync.
    pub unsynced: HashSet<Vec<u8>>,
    pub had_power_cut: bool,
    is_reverting: bool,
    /// The number of the last [`Entry::Reverting`] or [`Entry::Redone`].
    pub last_revert: u64,
    pub(super) boot: String,
    /// It lasts until the next entry.
    index: OnceCell<PathIndex>,
    entries: u64,
    last_blob: u64,
}

impl Record {
    pub(crate) fn last(&self, path: &[u8]) -> Option<&Interval> {
        self.paths.get(path)?.last()
    }

    pub(crate) fn index(&self) -> &PathIndex {
        self.index.get_or_init(|| {
            let mut index = PathIndex::default();
            for (path, intervals) in &self.paths {
                let path = Arc::<[u8]>::from(&**path);
                for one in intervals {
                    index.found_at.extend(own_blob(one.found.as_ref()).map(|blob| (blob, path.clone())));
                    index.by_checkpoint.entry(one.checkpoint).or_default().push(path.clone());
                }
            }
            index
        })
    }

    /// The paths that may have changed in a span, in order, with all their intervals.
    pub(crate) fn paths_in(&self, span: Span) -> Vec<(&Vec<u8>, &Vec<Interval>)> {
        let Some(until) = span.until else { return self.paths.iter().collect() };
        let mut paths = BTreeSet::new();
        for (_, changed) in self.index().by_checkpoint.range(span.since..until.max(span.since)) {
            paths.extend(changed.iter().map(|path| &**path));
        }
        paths.into_iter().filter_map(|path| self.paths.get_key_value(path)).collect()
    }

    /// Whether any longer path starts with the same bytes.
    pub(crate) fn has_extension_of(&self, path: &[u8]) -> bool {
        let next = self.paths.range::<[u8], _>((Bound::Excluded(path), Bound::Unbounded)).next();
        next.is_some_and(|(next, _)| next.starts_with(path))
    }

    /// The number of the last entry.
    pub(crate) fn position(&self) -> u64 {
        self.entries
    }

    /// Adds up the same entries again, without the effects of the undos that have been taken back.
    pub(super) fn replay(&mut self, entries: impl Iterator<Item = Entry>) {
        let redone = std::mem::take(&mut self.redone);
        *self = Record { started: self.started, last_blob: self.last_blob, ..Record::default() };
        for entry in entries {
            let is_of_undo = match entry {
                Entry::Forgotten { .. } | Entry::MovedBack { .. } | Entry::Remainder(_) => true,
                Entry::Found { .. } | Entry::Resumed { .. } | Entry::Left { .. } | Entry::Mixed { .. } => {
                    self.is_reverting
                }
                _ => false,
            };
            if is_of_undo && redone.iter().any(|undo| undo.contains(&(self.entries + 1))) {
                self.entries += 1;
            } else {
                self.apply(entry);
            }
        }
    }

    pub(crate) fn last_mut(&mut self, path: &[u8]) -> Option<&mut Interval> {
        self.paths.get_mut(path)?.last_mut()
    }

    pub(crate) fn new_blob(&mut self) -> Blob {
        self.last_blob += 1;
        Blob(self.last_blob)
    }

    /// Whether the path had no directory at some time when the run came to it.
    pub(crate) fn is_new_directory(&self, path: &[u8]) -> bool {
        self.paths.get(path).into_iter().flatten().any(|one| !one.found.as_ref().is_some_and(Version::is_dir))
    }

    /// Returns the path that a file had before it, or a directory above it, was renamed.
    pub(crate) fn origin(&self, path: &[u8]) -> Option<Vec<u8>> {
        if self.origins.is_empty() {
            return None;
        }
        lineage(path).into_iter().rev().find_map(|at| Some(join(self.origins.get(at)?, below(path, at)?)))
    }

    /// Whether the file at a path is one that was found, there or elsewhere.
    pub(crate) fn was_found(&self, path: &[u8]) -> bool {
        self.last(path).is_some_and(|last| last.found.is_some()) || self.origin(path).is_some()
    }

    /// Marks what a rename has moved, and was not durable yet, under its new path.
    fn move_unsynced(&mut self, paths: &Renamed) {
        let moved: Vec<_> = self.unsynced.iter().filter_map(|path| paths.apply(path)).collect();
        self.unsynced.extend(moved.into_iter().chain([paths.from.clone(), paths.to.clone()]));
    }

    fn move_back(&mut self, path: &[u8]) {
        let Some(at) = self.moves.iter().position(|moved| moved.paths.to == path) else { return };
        let back = self.moves.remove(at).paths.reversed();
        for map in [&mut self.paths, &mut self.undone] {
            for (path, intervals) in back.take_from(map) {
                map.entry(path).or_default().extend(intervals);
            }
        }
        let moved = back.take_from(&mut self.origins);
        self.origins.extend(moved);
        let of_remainders = self.remainders.iter_mut().flat_map(|one| one.refs.iter_mut().chain([&mut one.git_dir]));
        for path in self.origins.values_mut().chain(of_remainders) {
            if let Some(old) = back.apply(path) {
                *path = old;
            }
        }
        self.move_unsynced(&back);
    }

    fn forget(&mut self, path: Vec<u8>, remaining: usize) {
        self.origins.remove(&path);
        let Some(intervals) = self.paths.get_mut(&path) else { return };
        let undone = intervals.split_off(remaining.min(intervals.len()));
        if remaining == 0 {
            self.paths.remove(&path);
        }
        self.undone.entry(path).or_default().extend(undone);
    }

    pub(super) fn apply(&mut self, entry: Entry) {
        self.entries += 1;
        self.index.take();
        if let Entry::Found { path, version } | Entry::Left { path, version } = &entry {
            let blob = version.as_ref().and_then(Version::stored).map_or(0, |stored| stored.blob.0);
            self.last_blob = self.last_blob.max(blob);
            self.unsynced.insert(path.clone());
        }
        match entry {
            Entry::Boot(boot) => self.boot = boot,
            Entry::Found { path, version } => {
                self.paths.entry(path).or_insert_with(|| Vec::with_capacity(1)).push(Interval {
                    sequence: self.entries,
                    checkpoint: self.checkpoint,
                    left: version.clone(),
                    found: version,
                    is_open: true,
                    is_mixed: false,
                    is_uncertain: false,
                    is_revert: self.is_reverting,
                })
            }
            Entry::Resumed { path } => {
                if let Some(last) = self.last_mut(&path) {
                    last.is_open = true;
                }
            }
            Entry::Left { path, version } => {
                if let Some(last) = self.last_mut(&path) {
                    last.left = version;
                    last.is_open = false;
                }
            }
            Entry::Mixed { path } => {
                if let Some(last) = self.last_mut(&path) {
                    last.is_mixed = true;
                    last.is_open = false;
                }
            }
            Entry::Checkpoint => self.checkpoint += 1,
            Entry::Reverting(is_reverting) => {
                self.is_reverting = is_reverting;
                self.last_revert = self.entries;
            }
            Entry::Released { blob, number } => drop(self.released.insert(self.entries, Released { blob, number })),
            Entry::Redone(undo) => {
                self.redone.push(undo);
                self.last_revert = self.entries;
            }
            Entry::Synced => self.unsynced.clear(),
            Entry::PowerCut => {
                self.had_power_cut = true;
                for path in std::mem::take(&mut self.unsynced) {
                    if let Some(last) = self.last_mut(&path) {
                        last.is_uncertain = true;
                    }
                }
            }
            Entry::Forgotten { path, remaining } => self.forget(path, remaining),
            Entry::Started(time) => {
                self.started = time;
                self.has_start = true;
            }
            Entry::Digest { blob, digest } => {
                self.last_blob = self.last_blob.max(blob.0);
                self.digests.insert(blob, digest);
            }
            Entry::Directory { path, id } => drop(Arc::make_mut(&mut self.directories).insert(path, id)),
            Entry::Renamed(paths) => {
                let origin = self.origin(&paths.from).unwrap_or(paths.from.clone());
                let moved = paths.take_from(&mut self.origins);
                self.origins.extend(moved);
                self.origins.insert(paths.to, origin);
            }
            Entry::Moved { paths, id, is_small } => {
                self.move_unsynced(&paths);
                self.moves.push(Move { paths, id, is_small, checkpoint: self.checkpoint, sequence: self.entries });
            }
            Entry::MovedBack { path } => self.move_back(&path),
            Entry::Remainder(remainder) => self.remainders.push(remainder),
            Entry::Pinned { path, pin } => drop(self.pins.insert(path, pin)),
            Entry::Frozen { live } => self.live = Some(live),
            Entry::Names { dir, hashes } => drop(self.names.insert(dir, hashes)),
            Entry::Staged { path, digest } => drop(self.staged.insert(path, digest)),
            Entry::Whiteout { path } => drop(self.whiteouts.insert(path)),
        }
    }
}
