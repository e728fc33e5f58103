//! Opens stores outside the data directory: buckets, `file://` directories and `memory://`. Opening a store for writing
//! claims it for this data directory (fencing) and puts a cache on the local disk in front of it.

mod connector;
mod dir_store;
pub(in crate::volume) mod lost_claim;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nexus_content::StaleCopyCheck;
use nexus_drivers::disk::RealDisk;
use nexus_drivers::object_store::{
    Bucket, CacheLimits, CachedStore, Claimant, CloudOptions, CloudStore, Limiter, Precondition, ProbeStep, StoreMemory,
};
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::{ObjectStore, StoreId};

pub(in crate::volume) use self::connector::Connector;
use super::opened::{Access, OpenedStore, check_local};
use super::unclaimed;
use crate::config::{
    BackupTimes, Codec, Compression, Config, FENCING, KeySource, NO_FENCING, StoreLimits, StoreLocation,
};
use crate::error::{Error, Result};
use crate::volume::backup::client::Connection;
use crate::volume::backup::remote;
use crate::volume::backup::repository;
use crate::volume::data_dir::{DataDir, Found, Layout, id_text, random_u64};

/// The cache leaves this much of the disk free: its size divided by the first value, up to the second value in bytes.
const KEEP_FREE: (u64, u64) = (20, 10 << 30);

/// The warning for a store without fencing.
pub const NO_FENCING_RISK: &str = "fencing is off: never mount or restore this volume on two machines at once, or they could overwrite each other's data";

/// Whether the options turn fencing on or off; `None` leaves it as the store has recorded it.
fn chosen_fencing(config: &Config) -> Option<bool> {
    config.options.rsplit(',').find_map(|option| match option.trim() {
        FENCING => Some(true),
        NO_FENCING => Some(false),
        _ => None,
    })
}

/// Refuses to run a key command that is recorded in another user's data directory.
fn check_key_command(dir: &DataDir, config: &Config, id: StoreId, location: &StoreLocation) -> Result<()> {
    let is_given = id == StoreId(0) && config.store_key.is_some();
    let runs = location.coding.key.as_ref().is_some_and(|key| matches!(key.source, KeySource::Command(_)));
    let owner = rustix::fs::stat(dir.path()).map(|stat| stat.st_uid);
    if is_given || !runs || owner == Ok(rustix::process::geteuid().as_raw()) {
        return Ok(());
    }
    Err(Error::refused(
        format!("store {}", location.url),
        error!(PermissionDenied, "the data directory belongs to another user and gets its key from a command")
            .hint("check that the command is safe, then give it with --store-key"),
    ))
}

/// False only for a default store that was created with compression or encryption. Such a store keeps its encoded
/// format even if compression is now off.
fn was_created_plain(dir: &DataDir, id: StoreId) -> bool {
    id != StoreId(0) || dir.identity().cloud.as_ref().is_none_or(|location| location.coding.is_plain())
}

/// A store's share of the resources for transfers.
#[derive(Clone)]
pub(crate) struct TransferBudget {
    /// Limits requests in flight and bandwidth.
    pub limiter: Arc<Limiter>,
    /// Limits the memory of uploads and downloads in flight.
    pub memory: Arc<StoreMemory>,
}

/// The location of the default store, with the overrides from `config` applied.
fn default_location(dir: &DataDir, config: &Config) -> Result<StoreLocation> {
    let Some(location) = &dir.identity().cloud else {
        return Err(Error::Damaged { path: dir.path().to_owned(), problem: "FORMAT names no store".to_owned() });
    };
    Ok(StoreLocation {
        coding: effective_codec(location, config)?,
        url: location.url.clone(),
        endpoint: config.endpoint.clone().or_else(|| location.endpoint.clone()),
        region: config.region.clone().or_else(|| location.region.clone()),
        credentials: location.credentials.clone(),
    })
}

