//! Takes back what an agent did to a git repository in one interval, by meaning and not file by file.
//!
//! `git gc` moves every ref into one file, and `git status` rewrites the index, although neither changes anything. So
//! refs, reflog entries and index entries are compared one by one. Each is set back if it still is as the agent left
//! it. Objects are only ever added, because anybody's commit may depend on any of them.

use std::collections::{BTreeMap, BTreeSet};

use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Result};

use super::checkouts::Checkouts;
use super::index::{INDEX, Index, IndexEntry, MAX_INDEX_BYTES};
use super::layout::Part;
use super::objects::Presence;
use super::reflog;
use super::refs::{self, HEAD, HEAD_LOG, PACKED_REFS, Refs, STASH};
use super::reftable::{self, LooseRefs, edit_as_loose};
use crate::rules::{Draft, Files, Subtree, path};

const LOGS: &[u8] = b"logs";
const BRANCHES: &[u8] = b"refs/heads/";
/// The next fetch makes these refs again, so they count as generated.
const REMOTE_BRANCHES: &[u8] = b"refs/remotes/";
/// Where the commits are saved that the agent moved a ref away from, if that ref cannot be set back.
const SAVED_REFS: &[u8] = b"refs/nexus-undo";
/// How many digits of a commit's id such a ref's name has.
const SHORT_ID_DIGITS: usize = 12;

/// The new value of each ref that is set back. `None` deletes it.
type Wanted = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Who has changed a file within an interval.
#[derive(Clone, Copy, Default)]
pub struct ChangedBy {
    pub agent: bool,
    pub others: bool,
}

impl ChangedBy {
    fn is_agent_alone(self) -> bool {
        self.agent && !self.others
    }

    fn is_both(self) -> bool {
        self.agent && self.others
    }
}

/// Who has changed the file that a path had at the start of an interval, and the one that it had at the end.
#[derive(Clone, Copy, Default)]
pub struct Authorship {
    pub found: ChangedBy,
    pub left: ChangedBy,
}

impl Authorship {
    fn either(self) -> ChangedBy {
        ChangedBy { agent: self.found.agent || self.left.agent, others: self.found.others || self.left.others }
    }
}

fn reflog_of(git_dir: &dyn Files, name: &[u8]) -> Result<Vec<u8>> {
    refs::read_lines(git_dir, &path::join(LOGS, name))
}

fn text(name: &[u8]) -> String {
    printable(&path::reported(name)).to_string()
}

/// What has become of the refs and the index of one repository, over all intervals.
#[derive(Default)]
pub struct GitOutcome {
    /// The refs that the agent moved and that stay. Each has the commits that the agent moved it away from, and that may
    /// not be reachable from it any more.
    pub kept_refs: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    /// Those of them that the agent did more with than to follow the commits of others.
    written_refs: BTreeSet<Vec<u8>>,
    /// The agent's commits that a branch has been set back from.
    undone_commits: BTreeSet<String>,
    /// The commits that a remote is known to have had, each with its remote-tracking branch.
    remote_commits: BTreeMap<String, Vec<u8>>,
    /// The refs that stay because the commit that they had is gone.
    pub pruned_refs: BTreeSet<Vec<u8>>,
    pub keeps_index: bool,
}

impl GitOutcome {
    /// Returns the paths in the git directory at which a change of the agent's stays.
    pub fn kept(&self) -> impl Iterator<Item = &[u8]> {
        let written = self.kept_refs.keys().filter(|name| self.written_refs.contains(*name));
        written.chain(&self.pruned_refs).map(Vec::as_slice).chain(self.keeps_index.then_some(INDEX))
    }

    /// Saves the commits that no ref may lead to any more, and returns what the user has to know.
    pub fn finish(&self, git_dir: &dyn Draft) -> Result<Vec<String>> {
        // Without a commit to save, refs that cannot be read are no obstacle.
        if self.kept_refs.values().all(BTreeSet::is_empty) {
            return self.finish_loose(git_dir);
        }
        edit_as_loose(git_dir, None, |loose| self.finish_loose(loose))
    }

