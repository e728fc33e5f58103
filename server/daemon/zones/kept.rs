//! Restores a zone from a backup that the volume has kept.

use nexus::Volume;
use nexus_control::Reply;
use nexus_errors::CodedResult;
use nexus_kernel::FileId;

/// Restores the newest kept backup of the zone `name` at the empty directory `dir`.
pub(super) fn restore(volume: &Volume, name: &str, dir: FileId) -> CodedResult<Reply> {
    let lifecycle = volume.zone_manager().lifecycle();
    // The next backup sets it aside, and may do so although it fails for another zone.
    if lifecycle.find_kept_backup(name)?.taken.is_none()
        && let Err(error) = volume.back_up()
    {
        tracing::warn!("{error}");
    }
    let backup = lifecycle.find_kept_backup(name)?;
    let restored = lifecycle.restore_kept_backup(&backup, dir)?;
    Ok(Reply::RestoredZone {
        name: restored.zone.name().to_owned(),
        id: restored.zone.id().to_string(),
        taken: backup.taken,
        notes: restored.notes,
    })
}
