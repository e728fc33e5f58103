//! [`Lower`]: what a branch shows where it has no change of its own.
//!
//! That is the host's directory as it is now. In a *frozen* branch it is a copy from the start of the branch, except for the
//! *live* paths: what git ignored then, and git's objects and settings.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use nexus_history::rules::git::index::{Index, MAX_INDEX_BYTES};
use nexus_history::rules::path::{ancestors, join, lineage};
use nexus_kernel::Result;

use crate::disk::{Digest, Listed, Root, read_range, split};
use crate::record::Record;

pub(super) const FROZEN: &str = "frozen";

pub(crate) struct Lower {
    host: Arc<Root>,
    frozen: Option<Arc<Root>>,
    /// The live names in each frozen directory.
    live: HashMap<Vec<u8>, HashSet<Vec<u8>>>,
}

pub(super) fn hash_of_name(name: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name)
}

/// Sums up what a git index stages. `git status` rewrites the file, and leaves this as it is.
pub(super) fn digest_of_staged(root: &Root, index: &[u8]) -> Option<Digest> {
    let bytes = read_range(&root.locate(index).ok()?.open_regular().ok()?, 0, MAX_INDEX_BYTES).ok()?;
    Some(Digest::of_bytes(&Index::parse(&bytes)?.without_caches().encode()))
}

impl Lower {
    pub(super) fn open(host: &Arc<Root>, home: &Path, record: &Record) -> Result<Lower> {
        let mut lower = Lower { host: host.clone(), frozen: None, live: HashMap::new() };
        if let Some(live) = &record.live {
            lower.frozen = Some(Arc::new(Root::open(&home.join(FROZEN))?));
            for (dir, name) in live.iter().map(|path| split(path)) {
                lower.live.entry(dir.to_vec()).or_default().insert(name.to_vec());
            }
        }
        Ok(lower)
    }

    pub(crate) fn is_frozen(&self, path: &[u8]) -> bool {
        let is_live = |(dir, name)| self.live.get::<[u8]>(dir).is_some_and(|names| names.contains::<[u8]>(name));
        self.frozen.is_some() && !lineage(path).into_iter().map(split).any(is_live)
    }

    /// The directory that has a path.
    pub(crate) fn root(&self, path: &[u8]) -> &Arc<Root> {
        match &self.frozen {
            Some(frozen) if self.is_frozen(path) => frozen,
            _ => &self.host,
        }
    }

    pub(super) fn list(&self, dir: &[u8]) -> Result<Vec<Listed>> {
        let mut entries = self.root(dir).list(dir)?;
        for name in self.live.get(dir).into_iter().flatten() {
            let status = self.host.status(&join(dir, name)).ok().flatten();
            entries.extend(status.map(|status| Listed { name: name.clone().into(), status }));
        }
        Ok(entries)
    }

    /// Whether a path existed at the start of the branch. That is not known in what git ignored.
    pub(crate) fn existed_at_start(&self, record: &Record, path: &[u8]) -> Result<Option<bool>> {
        if self.is_frozen(path) {
            return Ok(Some(self.root(path).status(path)?.is_some()));
        }
        for (dir, name) in lineage(path).into_iter().filter(|at| !at.is_empty()).map(split) {
            let Some(hashes) = record.names.get(dir) else { return Ok(None) };
            if hashes.binary_search(&hash_of_name(name)).is_err() {
                return Ok(Some(false));
            }
        }
        Ok(Some(true))
    }

    /// Whether the file at a path may be another than at the start of the branch.
    pub(super) fn has_changed_since_start(&self, record: &Record, path: &[u8]) -> Result<bool> {
        if self.is_frozen(path) {
            return Ok(false);
        }
        let Some(file) = self.host.status(path)? else { return Ok(self.existed_at_start(record, path)? == Some(true)) };
        if file.is_dir() {
            return Ok(false);
        }
        if file.inode.ctime > record.started {
            return Ok(record
                .staged
                .get(path)
                .is_none_or(|staged| digest_of_staged(&self.host, path) != Some(*staged)));
        }
        // The rename of a directory changes its own ctime, and that of no file in it.
        for (dir, _) in ancestors(path).filter(|(dir, _)| !dir.is_empty()) {
            let Some(now) = self.host.status(dir)?.filter(|now| now.inode.ctime > record.started) else { continue };
            let may_be_renamed = match record.directories.get(dir) {
                Some(at_start) => now.directory_id() != Some(*at_start),
                None => self.host.status(split(dir).0)?.is_none_or(|parent| parent.inode.ctime > record.started),
            };
            if may_be_renamed {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
