//! Finds the work of others that a run has destroyed, and that git does not have either.
//!
//! A run's diff cannot show all of it. If the owner adds 100 lines to the agent's new file, and the agent then deletes
//! that, the file is missing both before and after the run. So this follows the lines through the run's [`Edit`]s: a line
//! that an edit finds, and that the run has never seen before, is somebody else's.
//!
//! What was there before the run is different, because changing that is the agent's job. It counts only if the run has
//! dropped the whole file, by deleting it, renaming another over it, or going back to a committed version.
//!
//! Lines that only move to another file are followed there. After `git mv a c` in step 1 and `git reset --hard` in step 2,
//! the owner's uncommitted line is lost by step 2, in `c`. Undoing that step is what brings it back.

use std::collections::{BTreeMap, HashSet};

use nexus_kernel::Timestamp;
use xxhash_rust::xxh3::xxh3_64;

use crate::rules::git::commits::{Commits, TreeEntry};
use crate::rules::git::objects::{Object, ObjectKind};
use crate::rules::git::reflog;
use crate::rules::git::refs::{self, STASH};
use crate::rules::git::work_tree::WorkTree;
use crate::rules::{Files, MAX_TEXT_BYTES, path};

/// The most files that are examined. Those that others have changed during the run come first.
const MAX_FILES: usize = 2000;
/// How many of the latest entries in the reflogs of `HEAD` and of the stash are searched for a line.
const MAX_REFLOG_ENTRIES: usize = 20;

/// A regular file that a run has found or left.
pub struct Saved<'a> {
    pub mtime: Timestamp,
    /// Returns `None` if the content was not kept, or exceeds [`MAX_TEXT_BYTES`].
    pub read: Box<dyn Fn() -> Option<Vec<u8>> + 'a>,
}

/// A time in which nobody but the run has changed a file.
pub struct Edit<'a> {
    /// The point of the run's record after which it began.
    pub point: u32,
    pub found: Option<Saved<'a>>,
    pub left: Option<Saved<'a>>,
}

/// A file that git does not ignore, with the run's edits, oldest first.
pub struct EditedFile<'a> {
    pub path: Vec<u8>,
    pub edits: Vec<Edit<'a>>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Loss {
    pub path: Vec<u8>,
    /// The point of the edit that has destroyed it.
    pub point: u32,
    /// `None` for a file that is no text.
    pub lines: Option<usize>,
    /// The file that the edit has renamed over this one. It must move back when this one returns.
    pub replaced_by: Option<Vec<u8>>,
}

/// The hashes of the lines of a text, without their indentation, or else the hash of a whole file.
type Pieces = HashSet<u64>;

fn pieces(content: &[u8]) -> Pieces {
    if content.contains(&0) {
        return Pieces::from([xxh3_64(content)]);
    }
    content.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty()).map(xxh3_64).collect()
}

/// Returns no bytes for no file, and `None` for one that cannot be read.
fn content(side: &Option<Saved<'_>>) -> Option<Vec<u8>> {
    side.as_ref().map_or(Some(Vec::new()), |saved| (saved.read)())
}

/// The recent commits and stashes of a working tree.
struct Recent<'a> {
    commits: Commits<'a>,
    /// Their top directories, newest first.
    trees: Vec<TreeEntry>,
    /// `trees` without the commits that were made here during the run. A file that equals one of those was not set
    /// back.
    earlier_trees: Vec<TreeEntry>,
}

