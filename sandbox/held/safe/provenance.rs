//! [`Trust`]: tells the versions on the owner's branches from those that runs have committed or fetched.
//!
//! A branch alone proves nothing: one run could commit a file, and the next one check it out. So whenever refs have moved
//! during a run, the versions that this has brought to held paths are *distrusted*, until the owner puts them in place.

use std::collections::{BTreeSet, HashSet};

use nexus_history::rules::Subtree;
use nexus_history::rules::git::commits::{Commits, Difference, TreeEntry, Unreadable};
use nexus_history::rules::git::objects::{Object, ObjectKind};
use nexus_history::rules::path::join;
use nexus_services::holding::Effect;
use serde::{Deserialize, Serialize};

use crate::blobs::Blobs;
use crate::change::{Change, Content, Version, bytes};
use crate::overlay::Project;
use crate::repository::{Repository, Tips};

/// The most changed entries of trees that one comparison visits.
const MAX_COMPARED: usize = 200_000;
const MAX_PATH_BYTES: usize = 4096;
pub(crate) const HEAD: &str = "HEAD";
const LOCAL: &str = "refs/heads/";

/// What the runs of a project have written. It outlasts them.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Provenance {
    /// Each is a [`label`].
    distrusted: BTreeSet<String>,
    /// The tips whose trees could not be compared.
    unexamined: BTreeSet<String>,
    /// The digests of the files with secrets that runs have made themselves.
    pub written: BTreeSet<String>,
}

pub(crate) struct Trust<'a> {
    pub provenance: &'a mut Provenance,
    /// From before the run.
    pub before: &'a Tips,
    /// The commit of `HEAD` when changes were last applied.
    pub checked_out: Option<&'a String>,
    pub now: &'a Tips,
}

fn label(path: &[u8], entry: Option<TreeEntry>) -> String {
    match entry {
        Some(TreeEntry { mode, id }) => format!("{mode:o} {id} {}", path.escape_ascii()),
        None => format!("absent {}", path.escape_ascii()),
    }
}

/// What a commit of a version would have.
pub(crate) fn entry_for(
    version: Option<&Version>,
    objects: &Commits<'_>,
    blobs: &Blobs,
) -> Result<Option<TreeEntry>, Unreadable> {
    let Some(version) = version else { return Ok(None) };
    let (mode, data) = match &version.content {
        // No checkout makes a file that its owner cannot read, or that everybody can write.
        Content::File(blob) if version.mode & 0o402 == 0o400 => {
            (if version.mode & 0o100 == 0 { 0o100_644 } else { 0o100_755 }, blobs.read(blob).map_err(|_| Unreadable)?)
        }
        Content::Symlink(target) => (0o120_000, bytes(target).to_vec()),
        _ => return Err(Unreadable),
    };
    Ok(Some(TreeEntry { mode, id: Object { kind: ObjectKind::Blob, data }.id(objects.hash()) }))
}

impl Trust<'_> {
    fn is_trusted(&self, objects: &Commits<'_>, path: &[u8], entry: Option<TreeEntry>) -> bool {
        let mut local = self
            .before
            .iter()
            .filter(|(name, commit)| name.starts_with(LOCAL) && !self.provenance.unexamined.contains(*commit));
        !self.provenance.distrusted.contains(&label(path, entry))
            && local.any(|(_, commit)| objects.at(commit, path).ok() == Some(entry))
    }

    /// Whether the result of a change is what one of the owner's branches has at `path`.
    pub(super) fn is_at_tip(&self, objects: &Commits<'_>, blobs: &Blobs, path: &[u8], change: &Change) -> bool {
        // A link may lead to a file that the run has written.
        !change.result().is_some_and(Version::is_symlink)
            && entry_for(change.result(), objects, blobs).is_ok_and(|entry| self.is_trusted(objects, path, entry))
    }

    /// Whether a change replaces a committed version with that of one of the owner's branches. If so, the version that the
    /// owner has had in place is trusted from now on.
    pub(super) fn take_checkout(&mut self, objects: &Commits<'_>, blobs: &Blobs, path: &[u8], change: &Change) -> bool {
        let Ok(base) = entry_for(change.base(), objects, blobs) else { return false };
        let has =
            |commit: Option<&String>, entry| commit.is_some_and(|commit| objects.at(commit, path).ok() == Some(entry));
        // Some old branch lacks almost any file, so only the current one can justify a removal.
        let is_checkout = has(self.checked_out, base)
            && (!change.is_removal() || has(self.now.get(HEAD), None))
            && self.is_at_tip(objects, blobs, path, change);
        if is_checkout {
            self.provenance.distrusted.remove(&label(path, base));
        }
        is_checkout
    }

    /// Distrusts what the refs that have moved bring to held paths. Returns those paths of all but the remote branches.
    pub(crate) fn examine_commits(&mut self, project: &Project, repository: &Repository) -> BTreeSet<Vec<u8>> {
        let known: HashSet<_> =
            self.before.iter().filter(|(name, _)| name.starts_with(LOCAL)).map(|(_, commit)| commit).collect();
        let moved: Vec<_> = self
            .now
            .iter()
            .filter(|(name, commit)| self.before.get(*name) != Some(commit) && !known.contains(commit))
            .collect();
        let mut touched = BTreeSet::new();
        if moved.is_empty() {
            return touched;
        }
        let common_dir = Subtree { files: &project.real, dir: &repository.common_dir };
        let objects = Commits::open(&common_dir);
        let mut seen = HashSet::new();
        for (name, commit) in moved {
            let old = self
                .before
                .get(name)
                .or(self.before.get(HEAD))
                .filter(|old| !self.provenance.unexamined.contains(*old));
            let compared = objects
                .as_ref()
                .ok()
                .and_then(|objects| self.compare(project, repository, objects, [old, Some(commit)], &mut seen).ok());
            match compared {
                Some(paths) if !name.starts_with("refs/remotes/") => touched.extend(paths),
                Some(_) => {}
                None => {
                    // The next comparison must not skip what this one has left unfinished.
                    if seen.len() < MAX_COMPARED {
                        seen.clear();
                    }
                    self.provenance.unexamined.insert(commit.clone());
                }
            }
        }
        touched
    }

    fn compare(
        &mut self,
        project: &Project,
        repository: &Repository,
        objects: &Commits<'_>,
        commits: [Option<&String>; 2],
        seen: &mut HashSet<Difference>,
    ) -> Result<Vec<Vec<u8>>, Unreadable> {
        let top = project.real.find(&repository.work_tree).ok().flatten().ok_or(Unreadable)?;
        let [old, new] = commits.map(|commit| commit.map_or(Ok(None), |commit| objects.at(commit, b"")));
        let mut pending = vec![Difference { path: Vec::new(), old: old?, new: new? }];
        let mut touched = Vec::new();
        while let Some(pair) = pending.pop() {
            if seen.len() + pending.len() >= MAX_COMPARED || pair.path.len() > MAX_PATH_BYTES {
                return Err(Unreadable);
            }
            if !seen.insert(pair.clone()) {
                continue;
            }
            pending.extend(objects.differences_in(&pair)?);
            let Difference { path, old, new } = pair;
            if old.iter().chain(&new).all(TreeEntry::is_dir) {
                continue;
            }
            let rules = project.guard.below(top.id(), &path).map_err(|_| Unreadable)?;
            let is_guarded = rules.is_guarded() || rules.on_symlink() == Effect::Held;
            if is_guarded && !self.is_trusted(objects, &path, new) {
                self.provenance.distrusted.insert(label(&path, new));
                touched.push(join(&repository.work_tree, &path));
            }
        }
        Ok(touched)
    }
}
