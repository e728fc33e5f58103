//! [`Checkouts`]: finds the files that a run has pulled or switched to, and keeps an undo from staging their reversal.

use std::collections::BTreeMap;

use nexus_kernel::Result;

use super::commits::{Commits, Difference, TreeEntry, Unreadable};
use super::index::{INDEX, Index, IndexEntry};
pub use super::moves::AddedEntries;
use super::moves::{Ancestry, Move, Moves};
use super::objects::{ObjectKind, dropped_objects};
use super::work_tree::WorkTree;
use crate::rules::{Draft, FileStat, Files, Subtree, path};

/// How many commits before a checkout are searched for the version with which its step began.
const MAX_EARLIER_COMMITS: usize = 10;

/// What a run has checked out in one working tree.
pub struct Checkouts {
    pub place: WorkTree,
    pub moves: Moves,
    /// They stay even if nobody has committed since, because a file that they have brought conflicts.
    pub are_pinned: bool,
}

/// What a commit has at a path.
#[derive(Clone, PartialEq, Eq)]
pub enum Committed {
    Nothing,
    Directory,
    /// The content of a regular file, or the target of a link.
    File(Vec<u8>),
}

/// What one checkout has done to a path.
#[derive(Clone)]
pub struct Update {
    pub before: Committed,
    pub after: Committed,
    /// The versions that the last commits up to `before` have replaced, newest first.
    pub earlier: Vec<Committed>,
    /// That of its [`Move`].
    pub point: u32,
    /// Git has certainly written the working file. After a reset, only the file's content can tell.
    pub is_certain: bool,
    /// The working file that git's index knows as `after`. With a filter such as Git LFS, it has other bytes.
    pub indexed: Option<FileStat>,
}

/// The updates of each path, oldest first.
pub type Updates = BTreeMap<Vec<u8>, Vec<Update>>;

impl Ancestry for Commits<'_> {
    fn parents_of(&self, commit: &str) -> Vec<String> {
        self.parents(commit).unwrap_or_default()
    }

    fn is_fast_forward(&self, old: &str, new: &str) -> bool {
        let (Ok(old), Ok(new)) = (self.id(old.as_bytes()), self.id(new.as_bytes())) else { return false };
        let dropped = dropped_objects(&self.store, &[old], &[new]);
        dropped.is_ok_and(|dropped| dropped.iter().all(|link| link.kind != ObjectKind::Commit))
    }
}

fn committed(commits: &Commits<'_>, entry: Option<TreeEntry>) -> std::result::Result<Committed, Unreadable> {
    Ok(match entry {
        None => Committed::Nothing,
        Some(entry) if entry.is_dir() || entry.is_submodule() => Committed::Directory,
        Some(entry) => Committed::File(commits.blob(&entry.id.to_string())?),
    })
}

/// The versions that the last commits up to `commit` have replaced, by path and newest first.
fn replaced_versions(commits: &Commits<'_>, commit: &str) -> BTreeMap<Vec<u8>, Vec<TreeEntry>> {
    let mut versions = BTreeMap::<_, Vec<_>>::new();
    let mut child = commit.to_owned();
    for _ in 0..MAX_EARLIER_COMMITS {
        let Some(parent) = commits.parents_of(&child).into_iter().next() else { break };
        for Difference { path, old, .. } in commits.differences(&parent, &child).unwrap_or_default() {
            versions.entry(path).or_default().extend(old);
        }
        child = parent;
    }
    versions
}

impl Checkouts {
    /// Returns `None` if the run has checked out nothing, or if that cannot be told. Its changes then count as written.
    pub fn read(now: &dyn Files, place: WorkTree, entries: &AddedEntries, are_pinned: bool) -> Option<Checkouts> {
        if entries.is_empty() {
            return None;
        }
        let log = place.head_log(now).ok()?;
        let objects = place.objects_in(now);
        let moves = Moves::read(&log, entries, &place.head_commit(now)?, &Commits::open(&objects).ok()?);
        moves.last_checkout()?;
        Some(Checkouts { place, moves, are_pinned })
    }

    /// Calls `visit` for each path that some checkouts have changed. One whose commits cannot be read is left out.
    fn each_difference(commits: &Commits<'_>, moves: &[Move], visit: &mut dyn FnMut(&Move, Difference)) {
        for one in moves.iter().filter(|one| one.is_checkout) {
            for difference in commits.differences(&one.old, &one.new).unwrap_or_default() {
                visit(one, difference);
            }
        }
    }

