//! Opens stores outside the data directory: buckets, `file://` directories and `memory://`. Opening a store for writing
//! claims it for this data directory (fencing) and puts a cache on the local disk in front of it.

mod connector;
mod dir_store;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nexus_content::StaleCopyCheck;
use nexus_drivers::disk::RealDisk;
use nexus_drivers::object_store::{
    Bucket, CacheLimits, CachedStore, Claimant, CloudOptions, CloudStore, Limiter, Precondition, ProbeStep, StoreMemory,
};
use nexus_kernel::{ObjectStore, StoreId};

pub(super) use self::connector::Connector;
use super::opened::{Access, OpenedStore, check_local};
use crate::config::{
    BackupTimes, Codec, Compression, Config, FENCING, KeySource, NO_FENCING, StoreLimits, StoreLocation,
};
use crate::error::{Error, Result};
use crate::volume::backup::remote::{self, UncachedStore};
use crate::volume::backup::repository;
use crate::volume::data_dir::{DataDir, Found, Layout, id_text, random_u64};

/// Part of the disk that the cache leaves free, and most bytes of it.
const KEEP_FREE: (u64, u64) = (20, 10 << 30);

/// What the user is told about a store without fencing.
pub const NO_FENCING_RISK: &str = "fencing is off: never mount or restore this volume on two machines at once, or they could overwrite each other's data";

/// Whether the options turn fencing on or off; `None` leaves it as the store has recorded it.
fn chosen_fencing(config: &Config) -> Option<bool> {
    config.options.rsplit(',').find_map(|option| match option.trim() {
        FENCING => Some(true),
        NO_FENCING => Some(false),
        _ => None,
    })
}

/// Refuses to run a command that somebody else's data folder names.
fn check_command(folder: &DataDir, config: &Config, id: StoreId, place: &StoreLocation) -> Result<()> {
    let is_given = id == StoreId(0) && config.store_key.is_some();
    let runs = place.coding.key.as_ref().is_some_and(|key| matches!(key.source, KeySource::Command(_)));
    let owner = rustix::fs::stat(folder.path()).map(|stat| stat.st_uid);
    if is_given || !runs || owner == Ok(rustix::process::geteuid().as_raw()) {
        return Ok(());
    }
    Err(Error::Setting {
        place: format!("store {}", place.url),
        problem: "the data folder belongs to another user and has a command run for the key: see that it may run, \
                  then give it with --store-key"
            .to_owned(),
    })
}

/// Whether the volume's first store was made without any coding; others say so themselves.
fn config_is_plain(folder: &DataDir, id: StoreId) -> bool {
    id != StoreId(0) || folder.identity().cloud.as_ref().is_none_or(|place| place.coding.is_plain())
}

/// What a store may have of what it shares with others.
#[derive(Clone)]
pub struct TransferBudget {
    /// Requests, and bytes a second.
    pub limiter: Arc<Limiter>,
    /// Memory of content on its way.
    pub memory: Arc<StoreMemory>,
}

/// Opens the store of the volume in `folder`. One that does not answer is opened all the same,
/// unless the volume is new: what is cached can be read, and the rest comes back with it.
pub fn open(
    folder: &DataDir,
    config: &Config,
    layout: &Layout,
    access: Access,
    share: TransferBudget,
) -> Result<OpenedStore> {
    let Some(place) = &folder.identity().cloud else {
        return Err(Error::Damaged { path: folder.path().to_owned(), problem: "FORMAT names no store".to_owned() });
    };
    let place = StoreLocation {
        coding: coding_now(place, config)?,
        url: place.url.clone(),
        endpoint: config.endpoint.clone().or_else(|| place.endpoint.clone()),
        region: config.region.clone().or_else(|| place.region.clone()),
        credentials: place.credentials.clone(),
    };
    open_place(folder, config, (StoreId(0), &place), layout, access, share)
}

/// How the volume's first store is coded, with what is given this time.
fn coding_now(place: &StoreLocation, config: &Config) -> Result<Codec> {
    let mut coding = place.coding.clone();
    let refused = |place: &str, problem: &str| Error::Setting { place: place.to_owned(), problem: problem.to_owned() };
    if coding.is_plain() && config.store_compression.is_some_and(|compression| compression != Compression::None) {
        return Err(refused(
            "store_compression",
            "this volume's store was made without: add another with `nexus-fuse store add`, and migrate",
        ));
    }
    match (&mut coding.key, &config.store_key) {
        (Some(key), Some(source)) => key.source = source.clone(),
        (None, Some(_)) => {
            return Err(refused(
                "store_key",
                "this volume's store is not encrypted: add another with `nexus-fuse store add`, and migrate",
            ));
        }
        (_, None) => {}
    }
    if !coding.is_plain() {
        coding.compression = config.store_compression.unwrap_or(coding.compression);
    }
    Ok(coding)
}

/// Validates the store of a volume that does not exist yet, and returns the location to record in its `FORMAT`.
pub(crate) fn prepare_new_volume(config: &Config) -> Result<Option<StoreLocation>> {
    // The key is loaded first, so that a bad key leaves no store directory behind.
    let location = new_place(config)?;
    check_new(config)?;
    Ok(location)
}

