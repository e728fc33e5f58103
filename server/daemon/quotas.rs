//! Executes the control requests about quotas.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nexus::quotas::{QuotaChange, QuotaInfo};
use nexus::snapshots::Place;
use nexus_control::{QuotaRequest, QuotaStatus, RawPath};
use nexus_errors::CodedResult;
use nexus_kernel::FileId;

use crate::served::Served;
use crate::snapshots::{Places, directory, guarding_dir};

/// Executes a request. `may_read` limits what the list shows; an admin has none.
pub(super) fn handle(
    served: &Served,
    request: QuotaRequest,
    may_read: Option<&dyn Fn(FileId) -> bool>,
) -> CodedResult<Vec<QuotaStatus>> {
    let manager = served.volume.quotas();
    let mut places = Places::new(served);
    let quotas = match request {
        QuotaRequest::Set { dir, limit_bytes: bytes, limit_inodes: inodes } => {
            manager.set(directory(served, &dir)?, QuotaChange { bytes, inodes }).map(|quota| vec![quota])
        }
        QuotaRequest::Remove { dir } => manager.remove(directory(served, &dir)?).map(|()| Vec::new()),
        QuotaRequest::List { dir: None } => manager.list(),
        QuotaRequest::List { dir: Some(dir) } => {
            let id = directory(served, &dir)?;
            let names = served.volume.fs().path_in_zone(id).unwrap_or_default();
            let path: PathBuf = names.iter().map(|name| OsStr::from_bytes(name)).collect();
            let mut is_related = |place: &Place| match place.zone == id.zone() {
                true => place.path.starts_with(&path) || path.starts_with(&place.path),
                false => places.paths(place).iter().any(|path| path.starts_with(&dir.path.0)),
            };
            manager.list().map(|all| all.into_iter().filter(|quota| is_related(&quota.place)).collect())
        }
    };
    let mut quotas = quotas?;
    quotas.retain(|quota| may_read.is_none_or(|may_read| guarding_dir(&quota.place).is_some_and(may_read)));
    let mut shown: Vec<_> = quotas.into_iter().map(|quota| status(&mut places, quota)).collect();
    shown.sort_by_cached_key(|quota| (quota.branch.clone(), quota.directory.clone().map(|dir| dir.0)));
    Ok(shown)
}

fn status(places: &mut Places<'_>, QuotaInfo { place, limit, used, is_counting, .. }: QuotaInfo) -> QuotaStatus {
    let finite = |limit: u64| (limit != u64::MAX).then_some(limit);
    QuotaStatus {
        directory: match place.branch {
            Some(_) => places.paths(&place).pop().map(RawPath),
            None => Some(places.describe(&place).directory),
        },
        branch: place.branch,
        used_bytes: used.bytes,
        limit_bytes: finite(limit.bytes),
        used_inodes: used.inodes,
        limit_inodes: finite(limit.inodes),
        counting: is_counting,
    }
}