/// The codec of the default store, with the overrides from `config` applied.
fn effective_codec(location: &StoreLocation, config: &Config) -> Result<Codec> {
    let mut coding = location.coding.clone();
    let refused = |setting: &str, problem: &str| Error::setting(setting, problem);
    if coding.is_plain() && config.store_compression.is_some_and(|compression| compression != Compression::None) {
        return Err(refused(
            "store_compression",
            "this volume's store was created without compression: add another with `nexus-fuse store add`, and migrate",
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

/// The default store of a new volume, with the fingerprint of its key.
pub fn new_place(config: &Config) -> Result<Option<StoreLocation>> {
    config.cloud.clone().map(StoreLocation::with_key_fingerprint).transpose()
}

/// Does the work of [`open_place`], and also returns what backups and takeovers need.
fn connect(
    dir: &DataDir,
    config: &Config,
    (id, location): (StoreId, &StoreLocation),
    layout: &Layout,
    access: Access,
    budget: TransferBudget,
) -> Result<(OpenedStore, Connection)> {
    let identity = dir.identity();
    let failed = |error| failed_at(dir.path(), location, error);
    let refused = |why| Error::refused(format!("store {}", location.url), why);
    check_key_command(dir, config, id, location)?;
    // The keys are checked before the claim below, which fences any other copy of the data directory.
    let keys = location.coding.keys().or_code(ErrorCode::InvalidInput).map_err(refused)?;
    let mut store = CloudStore::limited(&location.url, &options(location)?, budget.limiter).map_err(failed)?;
    store = store.within(budget.memory.clone());
    if let Some(is_on) = chosen_fencing(config).filter(|_| id == StoreId(0) || access == Access::Change { new: true }) {
        store = store.with_fencing(is_on);
    }
    let scratch = layout.cache_of(id);
    let is_plain = location.coding.is_plain() && was_created_plain(dir, id);
    let coding = location.coding.clone();
    let code = move |store: Arc<dyn ObjectStore>| {
        if is_plain { Ok(store) } else { coding.wrap(store, keys.clone(), &scratch).or_code(ErrorCode::Io) }
    };
    let coded = |store| code(store).map_err(refused);
    let finish = |store: CloudStore, is_newest, away| {
        let client = Arc::new(store);
        let uncached = coded(client.clone())?;
        let mut objects = uncached.clone();
        if access != Access::Look || layout.view().exists() {
            let total = rustix::fs::statvfs(dir.path()).map_or(0, |stat| stat.f_blocks.saturating_mul(stat.f_frsize));
            let limits = CacheLimits { bytes: config.store_cache, keep_free: (total / KEEP_FREE.0).min(KEEP_FREE.1) };
            objects =
                Arc::new(CachedStore::within(objects, &layout.cache_of(id), limits, budget.memory).map_err(failed)?);
        }
        let connection = Connection { id, client, objects: uncached, is_plain, is_newest, origin: origin(location)? };
        Ok((OpenedStore { objects, away }, connection))
    };
    let Access::Change { new } = access else { return finish(store, false, None) };
    let random = || random_u64().map_err(|error| Error::io("read random numbers", error));
    let word = format!("{:016x}{:016x}", random()?, random()?);
    let claimant = Claimant { volume: id_text(&identity.id), word, file: layout.claim_of(id) };
    if unclaimed::read(dir.path()).map_err(failed)?.contains(&id) {
        store.leave_unclaimed(claimant);
        return finish(store, false, None);
    }
    let mut is_newest = new || !dir.is_finished();
    if id == remote::backup_store(dir.path())? && !is_newest && config.store_backup != BackupTimes::Never {
        // This check also precedes the claim. For an unreachable store it is repeated before the first backup, and
        // nothing is deleted from the store until that backup is made.
        let read_only = store_to_read(dir.path(), location)?;
        if matches!(read_only.owner(), Ok(Some(_))) && read_only.was_taken_from(&claimant.file) != Ok(true) {
            let has_moved =
                identity.cloud.as_ref().is_some_and(|saved| id == StoreId(0) && saved.endpoint != location.endpoint);
            check_newest(dir.path(), &*coded(Arc::new(read_only))?, has_moved).map_err(|error| match error {
                nexus_kernel::Error::Corrupt(problem) => refused(CodedError::new(ErrorCode::Conflict, problem)),
                other => failed(other),
            })?;
            is_newest = true;
        }
    }
    let is_checked = !new && !config.accept_outdated && !location.url.is_volatile();
    let precondition = is_checked.then(|| no_foreign_objects(dir, layout, (id, location), code.clone())).transpose()?;
    store = store.with_proof(lost_claim::proof(dir, id, code.clone()));
    let mut away = None;
    match store.claim_if(claimant, precondition) {
        Err(nexus_kernel::Error::Unavailable(_)) if !new && store.stats().is_some_and(|seen| seen.is_taken_over) => {
            away = Some(format!("{} {}", location.url, remote::TAKEN_OVER));
        }
        Err(nexus_kernel::Error::Unavailable(why)) if !new => {
            let note =
                format!("{why}; continuing with the local content; the rest becomes available when the store responds");
            tracing::warn!("{note}");
            away = Some(note);
        }
        Err(nexus_kernel::Error::Corrupt(problem)) => {
            return Err(refused(CodedError::new(ErrorCode::Conflict, problem)));
        }
        other => other.map_err(failed)?,
    }
    if !store.is_fenced() {
        tracing::warn!("{}: {NO_FENCING_RISK}", location.url);
    }
    finish(store, is_newest, away)
}

/// The service that a store's requests go to, unless that is its provider's default.
pub(crate) fn resolved_endpoint(location: &StoreLocation) -> Result<Option<String>> {
    let failed = |error| Error::Kernel { what: format!("use the store {}", location.url), error };
    options(location)?.resolved_endpoint(&location.url).map_err(failed)
}

/// A text that is the same for two locations only if they are the same store.
pub(crate) fn origin(location: &StoreLocation) -> Result<String> {
    Ok(format!("{} {}", location.url, resolved_endpoint(location)?.unwrap_or_default()))
}

/// Fails if the store has a newer backup than the data directory knows. Using such an outdated directory would delete
/// everything that was stored since as garbage.
///
/// A store that `has_moved` to another endpoint may be an outdated copy too, and claiming that would fence the original.
fn check_newest(dir: &Path, store: &dyn ObjectStore, has_moved: bool) -> nexus_kernel::Result<()> {
    let numbers = repository::numbers(store)?;
    if remote::is_outdated(dir, &numbers)? {
        return Err(nexus_kernel::Error::Corrupt(remote::OUTDATED_COPY.to_owned()));
    }
    if !has_moved {
        return Ok(());
    }
    let history = remote::history::History::read(dir).map_err(|error| {
        nexus_kernel::Error::Corrupt(format!(
            "cannot tell whether the copy at this --endpoint has the volume's newest backup, because {error}. Remove that \
             file if you copied the bucket after the last unmount, or mount without --endpoint"
        ))
    })?;
    if numbers.last().copied().unwrap_or(0) < history.head {
        let problem = "at this --endpoint it lacks the volume's newest backup: copy the bucket again while the volume is \
                       unmounted, or mount without --endpoint";
        return Err(nexus_kernel::Error::Corrupt(problem.to_owned()));
    }
    Ok(())
}

/// A precondition for claiming a store: it holds no content newer than the data directory, which GC would delete.
fn no_foreign_objects(
    dir: &DataDir,
    layout: &Layout,
    (id, location): (StoreId, &StoreLocation),
    code: impl Fn(Arc<dyn ObjectStore>) -> CodedResult<Arc<dyn ObjectStore>> + Send + Sync + 'static,
) -> Result<Precondition> {
    let (writer, restored_below) = (dir.identity().writer, layout.restored_below()?);
    let known = StaleCopyCheck::read(&RealDisk::new(), dir.path(), writer, id, restored_below)
        .map_err(|error| failed_at(dir.path(), location, error))?;
    let (url, options) = (location.url.clone(), options(location)?);
    Ok(Arc::new(move || {
        let objects = code(Arc::new(CloudStore::open(&url, &options)?))
            .map_err(|error| nexus_kernel::Error::Io(error.to_string()))?;
        let Some(blob) = known.find_foreign_object(&*objects)? else { return Ok(()) };
        tracing::error!("{url} has blob {:016x}, which this data directory did not upload", blob.0);
        Err(nexus_kernel::Error::Corrupt(remote::OUTDATED_COPY.to_owned()))
    }))
}

/// Before a volume is created, rejects a store that is unreachable or already belongs to a volume.
pub fn check_new(config: &Config) -> Result<()> {
    if DataDir::inspect(&config.data)? != Found::Nothing {
        return Ok(());
    }
    let Some(location) = &config.cloud else { return check_local(config) };
    let created = dir_store::prepare(location, &config.data)?;
    let owner = owner(&config.data, location)?;
    check_not_of_zone(location, owner.as_deref())?;
    match owner {
        None => {
            try_changes(&config.data, location, chosen_fencing(config).unwrap_or(true))?;
            created.keep();
            Ok(())
        }
        Some(volume) => Err(Error::refused(
            format!("store {}", location.url),
            error!(
                AlreadyExists,
                "volume {} has its content there, and `nexus-fuse mount DIR --from URL` shows its files. If its data directory is lost, `nexus-fuse restore {}` \
                 brings it back (with the same --data or --volume, --endpoint and --store-key); for a new \
                 volume, choose a separate prefix",
                nexus_kernel::util::text::printable(&volume),
                location.url
            ),
        )),
    }
}

/// Refuses a store whose `owner` is a zone, which a volume can neither use nor restore.
pub(crate) fn check_not_of_zone(location: &StoreLocation, owner: Option<&str>) -> Result<()> {
    let Some(zone) = owner.and_then(|owner| owner.strip_prefix("zone-")) else { return Ok(()) };
    let url = &location.url;
    let problem = error!(AlreadyExists, "it belongs to zone {}", nexus_kernel::util::text::printable(zone));
    let hint = format!("`nexus-fuse zone restore {url} PATH` restores that zone; a volume needs a separate prefix");
    Err(Error::refused(format!("store {url}"), problem.hint(hint)))
}

/// The id of the volume that owns the store at `location`, if any. The store must be reachable.
pub fn owner(dir: &Path, location: &StoreLocation) -> Result<Option<String>> {
    store_to_read(dir, location)?.owner().map_err(|error| failed_at(dir, location, error))
}

/// Creates a client for the store at `location`, without sending a request. `dir` is used only in errors.
pub(crate) fn store_to_read(dir: &Path, location: &StoreLocation) -> Result<CloudStore> {
    CloudStore::open(&location.url, &options(location)?).map_err(|error| failed_at(dir, location, error))
}

/// Wraps an error from the store at `location`, for the volume in `dir`.
pub(crate) fn failed_at(dir: &Path, location: &StoreLocation, error: nexus_kernel::Error) -> Error {
    Error::kernel(dir, format!("use the store {}", location.url), error)
}

/// Checks that an unclaimed store accepts writes and, with `fencing`, that it honours conditional writes.
pub(crate) fn try_changes(dir: &Path, location: &StoreLocation, fencing: bool) -> Result<()> {
    let failed = |error| failed_at(dir, location, error);
    let store = CloudStore::open(&location.url, &options(location)?).map_err(failed)?;
    let word = random_u64().map_err(|error| Error::io("read random numbers", error))?;
    store.with_fencing(fencing).try_changes(&format!("{word:016x}")).map_err(failed)
}

/// Tests every operation that a volume needs from a store, and leaves nothing behind. Without `fencing`, the service need
/// not support conditional writes.
pub fn probe(location: &StoreLocation, fencing: bool) -> Result<Vec<ProbeStep>> {
    let failed = |error| Error::Kernel { what: format!("use the store {}", location.url), error };
    let store = CloudStore::open(&location.url, &options(location)?).map_err(failed)?;
    let word = random_u64().map_err(|error| Error::io("read random numbers", error))?;
    Ok(store.with_fencing(fencing).probe(&format!("{word:016x}")))
}

/// The client options for a store, with the endpoint validated.
fn options(location: &StoreLocation) -> Result<CloudOptions> {
    if let Some(endpoint) = &location.endpoint {
        crate::config::check_endpoint(endpoint).map_err(|why| Error::setting("endpoint", why.to_string()))?;
    }
    Ok(CloudOptions {
        endpoint: location.endpoint.clone(),
        region: location.region.clone(),
        credentials: location.credentials.clone(),
        ..CloudOptions::default()
    })
}

/// For requests to an attached bucket: the retry deadline, and the idle timeout.
const ATTACHED_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(8), Duration::from_secs(15));

/// Opens an existing bucket in order to attach it. With `check`, verifies that it is reachable.
pub fn bucket(location: &StoreLocation, limits: StoreLimits, memory: Arc<StoreMemory>, check: bool) -> Result<Bucket> {
    let failed = |error| Error::Kernel { what: format!("use the bucket {}", location.url), error };
    let options = CloudOptions { deadline: ATTACHED_TIMEOUTS.0, silence: ATTACHED_TIMEOUTS.1, ..options(location)? };
    let bucket = Bucket::open(&location.url, &options, Limiter::new(limits), memory).map_err(failed)?;
    if check {
        bucket.check().map_err(failed)?;
    }
    Ok(bucket)
}

/// Creates a client for a zone's store. Its timeouts are short, because other members may be able to help.
#[cfg(feature = "cluster")]
pub(crate) fn zone_store(location: &StoreLocation) -> CodedResult<CloudStore> {
    let usual = options(location)?;
    let options = CloudOptions {
        deadline: ATTACHED_TIMEOUTS.0,
        throttled_deadline: Some(usual.deadline),
        // The operator has approved this endpoint alone.
        follows_redirects: false,
        ..usual
    };
    Ok(CloudStore::open(&location.url, &options)?)
}

/// Validates and creates the directory of a `file://` store for a zone of the volume in `data`.
#[cfg(feature = "cluster")]
pub(crate) fn prepare_directory(location: &StoreLocation, data: &Path) -> Result<()> {
    dir_store::prepare(location, data).map(dir_store::CreatedDir::keep)
}
