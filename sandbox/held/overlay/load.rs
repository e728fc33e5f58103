//! Puts a listed change into an overlay: one of an earlier run, or the run's own after a checkpoint or undo.

use nexus_history::rules::Files;
use nexus_history::rules::path::{ancestors, join};
use nexus_hostfs::parts::split;
use nexus_kernel::{Clock, Error, Result, SystemClock};

use super::claims::{Claim, setting_edits};
use super::{Cover, Overlay};
use crate::blobs::MAX_PARSED_BYTES;
use crate::change::{Change, Content, Edit, Original, State, Version, bytes};
use crate::config::{Config, is_config_path};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loaded {
    Shown,
    /// The real file has it already.
    InPlace,
    /// The real file has changed since, and wins.
    Displaced,
}

impl Overlay {
    /// Changes must come in the order of their paths. The caller has the lock.
    pub(crate) fn load(&self, change: &Change) -> Result<Loaded> {
        let path = change.path();
        let dir = self.project.real.find(split(path).0)?;
        // The substitute of a directory must exist before anything changes in it.
        if self.project.rules_at(split(path).0)?.is_secret() {
            for (above, _) in ancestors(path) {
                let parent = split(above).0;
                let rules = self.project.rules_at(above)?;
                if rules.is_secret()
                    && !self.project.rules_at(parent)?.is_secret()
                    && let Some(parent) = self.project.real.find(parent)?
                {
                    self.cover(parent.id(), &rules)?;
                }
            }
        }
        let loaded = if let Some(stored) = self.stored_inside(path)? {
            self.edit(&stored, self.files.version(&stored, None)?.as_ref(), change)?
        } else {
            let Some(dir) = dir.filter(|dir| dir.attr.inode.is_dir()) else {
                return Ok(if change.is_removal() { Loaded::InPlace } else { Loaded::Displaced });
            };
            let rules = self.project.rules_at(path)?;
            let cover = self.cover(dir.id(), &rules)?;
            let is_new = !matches!(cover, Cover::Claimed(_));
            let loaded = self.with_claim(&rules, cover, |claim| {
                if change.key().is_none() && claim.original == Original::Secret && change.original != Original::Secret {
                    return Ok(Loaded::Displaced);
                }
                if is_new && let Some(base) = claim.base.as_ref().filter(|base| base.blob().is_some()) {
                    self.files.create(claim.slot.as_bytes(), base, &self.blobs)?;
                }
                self.edit(claim.slot.as_bytes(), claim.base.as_ref(), change)
            })?;
            if is_new && loaded != Loaded::Shown {
                self.claims.write().remove(path)?;
            }
            loaded
        };
        if loaded == Loaded::Shown {
            self.claims.write().touch(path);
        }
        Ok(loaded)
    }

    /// Carries the run's keys over to a configuration of git that somebody else has changed since. Returns whether it has.
    pub(super) fn follow_real_settings(&self, claim: &Claim) -> Result<bool> {
        let path = bytes(&claim.path);
        let Some(base) = &claim.base else { return Ok(false) };
        if !is_config_path(path)
            || self.project.real.inode(path)?.is_none_or(|real| real.mtime == base.mtime)
            || self.claims.read().get(&[path, b".lock"].concat()).is_some()
            || !self.writers.lock().is_empty()
        {
            return Ok(false);
        }
        let own = self.files.version(claim.slot.as_bytes(), Some(&self.blobs))?;
        let Some(edits) = setting_edits(path, Some(base), own.as_ref(), &self.blobs) else { return Ok(false) };
        let text = self.project.real.content(path, MAX_PARSED_BYTES)?.unwrap_or_default();
        let Some(real) = Config::parse(&text) else { return Ok(false) };
        // A key that both have changed stays held, until `accept` reports the conflict.
        if !edits.iter().all(|edit| matches!(edit, Edit::Setting { key, base, .. } if real.values(key) == *base)) {
            return Ok(false);
        }
        self.claims.write().remove(path)?;
        for edit in edits {
            let listed = SystemClock.now();
            self.load(&Change {
                path: claim.path.clone(),
                edit,
                original: claim.original,
                state: State::Held,
                listed,
            })?;
        }
        Ok(true)
    }

    /// Where a path is stored, if it is below a directory of the overlay.
    fn stored_inside(&self, path: &[u8]) -> Result<Option<Vec<u8>>> {
        for (dir, rest) in ancestors(path) {
            let slot = self.claims.read().get(dir).map(|claim| claim.slot.clone());
            if let Some(slot) = slot
                && self.files.is_dir(slot.as_bytes())?
            {
                return Ok(Some(join(slot.as_bytes(), rest)));
            }
        }
        Ok(None)
    }

    fn edit(&self, stored: &[u8], current: Option<&Version>, change: &Change) -> Result<Loaded> {
        let Some(dir) = self.files.inode(split(stored).0)? else { return Ok(Loaded::Displaced) };
        let result = match &change.edit {
            Edit::File { new, .. } if current == new.as_ref() => return Ok(Loaded::InPlace),
            Edit::File { base, .. } if current != base.as_ref() => return Ok(Loaded::Displaced),
            Edit::File { new, .. } => new.clone(),
            Edit::Setting { key, base, new } => {
                let text = self.files.content(stored, MAX_PARSED_BYTES)?.unwrap_or_default();
                let Some(config) = Config::parse(&text) else { return Ok(Loaded::Displaced) };
                if config.values(key) == *new {
                    return Ok(Loaded::InPlace);
                }
                if config.values(key) != *base || current.is_some_and(|file| file.blob().is_none()) {
                    return Ok(Loaded::Displaced);
                }
                let edited = config.with(key, new).ok_or(Error::Invalid)?;
                let content = Content::File(self.blobs.add_bytes(edited.text().as_bytes())?);
                let like = self.files.inode(stored)?.unwrap_or(dir);
                Some(Version { mode: like.mode & 0o666, ..Version::new(content, &like) })
            }
        };
        self.claims.read().remove_content(stored)?;
        if let Some(result) = result {
            self.files.create(stored, &result, &self.blobs)?;
        }
        Ok(Loaded::Shown)
    }
}
