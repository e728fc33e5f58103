//! [`Bucket`]: a connection to one of a zone's stores.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nexus_drivers::object_store::Predecessor;
use nexus_errors::{CodedResult, ErrorCode};
use nexus_kernel::ports::object_store::BlobSource;
use nexus_kernel::{BlobId, Error, ObjectStore, Result};
use nexus_zone::cluster::node::JoinedZone;

use super::resources::Resources;
use crate::config::StoreLocation;
use crate::volume::backup::client::{StoreClient, list_objects};
use crate::volume::backup::repository::BackupRepository;
use crate::volume::data_dir::random_u64;

/// The owner that a store's claim names is this, followed by the zone's id.
pub(super) const OWNER_PREFIX: &str = "zone-";

/// The claim that a connection needs in the store in order to write or delete.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Claim {
    owner: String,
    token: String,
}

impl Claim {
    pub(crate) fn of(joined: &JoinedZone, token: &str) -> Claim {
        Claim { owner: format!("{OWNER_PREFIX}{}", joined.id()), token: token.to_owned() }
    }

    pub(super) fn owner(&self) -> &str {
        &self.owner
    }
}

/// The requests that concern a store as a whole.
pub(crate) trait Ownership: Send + Sync {
    /// The owner that the store's claim names.
    fn owner(&self) -> Result<Option<String>>;

    /// Returns whether the store has the connection's claim, after replacing that of `predecessor`.
    fn take(&self, predecessor: Predecessor) -> Result<bool>;

    /// Fails unless the store accepts writes and deletions.
    fn try_changes(&self) -> Result<()>;

    /// Fails unless the store accepts writes. If it refuses deletions, one small object stays for each `word`.
    fn try_write(&self, word: &str) -> Result<()>;
}

/// A store, with its compression and encryption but without a cache.
pub(crate) struct Bucket {
    pub claim: Claim,
    pub ownership: Arc<dyn Ownership>,
    pub client: Arc<dyn StoreClient>,
    pub objects: Arc<dyn ObjectStore>,
    pub backups: BackupRepository,
    /// Lists the store even if it has no claim.
    pub unclaimed: Arc<dyn ObjectStore>,
}

impl Bucket {
    /// Loads the keys and creates the clients. Sends no request. Without a choice of `fencing`, the store's claim decides.
    #[cfg(feature = "cloud")]
    pub(super) fn connect(
        resources: &Resources,
        location: &StoreLocation,
        claim: Claim,
        fencing: Option<bool>,
    ) -> CodedResult<Bucket> {
        use nexus_errors::OrCode;

        let keys = location.coding.keys().or_code(ErrorCode::InvalidInput)?;
        let store = crate::volume::stores::cloud::zone_store(location)?;
        let mut store = store.on_shared_threads(&resources.threads).within(resources.transfer_memory());
        if let Some(is_on) = fencing {
            store = store.with_fencing(is_on);
        }
        let store = Arc::new(store.with_shared_claim(&claim.owner, &claim.token));
        let scratch = resources.scratch()?;
        let is_plain = location.coding.is_plain();
        let mut objects: Arc<dyn ObjectStore> = store.clone();
        let mut unclaimed: Arc<dyn ObjectStore> = Arc::new(store.ignoring_claim());
        if !is_plain {
            unclaimed = location.coding.wrap(unclaimed, keys.clone(), &scratch).or_code(ErrorCode::Io)?;
            objects = location.coding.wrap(objects, keys, &scratch).or_code(ErrorCode::Io)?;
        }
        let backups = BackupRepository::new(objects.clone(), is_plain, &scratch)?;
        Ok(Bucket { claim, client: store.clone(), ownership: store, objects, backups, unclaimed })
    }

    #[cfg(not(feature = "cloud"))]
    pub(super) fn connect(_: &Resources, location: &StoreLocation, _: Claim, _: Option<bool>) -> CodedResult<Bucket> {
        Err(crate::error::Error::missing_feature(location.url.to_string(), "a store", "cloud").into())
    }

    /// Lists the backups and the objects, with their lengths where the listing shows them.
    pub(crate) fn list(&self) -> Result<BTreeMap<BlobId, Option<u64>>> {
        list_objects(&*self.objects)
    }
}

#[cfg(feature = "cloud")]
impl Ownership for nexus_drivers::object_store::CloudStore {
    fn owner(&self) -> Result<Option<String>> {
        self.owner()
    }

    fn take(&self, predecessor: Predecessor) -> Result<bool> {
        self.take_shared_claim(predecessor)
    }

    fn try_changes(&self) -> Result<()> {
        self.try_changes(&new_token()?)
    }

    fn try_write(&self, word: &str) -> Result<()> {
        self.try_write(word)
    }
}

/// Returns a random fencing token.
pub(super) fn new_token() -> Result<String> {
    Ok(format!("{:016x}{:016x}", random()?, random()?))
}

pub(super) fn random() -> Result<u64> {
    random_u64().map_err(|error| Error::from_io("read random numbers", &error))
}

/// An object that is uploaded from memory.
pub(crate) struct ObjectSource<'a> {
    len: u64,
    left: Bytes,
    /// A copy that the cache may take.
    file: Option<&'a Path>,
}

impl<'a> ObjectSource<'a> {
    pub(crate) fn new(bytes: Bytes, file: Option<&'a Path>) -> ObjectSource<'a> {
        ObjectSource { len: bytes.len() as u64, left: bytes, file }
    }
}

impl BlobSource for ObjectSource<'_> {
    fn len(&self) -> u64 {
        self.len
    }

    fn next(&mut self, max: usize) -> Result<Bytes> {
        Ok(self.left.split_to(max.min(self.left.len())))
    }

    fn is_content(&self) -> bool {
        true
    }

    fn local_file(&self) -> Option<&Path> {
        self.file
    }
}
