//! [`SharedZones`]: what the remote backups need from a volume's replicated zones.
//!
//! Each zone that is backed up adds a section to every backup, after that of the services' database: `NXSZONE1`, and then
//! a backup in the format of the volume's own metadata, whose header has the zone's id.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::model::Blob;
use nexus_kernel::{BlobId, Error, Result};

use crate::volume::backup::clock::BackupClock;
use crate::volume::backup::repository::BackupRepository;

/// How each section begins.
pub(crate) const MAGIC: &[u8; 8] = b"NXSZONE1";

/// The zones that a volume backs up. Only the holder of the backup chain calls `capture` and `confirm`.
pub(crate) trait SharedZones: Send + Sync {
    /// Says that the volume makes backups, and where.
    fn connect(&self, repository: &BackupRepository, clock: &Arc<BackupClock>);

    /// A value that changes whenever a backup would.
    fn position(&self) -> Vec<u64>;

    /// Writes the sections of the next backup. The content that other members wrote is copied into `repository` first.
    fn capture(&self, is_full: bool, repository: &BackupRepository, times: CopyTimes) -> Result<ZoneSections>;

    /// Records that the store has the result of the last capture.
    fn confirm(&self, repository: &BackupRepository);

    /// The numbers of the copies that the last confirmed capture does not need.
    fn unused_copies(&self) -> BTreeSet<u64>;

    /// Deletes some of the unused copies.
    fn delete_copies(&self, repository: &BackupRepository, numbers: &[u64]);

    /// Says that another owner may have changed the store.
    fn forget_listing(&self);

    /// The blobs of this node that older backups of zones need, as of the last capture.
    fn kept_blobs(&self) -> BTreeSet<BlobId>;

    /// The numbers of the objects that the zones need besides the backups.
    fn objects(&self) -> Result<BTreeSet<u64>>;

    /// Reads one of those objects. Returns a description of its damage, if it has any.
    fn verify(&self, repository: &BackupRepository, number: u64) -> Result<Option<String>>;

    /// Makes the next capture replace a damaged object.
    fn mark_damaged(&self, number: u64) -> Result<()>;
}

/// How long a capture may copy the content of other members, from its start.
#[derive(Clone, Copy)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only replicated zones read it"))]
pub(crate) struct CopyTimes {
    /// For content that is new.
    pub new: Duration,
    /// For content that earlier backups could not read, or have a doubtful copy of. `None` leaves that alone.
    pub improve: Option<Duration>,
}

/// The zones' part of one backup.
#[derive(Default)]
pub(crate) struct ZoneSections {
    pub file: Option<File>,
    /// Whether they differ from those of the last backup.
    pub is_changed: bool,
    /// Whether an earlier backup has turned out to be damaged.
    pub is_chain_damaged: bool,
    /// The blobs of this node that they refer to.
    pub blobs: Vec<(BlobId, Blob)>,
    /// The size of their files.
    pub live_bytes: u64,
    /// A number above those of the copies that they need.
    pub next_copy: u64,
    /// Why a zone stays as an earlier backup has it. That backup and its content must then be kept.
    pub held_back: Option<Error>,
    /// What a zone lacks that is not held back.
    pub incomplete: Option<Error>,
}