/// Where a new volume's content goes, with the mark of its key.
pub fn new_place(config: &Config) -> Result<Option<StoreLocation>> {
    config.cloud.clone().map(StoreLocation::with_key_fingerprint).transpose()
}

/// Opens one of the stores of the volume in `folder`, as [`open`] does.
pub fn open_place(
    folder: &DataDir,
    config: &Config,
    (id, place): (StoreId, &StoreLocation),
    layout: &Layout,
    access: Access,
    share: TransferBudget,
) -> Result<OpenedStore> {
    let identity = folder.identity();
    let failed = |error| failed_at(folder.path(), place, error);
    let refused = |problem| Error::Setting { place: format!("store {}", place.url), problem };
    check_command(folder, config, id, place)?;
    // Before the claim below, which takes the store away from another copy of the data folder.
    let keys = place.coding.keys().map_err(refused)?;
    let mut store = CloudStore::limited(&place.url, &options(place)?, share.limiter).map_err(failed)?;
    store = store.within(share.memory.clone());
    if let Some(is_on) = chosen_fencing(config).filter(|_| id == StoreId(0) || access == Access::Change { new: true }) {
        store = store.with_fencing(is_on);
    }
    let scratch = layout.cache_of(id);
    let is_plain = place.coding.is_plain() && config_is_plain(folder, id);
    let coding = place.coding.clone();
    let code = move |store: Arc<dyn ObjectStore>| {
        if is_plain { Ok(store) } else { coding.wrap(store, keys.clone(), &scratch) }
    };
    let coded = |store| code(store).map_err(refused);
    let Access::Change { new } = access else {
        let objects = coded(Arc::new(store))?;
        let below = UncachedStore { objects: objects.clone(), is_plain, is_newest: false };
        return Ok(OpenedStore { below, objects, away: None });
    };
    let mut is_newest = new;
    if id == StoreId(0) && !new && config.store_backup != BackupTimes::Never {
        // Before the claim, too. Of a store that is away it is asked again before the first backup, without which
        // nothing is deleted there.
        let looked = store_to_read(folder.path(), place)?;
        if matches!(looked.owner(), Ok(Some(_))) {
            check_newest(folder.path(), &*coded(Arc::new(looked))?).map_err(|error| match error {
                nexus_kernel::Error::Corrupt(problem) => refused(problem),
                other => failed(other),
            })?;
            is_newest = true;
        }
    }
    let random = || random_u64().map_err(|error| Error::io("read random numbers", error));
    let word = format!("{:016x}{:016x}", random()?, random()?);
    let is_checked = !new && !config.accept_outdated && !place.url.is_volatile();
    let precondition = is_checked.then(|| no_strangers(folder, layout, (id, place), code.clone())).transpose()?;
    let mut away = None;
    match store.claim_if(Claimant { volume: id_text(&identity.id), word, file: layout.claim_of(id) }, precondition) {
        Err(nexus_kernel::Error::Unavailable(why)) if !new => {
            let note = format!("{why}; going on with what is here, the rest will be there once it answers");
            tracing::warn!("{note}");
            away = Some(note);
        }
        Err(nexus_kernel::Error::Corrupt(problem)) => {
            return Err(refused(problem));
        }
        other => other.map_err(failed)?,
    }
    if !store.is_fenced() {
        tracing::warn!("{}: {NO_FENCING_RISK}", place.url);
    }
    let total = rustix::fs::statvfs(folder.path()).map_or(0, |stat| stat.f_blocks.saturating_mul(stat.f_frsize));
    let limits = CacheLimits { bytes: config.store_cache, keep_free: (total / KEEP_FREE.0).min(KEEP_FREE.1) };
    let store = coded(Arc::new(store))?;
    let cached = CachedStore::within(store.clone(), &layout.cache_of(id), limits, share.memory).map_err(failed)?;
    Ok(OpenedStore { objects: Arc::new(cached), below: UncachedStore { objects: store, is_plain, is_newest }, away })
}

/// Fails if the store has a newer backup than the data directory knows. Using such an outdated directory would delete
/// everything that was stored since as garbage.
fn check_newest(dir: &Path, store: &dyn ObjectStore) -> nexus_kernel::Result<()> {
    match remote::is_old(dir, &repository::numbers(store)?)? {
        true => Err(nexus_kernel::Error::Corrupt(remote::USED_SINCE.to_owned())),
        false => Ok(()),
    }
}

/// That a store has no content which is newer than the data folder is now: that would be deleted as nobody's.
fn no_strangers(
    folder: &DataDir,
    layout: &Layout,
    (id, place): (StoreId, &StoreLocation),
    code: impl Fn(Arc<dyn ObjectStore>) -> std::result::Result<Arc<dyn ObjectStore>, String> + Send + Sync + 'static,
) -> Result<Precondition> {
    let (writer, restored_below) = (folder.identity().writer, layout.restored_below()?);
    let known = StaleCopyCheck::read(&RealDisk::new(), folder.path(), writer, id, restored_below)
        .map_err(|error| failed_at(folder.path(), place, error))?;
    let (url, options) = (place.url.clone(), options(place)?);
    Ok(Arc::new(move || {
        let objects = code(Arc::new(CloudStore::open(&url, &options)?)).map_err(nexus_kernel::Error::Io)?;
        let Some(blob) = known.find_foreign_object(&*objects)? else { return Ok(()) };
        tracing::error!("{url} has blob {:016x}, which this data folder has not sent", blob.0);
        Err(nexus_kernel::Error::Corrupt(remote::USED_SINCE.to_owned()))
    }))
}

