//! Writes held changes to the real files, each only if its file or key is still as the run found it.

pub(crate) mod merge;

use std::collections::BTreeSet;
use std::fmt;

use nexus_history::rules::Files;
use nexus_history::rules::git::layout::{Part, common_dir};
use nexus_history::rules::path::{ancestors, join, lineage};
use nexus_history::rules::units::GIT;
use nexus_hostfs::parts::{OwnerAccess, split};
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{Clock, Error, SystemClock};
use nexus_services::api::Holding;
use nexus_services::secrets::credentials::without_credentials;

use super::blobs::{Blobs, MAX_PARSED_BYTES};
use super::change::{Change, Content, Edit, Original, Side, Version};
use super::config::{Config, Key, Value};
use super::origin::Origin;
use super::path_fs::PathFs;

/// Why a change stays held.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// The real file or key is no longer the base.
    Changed,
    /// The real file or key has a secret that the run has not seen.
    Secret,
    /// It removes a file that has the name of a secret.
    RemovesSecret,
    /// Its directory does not exist.
    NoDirectory,
    /// Another git is changing the configuration.
    Locked,
    /// A call has failed.
    Failed(Error),
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Obstacle {
        Obstacle::Failed(error)
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Obstacle::Changed => "it has changed since; --force replaces it",
            Obstacle::Secret => "yours has secrets that the run did not see, and is never replaced; copy what you need from `nexus-fuse diff --held`",
            Obstacle::RemovesSecret => "it has the name of a secret; --force removes it",
            Obstacle::NoDirectory => "its directory is gone, or not merged yet; --force creates that",
            Obstacle::Locked => "git has locked the file",
            Obstacle::Failed(error) => return error.fmt(f),
        })
    }
}

pub(crate) struct Applier<'a> {
    real: &'a PathFs,
    /// Replaces what others have written. That becomes the base, so that an undo brings it back.
    pub force: bool,
    pub dry_run: bool,
    /// Gives a file the owner of the one that it replaces, or else of its directory.
    inherits_owners: bool,
    unsynced: BTreeSet<Vec<u8>>,
    _access: OwnerAccess,
}

/// Sorts the removals first, from the inside out, and then the rest from the outside in.
pub(crate) fn sort_for_applying<T>(items: &mut [T], change: impl Fn(&T) -> &Change) {
    items.cold_sort_by(|one, other| {
        let [one, other] = [change(one), change(other)];
        let by_path = one.path().cmp(other.path());
        other.is_removal().cmp(&one.is_removal()).then(if one.is_removal() { by_path.reverse() } else { by_path })
    });
}

