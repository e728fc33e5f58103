//! [`Backlog`]: bounds the content that waits for a zone's store on the members' disks.

use std::collections::BTreeMap;
use std::time::Duration;

use nexus_content::{WhenFull, ZoneBacklog};
use nexus_kernel::util::interrupt::is_cancelled;
use nexus_kernel::{BlobId, ContentStore, Error, Result};
use nexus_zone::cluster::store::records::{MAX_OBJECT_BYTES, MEMBERS};
use nexus_zone::or_tiny;
use parking_lot::Mutex;

use super::upload;
use super::zone_store::ZoneStore;

/// The bound for each member, unless the mount sets one or a disk is small.
const DEFAULT_LIMIT_BYTES: u64 = 1 << 30;
/// A waiting write gives up once uploads have not advanced for this long, although the store seems to work.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// It gives up sooner while no member can use the store.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// This node's backlog in one zone.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The bytes that may be written before the backlog is measured again.
    credit: Mutex<u64>,
    /// Shared by the writes that find the disk full, so that a stall is not waited out by each of them.
    on_disk: Mutex<Option<OnDisk>>,
}

/// The bytes of each pending blob on this disk, and how long they have been the same.
struct OnDisk {
    blobs: BTreeMap<BlobId, u64>,
    progress: upload::Progress,
}

/// The most that this node may have waiting. The backlogs of all members fit into half of the smallest disk, since any
/// member may get the replicas.
pub(super) fn limit_bytes(store: &ZoneStore) -> Result<u64> {
    let content = &store.resources.content;
    let mut disks = Vec::new();
    MEMBERS.for_each(store.zone(), |_, member| disks.push(member.disk_bytes))?;
    let smallest = disks.iter().copied().fold(content.space()?.total, u64::min);
    let share = smallest / 2 / disks.len().max(1) as u64;
    Ok(content.disk_full_policy().backlog_bytes.unwrap_or(DEFAULT_LIMIT_BYTES).min(share))
}

/// What this node has written since the zone has had a store, and is not uploaded yet.
pub(super) fn own_bytes(store: &ZoneStore) -> Result<u64> {
    let staging = store.resources.staging()?;
    let own = store
        .pending()?
        .into_iter()
        .filter(|(id, _)| store.is_own(*id) && staging.is_none_or(|staging| id.store() == staging));
    Ok(own.map(|(_, bytes)| bytes).sum())
}

/// Waits until `len` more bytes fit. Fails with [`Error::NoSpace`] if uploads have stopped, unless writes are to wait.
pub(super) fn admit(store: &ZoneStore, len: u64) -> Result<()> {
    let mut progress = upload::Progress::start();
    loop {
        let mut credit = store.backlog.credit.lock();
        if *credit >= len {
            *credit -= len;
            return Ok(());
        }
        let bytes = store.zone().buffered_bytes() + own_bytes(store)?;
        let room = limit_bytes(store)?.saturating_sub(bytes);
        if bytes == 0 || room >= len || store.zone().switch().is_offline() {
            *credit = room.saturating_sub(len).min(MAX_OBJECT_BYTES);
            return Ok(());
        }
        drop(credit);
        if bytes < upload::object_bytes() {
            store.uploads.hurry();
        }
        if is_cancelled() {
            return Err(Error::Interrupted);
        }
        let has_stopped = store.members.obstacle().is_some();
        let must_wait = store.resources.content.disk_full_policy().when_full == WhenFull::Wait && !has_stopped;
        if progress.stalled_for(store, bytes)? >= stall_timeout(store)? && !must_wait {
            return Err(Error::NoSpace);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// For a node whose disk is full: hurries the uploads, and returns what they would free on it, in its own blobs and in replicas.
pub(super) fn hurry_for_space(store: &ZoneStore) -> Result<ZoneBacklog> {
    // Read first, so that a write that commits right now shows up in one or the other.
    let buffered_bytes = store.zone().buffered_bytes();
    let replicas = store.members.replica_sizes();
    let mut blobs = store.pending()?;
    for (id, bytes) in &mut blobs {
        if !store.is_own(*id) || !store.resources.content.is_on_disk(*id) {
            *bytes = replicas.get(id).map_or(0, |size| *size.min(bytes));
        }
    }
    blobs.retain(|_, bytes| *bytes > 0);
    let committed_bytes: u64 = blobs.values().sum();
    let bytes = committed_bytes + buffered_bytes;
    if blobs.is_empty() {
        // Buffered writes commit or are rejected within the zone's timeout.
        return Ok(ZoneBacklog { bytes, advancing_bytes: bytes });
    }
    store.uploads.hurry();
    let mut seen = store.backlog.on_disk.lock();
    seen.take_if(|seen| seen.blobs != blobs);
    let seen = seen.get_or_insert_with(|| OnDisk { blobs, progress: upload::Progress::start() });
    // An upload frees nothing until the zone has recorded it.
    let timeout = if store.members.can_commit() { stall_timeout(store)? } else { OUTAGE_TIMEOUT };
    let is_stalled = seen.progress.stalled_for(store, committed_bytes)? >= timeout;
    Ok(ZoneBacklog { bytes, advancing_bytes: if is_stalled { 0 } else { bytes } })
}

/// How long a write waits for uploads that do not advance.
fn stall_timeout(store: &ZoneStore) -> Result<Duration> {
    let is_outage = store.members.obstacle().is_some() || store.uploaders()?.is_empty();
    Ok(if is_outage { OUTAGE_TIMEOUT } else { or_tiny(STALL_TIMEOUT, Duration::from_secs(20)) })
}