impl<'a> Recent<'a> {
    fn read(now: &dyn Files, place: &WorkTree, objects: &'a dyn Files, started: Timestamp) -> Option<Recent<'a>> {
        let commits = Commits::open(objects).ok()?;
        let log = place.head_log(now).unwrap_or_default();
        let latest = |log: &[u8]| -> Vec<String> {
            reflog::lines(log).rev().take(MAX_REFLOG_ENTRIES).map(reflog::Line::new_id).collect()
        };
        let mut ids = Vec::from_iter(place.head_commit(now));
        ids.extend(latest(&log));
        for stash in latest(&refs::read_log(objects, STASH).unwrap_or_default()) {
            // Its third parent has the untracked files.
            ids.extend(commits.parents(&stash).unwrap_or_default().into_iter().skip(2).chain([stash]));
        }
        let is_new = |id: &String| {
            let loose = id.split_at_checked(2).map(|(dir, name)| format!("objects/{dir}/{name}")).unwrap_or_default();
            matches!(objects.stat(loose.as_bytes()), Ok(Some(object)) if object.mtime > started)
        };
        let made = reflog::lines(&log).rev().take(MAX_REFLOG_ENTRIES).filter(|line| line.is_new_commit());
        let made: Vec<_> = made.map(reflog::Line::new_id).filter(is_new).collect();
        let tree_of = |id: &String| commits.at(id, b"").ok()?;
        let trees: Vec<_> = ids.iter().filter_map(tree_of).collect();
        let earlier_trees = ids.iter().filter(|id| !made.contains(id)).filter_map(tree_of).collect();
        // Without a commit that can be read, every file would seem to be untracked.
        (!trees.is_empty()).then_some(Recent { commits, trees, earlier_trees })
    }

    /// The different versions that some of the trees have of a file.
    fn versions(&self, trees: &[TreeEntry], file: &[u8]) -> Vec<TreeEntry> {
        let mut found = Vec::new();
        for entry in trees.iter().filter_map(|tree| self.commits.below(Some(*tree), file).ok()?) {
            if !entry.is_dir() && !found.contains(&entry) {
                found.push(entry);
            }
        }
        found
    }

    fn has(&self, versions: &[TreeEntry], data: Vec<u8>) -> bool {
        let id = Object { kind: ObjectKind::Blob, data }.id(self.commits.hash());
        versions.iter().any(|version| version.id == id)
    }
}

/// The files that edits have taken away, by point and modification time. A rename keeps that time, so this finds the few
/// whose content is worth comparing.
struct Renames<'a>(BTreeMap<(u32, Timestamp), Vec<GoneFile<'a>>>);

struct GoneFile<'a> {
    path: &'a [u8],
    found: &'a Saved<'a>,
}

impl<'a> Renames<'a> {
    fn of(files: &'a [EditedFile<'a>]) -> Renames<'a> {
        let mut gone = BTreeMap::<_, Vec<_>>::new();
        for file in files {
            for edit in &file.edits {
                if let (Some(found), None) = (&edit.found, &edit.left) {
                    gone.entry((edit.point, found.mtime)).or_default().push(GoneFile { path: &file.path, found });
                }
            }
        }
        Renames(gone)
    }

    /// The path of the file that an edit has put in place of another.
    fn source_of(&self, edit: &Edit<'_>) -> Option<&'a [u8]> {
        let left = edit.found.as_ref().and(edit.left.as_ref())?;
        let candidates = self.0.get(&(edit.point, left.mtime))?;
        let bytes = (left.read)()?;
        candidates.iter().find(|file| (file.found.read)().as_ref() == Some(&bytes)).map(|file| file.path)
    }
}

/// The pieces of others that one edit has removed.
struct Removal<'a> {
    path: &'a [u8],
    point: u32,
    pieces: Pieces,
    /// Those of them that are older than the run.
    earlier: Pieces,
    is_text: bool,
}

/// The pieces that one edit has added to a file, which the run has changed again at a later point.
struct Arrival<'a> {
    path: &'a [u8],
    point: u32,
    pieces: Pieces,
    /// What the file had before.
    displaced: Pieces,
    later_edits: &'a [Edit<'a>],
}

impl<'a> Arrival<'a> {
    fn has_moved(&self, removal: &Removal<'_>) -> bool {
        self.point == removal.point && self.path != removal.path && removal.pieces.is_subset(&self.pieces)
    }

