//! Traversal of a zone's tree: up with `ancestors` and [`trace_path`], and down with [`walk`].
//!
//! Directories can nest to any depth, so only a path has a bound, `MAX_PATH_DEPTH`. Damaged metadata can form a cycle,
//! and so can names that were read at different times. Every traversal here ends all the same.

use std::collections::HashSet;
use std::iter;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::history::read;
use super::names::InodeName;
use super::scan::PAGE;
use crate::error::Result;
use crate::ids::Ino;
use crate::model::{self, Dentry, FileKind, Inode, keys};
use crate::ports::metastore::{MetaRead, Table};
use crate::ports::zone::Zone;

/// The maximum number of names that [`trace_path`] collects.
const MAX_PATH_DEPTH: usize = 65_536;

/// Yields `dir` and the directories above it, innermost first. It ends with the root, or with an inode that is not an
/// existing directory. In a cycle it may repeat directories before it ends.
pub(crate) fn ancestors(state: &dyn MetaRead, dir: Ino) -> impl Iterator<Item = Result<Ino>> {
    ancestors_by(dir, move |at| Ok(state.inode(at)?.filter(Inode::is_dir).map(|inode| inode.parent)))
}

/// Yields `start` and its ancestors according to `parent_of`, up to an inode that has no parent or is its own. It ends
/// after an error, and in a cycle after fewer than three steps for each inode that it has met.
pub(crate) fn ancestors_by(
    start: Ino,
    mut parent_of: impl FnMut(Ino) -> Result<Option<Ino>>,
) -> impl Iterator<Item = Result<Ino>> {
    let mut current = Some(start);
    // Brent's algorithm finds a cycle without allocating, which matters because every command under a quota comes here.
    let mut mark = start;
    let mut steps = 0u64;
    let above = iter::from_fn(move || {
        let at = current.take()?;
        let parent = match parent_of(at) {
            Ok(parent) => parent.filter(|parent| *parent != at && *parent != mark)?,
            Err(error) => return Some(Err(error)),
        };
        steps += 1;
        if steps.is_power_of_two() {
            mark = parent;
        }
        current = Some(parent);
        Some(Ok(parent))
    });
    iter::once(Ok(start)).chain(above)
}

/// Returns whether `dir` is among `ancestors`, and reads no further than it.
pub(crate) fn includes(mut ancestors: impl Iterator<Item = Result<Ino>>, dir: Ino) -> Result<bool> {
    Ok(ancestors.find(|at| at.is_err() || *at == Ok(dir)).transpose()?.is_some())
}

/// The names that lead from one inode down to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TracedPath {
    /// The inode at which the trace ended. The path is complete only if this is the root.
    pub top: Ino,
    /// The names, outermost first.
    pub names: Vec<Bytes>,
}

/// Follows names up from `ino` until `name_of` has none, they form a cycle, or there are `MAX_PATH_DEPTH` of them.
pub fn trace_path(ino: Ino, mut name_of: impl FnMut(Ino) -> Result<Option<InodeName>>) -> Result<TracedPath> {
    let mut names = Vec::new();
    let parent_of = |at| {
        let Some(found) = name_of(at)? else { return Ok(None) };
        names.push(found.name);
        Ok(Some(found.parent))
    };
    let top = ancestors_by(ino, parent_of).take(MAX_PATH_DEPTH + 1).try_fold(ino, |_, at| at)?;
    names.reverse();
    Ok(TracedPath { top, names })
}

/// A directory entry that a walk has reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WalkEntry {
    /// The directory.
    pub parent: Ino,
    /// The entry's position in it.
    pub position: u64,
    /// The entry.
    pub dentry: Dentry,
}

/// What a walk does after an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// Go on, and enter the entry if it is a directory other than a mount point.
    Continue,
    /// Go on, and enter the entry even if it is a mount point, which may hide the old copy of its zone.
    Enter,
    /// Go on without entering the entry.
    Skip,
    /// End the walk.
    Stop,
}

/// Visits the entries below `top`, and returns `false` if `visit` stopped the walk.
///
/// All entries of a directory come together, by position. Then its subdirectories are entered, last first, and none
/// twice. A file is visited once for each name. The walk holds one page of entries and the numbers of the directories.
pub fn walk(state: &dyn MetaRead, top: Ino, visit: impl FnMut(WalkEntry) -> Result<Next>) -> Result<bool> {
    walk_pages(top, |dir, from| page(state, dir, from), visit)
}