    fn finish_loose(&self, git_dir: &dyn Draft) -> Result<Vec<String>> {
        let mut notes = Vec::new();
        for (name, abandoned) in &self.kept_refs {
            let mut note = format!(
                "{} is not back where it was before the run, because others have built on what the agent did to it",
                text(name)
            );
            for id in abandoned {
                let short = id.get(..SHORT_ID_DIGITS).unwrap_or(id);
                let saved = [SAVED_REFS, b"/", name.strip_prefix(b"refs/").unwrap_or(name), b"-", short].concat();
                if git_dir.put(&saved, &[id, &b"\n"[..]].concat())? {
                    note += &format!("; {} has the commit that the agent moved it away from", text(&saved));
                }
            }
            notes.push(note);
        }
        for name in &self.pruned_refs {
            notes.push(format!("{} cannot be set back, because git has pruned the commit that it had", text(name)));
        }
        let pushed = self.undone_commits.iter().find_map(|id| self.remote_commits.get_key_value(id));
        if let Some((id, remote)) = pushed {
            notes.push(format!(
                "commit {} has been pushed, so {} still has it, and the next pull brings it back: undo that with `git revert`",
                id.get(..SHORT_ID_DIGITS).unwrap_or(id),
                text(remote.strip_prefix(REMOTE_BRANCHES).unwrap_or(remote))
            ));
        }
        Ok(notes)
    }
}

/// One repository at the start of an interval, at its end, and in the result so far.
#[derive(Clone, Copy)]
pub struct GitRevert<'a> {
    pub found: &'a dyn Files,
    pub left: &'a dyn Files,
    pub now: &'a dyn Draft,
    /// The objects of the result, which has those that the agent removed again.
    pub objects: &'a Presence<'a>,
    pub authors: &'a dyn Fn(&[u8]) -> Result<Authorship>,
    /// Set back what the agent changed even if others have changed it since.
    pub force: bool,
    /// The repository's path, and those of the refs and indexes to set back. Without any, all are.
    pub path: &'a [u8],
    pub named: &'a [Vec<u8>],
    /// What the run has checked out here, or in a further working tree of this repository.
    pub checkouts: &'a [Checkouts],
}

