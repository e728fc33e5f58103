//! Brings the content of a backup into the stores.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::time::Instant;

use nexus_content::Sent;
use nexus_kernel::model::{Blob, BlobState, decode, keys};
use nexus_kernel::query::scan::{find_blob, pages};
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{BlobId, ContentStore, Error, Result, StoreId, Table, Zone};

use super::{ADDED_STORE_TIMEOUT, Backups, Occasion, POLL_INTERVAL};

/// A store that content is waiting for.
#[derive(Clone, Copy)]
pub(super) struct Lag {
    pub since: Instant,
    /// Whether the store failed to respond to an upload.
    pub is_unreachable: bool,
}

impl Lag {
    pub(super) fn now() -> Lag {
        Lag { since: Instant::now(), is_unreachable: false }
    }
}

impl Backups {
    /// Whether a blob is in the data directory, from before the volume had a store for its backups.
    pub(super) fn is_local(&self, blob: BlobId) -> bool {
        self.store_id() != StoreId(0) && blob.store() == StoreId(0) && blob.origin().0 == self.content.config().writer
    }

    /// Moves such blobs to that store until `stop` fires, and returns the bytes that are left. What cannot be read stays,
    /// and makes the backups incomplete.
    pub(crate) fn move_local_content(&self, stop: &Stop) -> Result<u64> {
        let mut left_bytes = 0;
        if self.store_id() == StoreId(0) {
            return Ok(0);
        }
        for zone in self.users.all() {
            for (id, blob) in self.local_blobs(&*zone)? {
                // One call moves only so many extents.
                while find_blob(&*zone, id)?.is_some_and(|blob| blob.live > 0) {
                    if stop.is_due() {
                        left_bytes += blob.live;
                        break;
                    }
                    match self.mover.take_over(&zone, &[id]) {
                        Ok(1..) => {}
                        Ok(0) => break,
                        Err(error @ Error::Unavailable(_)) => return Err(error),
                        Err(error) => {
                            tracing::warn!("cannot move blob {:016x} to the store of the backups: {error}", id.0);
                            break;
                        }
                    }
                }
            }
        }
        Ok(left_bytes)
    }

    /// Lists a zone's records of the blobs that this node has written to its data directory.
    fn local_blobs(&self, zone: &dyn Zone) -> Result<Vec<(BlobId, Blob)>> {
        let first = BlobId::new(self.content.config().writer, 0).0;
        let mut found = Vec::new();
        pages(zone, Table::Blob, first, first + (1 << BlobId::COUNTER_BITS), &mut |key, value| {
            found.push((BlobId(keys::parse_one(key)?), decode("blob", value)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// Waits until `blobs` are in their stores. Returns `false` if one was deleted before its upload.
    ///
    /// `true` does not mean that all have arrived. It skips an added store that lags, which then stays in `self.late`,
    /// and content that the live files have lost too.
    pub(super) fn await_content(&self, blobs: &[(BlobId, u64)], stop: &Stop) -> Result<bool> {
        let mut has_requested_upload = false;
        let mut skipped = BTreeSet::new();
        for (blob, len) in blobs {
            let store = blob.store();
            while !skipped.contains(&store) {
                // This is read before `sent`. Otherwise an upload between the two could seal the record of a pinned blob,
                // which would then look both pending and unwanted.
                let was_wanted = self.is_wanted(*blob);
                let (sent, is_unreachable) = match self.content.sent(*blob, *len) {
                    // In a restored volume, only the store knows whether it has the blob.
                    Err(Error::Unavailable(_)) if store != self.store_id() => (Sent::Waits, true),
                    sent => (sent?, false),
                };
                match sent {
                    Sent::Yes => break,
                    // Somebody waits for this backup, so it does not wait for the collector.
                    Sent::Waits if !has_requested_upload && self.urgent.load(Ordering::SeqCst) > 0 => {
                        has_requested_upload = true;
                        self.send(blobs)?;
                    }
                    Sent::Waits if was_wanted? => {
                        if self.should_skip(store, is_unreachable) {
                            skipped.insert(store);
                        } else if self.chain_waiters.load(Ordering::SeqCst) > 0
                            || self.can_free_store(Occasion::Regular)
                            || !stop.sleep(POLL_INTERVAL)
                        {
                            // The wait holds the chain, which a waiting command or the freeing of a full store needs.
                            return Err(Error::Interrupted);
                        }
                    }
                    // The live files have lost it too, so no later state would be more complete.
                    Sent::Never if self.is_wanted(*blob)? => break,
                    // Files that keep being replaced in a store that is offline must not hold up all others.
                    Sent::Waits | Sent::Never
                        if store != self.store_id() && self.should_skip(store, is_unreachable) =>
                    {
                        skipped.insert(store);
                    }
                    // A blob that no file uses is not uploaded, even if it is held for a zone that failed to open.
                    Sent::Waits | Sent::Never => return Ok(false),
                }
            }
        }
        self.late.lock().retain(|store, _| skipped.contains(store));
        Ok(true)
    }

    /// Records that content is waiting for a store. Returns whether the backup should go ahead without it.
    fn should_skip(&self, store: StoreId, is_unreachable: bool) -> bool {
        let mut all = self.late.lock();
        let late = all.entry(store).or_insert_with(Lag::now);
        late.is_unreachable |= is_unreachable;
        store != self.store_id() && (late.is_unreachable || late.since.elapsed() >= ADDED_STORE_TIMEOUT)
    }

    /// Uploads the blobs now, except to added stores that are already lagging.
    fn send(&self, blobs: &[(BlobId, u64)]) -> Result<()> {
        let mut by_store: BTreeMap<StoreId, Vec<BlobId>> = BTreeMap::new();
        for (blob, _) in blobs {
            by_store.entry(blob.store()).or_default().push(*blob);
        }
        for (store, blobs) in by_store {
            if store != self.store_id() && self.late.lock().contains_key(&store) {
                continue;
            }
            match self.content.upload(&blobs) {
                Err(Error::Unavailable(why)) if store != self.store_id() => {
                    tracing::warn!("metadata backups continue without the content for an added store: {why}");
                    self.late.lock().insert(store, Lag { is_unreachable: true, ..Lag::now() });
                }
                sent => sent?,
            }
        }
        Ok(())
    }

    /// Whether the collector would upload a blob: a file has content in it, or it was pinned in time.
    fn is_wanted(&self, id: BlobId) -> Result<bool> {
        let is_pinned = self.content.backup_pins().needs(id);
        for zone in self.users.all() {
            if find_blob(&*zone, id)?.is_some_and(|blob| blob.live > 0 || is_pinned && blob.state == BlobState::Open) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
