//! Takes back what an agent did to a git repository in one interval, by meaning and not file by file.
//!
//! `git gc` moves every ref into one file, and `git status` rewrites the index, although neither changes anything. So
//! refs, reflog entries and index entries are compared one by one. Each is set back if it still is as the agent left
//! it. Objects are only ever added, because anybody's commit may depend on any of them.

use std::collections::{BTreeMap, BTreeSet};

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use super::intervals::Authors;
use super::scratch::{Scratch, Source};
use crate::changes::git::index::{INDEX, Index};
use crate::changes::git::reflog::{self, MAX_REFLOG_BYTES};
use crate::changes::git::refs::{self, HEAD, MAX_PACKED_BYTES, PACKED_REFS, Refs};
use crate::changes::path;
use crate::changes::view::{FoundFile, View};

const STASH: &[u8] = b"refs/stash";
pub const ALTERNATES: &[u8] = b"objects/info/alternates";
const LOGS: &[u8] = b"logs";

/// A repository's directory on one side.
#[derive(Clone, Copy)]
pub struct GitDir<'a> {
    pub view: &'a View,
    /// `None` if that side has no such directory.
    pub ino: Option<Ino>,
}

impl GitDir<'_> {
    fn find(self, path: &[u8]) -> Result<Option<FoundFile>> {
        self.ino.map_or(Ok(None), |dir| self.view.find(dir, path))
    }

    fn read(self, path: &[u8], max_bytes: u64) -> Result<Vec<u8>> {
        Ok(self.ino.map_or(Ok(None), |dir| self.view.read_small(dir, path, max_bytes))?.unwrap_or_default())
    }

    fn reflog(self, name: &[u8]) -> Result<Vec<u8>> {
        self.read(&path::join(LOGS, name), MAX_REFLOG_BYTES)
    }

    fn refs(self) -> Result<Refs> {
        self.ino.map_or(Ok(Refs::new()), |dir| refs::read(self.view, dir))
    }

    fn index(self) -> Result<Option<Index>> {
        self.ino.map_or(Ok(None), |dir| Index::read(self.view, dir))
    }

    /// Returns the paths in the directory at `dir`.
    fn list(self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let Some(found) = self.find(dir)?.filter(|found| found.inode.is_dir()) else { return Ok(Vec::new()) };
        Ok(self.view.list(found.ino)?.iter().map(|entry| path::join(dir, &entry.name)).collect())
    }
}

/// What has become of the refs and the index of one repository, over all intervals.
#[derive(Default)]
pub struct GitOutcome {
    /// The refs that the agent moved and that stay. Each has the commits that the agent moved it away from, and that may
    /// not be reachable from it any more.
    pub kept_refs: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    pub keeps_index: bool,
}

/// One repository at the start of an interval, at its end, and in the result so far.
pub struct GitRevert<'a> {
    pub found: GitDir<'a>,
    pub left: GitDir<'a>,
    pub scratch: &'a Scratch<'a>,
    pub dir: Ino,
    pub authors: &'a Authors,
    /// The repository's path, and those of the refs and indexes to set back. Without any, all are.
    pub path: &'a [u8],
    pub named: &'a [Vec<u8>],
}