    /// Returns the moves that stay in the result of an undo, and those that go.
    fn split(&self, result: &dyn Files) -> [&[Move]; 2] {
        self.moves.split(&self.place.head_commit(result).unwrap_or_default(), self.are_pinned)
    }

    /// Whether the undo that leads from `now` to `result` takes back a checkout, but has to keep one of its files.
    pub fn is_split(&self, now: &dyn Files, result: &dyn Files, is_kept: &dyn Fn(&[u8]) -> bool) -> bool {
        let [_, going] = self.split(result);
        let objects = self.place.objects_in(now);
        let Ok(commits) = Commits::open(&objects) else { return false };
        let mut is_split = false;
        Checkouts::each_difference(&commits, going, &mut |one, Difference { path, old, new }| {
            // A directory stays for the files of others in it, which is no conflict with the checkout.
            let is_file = old.iter().chain(&new).any(|entry| !entry.is_dir());
            is_split |= one.can_be_pinned() && is_file && is_kept(&path::join(&self.place.top, &path));
        });
        is_split
    }

    /// Returns what the checkouts that stay have done to the paths that `is_wanted` chooses.
    pub fn staying(&self, now: &dyn Files, result: &dyn Files, is_wanted: &dyn Fn(&[u8]) -> bool) -> Updates {
        let mut updates = Updates::new();
        let [staying, _] = self.split(result);
        let objects = self.place.objects_in(now);
        let (Ok(commits), false) = (Commits::open(&objects), staying.is_empty()) else { return updates };
        let index = Index::read(&Subtree { files: now, dir: &self.place.git_dir }).ok().flatten();
        let mut replaced = BTreeMap::new();
        Checkouts::each_difference(&commits, staying, &mut |one, difference| {
            let path = path::join(&self.place.top, &difference.path);
            if is_wanted(&path)
                && let Ok(before) = committed(&commits, difference.old)
                && let Ok(after) = committed(&commits, difference.new)
            {
                let mut staged = index.iter().flat_map(|index| index.paths.get(&difference.path)).flatten();
                let indexed = staged.find(|entry| difference.new.is_some_and(|new| entry.stages(new)));
                let indexed = indexed.map(IndexEntry::file);
                let replaced = replaced.entry(one.old.clone()).or_insert_with(|| replaced_versions(&commits, &one.old));
                let entries = replaced.get(&difference.path).into_iter().flatten();
                let earlier = entries.filter_map(|entry| committed(&commits, Some(*entry)).ok()).collect();
                let update = Update { before, after, earlier, point: one.point, is_certain: one.is_certain, indexed };
                updates.entry(path).or_default().push(update);
            }
        });
        updates
    }

    /// Wherever the undo has changed the index at a path of a checkout that stays, stages what `HEAD` has there.
    pub fn unstage_reversal(&self, now: &dyn Files, result: &dyn Draft) -> Result<()> {
        let [staying, _] = self.split(result);
        let git_dir = &self.place.git_dir;
        let file = path::join(git_dir, INDEX);
        let objects = self.place.objects_in(now);
        let (Ok(commits), Some(head)) = (Commits::open(&objects), self.place.head_commit(result)) else {
            return Ok(());
        };
        let mut paths = Vec::new();
        Checkouts::each_difference(&commits, staying, &mut |_, difference| paths.push(difference.path));
        if paths.is_empty() {
            return Ok(());
        }
        // An index that cannot be parsed is set back whole or not at all.
        let read = |files| Index::read(&Subtree { files, dir: git_dir }).ok().flatten();
        let (Some(before), Some(mut index)) = (read(now), read(result)) else { return Ok(()) };
        paths.retain(|path| index.paths.get(path) != before.paths.get(path));
        if paths.is_empty() {
            return Ok(());
        }
        for path in paths {
            let Ok(entry) = commits.at(&head, &path) else { continue };
            match entry.filter(|entry| !entry.is_dir()) {
                Some(entry) => index.paths.insert(path, vec![IndexEntry::of(entry)]),
                None => index.paths.remove(&path),
            };
        }
        index.distrust_since(now.stat(&file)?.map_or(0, |old| old.mtime.sec));
        result.put(&file, &index.encode()).map(drop)
    }

    /// Tells the user that an undo leaves so many files as a checkout has left them.
    pub fn note(&self, files: usize) -> String {
        let why = match self.are_pinned {
            true => "because others have edited a file of it",
            false => "because its commits stay",
        };
        let noun = if files == 1 { "path" } else { "paths" };
        format!("what the run only pulled or switched to stays at {files} {noun}, {why}")
    }
}