/// Does a [`walk`] with one read transaction for each page of entries, outside which `visit` runs. It may miss an entry
/// that moves meanwhile, or visit it twice.
pub fn walk_zone(zone: &dyn Zone, top: Ino, visit: impl FnMut(WalkEntry) -> Result<Next>) -> Result<bool> {
    walk_pages(top, |dir, from| read(zone, |state| page(state, dir, from)), visit)
}

fn walk_pages(
    top: Ino,
    read_page: impl Fn(Ino, u64) -> Result<Vec<WalkEntry>>,
    mut visit: impl FnMut(WalkEntry) -> Result<Next>,
) -> Result<bool> {
    let mut entered = HashSet::from([top]);
    let mut pending = vec![top];
    while let Some(dir) = pending.pop() {
        let mut next_page = Some(0);
        while let Some(from) = next_page {
            let entries = read_page(dir, from)?;
            next_page = entries.last().filter(|_| entries.len() == PAGE).and_then(|last| last.position.checked_add(1));
            for entry in entries {
                let Dentry { ino, kind, .. } = entry.dentry;
                let enters = match visit(entry)? {
                    Next::Continue => kind == FileKind::Directory,
                    Next::Enter => true,
                    Next::Skip => false,
                    Next::Stop => return Ok(false),
                };
                if enters && entered.insert(ino) {
                    pending.push(ino);
                }
            }
        }
    }
    Ok(true)
}