    /// Returns the later removals of the pieces that have moved here, if none of those is left in the end.
    fn removals_of(&self, moved: &Removal<'_>, renames: &Renames<'_>) -> Option<Vec<Removal<'a>>> {
        let mut staying = moved.pieces.clone();
        let mut removals = Vec::new();
        for edit in self.later_edits {
            let after = pieces(&content(&edit.left)?);
            let mut removed = &(&staying & &pieces(&content(&edit.found)?)) - &after;
            staying.retain(|piece| !removed.contains(piece));
            // Under its new name too, what is older than the run may be edited, but not dropped as a whole.
            let is_set_back = after == self.displaced;
            if edit.left.is_some() && !is_set_back && renames.source_of(edit).is_none() {
                removed.retain(|piece| !moved.earlier.contains(piece));
            }
            if !removed.is_empty() {
                let earlier = &removed & &moved.earlier;
                removals.push(Removal { path: self.path, point: edit.point, pieces: removed, earlier, ..*moved });
            }
        }
        staying.is_empty().then_some(removals)
    }
}

impl EditedFile<'_> {
    fn may_have_foreign_lines(&self, started: Timestamp) -> bool {
        self.edits.iter().any(|edit| edit.found.as_ref().is_some_and(|found| found.mtime > started))
    }

    fn arrivals_at(&self, points: &HashSet<u32>) -> Vec<Arrival<'_>> {
        let mut arrivals = Vec::new();
        for edit in self.edits.iter().filter(|edit| points.contains(&edit.point)) {
            let (_, later_edits) = self.edits.split_at(self.edits.partition_point(|other| other.point <= edit.point));
            if !later_edits.is_empty()
                && let Some(found) = content(&edit.found)
                && let Some(left) = content(&edit.left)
            {
                let displaced = pieces(&found);
                let added = &pieces(&left) - &displaced;
                arrivals.push(Arrival { path: &self.path, point: edit.point, pieces: added, displaced, later_edits });
            }
        }
        arrivals
    }

    /// `git` has the commits of its working tree, and `inner` is its path there.
    fn removals(
        &self,
        started: Timestamp,
        git: Option<&Recent<'_>>,
        inner: &[u8],
        renames: &Renames<'_>,
    ) -> Vec<Removal<'_>> {
        let committed = git.map(|git| git.versions(&git.trees, inner)).unwrap_or_default();
        let committed_earlier = git.map(|git| git.versions(&git.earlier_trees, inner)).unwrap_or_default();
        let mut removals = Vec::new();
        // What the run has found or left so far. `None` before the first edit, and after one that cannot be read.
        let mut seen: Option<Pieces> = None;
        // What others have added since the run began.
        let mut foreign = Pieces::new();
        // What git may lack of the time before the run.
        let mut earlier = Pieces::new();
        for edit in &self.edits {
            let (Some(found), Some(left)) = (content(&edit.found), content(&edit.left)) else {
                seen = None;
                continue;
            };
            let is_text = !found.contains(&0);
            let before = pieces(&found);
            let after = pieces(&left);
            let is_recent = edit.found.as_ref().is_some_and(|found| found.mtime > started);
            match &seen {
                Some(seen) => foreign.extend(&before - seen),
                // With a filter such as Git LFS, a committed file has other bytes than the working file.
                None if !is_text && !committed.is_empty() => {}
                // Somebody has changed the file during the run. The lines that are committed are subtracted below.
                None if is_recent && !committed.is_empty() => foreign.extend(&before),
                None if is_recent || git.is_some() => earlier.extend(&before),
                None => {}
            }
            let mut removed = &(&before & &foreign) - &after;
            // What is older than the run counts only if the edit has dropped the whole file.
            let is_dropped = edit.left.is_none()
                || renames.source_of(edit).is_some()
                || git.is_some_and(|git| git.has(&committed_earlier, left));
            let earlier = if is_dropped { &(&before & &earlier) - &after } else { Pieces::new() };
            removed.extend(&earlier);
            removals.push(Removal { path: &self.path, point: edit.point, pieces: removed, earlier, is_text });
            seen.get_or_insert_default().extend(before.into_iter().chain(after));
        }
        // A line that a recent commit or stash has is not lost.
        for version in &committed {
            removals.retain(|removal| !removal.pieces.is_empty());
            if !removals.is_empty()
                && let Some(Ok(blob)) = git.map(|git| git.commits.blob(&version.id.to_string()))
            {
                forget(&mut removals, &pieces(&blob));
            }
        }
        removals.retain(|removal| !removal.pieces.is_empty());
        removals
    }
}