impl GitRevert<'_> {
    fn now(&self) -> GitDir<'_> {
        GitDir { view: &self.scratch.view, ino: Some(self.dir) }
    }

    fn is_named(&self, name: &[u8]) -> bool {
        let path = path::join(self.path, name);
        self.named.is_empty() || self.named.iter().any(|named| path::is_within(&path, named))
    }

    fn inodes(&self, path: &[u8]) -> Result<[Option<Ino>; 2]> {
        Ok([self.found.find(path)?.map(|file| file.ino), self.left.find(path)?.map(|file| file.ino)])
    }

    fn is_touched_by_agent(&self, path: &[u8]) -> Result<bool> {
        Ok(self.inodes(path)?.iter().flatten().any(|ino| self.authors.agent.inodes.contains(ino)))
    }

    /// Brings back every object that the agent found, whoever has removed it. The owner's `git gc` prunes the commits
    /// of a branch that the agent has deleted, and the branch is about to return.
    pub fn restore_objects(&self) -> Result<()> {
        let is_needed = |name: &Vec<u8>| name == b"shallow" || name.starts_with(b"sharedindex.");
        let mut pending: Vec<_> = self.found.list(b"")?.into_iter().filter(is_needed).collect();
        pending.push(b"objects".to_vec());
        while let Some(path) = pending.pop() {
            let Some(old) = self.found.find(&path)? else { continue };
            let current = self.now().find(&path)?;
            if old.inode.is_dir() {
                // Of the directories in `objects`, only `info` has further ones, and those hold caches.
                let is_unchanged = |now: FoundFile| now.ino == old.ino && now.inode.ctime == old.inode.ctime;
                if path == b"objects" || !current.is_some_and(is_unchanged) {
                    pending.extend(self.found.list(&path)?);
                }
            } else if current.is_none() && old.inode.kind == FileKind::Regular && !is_derived(&path) {
                // These say where history ends, so whoever else has removed them meant it.
                if (path == b"shallow" || path == ALTERNATES) && !self.is_touched_by_agent(&path)? {
                    continue;
                }
                self.scratch.put(self.dir, &path, Source::File(self.found.view, old))?;
            }
        }
        Ok(())
    }

    /// Sets back the refs that the agent moved and that nobody has moved since, with their reflogs.
    pub fn revert_refs(&self, outcome: &mut GitOutcome) -> Result<()> {
        let left = self.left.refs()?;
        let found = self.found_refs(&left)?;
        let now = self.now().refs()?;
        let mut wanted = BTreeMap::new();
        for name in found.keys().chain(left.keys()).filter(|name| found.get(*name) != left.get(*name)) {
            if !self.is_named(name) {
                continue;
            }
            let loose = self.inodes(name)?;
            let is_loose_unchanged = !loose.iter().flatten().any(|ino| self.authors.others.inodes.contains(ino));
            if !(self.is_touched_by_agent(name)? || is_loose_unchanged && self.is_touched_by_agent(PACKED_REFS)?) {
                continue;
            }
            if now.get(name) == found.get(name) {
                outcome.kept_refs.remove(name);
            } else if is_loose_unchanged && now.get(name) == left.get(name) {
                wanted.insert(name.clone(), found.get(name).cloned());
            } else if name != STASH {
                self.keep_ref(name, found.get(name), outcome)?;
            }
        }
        // Others have gone on working in the branch that the agent checked out.
        if let Some(branch) = now.get(HEAD).and_then(|head| refs::target(head))
            && wanted.get(HEAD).is_some_and(Option::is_some)
            && (now.get(branch) != left.get(branch) || outcome.kept_refs.contains_key(branch)
                // The branches of a further working tree are elsewhere, but the log of its HEAD shows their commits.
                || !now.contains_key(branch) && self.now().reflog(HEAD)? != self.left.reflog(HEAD)?)
        {
            wanted.remove(HEAD);
            self.keep_ref(HEAD, found.get(HEAD), outcome)?;
        }
        let head = wanted.get(HEAD).map_or(now.get(HEAD), Option::as_ref).filter(|head| found.get(HEAD) != Some(head));
        for branch in self.checked_out_branches(head)? {
            if wanted.get(&branch) == Some(&None) {
                wanted.remove(&branch);
                self.keep_ref(&branch, None, outcome)?;
            }
        }
        self.revert_reflogs(&mut wanted, outcome)?;
        self.write_refs(&wanted, outcome)
    }

    /// Returns the refs as the agent found them. Writing a loose ref over a packed one is no change of hands, so others may
    /// have packed a newer value earlier in the same interval.
    fn found_refs(&self, left: &Refs) -> Result<Refs> {
        let mut found = self.found.refs()?;
        let is_by_others = |file: FoundFile| self.authors.others.inodes.contains(&file.ino);
        if let Some(dir) = self.left.ino
            && self.left.find(PACKED_REFS)?.is_some_and(|file| is_by_others(file) && !self.authors.is_by_both(file.ino))
        {
            for (name, value) in refs::read_packed(self.left.view, dir)? {
                if left.get(&name) != Some(&value) && self.found.find(&name)?.is_none() {
                    found.insert(name, value);
                }
            }
        }
        Ok(found)
    }

    /// Returns the branch that `head` names, and those of the repository's further working trees.
    fn checked_out_branches(&self, head: Option<&Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let mut heads = Vec::from_iter(head.cloned());
        for worktree in self.now().list(b"worktrees")? {
            heads.push(self.now().read(&path::join(&worktree, HEAD), MAX_PACKED_BYTES)?);
        }
        Ok(heads.iter().filter_map(|head| refs::target(head)).map(<[u8]>::to_vec).collect())
    }

    fn keep_ref(&self, name: &[u8], found: Option<&Vec<u8>>, outcome: &mut GitOutcome) -> Result<()> {
        let is_reachable = reflog::has_only_commits(&self.found.reflog(name)?, &self.left.reflog(name)?);
        let abandoned = found.filter(|id| !is_reachable && !id.is_empty() && id.iter().all(u8::is_ascii_hexdigit));
        outcome.kept_refs.entry(name.to_vec()).or_default().extend(abandoned.cloned());
        Ok(())
    }

    /// Puts back the entries that the agent dropped, and takes out its own unless they explain a ref that stays. The
    /// stash follows its log.
    fn revert_reflogs(&self, wanted: &mut BTreeMap<Vec<u8>, Option<Vec<u8>>>, outcome: &GitOutcome) -> Result<()> {
        let mut pending = BTreeSet::from([LOGS.to_vec()]);
        while let Some(file) = pending.pop_first() {
            pending.extend(self.found.list(&file)?.into_iter().chain(self.left.list(&file)?));
            let Some(name) = file.strip_prefix(b"logs/").filter(|name| !name.ends_with(b".lock")) else { continue };
            // One may have deleted the log and the other started a new one, which is no change of hands.
            let [was_found, was_left] = self.inodes(&file)?.map(|ino| self.authors.is_by_agent_alone([ino, None]));
            let is_mixed = self.inodes(&file)?.iter().flatten().any(|ino| self.authors.is_by_both(*ino));
            if is_mixed || !(was_found || was_left) || !self.is_named(name) {
                continue;
            }
            let found = if was_found { self.found.reflog(name)? } else { Vec::new() };
            let left = if was_left { self.left.reflog(name)? } else { Vec::new() };
            let now = self.now().reflog(name)?;
            let log = if now == left && !outcome.kept_refs.contains_key(name) {
                found
            } else if name == STASH {
                reflog::without_added(&reflog::with_dropped(&now, &found, &left), &found, &left)
            } else {
                reflog::with_dropped(&now, &found, &left)
            };
            if log == now {
                continue;
            }
            if name == STASH {
                wanted.insert(STASH.to_vec(), reflog::newest_id(&log).map(<[u8]>::to_vec));
            }
            if log.is_empty() {
                self.remove(&file)?;
            } else {
                self.scratch.put(self.dir, &file, Source::Bytes(&log))?;
            }
        }
        Ok(())
    }

    fn write_refs(&self, wanted: &BTreeMap<Vec<u8>, Option<Vec<u8>>>, outcome: &mut GitOutcome) -> Result<()> {
        let packed = self.now().read(PACKED_REFS, MAX_PACKED_BYTES)?;
        let remaining = refs::remove_packed(&packed, |name| wanted.contains_key(name));
        if remaining != packed {
            self.scratch.put(self.dir, PACKED_REFS, Source::Bytes(&remaining))?;
        }
        // Deletions come first, since `a/b` may be in the way of `a`.
        for (name, _) in wanted.iter().filter(|(_, value)| value.is_none()) {
            self.remove(name)?;
        }
        for (name, value) in wanted {
            if let Some(value) = value
                && !self.scratch.put(self.dir, name, Source::Bytes(&[value, &b"\n"[..]].concat()))?
            {
                self.keep_ref(name, Some(value), outcome)?;
            }
        }
        Ok(())
    }

    /// Removes a file, and the directories that the agent made for it.
    fn remove(&self, file: &[u8]) -> Result<()> {
        self.scratch.remove(self.dir, file)?;
        for (dir, _) in path::ancestors(file) {
            let is_new = self.found.find(dir)?.is_none_or(|old| !old.inode.is_dir())
                && self.left.find(dir)?.is_none_or(|new| !self.authors.others.created.contains(&new.ino));
            if !is_new || dir.is_empty() || dir == b"refs" || !self.scratch.remove(self.dir, dir)? {
                break;
            }
        }
        Ok(())
    }

    /// Unstages what the agent staged, and stages what it unstaged, for each path that nobody has staged since.
    pub fn revert_index(&self, outcome: &mut GitOutcome) -> Result<()> {
        if !self.is_touched_by_agent(INDEX)? || !self.is_named(INDEX) {
            return Ok(());
        }
        let Some([found, left, mut now]) = self.indexes()? else { return self.revert_whole_index(outcome) };
        let paths: BTreeSet<_> = found.paths.keys().chain(left.paths.keys()).collect();
        let changed = paths.into_iter().filter(|path| found.paths.get(*path) != left.paths.get(*path));
        let changed: Vec<_> = changed.filter(|path| now.paths.get(*path) == left.paths.get(*path)).collect();
        if changed.is_empty() {
            return Ok(());
        }
        if !self.authors.is_by_agent_alone(self.inodes(INDEX)?) {
            outcome.keeps_index = true;
            return Ok(());
        }
        for path in &changed {
            now.paths.remove(*path);
        }
        for path in changed {
            if let Some(entries) = found.paths.get(path).filter(|_| !now.is_in_the_way_of(path)) {
                now.paths.insert(path.clone(), entries.clone());
            }
        }
        self.scratch.put(self.dir, INDEX, Source::Bytes(&now.encode())).map(drop)
    }

    /// Returns the index as the agent found and left it, and as it is now. A missing one is empty. Returns `None` if one
    /// cannot be parsed.
    fn indexes(&self) -> Result<Option<[Index; 3]>> {
        let mut parsed = [None, None, None];
        for (side, slot) in [self.found, self.left, self.now()].into_iter().zip(&mut parsed) {
            let Some(file) = side.find(INDEX)? else { continue };
            let Some(index) = side.index()? else { return Ok(None) };
            slot.insert(index).distrust_since(file.inode.mtime.sec);
        }
        let Some(empty) = parsed.iter().flatten().next().map(Index::emptied) else { return Ok(None) };
        Ok(Some(parsed.map(|index| index.unwrap_or_else(|| empty.clone()))))
    }

    fn revert_whole_index(&self, outcome: &mut GitOutcome) -> Result<()> {
        let now = self.now().read(INDEX, MAX_PACKED_BYTES)?;
        if now == self.found.read(INDEX, MAX_PACKED_BYTES)? {
            return Ok(());
        }
        if !self.authors.is_by_agent_alone(self.inodes(INDEX)?) || now != self.left.read(INDEX, MAX_PACKED_BYTES)? {
            outcome.keeps_index = true;
            return Ok(());
        }
        match self.found.find(INDEX)?.filter(|old| old.inode.kind == FileKind::Regular) {
            Some(old) => self.scratch.put(self.dir, INDEX, Source::File(self.found.view, old)).map(drop),
            None => self.remove(INDEX),
        }
    }
}

/// Returns whether a file in `objects` is temporary, or a cache that git rebuilds and that describes one set of packs.
pub fn is_derived(path: &[u8]) -> bool {
    let name = path::names(path).last().unwrap_or_default();
    path.starts_with(b"objects/info/") && name != b"alternates"
        || [&b"tmp_"[..], b".tmp-", b"multi-pack-index"].iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(b".bitmap")
        || name.ends_with(b".lock")
}
