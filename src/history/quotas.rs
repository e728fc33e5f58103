//! [`QuotaManager`]: sets, lists and removes the quotas of directories and branches.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nexus_errors::error;
use nexus_kernel::command::QuotaOp;
use nexus_kernel::model::{Amount, MAX_QUOTAS, Quota};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::first_name;
use nexus_kernel::query::quota::{all_quotas, quota};
use nexus_kernel::query::tree::trace_path;
use nexus_kernel::{Error as KernelError, FileId, Ino, Result as KernelResult};

use super::Place;
use super::catalog::{Catalog, Timeline};
use super::zone_quotas;
use crate::error::{Error, Result};

/// A change of limits. `None` keeps a limit as it is, and `u64::MAX` lifts it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuotaChange {
    /// The limit of allocated bytes.
    pub bytes: Option<u64>,
    /// The limit of files of any type.
    pub inodes: Option<u64>,
}

/// A quota and its usage.
#[derive(Clone, Debug)]
pub struct QuotaInfo {
    /// Its directory, or the root of its branch.
    pub place: Place,
    /// The limits. `u64::MAX` stands for none.
    pub limit: Amount,
    /// What is below the directory, or by how much the branch has grown.
    pub used: Amount,
    /// Whether `used` still lacks files that are older than the quota.
    pub is_counting: bool,
}

/// The quotas of a volume, its zones and its branches; see `Volume::quotas`.
pub struct QuotaManager<'a> {
    catalog: &'a Catalog,
}

impl<'a> QuotaManager<'a> {
    pub fn new(catalog: &'a Catalog) -> QuotaManager<'a> {
        QuotaManager { catalog }
    }

    /// Durably limits what is below a directory, or how much the branch whose root it is may grow. Returns once the
    /// existing files are counted.
    pub fn set(&self, dir: FileId, change: QuotaChange) -> Result<QuotaInfo> {
        let (timeline, dir) = self.find(dir)?;
        let start = timeline.branch.as_ref().map(|(record, _)| record.base.usage).unwrap_or_default();
        let zone = &*timeline.zone;
        let base = Amount { bytes: start.allocated, inodes: start.inodes };
        let set = || {
            zone.confirm_quorum()?;
            // A full disk must not prevent it: that is when a directory has to be stopped.
            if !zone.is_replicated() {
                self.catalog.engine.dir.allow_history()?;
            }
            zone_quotas::set(zone, dir, change.bytes, change.inodes, base)?;
            zone.sync()?;
            info(&timeline, dir, &read(zone, |state| quota(state, dir))?.ok_or(KernelError::Stale)?)
        };
        set().map_err(|error| {
            let problem = match error {
                KernelError::TooManyLinks => error!(LimitExceeded, "a zone can have at most {MAX_QUOTAS} quotas"),
                error => return self.catalog.error("set the quota", error),
            };
            Error::refused("cannot set the quota", problem)
        })
    }

    /// Durably removes a quota. Those below it stay.
    pub fn remove(&self, dir: FileId) -> Result<()> {
        let (Timeline { zone, .. }, dir) = self.find(dir)?;
        let removed = zone.confirm_quorum().and_then(|()| zone.propose(&QuotaOp::Remove { dir }.into()));
        removed.and_then(|_| zone.sync()).map_err(|error| match error {
            KernelError::NotFound | KernelError::NotSupported => Error::refused(
                "cannot remove the quota",
                error!(NotFound, "the directory has no quota of its own").hint("see `nexus-fuse quota ls`"),
            ),
            error => self.catalog.error("remove the quota", error),
        })
    }

    /// Lists all quotas.
    pub fn list(&self) -> Result<Vec<QuotaInfo>> {
        let mut found = Vec::new();
        let failed = |error| self.catalog.error("list the quotas", error);
        for timeline in self.catalog.timelines()? {
            timeline.catch_up();
            for (dir, quota) in read(&*timeline.zone, all_quotas).map_err(failed)? {
                found.push(info(&timeline, dir, &quota).map_err(failed)?);
            }
        }
        Ok(found)
    }

    /// Returns where the quota of a directory is stored.
    fn find(&self, dir: FileId) -> Result<(Timeline, Ino)> {
        self.catalog.engine.check_writable()?;
        match self.catalog.timeline_of(dir)? {
            timeline if timeline.branch.is_none() => Ok((timeline, dir.ino())),
            timeline if timeline.top == dir.ino() => Ok((timeline, Quota::WHOLE_BRANCH)),
            _ => Err(error!(InvalidInput, "a branch has one quota for all its files")
                .hint("give its mount point")
                .into()),
        }
    }
}

fn info(timeline: &Timeline, dir: Ino, quota: &Quota) -> KernelResult<QuotaInfo> {
    let branch = timeline.branch.as_ref().map(|(record, _)| record.name.clone());
    let (dir, names) = match branch {
        Some(_) => (timeline.top, Vec::new()),
        None => (dir, read(&*timeline.zone, |state| trace_path(dir, |at| first_name(state, at)))?.names),
    };
    let path: PathBuf = names.iter().map(|name| OsStr::from_bytes(name)).collect();
    let place = Place { zone: timeline.index, branch, dir: Some(FileId::new(timeline.index, dir)), path };
    Ok(QuotaInfo { place, limit: quota.limit, used: quota.used(), is_counting: quota.cursor.is_some() })
}
