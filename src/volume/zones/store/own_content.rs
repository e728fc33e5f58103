//! Keeps what a member of an eventual zone has written in its cache, for offline work.
//!
//! An upload fills only the uploader's cache. That is not the writer if a backup came first, or the writer has no access.

use std::collections::BTreeMap;

use nexus_kernel::model::{self, Blob, keys};
use nexus_kernel::query::scan::member_blobs;
use nexus_kernel::{BlobId, Result, Table};
use nexus_zone::cluster::raft::ZoneMode;
use nexus_zone::cluster::store::records::{Forward, Forwards};

use super::reader;
use super::zone_store::ZoneStore;

/// The most bytes that are read at a time.
const PIECE_BYTES: u64 = 1 << 20;

/// This node's blobs, as they were at the last look.
#[derive(Default)]
pub struct OwnContent {
    seen: BTreeMap<BlobId, Blob>,
}

impl OwnContent {
    /// Fetches what other members have uploaded from those blobs since then. A failed fetch is not repeated.
    pub fn follow_uploads(&mut self, store: &ZoneStore) -> Result<()> {
        if store.zone().settings().get().mode != ZoneMode::Eventual {
            return Ok(());
        }
        let mut blobs = member_blobs(store.zone())?;
        blobs.retain(|id, _| store.is_own(*id));
        let earlier = std::mem::replace(&mut self.seen, blobs);
        // A blob may have been dropped right after its upload.
        let dropped = earlier.iter().filter(|(id, blob)| blob.live > 0 && !self.seen.contains_key(*id));
        let changed = self.seen.iter().filter(|(id, blob)| earlier.get(*id) != Some(*blob));
        for (id, _) in dropped.chain(changed) {
            fetch_uploaded(store, *id)?;
        }
        Ok(())
    }
}

fn fetch_uploaded(store: &ZoneStore, blob: BlobId) -> Result<()> {
    let cache = store.resources.cache()?;
    // Of two uploads of the same bytes, only one has taken the extents.
    let forwards = store.read(|state| {
        Forwards::read(state, blob, &|object| {
            let Some(record) = state.get(Table::Blob, &keys::blob(object))? else { return Ok(false) };
            Ok(model::decode::<Blob>("blob", &record)?.live > 0)
        })
    })?;
    for Forward { to, .. } in forwards.as_slice() {
        let end = to.blob_offset.saturating_add(to.len);
        for start in (to.blob_offset..end).step_by(PIECE_BYTES as usize) {
            let len = PIECE_BYTES.min(end - start);
            if cache.cached(to.blob, start..start + len) < len {
                reader::read(store, to.blob, start, &mut vec![0; len as usize])?;
            }
        }
    }
    Ok(())
}
