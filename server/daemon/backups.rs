//! Executes the requests about a volume's backups, and keeps a mounted backup from being changed.

use nexus::Volume;
use nexus::backup::KeepPolicy;
use nexus_control::{BackupRequest, Reply, Request};
use nexus_errors::{CodedResult, error};

pub(crate) fn answer(volume: &Volume, request: BackupRequest) -> CodedResult<Reply> {
    let stores = volume.store_manager();
    match request {
        BackupRequest::List => {
            Ok(Reply::Backups { backups: volume.backups().map(|backups| backups.list()).unwrap_or_default() })
        }
        BackupRequest::Keep { name, keep_sec, keep_tiers } => match volume.backups().zip(stores.backup_store()) {
            Some((backups, store)) if store == name => {
                backups.set_keep_policy(KeepPolicy::new(keep_sec, keep_tiers)?)?;
                Ok(Reply::Done)
            }
            Some((_, store)) => Err(error!(InvalidInput, "the volume has its backups in store {store}")),
            None => Err(none()),
        },
        BackupRequest::UseStore { name } => Ok(Reply::Flushed { left_bytes: stores.back_up_to(&name)?, mark: 0 }),
        BackupRequest::Claim { name, force } => Ok(Reply::Text { text: stores.claim(&name, force)?.join(", ") }),
        BackupRequest::EndTakeovers => {
            if let Some(backups) = volume.backups() {
                backups.end_takeover()?;
            }
            volume.zone_manager().stores().end_takeovers()?;
            Ok(Reply::Done)
        }
    }
}

/// The error for a request that needs backups.
pub(crate) fn none() -> nexus_errors::CodedError {
    error!(InvalidState, "this volume makes no backups").hint(
        "give it a store with `nexus-fuse store add NAME URL --backups`, and mount it without `--store-backup none`",
    )
}

/// Refuses the requests that would change a mounted backup, or start anything in it.
pub(crate) fn check_allowed(volume: &Volume, request: &Request) -> CodedResult<()> {
    let hint = match request {
        _ if volume.shown_backup().is_none() => return Ok(()),
        Request::Suspend { .. } | Request::Resume | Request::Unmount | Request::Restart { .. } => return Ok(()),
        Request::Scrub { .. } => "`nexus-fuse fsck --deep` verifies it",
        Request::Services { .. } | Request::Runs { .. } | Request::ServeRun { .. } => "it has no services and no runs",
        Request::Flush { .. } | Request::Import { .. } => "copy files out of it, or use `nexus-fuse restore`",
        _ if request.is_recorded() => "copy files out of it, or use `nexus-fuse restore`",
        _ => return Ok(()),
    };
    Err(error!(ReadOnly, "this mount only shows a backup").hint(hint))
}
