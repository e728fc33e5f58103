//! Puts back the claim object `NEXUS` of a store that has lost only that.
//!
//! A store without a claim may also be the wrong bucket, a disk that is not mounted, or one that another copy of the volume
//! has taken over. So it must have something of this data directory's, and nothing newer.

use std::sync::Arc;

use nexus_content::StaleCopyCheck;
use nexus_drivers::disk::RealDisk;
use nexus_drivers::object_store::{CloudStore, TransferMemory};
use nexus_errors::CodedResult;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, StoreId, block_on};

use super::Connector;
use crate::config::{Config, StoreLocation};
use crate::volume::backup::{chain_state, repository};
use crate::volume::data_dir::{DataDir, Layout};
use crate::volume::stores::StoreList;
use crate::volume::stores::opened::Access;

/// Returns the test of whether this data directory was the last to use a store. `code` adds the store's encoding.
pub(super) fn proof<C>(
    dir: &DataDir,
    id: StoreId,
    code: C,
) -> impl Fn(CloudStore) -> Result<bool> + Send + Sync + use<C>
where
    C: Fn(Arc<dyn ObjectStore>) -> CodedResult<Arc<dyn ObjectStore>> + Send + Sync,
{
    let data = dir.path().to_owned();
    let writer = dir.identity().writer;
    move |store| {
        let layout = Layout::of(&data);
        let objects = code(Arc::new(store)).map_err(|error| Error::Io(error.to_string()))?;
        let newest_backup = repository::numbers(&*objects)?.last().copied();
        let own_backup = Some(chain_state::last_number(&layout.last_backup)?);
        let is_ours = match block_on(objects.list(BlobId::BEFORE_CONTENT, 1))?.first() {
            Some(object) => object.id.origin().0 == writer && object.id.store() == id && newest_backup <= own_backup,
            None => newest_backup == own_backup,
        };
        if !is_ours {
            return Ok(false);
        }
        let restored_below = layout.restored_below().map_err(|error| Error::Io(error.to_string()))?;
        let known = StaleCopyCheck::read(&RealDisk::new(), &data, writer, id, restored_below)?;
        Ok(known.find_foreign_object(&*objects)?.is_none())
    }
}

/// Claims the stores that have no claim, as a mount would. Returns a sentence for each that has one again. Any failure is
/// left for the check of that store to report.
pub(crate) fn repair(dir: &DataDir, config: &Config) -> crate::error::Result<Vec<String>> {
    // The cache may have the only copy of an object, and its limit at the last mount is not known.
    let connector =
        Connector::new(&Config { store_cache: u64::MAX, ..config.clone() }, TransferMemory::new(config.memory));
    let access = Access::Change { new: false };
    let list = StoreList::load(dir.path())?;
    let mut repairs = Vec::new();
    let mut repair_one = |location: &StoreLocation, claim: &dyn Fn() -> bool| {
        let owner = || super::owner(dir.path(), location);
        if !location.url.is_volatile() && matches!(owner(), Ok(None)) && claim() && matches!(owner(), Ok(Some(_))) {
            repairs.push(format!("{} had lost the object NEXUS, which is put back", location.url));
        }
    };
    if let Some(recorded) = &dir.identity().cloud {
        let endpoint = config.endpoint.clone().or_else(|| recorded.endpoint.clone());
        let claim = || connector.open_default(dir, list.default_limits(), access).is_ok();
        repair_one(&StoreLocation { endpoint, ..recorded.clone() }, &claim);
    }
    for store in list.stores() {
        repair_one(&store.place, &|| connector.open_added(dir, store, access).is_ok());
    }
    Ok(repairs)
}