/// Before a new volume is made: refuses a store that does not answer, or that has one already.
pub fn check_new(config: &Config) -> Result<()> {
    if DataDir::inspect(&config.data)? != Found::Nothing {
        return Ok(());
    }
    let Some(place) = &config.cloud else { return check_local(config) };
    let made = dir_store::prepare(place, &config.data)?;
    match owner(&config.data, place)? {
        None => {
            try_changes_with(&config.data, place, chosen_fencing(config).unwrap_or(true))?;
            made.keep();
            Ok(())
        }
        Some(volume) => Err(Error::Setting {
            place: format!("store {}", place.url),
            problem: format!(
                "volume {} has its content there. If its data folder is lost, `nexus-fuse restore {}` brings it back \
                 (with the same --data or --volume, --endpoint and --store-key); for a new volume, choose a prefix of its own",
                nexus_kernel::util::text::printable(&volume),
                place.url
            ),
        }),
    }
}

/// The volume that has its content at `place`, if there is one. The store has to answer.
pub fn owner(folder: &Path, place: &StoreLocation) -> Result<Option<String>> {
    store_to_read(folder, place)?.owner().map_err(|error| failed_at(folder, place, error))
}

/// The store at `place`, which is asked nothing yet, for the volume in `folder`.
pub fn store_to_read(folder: &Path, place: &StoreLocation) -> Result<CloudStore> {
    CloudStore::open(&place.url, &options(place)?).map_err(|error| failed_at(folder, place, error))
}

/// What the store at `place` said to the volume in `folder`.
pub fn failed_at(folder: &Path, place: &StoreLocation, error: nexus_kernel::Error) -> Error {
    Error::kernel(folder, format!("use the store {}", place.url), error)
}

/// Refuses a store that nobody has yet where it can't be changed, or overwrites what it must not.
pub fn try_changes(folder: &Path, place: &StoreLocation) -> Result<()> {
    try_changes_with(folder, place, true)
}

/// Like [`try_changes`]; without `fencing` the service need not support conditional writes.
pub(crate) fn try_changes_with(folder: &Path, place: &StoreLocation, fencing: bool) -> Result<()> {
    let failed = |error| failed_at(folder, place, error);
    let store = CloudStore::open(&place.url, &options(place)?).map_err(failed)?;
    let word = random_u64().map_err(|error| Error::io("read random numbers", error))?;
    store.with_fencing(fencing).try_changes(&format!("{word:016x}")).map_err(failed)
}

/// Tries all that a volume asks of a store, and leaves nothing there.
pub fn probe(place: &StoreLocation) -> Result<Vec<ProbeStep>> {
    probe_with(place, true)
}

/// Like [`probe`]; without `fencing` the service need not support conditional writes.
pub fn probe_with(place: &StoreLocation, fencing: bool) -> Result<Vec<ProbeStep>> {
    let failed = |error| Error::Kernel { what: format!("use the store {}", place.url), error };
    let store = CloudStore::open(&place.url, &options(place)?).map_err(failed)?;
    let word = random_u64().map_err(|error| Error::io("read random numbers", error))?;
    Ok(store.with_fencing(fencing).probe(&format!("{word:016x}")))
}

/// Where the service is, refused if that is no address, and what it is to be asked with.
fn options(place: &StoreLocation) -> Result<CloudOptions> {
    if let Some(endpoint) = &place.endpoint {
        crate::config::check_endpoint(endpoint)
            .map_err(|problem| Error::Setting { place: "endpoint".to_owned(), problem })?;
    }
    Ok(CloudOptions {
        endpoint: place.endpoint.clone(),
        region: place.region.clone(),
        credentials: place.credentials.clone(),
        ..CloudOptions::default()
    })
}

/// Longest that requests of an attached bucket are tried again, and that nothing may move of one.
const ATTACHED: (Duration, Duration) = (Duration::from_secs(8), Duration::from_secs(15));

/// Opens a bucket that is somebody's own, to be shown as it is; `look` asks it whether it answers.
pub fn bucket(place: &StoreLocation, limits: StoreLimits, memory: Arc<StoreMemory>, look: bool) -> Result<Bucket> {
    let failed = |error| Error::Kernel { what: format!("use the bucket {}", place.url), error };
    let options = CloudOptions { deadline: ATTACHED.0, silence: ATTACHED.1, ..options(place)? };
    let bucket = Bucket::open(&place.url, &options, Limiter::new(limits), memory).map_err(failed)?;
    if look {
        bucket.check().map_err(failed)?;
    }
    Ok(bucket)
}
