//! Copies the commits of a branch to the repository of its directory, for `git merge`.

use std::path::PathBuf;
use std::sync::Arc;

use nexus_history::plain::{HEAD, Refs, below, join, packed, target};
use nexus_kernel::{Error, Result};

use super::apply::{Manner, apply};
use super::file::File;
use super::plan::Plan;
use super::steps::{Step, Steps, of_branch};
use super::three_way::Policy;
use crate::record::Recorder;
use crate::tree::Tree;

const HEADS: &[u8] = b".git/refs/heads";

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

/// Adds the objects that only the branch has, and sets the copies of `refs`. Returns the number of object files.
pub fn copy_commits(
    tree: &Tree,
    refs: &[MovedRef],
    new_recorder: &dyn Fn() -> Result<(Arc<Recorder>, PathBuf)>,
) -> Result<u64> {
    let branch = tree.branch.as_ref().ok_or(Error::Invalid)?;
    let host = Tree { host: tree.host.clone(), branch: None };
    let like = File::now(&host, b".git/HEAD")?.ok_or(Error::NotFound)?.version;
    let mut steps: Steps = of_branch(branch, &branch.state().journal.record, true)?.steps;
    let is_object = |path: &[u8]| {
        below(path, b".git").is_some_and(|name| {
            name.starts_with(b"objects/")
                && !name.starts_with(b"objects/info")
                && !nexus_history::plain::is_derived(name)
        })
    };
    let is_added = |step: &Step| {
        step.base.is_none() && step.target.as_ref().is_some_and(|file| file.is_dir() || file.size().is_some())
    };
    steps.retain(|path, steps| is_object(path) && steps.iter().all(is_added) && matches!(host.status(path), Ok(None)));
    let objects =
        steps.values().flatten().filter(|step| step.target.as_ref().is_some_and(|file| !file.is_dir())).count();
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
    Ok(objects as u64)
}