/// Returns at most [`PAGE`] entries of a directory, starting at position `from`.
fn page(state: &dyn MetaRead, dir: Ino, from: u64) -> Result<Vec<WalkEntry>> {
    let mut entries = Vec::new();
    let (_, end) = keys::prefix(dir.0);
    state.try_scan(Table::Dentry, &keys::dentry(dir, from), &end, &mut |key, value| {
        let (_, position) = keys::parse_pair(key)?;
        entries.push(WalkEntry { parent: dir, position, dentry: model::decode("dentry", value)? });
        Ok(if entries.len() < PAGE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::command::NewKind;
    use crate::error::Error;
    use crate::fs::testing::TestMetastore;
    use crate::fs::{Caller, NexusFs};
    use crate::ids::FileId;
    use crate::ports::metastore::{Durability, MetaSnapshot, Metastore, WriteBatch};

    /// Returns a state with only these entries, each in the given directory and at its index as the position.
    fn state_with(entries: impl IntoIterator<Item = (u64, Dentry)>) -> Arc<dyn MetaSnapshot> {
        let mut batch = WriteBatch::default();
        for (position, (dir, dentry)) in (0..).zip(entries) {
            let value = model::encode(&dentry).unwrap();
            batch.writes.push((Table::Dentry, keys::dentry(Ino(dir), position), Some(value)));
        }
        let store = TestMetastore::default();
        store.commit(&batch, Durability::Buffered).unwrap();
        store.snapshot().unwrap()
    }

    fn entry(ino: u64, kind: FileKind) -> Dentry {
        Dentry { ino: Ino(ino), kind, name: ino.to_string().into() }
    }

    fn visited(state: &dyn MetaRead, next: impl Fn(u64) -> Next) -> Vec<u64> {
        let mut found = Vec::new();
        let visit = |entry: WalkEntry| {
            found.push(entry.dentry.ino.0);
            Ok(next(entry.dentry.ino.0))
        };
        walk(state, Ino(1), visit).unwrap();
        found
    }

    #[test]
    fn ancestors_and_walks_read_a_real_zone() {
        let fs = NexusFs::with_metastore(Arc::new(TestMetastore::default())).unwrap();
        let outer = fs.mknod(&Caller::ROOT, FileId::ROOT, b"outer", NewKind::Directory, 0o755).unwrap().node;
        let inner = fs.mknod(&Caller::ROOT, outer, b"inner", NewKind::Directory, 0o755).unwrap().node;
        let (zone, _) = fs.router().resolve(FileId::ROOT).unwrap();
        let above = |dir| read(&*zone, |state| ancestors(state, dir).collect::<Result<Vec<_>>>()).unwrap();
        assert_eq!(above(inner.ino()), [inner.ino(), outer.ino(), Ino::ROOT]);
        assert_eq!(above(Ino(999_999)), [Ino(999_999)]);
        assert_eq!(fs.path_in_zone(inner).unwrap(), ["outer", "inner"]);
        let mut parents = Vec::new();
        let is_whole = walk_zone(&*zone, Ino::ROOT, |entry| {
            parents.push(entry.parent);
            Ok(Next::Continue)
        });
        assert_eq!(is_whole, Ok(true));
        assert_eq!(parents, [Ino::ROOT, outer.ino()]);
    }

    #[test]
    fn ancestors_end_in_a_cycle_after_yielding_all_of_it() {
        for count in 1..40 {
            for cycle_start in 0..count {
                let parent_of = |at: Ino| Ok(Some(Ino(if at.0 + 1 < count { at.0 + 1 } else { cycle_start })));
                let found: Vec<u64> = ancestors_by(Ino(0), parent_of).take(1000).map(|at| at.unwrap().0).collect();
                assert!(found.starts_with(&Vec::from_iter(0..count)));
                assert!(found.len() as u64 <= 3 * count);
            }
        }
    }

    #[test]
    fn a_search_of_the_ancestors_ends_at_the_match_or_an_error() {
        let chain = || ancestors_by(Ino(5), |at| if at.0 > 3 { Ok(Some(Ino(at.0 - 1))) } else { Err(Error::Stale) });
        assert_eq!(includes(chain(), Ino(3)), Ok(true));
        assert_eq!(includes(chain(), Ino(2)), Err(Error::Stale));
        assert_eq!(chain().count(), 4);
        assert_eq!(includes(ancestors_by(Ino(5), |_| Ok(None)), Ino(2)), Ok(false));
    }

    #[test]
    fn a_path_ends_without_a_name_or_at_the_bound() {
        let name_of =
            |at: Ino| Ok((at.0 > 1).then(|| InodeName { parent: Ino(at.0 - 1), name: at.0.to_string().into() }));
        assert_eq!(trace_path(Ino(3), name_of), Ok(TracedPath { top: Ino(1), names: vec!["2".into(), "3".into()] }));
        assert_eq!(trace_path(Ino(1), name_of), Ok(TracedPath { top: Ino(1), names: Vec::new() }));
        let deep = trace_path(Ino(MAX_PATH_DEPTH as u64 + 10), name_of).unwrap();
        assert_eq!(deep.top, Ino(10));
        assert_eq!(deep.names.len(), MAX_PATH_DEPTH);
    }

    #[test]
    fn the_visitor_steers_a_walk() {
        let state = state_with([
            (1, entry(2, FileKind::Directory)),
            (1, entry(3, FileKind::Directory)),
            (1, entry(4, FileKind::Mount)),
            (2, entry(20, FileKind::Regular)),
            (3, entry(30, FileKind::Regular)),
            (4, entry(40, FileKind::Regular)),
        ]);
        let with = |at: u64, next: Next| visited(&*state, |ino| if ino == at { next } else { Next::Continue });
        assert_eq!(with(3, Next::Continue), [2, 3, 4, 30, 20]);
        assert_eq!(with(3, Next::Skip), [2, 3, 4, 20]);
        assert_eq!(with(4, Next::Enter), [2, 3, 4, 40, 30, 20]);
        assert_eq!(with(3, Next::Stop), [2, 3]);
        assert_eq!(walk(&*state, Ino(1), |_| Ok(Next::Stop)), Ok(false));
    }

    #[test]
    fn a_walk_enters_no_directory_twice() {
        let state = state_with([(1, entry(2, FileKind::Directory)), (2, entry(1, FileKind::Directory))]);
        assert_eq!(visited(&*state, |_| Next::Continue), [2, 1]);
    }

    #[test]
    fn a_walk_continues_across_pages() {
        for count in [PAGE as u64, 2 * PAGE as u64 + 1] {
            let state = state_with((10..10 + count).map(|ino| (1, entry(ino, FileKind::Regular))));
            assert_eq!(visited(&*state, |_| Next::Continue), Vec::from_iter(10..10 + count));
        }
    }
}
