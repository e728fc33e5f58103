//! [`SharedZones`]: what the remote backups need from a volume's replicated zones.
//!
//! Each zone that is backed up adds a section to every backup, after that of the services' database: `NXSZONE1`, and then
//! a backup in the format of the volume's own metadata, whose header has the zone's id.

use std::fs::File;
use std::time::Duration;

use nexus_kernel::{BlobId, Error, Result};

use crate::volume::backup::repository::BackupRepository;

/// How each section begins.
#[cfg_attr(not(any(feature = "cluster", feature = "cloud")), allow(dead_code))]
pub(crate) const MAGIC: &[u8; 8] = b"NXSZONE1";

/// The zones that a volume backs up. Only the holder of the backup chain calls `capture` and `confirm`.
pub(crate) trait SharedZones: Send + Sync {
    /// A value that changes whenever a backup would.
    fn position(&self) -> Vec<u64>;

    /// Writes the sections of the next backup. The content that other members wrote is copied into `repository` first, for
    /// about `copy_time` at most.
    fn capture(&self, is_full: bool, repository: &BackupRepository, copy_time: Duration) -> Result<ZoneSections>;

    /// Records that the store has the result of the last capture, and deletes the copies that it no longer needs.
    fn confirm(&self, repository: &BackupRepository);
}

/// The zones' part of one backup.
#[derive(Default)]
pub(crate) struct ZoneSections {
    pub file: Option<File>,
    /// Whether they differ from those of the last backup.
    pub is_changed: bool,
    /// The blobs of this node that may not be uploaded yet, with their lengths.
    pub open_blobs: Vec<(BlobId, u64)>,
    /// Why a zone stays as an earlier backup has it. That backup and its content must then be kept.
    pub held_back: Option<Error>,
}
