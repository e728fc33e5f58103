//! Copies the commits of a branch to the repository of its directory, for `git merge`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_history::plain::{GitFiles, HEAD, MissingObjects, Refs, below, join, packed, target};
use nexus_kernel::{Error, Ino, Result};

use super::apply::{Manner, apply};
use super::file::File;
use super::plan::Plan;
use super::steps::{Step, Steps, of_branch};
use super::three_way::Policy;
use crate::disk::{OrError, split};
use crate::recorder::Recorder;
use crate::tree::Tree;

const HEADS: &[u8] = b".git/refs/heads";
const PACKS: &[u8] = b".git/objects/pack";

/// A git branch, or a detached `HEAD`, that a branch has moved.
pub struct MovedRef {
    /// Its full name.
    pub name: Vec<u8>,
    /// The commit, in hexadecimal.
    pub id: Vec<u8>,
    /// The ref that gets the commit in the directory's repository.
    pub copy: Vec<u8>,
    /// What that ref has now.
    pub previous: Option<Vec<u8>>,
}

impl MovedRef {
    /// Whether the directory's repository has the commit already.
    pub fn is_copied(&self) -> bool {
        self.previous.as_ref() == Some(&self.id)
    }
}

fn value(tree: &Tree, packed_refs: &Refs, name: &[u8]) -> Option<Vec<u8>> {
    tree.read(&join(b".git", name)).map(|text| text.trim_ascii().to_vec()).or_else(|| packed_refs.get(name).cloned())
}

/// Returns the refs of the top directory's repository in which the branch `name` of a tree has other commits.
pub fn moved_refs(tree: &Tree, name: &str) -> Result<Vec<MovedRef>> {
    let branch = tree.branch.as_ref().ok_or(Error::Invalid)?;
    let host = Tree { host: tree.host.clone(), branch: None };
    let [own_packed, host_packed] =
        [tree, &host].map(|tree| packed(&tree.read(b".git/packed-refs").unwrap_or_default()));
    let recorded: Vec<_> = branch.state().journal.record.paths.keys().cloned().collect();
    let names = recorded.iter().filter_map(|path| below(path, HEADS)).map(|name| join(b"refs/heads", name));
    let head = tree.read(b".git/HEAD").unwrap_or_default();
    let detached = (target(&head).is_none() && recorded.iter().any(|path| path == b".git/HEAD")).then(|| HEAD.to_vec());
    let mut moved = Vec::new();
    for full in names.chain(detached) {
        let Some(id) =
            value(tree, &own_packed, &full).filter(|id| !id.is_empty() && id.iter().all(u8::is_ascii_hexdigit))
        else {
            continue;
        };
        if value(&host, &host_packed, &full).as_ref() == Some(&id) || full.ends_with(b".lock") {
            continue;
        }
        let short = full.strip_prefix(b"refs/heads/").unwrap_or(&full).to_vec();
        let mut copy = [b"refs/nexus/", name.as_bytes()].concat();
        if full != HEAD && target(&head) != Some(&full) {
            copy.extend(b"@".iter().chain(&short));
        }
        moved.push(MovedRef { name: full, id, previous: value(&host, &host_packed, &copy), copy });
    }
    Ok(moved)
}

/// The `.git` of a tree's top directory.
struct GitDir {
    tree: Tree,
    /// The files that have been found, by their numbers.
    paths: RefCell<Vec<Vec<u8>>>,
}

impl GitFiles for GitDir {
    fn find(&self, path: &[u8]) -> Result<Option<Ino>> {
        let path = join(b".git", path);
        let is_there = self.tree.status(&path)?.is_some_and(|status| status.is_regular());
        let mut paths = self.paths.borrow_mut();
        paths.extend(is_there.then_some(path));
        Ok(is_there.then(|| Ino(paths.len() as u64 - 1)))
    }

    fn names(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let dir = join(b".git", dir);
        let entries = self.tree.status(&dir)?.map(|_| self.tree.list(&dir)).transpose()?;
        Ok(entries.into_iter().flatten().map(|entry| entry.name.to_vec()).collect())
    }

    fn read(&self, file: Ino, offset: u64, len: usize) -> Result<Vec<u8>> {
        let paths = self.paths.borrow();
        let mut file = self.tree.locate(paths.get(file.0 as usize).ok_or(Error::NotFound)?)?.open_regular()?;
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(offset)).and_then(|_| file.take(len as u64).read_to_end(&mut bytes)).or_error()?;
        Ok(bytes)
    }
}

/// Returns the repository of a tree, and that of its directory without the branch.
pub fn repositories(tree: &Tree) -> [Box<dyn GitFiles>; 2] {
    let host = Tree { host: tree.host.clone(), branch: None };
    [tree.clone(), host].map(|tree| Box::new(GitDir { tree, paths: RefCell::default() }) as _)
}

/// Adds the objects that are `missing`, and sets the copies of `refs`.
pub fn copy_commits(
    tree: &Tree,
    refs: &[MovedRef],
    missing: &MissingObjects,
    new_recorder: &dyn Fn() -> Result<(Arc<Recorder>, PathBuf)>,
) -> Result<()> {
    let branch = tree.branch.as_ref().ok_or(Error::Invalid)?;
    let host = Tree { host: tree.host.clone(), branch: None };
    let like = File::now(&host, b".git/HEAD")?.ok_or(Error::NotFound)?.version;
    let mut steps: Steps = of_branch(branch, &branch.state().journal.record, true)?.steps;
    let loose: BTreeSet<_> = missing.loose_paths.iter().map(|path| join(b".git", path)).collect();
    let needs_packs = loose.iter().any(|path| !steps.contains_key(path));
    let dirs: BTreeSet<_> =
        loose.iter().filter(|path| steps.contains_key(*path)).map(|path| split(path).0.to_vec()).collect();
    let is_object = |path: &[u8]| {
        let is_pack =
            path == PACKS || below(path, PACKS).is_some_and(|name| name.ends_with(b".pack") || name.ends_with(b".idx"));
        loose.contains(path) || dirs.contains(path) || needs_packs && is_pack
    };
    let is_added = |step: &Step| {
        step.base.is_none() && step.target.as_ref().is_some_and(|file| file.is_dir() || file.size().is_some())
    };
    steps.retain(|path, steps| is_object(path) && steps.iter().all(is_added) && matches!(host.status(path), Ok(None)));
    let mut plan = Plan::new(&host, &steps, Policy::default())?;
    for moved in refs.iter().filter(|moved| !moved.is_copied()) {
        let path = join(b".git", &moved.copy);
        plan.add_directories(&path)?.then_some(()).ok_or(Error::NotDirectory)?;
        let result = Some(File::of_bytes([&moved.id, &b"\n"[..]].concat(), &like));
        plan.outcomes.insert(
            path.clone(),
            super::three_way::Outcome { now: File::now(&host, &path)?, result, ..Default::default() },
        );
    }
    if plan.changes().next().is_some() {
        let (own, home) = new_recorder()?;
        let failures =
            apply(&plan, &own, &home, &Default::default(), &mut |_, _| Manner { in_place: false, keeps_time: false })?;
        failures.into_iter().next().map_or(Ok(()), |failure| Err(failure.error))?;
    }
    Ok(())
}
