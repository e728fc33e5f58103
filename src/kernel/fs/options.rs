//! The options of a [`NexusFs`](super::NexusFs).

use std::sync::atomic::{AtomicBool, AtomicU8};

use crate::model::Inode;
use crate::ports::clock::Timestamp;

const DAY_SEC: i64 = 24 * 60 * 60;

/// When a read updates the file's access time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum AtimePolicy {
    /// If atime is not later than the last change, or is at least a day old.
    #[default]
    Relatime = 0,
    /// On every read.
    Strict = 1,
    /// Never.
    Never = 2,
}

impl AtimePolicy {
    /// Returns whether a read at `now` should update atime.
    pub(super) fn is_due(self, inode: &Inode, now: Timestamp) -> bool {
        match self {
            AtimePolicy::Never => false,
            AtimePolicy::Strict => inode.atime != now,
            AtimePolicy::Relatime => {
                inode.atime <= inode.mtime
                    || inode.atime <= inode.ctime
                    || now.sec.saturating_sub(inode.atime.sec) >= DAY_SEC
            }
        }
    }

    pub(super) fn from_byte(byte: u8) -> AtimePolicy {
        match byte {
            1 => AtimePolicy::Strict,
            2 => AtimePolicy::Never,
            _ => AtimePolicy::Relatime,
        }
    }
}

/// How stale reads in a replicated zone may be. Reads in local zones are always current.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum Consistency {
    /// An open sees everything that was written and closed before it, and a lookup sees newly created names. Without a
    /// quorum, reads fall back to the local replica.
    #[default]
    CloseToOpen = 0,
    /// Every lookup, stat and open sees the latest state, or fails.
    Strict = 1,
    /// Reads use the local replica and never contact other nodes.
    Relaxed = 2,
}

impl Consistency {
    pub(super) fn from_byte(byte: u8) -> Consistency {
        match byte {
            1 => Consistency::Strict,
            2 => Consistency::Relaxed,
            _ => Consistency::CloseToOpen,
        }
    }
}

/// The options that a [`NexusFs`](super::NexusFs) starts with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FsOptions {
    /// When reads update atime.
    pub atime: AtimePolicy,
    /// Whether to reject all changes. It can be switched at run time.
    pub read_only: bool,
    /// Whether the client holds file ids without opening them and releases them with `forget`, as Linux does. If so,
    /// unlinked inodes stay until they are forgotten. Otherwise they stay until their last handle is released.
    pub caching_client: bool,
}

/// Which changes are made durable before they return, without an fsync.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(u8)]
pub enum SyncPolicy {
    /// None.
    #[default]
    OnRequest = 0,
    /// Changes of names: the `dirsync` mount option.
    Names = 1,
    /// Changes of names, attributes and sizes: the `sync` mount option. Linux follows each write with an fsync itself.
    Metadata = 2,
}

/// The settings that each mount of a volume has for itself.
#[derive(Default)]
pub(super) struct MountSettings {
    pub(super) id: u64,
    pub(super) read_only: AtomicBool,
    pub(super) atime: AtomicU8,
    pub(super) consistency: AtomicU8,
    pub(super) sync: AtomicU8,
    pub(super) no_majority_is_read_only: AtomicBool,
}

impl MountSettings {
    pub(super) fn new(id: u64, atime: AtimePolicy) -> MountSettings {
        MountSettings { id, atime: AtomicU8::new(atime as u8), ..MountSettings::default() }
    }
}
