//! Finds the objects that `git gc` may prune because a ref was deleted or moved away from them.

use std::collections::{BinaryHeap, HashMap, HashSet};

use nexus_kernel::util::cold::ColdSort;

use super::object::{Link, Object, ObjectError, ObjectId, ObjectKind, Result};
use super::store::ObjectStore;

/// The most commits that are read, dropped or not.
const MAX_COMMITS: usize = 20_000;
/// The most parents of all those commits together. One commit can list millions.
const MAX_PARENTS: usize = 100_000;
const MAX_OBJECTS: usize = 100_000;

/// Returns the objects that `old` lead to and `kept` do not, as `git rev-list --objects OLD --not KEPT` does. It may return
/// more, as when a commit has an earlier time than its parent.
pub fn dropped_objects(store: &ObjectStore<'_>, old: &[ObjectId], kept: &[ObjectId]) -> Result<Vec<Link>> {
    let mut walk = Walk {
        store,
        commits: HashMap::new(),
        queue: BinaryHeap::new(),
        queued_dropped: HashSet::new(),
        parent_count: 0,
        found: Vec::new(),
    };
    for id in kept {
        walk.reach(*id, true)?;
    }
    for id in old {
        walk.reach(*id, false)?;
    }
    // Newest first, so that a kept commit passes that on before its parents are looked at.
    while !walk.queued_dropped.is_empty() {
        let Some((_, id)) = walk.queue.pop() else { break };
        walk.queued_dropped.remove(&id);
        let Some(commit) = walk.commits.get(&id).cloned() else { break };
        for parent in commit.parents {
            walk.reach(parent, commit.is_kept)?;
        }
    }
    let mut found = walk.found;
    for (id, commit) in walk.commits.iter().filter(|(_, commit)| !commit.is_kept) {
        found.push(Link { id: *id, kind: ObjectKind::Commit });
        let parent_trees =
            commit.parents.iter().filter_map(|parent| walk.commits.get(parent)).map(|parent| parent.tree);
        add_new_objects(store, commit.tree, parent_trees.collect(), &mut found)?;
    }
    found.cold_sort_by_key(|link| link.id);
    found.dedup();
    Ok(found)
}

#[derive(Clone)]
struct Commit {
    tree: Link,
    parents: Vec<ObjectId>,
    time_sec: i64,
    is_kept: bool,
}

struct Walk<'a> {
    store: &'a ObjectStore<'a>,
    commits: HashMap<ObjectId, Commit>,
    /// The commits whose parents are still to be reached, by time.
    queue: BinaryHeap<(i64, ObjectId)>,
    /// The commits in the queue that are not known to be kept.
    queued_dropped: HashSet<ObjectId>,
    parent_count: usize,
    /// The dropped tags.
    found: Vec<Link>,
}

impl Walk<'_> {
    fn reach(&mut self, mut id: ObjectId, is_kept: bool) -> Result<()> {
        loop {
            if let Some(known) = self.commits.get_mut(&id) {
                if is_kept && !known.is_kept {
                    known.is_kept = true;
                    self.queued_dropped.remove(&id);
                    self.queue.push((known.time_sec, id));
                }
                return Ok(());
            }
            if self.commits.len() + self.found.len() >= MAX_COMMITS {
                return Err(ObjectError::Limit("20,000 commits"));
            }
            let object = match self.store.read(&id) {
                // The history of a shallow clone ends here.
                Err(ObjectError::Missing(_)) => return Ok(()),
                object => object?,
            };
            let links = object.links(self.store.hash).unwrap_or_default();
            match (object.kind, links.split_first()) {
                (ObjectKind::Tag, Some((tagged, _))) => {
                    self.found.extend((!is_kept).then_some(Link { id, kind: ObjectKind::Tag }));
                    id = tagged.id;
                }
                (ObjectKind::Commit, Some((tree, parents))) => {
                    self.parent_count += parents.len();
                    if self.parent_count > MAX_PARENTS {
                        return Err(ObjectError::Limit("100,000 parents of commits"));
                    }
                    let parents = parents.iter().map(|parent| parent.id).collect();
                    let time_sec = commit_time(&object).unwrap_or(0);
                    self.commits.insert(id, Commit { tree: *tree, parents, time_sec, is_kept });
                    if !is_kept {
                        self.queued_dropped.insert(id);
                    }
                    self.queue.push((time_sec, id));
                    return Ok(());
                }
                _ => return Ok(()),
            }
        }
    }
}

fn commit_time(commit: &Object) -> Option<i64> {
    let line = commit.data.split(|byte| *byte == b'\n').find(|line| line.starts_with(b"committer "))?;
    str::from_utf8(line.rsplit(|byte| *byte == b' ').nth(1)?).ok()?.parse().ok()
}

/// Adds the objects of a tree that the trees `old` lack. Both are read one level at a time, and only where they differ.
fn add_new_objects(store: &ObjectStore<'_>, tree: Link, mut old: Vec<Link>, found: &mut Vec<Link>) -> Result<()> {
    let ids = |links: &[Link]| links.iter().map(|link| link.id).collect::<HashSet<_>>();
    let mut new = vec![tree];
    while !new.is_empty() {
        let common = &ids(&old) & &ids(&new);
        for level in [&mut old, &mut new] {
            let mut seen = common.clone();
            level.retain(|link| seen.insert(link.id));
        }
        found.extend(&new);
        for level in [&mut old, &mut new] {
            for tree in std::mem::take(level).into_iter().filter(|link| link.kind == ObjectKind::Tree) {
                level.extend(store.read(&tree.id)?.links(store.hash).unwrap_or_default());
                if level.len() + found.len() > MAX_OBJECTS {
                    return Err(ObjectError::Limit("100,000 objects"));
                }
            }
        }
    }
    Ok(())
}