impl<'a> Applier<'a> {
    pub(crate) fn new(real: &'a PathFs, origin: &Origin) -> Applier<'a> {
        let inherits_owners = origin.client.is_some();
        Applier {
            real,
            force: false,
            dry_run: false,
            inherits_owners,
            unsynced: BTreeSet::new(),
            _access: OwnerAccess::begin(),
        }
    }

    /// Repeating it is harmless.
    pub(crate) fn apply(&mut self, change: &mut Change, blobs: &Blobs) -> Result<(), Obstacle> {
        let path = change.path().to_vec();
        match &mut change.edit {
            Edit::File { .. } if change.original == Original::Secret && self.real.exists(&path)? => {
                return Err(Obstacle::Secret);
            }
            Edit::File { base, new }
                if change.original == Original::Committed
                    && ![&None, &*base, &*new].contains(&&self.real.version(&path, None)?) =>
            {
                return Err(Obstacle::Secret);
            }
            Edit::File { base, new } => self.apply_file(&path, base, new.as_ref(), blobs)?,
            Edit::Setting { key, base, new } => self.apply_setting(&path, key, base, new)?,
        }
        if !self.dry_run {
            change.original = change.original.min(Original::Committed);
            self.unsynced.extend([split(&path).0.to_vec(), path]);
        }
        Ok(())
    }

    /// Takes edits out of the real file, whose last accepted change is `entry`, and keeps those of others. If it is forced,
    /// returns the change that brings back what it has replaced.
    pub(crate) fn take_back(
        &mut self,
        entry: &Change,
        edits: &[Change],
        blobs: &Blobs,
    ) -> Result<Option<Change>, Obstacle> {
        // What may have secrets is not copied, and so not merged.
        let now = if entry.key().is_none() && entry.original == Original::Plain {
            Side::File(self.real.version(entry.path(), Some(blobs))?)
        } else {
            entry.new_side()
        };
        let mut wanted = merge::take_back(now.clone(), edits, blobs, self.force)?;
        if let Side::File(Some(file)) = &mut wanted {
            file.mtime = SystemClock.now();
        }
        let Some(mut change) = entry.between(now, wanted) else { return Ok(None) };
        if change.is_removal() && !self.force && self.is_part_of_worktree(change.path())? {
            return Err(Obstacle::Changed);
        }
        self.apply(&mut change, blobs)?;
        Ok(self.force.then(|| change.reversed()))
    }

    /// Whether a linked worktree needs a path. One that the owner has accepted counts as used, and stays whole.
    fn is_part_of_worktree(&self, path: &[u8]) -> Result<bool, Error> {
        let is_of_worktree = |git_dir: &[u8]| common_dir(git_dir) != git_dir;
        if split(path).1 == GIT {
            return Ok(self.real.content(path, MAX_PARSED_BYTES)?.is_some_and(|pointer| is_of_worktree(&pointer)));
        }
        for (dir, rest) in ancestors(path).filter(|(dir, _)| is_of_worktree(dir)) {
            let is_needed = matches!(Part::of(rest), Part::Ref | Part::Reftable | Part::Index)
                || matches!(rest, b"gitdir" | b"commondir");
            if is_needed && self.real.exists(&join(dir, b"gitdir"))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Makes all that was applied durable.
    pub(crate) fn finish(self) -> Result<(), Error> {
        self.unsynced.iter().try_for_each(|path| self.real.sync(path))
    }

    fn apply_file(
        &self,
        path: &[u8],
        base: &mut Option<Version>,
        new: Option<&Version>,
        blobs: &Blobs,
    ) -> Result<(), Obstacle> {
        let current = self.real.version(path, None)?;
        let is_done = current.as_ref() == new;
        if !is_done && current != *base && !self.force {
            return Err(Obstacle::Changed);
        }
        if self.dry_run {
            return Ok(());
        }
        if current != *base {
            *base = self.real.version(path, Some(blobs))?;
        }
        let new = new.map(|new| self.with_owner(path, new)).transpose()?;
        match (current, &new) {
            _ if is_done => {}
            (_, None) => self.real.remove(path)?,
            (Some(old), Some(new)) if !old.is_dir() && !new.is_dir() => {
                let temporary = join(split(path).0, Holding::TEMPORARY_NAME.as_bytes());
                self.real.remove(&temporary)?;
                self.real.create(&temporary, new, blobs)?;
                self.real.install(&temporary, path)?;
            }
            (_, Some(new)) => {
                self.provide_directory(split(path).0, new, blobs)?;
                self.real.remove(path)?;
                self.real.create(path, new, blobs)?;
            }
        }
        Ok(())
    }

    fn with_owner(&self, path: &[u8], version: &Version) -> Result<Version, Error> {
        if self.inherits_owners {
            for above in lineage(path).into_iter().rev() {
                if let Some(inode) = self.real.inode(above)? {
                    return Ok(Version { uid: inode.uid, gid: inode.gid, ..version.clone() });
                }
            }
        }
        Ok(version.clone())
    }

    fn provide_directory(&self, dir: &[u8], like: &Version, blobs: &Blobs) -> Result<(), Obstacle> {
        if self.real.is_dir(dir)? {
            return Ok(());
        }
        if !self.force {
            return Err(Obstacle::NoDirectory);
        }
        for above in lineage(dir) {
            if !self.real.is_dir(above)? {
                self.real.create(
                    above,
                    &Version { content: Content::Directory, mode: 0o755, ..like.clone() },
                    blobs,
                )?;
            }
        }
        Ok(())
    }

    fn apply_setting(&self, path: &[u8], key: &Key, base: &mut Vec<Value>, new: &[Value]) -> Result<(), Obstacle> {
        let text = self.real.content(path, MAX_PARSED_BYTES)?;
        let existing = self.real.inode(path)?;
        if text.is_none() && existing.is_some() {
            return Err(Error::NotSupported.into());
        }
        let config = Config::parse(text.as_deref().unwrap_or_default()).ok_or(Error::Invalid)?;
        let current = config.values(key);
        if current != new && current != *base {
            if without_credentials("config", &key.section_with(&current)).is_some() {
                return Err(Obstacle::Secret);
            }
            if !self.force {
                return Err(Obstacle::Changed);
            }
        }
        if self.dry_run {
            return Ok(());
        }
        if current != new {
            let dir = self.real.inode(split(path).0)?.ok_or(Error::NotFound)?;
            let edited = config.with(key, new).ok_or(Error::Invalid)?;
            let replaced =
                self.real.replace_under_lock(path, &existing.unwrap_or(dir), text.as_deref(), edited.text().as_bytes());
            replaced.map_err(|error| if error == Error::Exists { Obstacle::Locked } else { error.into() })?;
        }
        *base = current;
        Ok(())
    }
}
