//! [`StoreClient`]: the requests about a store as a whole, which backups and takeovers need beside those for objects.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use nexus_kernel::{BlobId, ObjectStore, Result, StoreId, block_on};

use super::retention::UNKNOWN_IDS;

/// Objects per list request.
const PAGE_OBJECTS: usize = 1000;

/// The methods of `CloudStore` with these names, for code that is also built without it.
pub(crate) trait StoreClient: Send + Sync {
    fn time_ms(&self) -> Option<i64>;
    fn is_bucket(&self) -> bool;
    fn takeover_id(&self) -> Result<u64>;
    fn was_taken_from(&self, claim_file: &Path) -> Result<bool>;
    fn take_over(&self, first_id: u64) -> Result<()>;
    fn keep_ballast(&self) -> Result<()>;
    fn use_ballast(&self, free: &mut dyn FnMut() -> Result<()>) -> Result<()>;
    #[cfg(feature = "cluster")]
    fn take_over_shared(&self, owner: Option<&str>, first_id: u64) -> Result<bool>;
}

#[cfg(feature = "cloud")]
impl StoreClient for nexus_drivers::object_store::CloudStore {
    fn time_ms(&self) -> Option<i64> {
        self.time_ms()
    }

    fn is_bucket(&self) -> bool {
        self.address().is_some()
    }

    fn takeover_id(&self) -> Result<u64> {
        self.takeover_id()
    }

    fn was_taken_from(&self, claim_file: &Path) -> Result<bool> {
        self.was_taken_from(claim_file)
    }

    fn take_over(&self, first_id: u64) -> Result<()> {
        self.take_over(first_id)
    }

    fn keep_ballast(&self) -> Result<()> {
        self.keep_ballast()
    }

    fn use_ballast(&self, free: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        self.use_ballast(free)
    }

    #[cfg(feature = "cluster")]
    fn take_over_shared(&self, owner: Option<&str>, first_id: u64) -> Result<bool> {
        self.take_over_shared(owner, first_id)
    }
}

/// One of a volume's remote stores, without its cache.
#[derive(Clone)]
pub(crate) struct Connection {
    pub id: StoreId,
    pub client: Arc<dyn StoreClient>,
    pub objects: Arc<dyn ObjectStore>,
    /// Whether it stores blobs without compression or encryption.
    pub is_plain: bool,
    /// Whether it is known to hold no backup that is newer than the data directory.
    pub is_newest: bool,
    /// Its URL and resolved endpoint, which tell it from a copy.
    pub origin: String,
}

/// Lists the backups and the objects of a store, with their lengths where the listing shows them.
pub(crate) fn list_objects(store: &dyn ObjectStore) -> Result<BTreeMap<BlobId, Option<u64>>> {
    let mut found = BTreeMap::new();
    loop {
        let after = found.last_key_value().map_or(BlobId::NONE, |(id, _)| *id);
        let page = block_on(store.list(after, PAGE_OBJECTS))?;
        if page.is_empty() {
            return Ok(found);
        }
        found.extend(page.into_iter().map(|listed| (listed.id, listed.len)));
    }
}

/// The counter from which a new owner numbers the blobs of `writer`: well above the listing and every earlier takeover.
pub(crate) fn first_id_after(
    client: &dyn StoreClient,
    listing: &BTreeMap<BlobId, Option<u64>>,
    writer: u32,
) -> Result<u64> {
    let own = listing.keys().map(|id| id.origin()).filter(|(by, _)| *by == writer);
    let highest = own.map(|(_, counter)| counter).max().unwrap_or(0);
    Ok(highest.max(client.takeover_id()?) + UNKNOWN_IDS)
}

/// Refuses to take a store back that lacks `missing` of the objects of the live files.
pub(crate) fn check_nothing_missing(missing: usize) -> nexus_errors::CodedResult<()> {
    if missing == 0 {
        return Ok(());
    }
    let problem = nexus_errors::error!(Damaged, "it lacks {missing} of the objects that the files here refer to");
    Err(problem.hint("nothing was changed; copy what you need to the other side, or claim it with --force"))
}