impl GitRevert<'_> {
    fn is_named(&self, name: &[u8]) -> bool {
        let path = path::join(self.path, name);
        self.named.is_empty() || self.named.iter().any(|named| path::is_within(&path, named))
    }

    fn changed_by(&self, path: &[u8]) -> Result<ChangedBy> {
        (self.authors)(path).map(Authorship::either)
    }

    /// Sets back the refs that the agent moved and that nobody has moved since, with their reflogs.
    pub fn revert_refs(&self, outcome: &mut GitOutcome) -> Result<()> {
        if !reftable::has_placeholders(self.found)? {
            // The owner may have converted the repository since.
            return edit_as_loose(self.now, None, |now| GitRevert { now, ..*self }.revert_loose_refs(outcome));
        }
        // Git needs the placeholders, such as the file `HEAD`, to recognise the repository.
        self.revert_loose_refs(outcome)?;
        let list = self.changed_by(reftable::LIST)?;
        if !list.agent {
            return Ok(());
        }
        let found = LooseRefs::read(self.found)?;
        let left = match LooseRefs::read(self.left) {
            // Tables that the agent has deleted or damaged have been brought back as files, or else reported.
            Err(Error::NotSupported) => return Ok(()),
            left => left?,
        };
        // Every change of a ref replaces the list, so whoever has done that may have changed any ref that differs.
        let authors = |file: &[u8]| {
            if !reftable::is_shown_as_file(file) {
                return (self.authors)(file);
            }
            let is_same = found.exists(file)? == left.exists(file)?
                && refs::read_lines(&found, file)? == refs::read_lines(&left, file)?;
            let by = if is_same { ChangedBy::default() } else { list };
            Ok(Authorship { found: by, left: by })
        };
        edit_as_loose(self.now, Some(&found), |now| {
            let loose = GitRevert { found: &found, left: &left, now, authors: &authors, ..*self };
            // This compares `HEAD`, which is about to be set back.
            loose.revert_root_refs(found.root_names().into_iter().chain(left.root_names()))?;
            loose.revert_loose_refs(outcome)
        })
    }

    /// Sets back refs such as `CHERRY_PICK_HEAD`. In the loose format they are files, which are reverted like others.
    fn revert_root_refs(&self, names: impl Iterator<Item = Vec<u8>>) -> Result<()> {
        let [left_refs, refs_now] = [refs::read_loose(self.left)?, refs::read_loose(self.now)?];
        let has_head_moved = !self.force && refs::resolve(&left_refs, HEAD) != refs::resolve(&refs_now, HEAD);
        for name in names.filter(|name| name != HEAD && self.is_named(name)) {
            let is_as_left = refs::read_lines(self.now, &name)? == refs::read_lines(self.left, &name)?;
            // `git cherry-pick --abort` would drop what others have committed since.
            if !is_as_left || has_head_moved && Part::of(&name) == Part::Operation {
                continue;
            }
            let found = refs::read_lines(self.found, &name)?;
            if found.is_empty() {
                self.now.remove(&name)?;
            } else {
                self.now.put(&name, &found)?;
            }
        }
        Ok(())
    }

    fn revert_loose_refs(&self, outcome: &mut GitOutcome) -> Result<()> {
        let left = refs::read_loose(self.left)?;
        let found = self.found_refs(&left)?;
        let now = refs::read_loose(self.now)?;
        let mut wanted = BTreeMap::new();
        for name in found.keys().chain(left.keys()).filter(|name| found.get(*name) != left.get(*name)) {
            if !self.is_named(name) {
                continue;
            }
            let loose = self.changed_by(name)?;
            if !(loose.agent || !loose.others && self.changed_by(PACKED_REFS)?.agent) {
                continue;
            }
            if now.get(name) == found.get(name) {
                outcome.kept_refs.remove(name);
            } else if name.starts_with(REMOTE_BRANCHES) && !self.force {
                let is_untouched = !loose.others && now.get(name) == left.get(name);
                if is_untouched && !found.get(name).is_some_and(|id| self.objects.lacks(id)) {
                    wanted.insert(name.clone(), found.get(name).cloned());
                }
            } else if found.get(name).is_some_and(|id| self.objects.lacks(id)) {
                outcome.pruned_refs.insert(name.clone());
            } else if !loose.others && now.get(name) == left.get(name) || self.force && name != STASH {
                wanted.insert(name.clone(), found.get(name).cloned());
            } else if name != STASH {
                self.keep_ref(name, found.get(name), outcome)?;
            }
        }
        // Others have gone on working in the branch that the agent checked out.
        if let Some(branch) = now.get(HEAD).and_then(|head| refs::target(head))
            && !self.force
            && wanted.get(HEAD).is_some_and(Option::is_some)
            && (now.get(branch) != left.get(branch) || outcome.kept_refs.contains_key(branch)
                // The branches of a further working tree are elsewhere, but the log of its HEAD shows their commits.
                || !now.contains_key(branch) && reflog_of(self.now, HEAD)? != reflog_of(self.left, HEAD)?)
        {
            wanted.remove(HEAD);
            self.keep_ref(HEAD, found.get(HEAD), outcome)?;
        }
        // Others have checked out a branch that moved while another was checked out. Its files would not go back with it.
        if let Some(branch) = now.get(HEAD).and_then(|head| refs::target(head))
            && !self.force
            && found.get(HEAD).and_then(|head| refs::target(head)).is_some_and(|then| then != branch)
            && wanted.get(branch).is_some_and(Option::is_some)
            // The interval can include their checkout. Work in the branch after that would have changed the index.
            && (found.get(HEAD) == left.get(HEAD) || !self.changed_by(HEAD)?.agent && !self.changed_by(INDEX)?.agent)
        {
            wanted.remove(branch);
            self.keep_ref(branch, found.get(branch), outcome)?;
        }
        // Others have deleted the branch that the agent switched away from.
        if let Some(Some(old_head)) = wanted.get(HEAD)
            && let Some(branch) = refs::target(old_head)
            && found.contains_key(branch)
            && wanted.get(branch).map_or(now.get(branch), Option::as_ref).is_none()
        {
            wanted.remove(HEAD);
            self.keep_ref(HEAD, None, outcome)?;
        }
        let head = wanted.get(HEAD).map_or(now.get(HEAD), Option::as_ref).filter(|head| found.get(HEAD) != Some(head));
        for branch in self.checked_out_branches(head)? {
            if wanted.get(&branch) == Some(&None) {
                wanted.remove(&branch);
                self.keep_ref(&branch, None, outcome)?;
            }
        }
        self.keep_pinned_checkouts(&now, &mut wanted, outcome)?;
        // The reflogs are about to lose the entries that this needs.
        self.note_pushed_commits(&now, &wanted, outcome)?;
        self.revert_reflogs(&mut wanted, outcome)?;
        self.write_refs(&wanted, outcome)
    }

    /// The checkouts of this git directory's own working tree, if they have to stay.
    fn pinned_checkouts(&self) -> Option<&Checkouts> {
        self.checkouts.iter().find(|checkouts| checkouts.are_pinned && checkouts.place.git_dir == self.path)
    }

    /// If the last checkout that has to stay is in this interval, leaves `HEAD` on its branch, and sets that back only to the
    /// checkout's commit. Earlier intervals then find that it has moved on.
    fn keep_pinned_checkouts(&self, now: &Refs, wanted: &mut Wanted, outcome: &mut GitOutcome) -> Result<()> {
        let Some(last) = self.pinned_checkouts().and_then(|checkouts| checkouts.moves.last_checkout()) else {
            return Ok(());
        };
        let [found, left] = [reflog_of(self.found, HEAD)?, reflog_of(self.left, HEAD)?];
        if !reflog::added(&found, &left).any(|line| line.key() == last.key) {
            return Ok(());
        }
        let branch = now.get(HEAD).and_then(|head| refs::target(head)).unwrap_or(HEAD);
        let commit = last.new.as_bytes();
        for name in [branch, HEAD] {
            if wanted.remove(name).is_none() {
                continue;
            }
            outcome.kept_refs.entry(name.to_vec()).or_default();
            if !self.is_checked_out(commit) {
                outcome.written_refs.insert(name.to_vec());
            }
            if name == branch && now.get(name).is_some_and(|id| id != commit) {
                wanted.insert(name.to_vec(), Some(commit.to_vec()));
            }
            if branch == HEAD {
                break;
            }
        }
        Ok(())
    }

    fn is_checked_out(&self, commit: &[u8]) -> bool {
        self.checkouts.iter().any(|checkouts| checkouts.moves.is_checked_out(commit))
    }

    /// Notes which commits the branches in `wanted` lose, and which ones a remote has. A push may be in a later interval than
    /// its commit, so the two are compared at the end.
    fn note_pushed_commits(&self, now: &Refs, wanted: &Wanted, outcome: &mut GitOutcome) -> Result<()> {
        let mut short_names = Vec::new();
        for name in wanted.keys() {
            let Some(short_name) = name.strip_prefix(BRANCHES) else { continue };
            let [found, left] = [reflog_of(self.found, name)?, reflog_of(self.left, name)?];
            outcome
                .undone_commits
                .extend(reflog::added(&found, &left).filter(|line| line.is_new_commit()).map(reflog::Line::new_id));
            short_names.push([b"/", short_name].concat());
        }
        for (name, id) in now.iter().filter(|(name, _)| name.starts_with(REMOTE_BRANCHES)) {
            outcome.remote_commits.insert(id.escape_ascii().to_string(), name.clone());
            // A later fetch may have moved it on.
            if wanted.contains_key(name) || short_names.iter().any(|short_name| name.ends_with(short_name)) {
                let log = reflog_of(self.now, name)?;
                outcome.remote_commits.extend(reflog::lines(&log).map(|line| (line.new_id(), name.clone())));
            }
        }
        Ok(())
    }

    /// Returns the refs as the agent found them. Writing a loose ref over a packed one is no change of hands, so others may
    /// have packed a newer value earlier in the same interval.
    fn found_refs(&self, left: &Refs) -> Result<Refs> {
        let mut found = refs::read_loose(self.found)?;
        let packer = (self.authors)(PACKED_REFS)?.left;
        if packer.others && !packer.agent {
            for (name, value) in refs::read_packed(self.left)? {
                if left.get(&name) != Some(&value) && !self.found.exists(&name)? {
                    found.insert(name, value);
                }
            }
        }
        Ok(found)
    }

    /// Returns the branch that `head` names, and those of the repository's further working trees.
    fn checked_out_branches(&self, head: Option<&Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let mut heads = Vec::from_iter(head.cloned());
        for worktree in self.now.paths_in(b"worktrees")? {
            heads.extend(refs::read_head(&Subtree { files: self.now, dir: &worktree })?);
        }
        Ok(heads.iter().filter_map(|head| refs::target(head)).map(<[u8]>::to_vec).collect())
    }

    fn keep_ref(&self, name: &[u8], found: Option<&Vec<u8>>, outcome: &mut GitOutcome) -> Result<()> {
        let [old_log, new_log] = [reflog_of(self.found, name)?, reflog_of(self.left, name)?];
        // `git checkout -B` is a checkout that may drop commits.
        let is_replaced = reflog::added(&old_log, &new_log).any(|line| line.message().starts_with(b"branch: Reset"));
        if !is_replaced && refs::resolve(&refs::read_loose(self.left)?, name).is_some_and(|id| self.is_checked_out(id))
        {
            outcome.kept_refs.entry(name.to_vec()).or_default();
            return Ok(());
        }
        outcome.written_refs.insert(name.to_vec());
        let is_reachable = reflog::has_only_commits(&old_log, &new_log);
        let abandoned = found.filter(|id| !is_reachable && !id.is_empty() && id.iter().all(u8::is_ascii_hexdigit));
        outcome.kept_refs.entry(name.to_vec()).or_default().extend(abandoned.cloned());
        Ok(())
    }

    /// Puts back the entries that the agent dropped, and takes out its own unless they explain a ref that stays. The
    /// stash follows its log.
    fn revert_reflogs(&self, wanted: &mut Wanted, outcome: &GitOutcome) -> Result<()> {
        let mut pending = BTreeSet::from([LOGS.to_vec()]);
        while let Some(file) = pending.pop_first() {
            pending.extend(self.found.paths_in(&file)?.into_iter().chain(self.left.paths_in(&file)?));
            let Some(name) = file.strip_prefix(b"logs/").filter(|name| !name.ends_with(b".lock")) else { continue };
            // One may have deleted the log and the other started a new one, which is no change of hands.
            let authors = (self.authors)(&file)?;
            let was_found = authors.found.is_agent_alone();
            let was_left = authors.left.is_agent_alone();
            let is_mixed = authors.found.is_both() || authors.left.is_both();
            if is_mixed || !(was_found || was_left) || !self.is_named(name) {
                continue;
            }
            let found = if was_found { reflog_of(self.found, name)? } else { Vec::new() };
            let left = if was_left { reflog_of(self.left, name)? } else { Vec::new() };
            let now = reflog_of(self.now, name)?;
            // A later undo needs the entries of the checkouts that stay, to tell their files from the agent's.
            let keeps_entries =
                outcome.kept_refs.contains_key(name) || file == HEAD_LOG && self.pinned_checkouts().is_some();
            let log = if now == left && !keeps_entries {
                found
            } else if name == STASH {
                reflog::without_added(&reflog::with_dropped(&now, &found, &left), &found, &left)
            } else {
                reflog::with_dropped(&now, &found, &left)
            };
            let log = reflog::without_pruned(&log, &now, |id| self.objects.lacks(id));
            if log == now {
                continue;
            }
            if name == STASH {
                wanted.insert(STASH.to_vec(), reflog::newest_id(&log).map(<[u8]>::to_vec));
            }
            if log.is_empty() {
                self.remove(&file)?;
            } else {
                self.now.put(&file, &log)?;
            }
        }
        Ok(())
    }

    fn write_refs(&self, wanted: &Wanted, outcome: &mut GitOutcome) -> Result<()> {
        let packed = refs::read_lines(self.now, PACKED_REFS)?;
        let remaining = refs::remove_packed(&packed, |name| wanted.contains_key(name));
        if remaining != packed {
            self.now.put(PACKED_REFS, &remaining)?;
        }
        // Deletions come first, since `a/b` may be in the way of `a`.
        for (name, _) in wanted.iter().filter(|(_, value)| value.is_none()) {
            self.remove(name)?;
        }
        for (name, value) in wanted {
            if let Some(value) = value
                && !self.now.put(name, &[value, &b"\n"[..]].concat())?
            {
                self.keep_ref(name, Some(value), outcome)?;
            }
        }
        Ok(())
    }

    /// Removes a file, and the directories that the agent made for it.
    fn remove(&self, file: &[u8]) -> Result<()> {
        self.now.remove(file)?;
        for (dir, _) in path::ancestors(file) {
            let is_new = !self.found.is_dir(dir)? && !(self.authors)(dir)?.left.others;
            if !is_new || dir.is_empty() || dir == b"refs" || !self.now.remove(dir)? {
                break;
            }
        }
        Ok(())
    }

    /// Unstages what the agent staged, and stages what it unstaged, for each path that nobody has staged since.
    pub fn revert_index(&self, outcome: &mut GitOutcome) -> Result<()> {
        if !self.changed_by(INDEX)?.agent || !self.is_named(INDEX) {
            return Ok(());
        }
        let Some([found, left, mut now]) = self.indexes()? else { return self.revert_whole_index(outcome) };
        let paths: BTreeSet<_> = found.paths.keys().chain(left.paths.keys()).cold_collect();
        let changed = paths.into_iter().filter(|path| found.paths.get(*path) != left.paths.get(*path));
        // The flag of a held file ends with its hold, and that stages nothing.
        let staged = |index: &Index, path: &[u8]| {
            let mut entries = index.paths.get(path).cloned().unwrap_or_default();
            for entry in &mut entries {
                entry.set_skip_worktree(false);
            }
            entries
        };
        let changed = changed.filter(|path| self.force || staged(&now, path) == staged(&left, path));
        let is_pruned = |path: &&Vec<u8>| {
            let mut ids = found.paths.get(*path).into_iter().flatten().filter_map(IndexEntry::needed_object);
            ids.any(|id| self.objects.lacks(id.as_bytes()))
        };
        let (pruned, changed): (Vec<_>, Vec<_>) = changed.partition(is_pruned);
        outcome.keeps_index |= !pruned.is_empty();
        if changed.is_empty() {
            return Ok(());
        }
        if !self.force && self.changed_by(INDEX)?.others {
            outcome.keeps_index = true;
            return Ok(());
        }
        for path in &changed {
            now.paths.remove(*path);
        }
        for path in changed {
            if let Some(entries) = found.paths.get(path)
                && !now.is_in_the_way_of(path)
            {
                now.paths.insert(path.clone(), entries.clone());
            }
        }
        self.now.put(INDEX, &now.encode()).map(drop)
    }

    /// Returns the index as the agent found and left it, and as it is now. A missing one is empty. Returns `None` if one
    /// cannot be parsed.
    fn indexes(&self) -> Result<Option<[Index; 3]>> {
        let mut parsed = [None, None, None];
        for (side, slot) in [self.found, self.left, self.now].into_iter().zip(&mut parsed) {
            let Some(file) = side.stat(INDEX)? else { continue };
            let Some(index) = Index::read(side)? else { return Ok(None) };
            slot.insert(index).distrust_since(file.mtime.sec);
        }
        let Some(empty) = parsed.iter().flatten().next().map(Index::emptied) else { return Ok(None) };
        Ok(Some(parsed.map(|index| index.unwrap_or_else(|| empty.clone()))))
    }

    fn revert_whole_index(&self, outcome: &mut GitOutcome) -> Result<()> {
        let now = self.now.content(INDEX, MAX_INDEX_BYTES)?;
        let found = self.found.content(INDEX, MAX_INDEX_BYTES)?;
        if now == found {
            return Ok(());
        }
        if !self.force && (self.changed_by(INDEX)?.others || now != self.left.content(INDEX, MAX_INDEX_BYTES)?) {
            outcome.keeps_index = true;
            return Ok(());
        }
        match found {
            Some(old) => self.now.put(INDEX, &old).map(drop),
            None => self.remove(INDEX),
        }
    }
}