fn forget(removals: &mut [Removal<'_>], present: &Pieces) {
    for removal in removals {
        removal.pieces.retain(|piece| !present.contains(piece));
    }
}

/// Replaces each removal that has only moved its pieces to another file with those that have taken them from there.
fn follow_moves<'a>(
    files: &'a [EditedFile<'a>],
    renames: &Renames<'_>,
    mut waiting: Vec<Removal<'a>>,
) -> Vec<Removal<'a>> {
    let mut ends = Vec::new();
    // Each round has only later points than the one before, so this ends.
    while !waiting.is_empty() {
        let points = waiting.iter().map(|removal| removal.point).collect();
        let arrivals: Vec<_> = files.iter().flat_map(|file| file.arrivals_at(&points)).collect();
        for removal in std::mem::take(&mut waiting) {
            let mut targets = arrivals.iter().filter(|arrival| arrival.has_moved(&removal));
            match targets.find_map(|target| target.removals_of(&removal, renames)) {
                Some(later) => waiting.extend(later),
                None => ends.push(removal),
            }
        }
    }
    ends
}

/// Returns what the edits from the point `since` on have destroyed, by point and path. `files` needs those that have such
/// edits, and their earlier names. `now` has the current files, and `place_of` finds the working tree of a path.
pub fn find_losses(
    now: &dyn Files,
    mut files: Vec<EditedFile<'_>>,
    started: Timestamp,
    since: u32,
    place_of: &dyn Fn(&[u8]) -> Option<WorkTree>,
) -> Vec<Loss> {
    // `false` sorts first, so the limit below cuts off the files that others have not changed.
    files.sort_by_cached_key(|file| !file.may_have_foreign_lines(started));
    let renames = Renames::of(&files);
    let mut by_place = BTreeMap::<_, Vec<_>>::new();
    for file in files.iter().filter(|file| file.edits.iter().any(|edit| edit.found.is_some())).take(MAX_FILES) {
        by_place.entry(place_of(&file.path)).or_default().push(file);
    }
    let mut candidates = Vec::new();
    for (place, files) in by_place {
        let objects = place.as_ref().map(|place| place.objects_in(now));
        let git = place
            .as_ref()
            .zip(objects.as_ref())
            .and_then(|(place, objects)| Recent::read(now, place, objects, started));
        for file in files {
            let inner = place.as_ref().and_then(|place| path::below(&file.path, &place.top)).unwrap_or_default();
            let removals = file.removals(started, git.as_ref(), inner, &renames);
            if !removals.is_empty() {
                candidates.push(removals);
            }
        }
    }
    if candidates.is_empty() {
        return Vec::new();
    }
    // The run may have moved the lines to another file, or somebody has brought them back.
    let (others, _) = files.split_at(files.len().min(2 * MAX_FILES));
    let mut present = Pieces::new();
    for file in others {
        present.extend(now.content(&file.path, MAX_TEXT_BYTES).ok().flatten().iter().flat_map(|bytes| pieces(bytes)));
    }
    let mut gone = Vec::new();
    for mut removals in candidates {
        forget(&mut removals, &present);
        // A line that has gone several times counts for the last.
        while let Some(last) = removals.pop() {
            forget(&mut removals, &last.pieces);
            if !last.pieces.is_empty() {
                gone.push(last);
            }
        }
    }
    let mut gone = follow_moves(others, &renames, gone);
    gone.retain(|removal| removal.point >= since);
    gone.sort_by_key(|removal| (removal.point, removal.path));
    // One step can remove a file's own pieces, and those that have moved there.
    gone.dedup_by(|next, kept| {
        let is_same_step = (next.point, next.path) == (kept.point, kept.path);
        if is_same_step {
            kept.pieces.extend(&next.pieces);
        }
        is_same_step
    });
    let mut losses = Vec::new();
    for Removal { path, point, pieces, is_text, .. } in gone {
        let edits = files.iter().filter(|file| file.path == path).flat_map(|file| &file.edits);
        let replaced_by = edits.filter(|edit| edit.point == point).find_map(|edit| renames.source_of(edit));
        let lines = is_text.then_some(pieces.len());
        losses.push(Loss { path: path.to_vec(), point, lines, replaced_by: replaced_by.map(<[u8]>::to_vec) });
    }
    losses
}
