//! Keeps what a member of an eventual zone has written in its cache, for offline work.
//!
//! An upload fills only the uploader's cache. That is not the writer if a backup came first, or the writer has no access.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, Blob, keys};
use nexus_kernel::query::scan::member_blobs;
use nexus_kernel::{BlobId, Error, Result, Table};
use nexus_zone::cluster::raft::ZoneMode;
use nexus_zone::cluster::store::records::{Forward, Forwards};
use nexus_zone::or_tiny;

use super::reader;
use super::zone_store::ZoneStore;

/// The most bytes that are read at a time.
const PIECE_BYTES: u64 = 1 << 20;
/// How long a failed fetch is not repeated. It has mostly waited for a timeout, which delays the other maintenance.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The uploads from this node's blobs.
#[derive(Default)]
pub(crate) struct OwnContent {
    /// What has been fetched of each blob that exists, or that has something left to fetch.
    fetched: BTreeMap<BlobId, Forwards>,
    /// The id above all blobs that had been uploaded from at the last look.
    next_source: Option<BlobId>,
    failed_at: Option<Instant>,
}

impl OwnContent {
    /// Fetches what other members have uploaded since the last look.
    pub(super) fn follow_uploads(&mut self, store: &ZoneStore) -> Result<()> {
        if store.zone().settings().get().mode != ZoneMode::Eventual {
            *self = OwnContent::default();
            return Ok(());
        }
        let mut existing = member_blobs(store.zone())?;
        existing.retain(|id, _| store.is_own(*id));
        for id in self.new_sources(store)?.iter().chain(existing.keys()) {
            self.fetched.entry(*id).or_default();
        }
        if self.failed_at.is_some_and(|at| at.elapsed() < or_tiny(RETRY_DELAY, Duration::from_secs(1))) {
            return Ok(());
        }
        // Newest first, so that an object that stays unavailable does not hold up later writes.
        for (id, fetched) in self.fetched.iter_mut().rev() {
            let forwards = live_forwards(store, *id)?;
            if forwards == *fetched {
                continue;
            }
            match fetch(store, &forwards) {
                // The reader has reported the damage.
                Ok(()) | Err(Error::Corrupt(_)) => *fetched = forwards,
                Err(error) => {
                    self.failed_at = Some(Instant::now());
                    return Err(error);
                }
            }
        }
        self.fetched.retain(|id, _| existing.contains_key(id));
        Ok(())
    }

    /// Finds the blobs of new uploads. Of one that was written, uploaded and dropped between two looks, only forwards are left.
    fn new_sources(&mut self, store: &ZoneStore) -> Result<Vec<BlobId>> {
        let writer = store.resources.content.config().writer;
        let first = self.next_source.unwrap_or(BlobId::new(writer, 0));
        let sources = Forwards::sources(store.zone(), first..BlobId::zone_objects(writer).start)?;
        let is_first_look = self.next_source.is_none();
        self.next_source = Some(sources.last().map_or(first, |last| BlobId(last.0 + 1)));
        Ok(if is_first_look { Vec::new() } else { sources })
    }
}

/// Of two uploads of the same bytes, only one has taken the extents.
fn live_forwards(store: &ZoneStore, blob: BlobId) -> Result<Forwards> {
    store.read(|state| {
        Forwards::read(state, blob, &|object| {
            let Some(record) = state.get(Table::Blob, &keys::blob(object))? else { return Ok(false) };
            Ok(model::decode::<Blob>("blob", &record)?.live > 0)
        })
    })
}

fn fetch(store: &ZoneStore, forwards: &Forwards) -> Result<()> {
    let cache = store.resources.cache()?;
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
