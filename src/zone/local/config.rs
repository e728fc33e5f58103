//! The components and settings of a local zone.

use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::{Clock, Metastore, ZoneIndex};

use crate::wal::Wal;

/// The components that a local zone is built from.
#[derive(Clone)]
pub struct ZoneParts {
    /// The zone's index in WAL records.
    pub zone: ZoneIndex,
    /// The node's WAL.
    pub log: Arc<Wal>,
    /// The metastore for the zone's checkpoints. Not shared with other zones.
    pub metastore: Arc<dyn Metastore>,
    /// The source of timestamps for commands.
    pub clock: Arc<dyn Clock>,
}

/// The initial values of a new zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewZone {
    /// The zone's random id.
    pub id: [u8; 16],
    /// The random seed for hashing names.
    pub hash_seed: u64,
    /// Permission bits of the root directory.
    pub mode: u32,
    /// Owner of the root directory.
    pub uid: u32,
    /// Group of the root directory.
    pub gid: u32,
}

/// Whether a zone may be modified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Reads and writes.
    ReadWrite,
    /// Reads only. No file is modified, not even by crash recovery.
    ReadOnly,
}

/// How checkpoints and periodic syncs are run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Background {
    /// By the zone's background threads.
    Thread,
    /// Without threads: the proposal that fills the memtable flushes it, and there are no periodic syncs. For tests,
    /// which need a deterministic order of events.
    Inline,
}

/// Settings of a [`super::LocalZone`].
#[derive(Clone, Debug)]
pub struct ZoneConfig {
    /// Whether the zone may be modified.
    pub access: Access,
    /// How checkpoints and periodic syncs are run.
    pub background: Background,
    /// The memtable size that triggers a flush. During a flush, writers are slowed progressively, up to three times
    /// this size in total. The flush itself needs extra memory of about half the size that it writes.
    pub memtable_bytes: u64,
    /// The WAL bytes since the last checkpoint that trigger the next one.
    pub checkpoint_log_bytes: u64,
    /// How long after the last change an idle zone is checkpointed.
    pub checkpoint_idle: Duration,
    /// How often unsynced changes are synced in the background.
    pub sync_interval: Duration,
    /// The combined size of the inode and directory entry caches.
    pub cache_bytes: u64,
}

impl Default for ZoneConfig {
    fn default() -> Self {
        ZoneConfig {
            access: Access::ReadWrite,
            background: Background::Thread,
            memtable_bytes: 24 << 20,
            checkpoint_log_bytes: 64 << 20,
            checkpoint_idle: Duration::from_secs(10),
            sync_interval: Duration::from_secs(1),
            cache_bytes: 32 << 20,
        }
    }
}
