//! Restores a volume from the metadata backups in its default store.
//!
//! The volume is assembled in `restoring/` inside the data directory, where no mount takes it for a volume. Its files
//! then move up one level, `FORMAT` last.

use std::fs;
use std::io::{BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_content::checksum_transfer;
use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::{RedbMetastore, RedbOptions};
use nexus_drivers::object_store::{Claimant, CloudStore};
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::fs::FsOptions;
use nexus_kernel::model::{Blob, BlobState, decode};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::util::text::{Printable, printable};
use nexus_kernel::{BlobId, Metastore, StoreId, Table, Timestamp, ZoneIndex};
use nexus_zone::backup::{Header, apply};

use super::Volume;
use super::backup::chain_state::{record_last_number, record_time};
use super::backup::lost_files;
use super::backup::remote::sections::{Section, newest_intact, next_section};
use super::backup::remote::{LOADED_SERVICES, checksums, database};
use super::backup::repository::{BackupRepository, chain_of, is_damage};
use super::data_dir::{DataDir, Found, Identity, Layout, id_text, parse_format};
use super::repair::repair_metadata;
use super::stores::{StoreList, cloud};
use crate::config::last_mount::{self, LastMount};
use crate::config::{ByteSize, Config, StoreLocation};
use crate::error::{Error, Result};
use crate::volume::atomic_file::{create_private_dir, write_atomically};

/// The subdirectory in which the volume is assembled.
const WORK_DIR: &str = "restoring";
/// An upper bound on the blobs that the volume may have uploaded, or begun to, since its newest backup. The blob
/// counter skips this many ids.
const MAX_BLOBS_SINCE_BACKUP: u64 = 1 << 20;

/// The result of a restore.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The time of the restored state.
    pub taken: Timestamp,
    /// The number of files and directories.
    pub inodes: u64,
    /// The paths of files with content that the stores lack, or have only damaged. Reading that content fails with EIO.
    pub lossy: Vec<String>,
    /// Warnings for the user, one sentence each.
    pub notes: Vec<String>,
}

/// How to restore a volume.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// If the newest backup of the metadata is damaged, takes the newest intact one. If there is none, leaves out the
    /// zones that the damage affects. The restored volume deletes what was left out from its stores.
    pub salvage: bool,
}

/// Restores the volume whose default store is `config.cloud` into `config.data`, which must not hold a volume. This
/// fences any process that still has the volume open. `progress` receives messages for the user.
pub fn restore(config: &Config, progress: &mut dyn FnMut(&str)) -> Result<Restored> {
    restore_with(config, RestoreOptions::default(), progress)
}

/// Restores a volume as [`restore`] does, with these options.
pub fn restore_with(config: &Config, options: RestoreOptions, progress: &mut dyn FnMut(&str)) -> Result<Restored> {
    let Some(location) = &config.cloud else {
        return Err(Error::setting("restore", "give the volume's store, such as s3://BUCKET/PREFIX"));
    };
    let work = config.data.join(WORK_DIR);
    // Remove the remains of an interrupted attempt.
    if let Err(error) = fs::remove_dir_all(&work)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(Error::io(format!("remove {}", work.display()), error));
    }
    if DataDir::inspect(&config.data)? != Found::Nothing {
        let problem = error!(AlreadyExists, "{} already has a volume", config.data.display())
            .hint("choose another name with --volume, or another directory with --data");
        return Err(Error::refused("restore", problem));
    }
    let existed = config.data.exists();
    let restored = restore_into(config, location, options, &work, progress);
    if restored.is_err() {
        let _ = fs::remove_dir_all(&work);
        if !existed {
            let _ = fs::remove_dir(&config.data);
        }
    }
    restored
}

fn restore_into(
    config: &Config,
    location: &StoreLocation,
    options: RestoreOptions,
    work: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<Restored> {
    let location = location.clone().with_key_fingerprint()?;
    let store = cloud::store_to_read(&config.data, &location)?;
    let store_error = |why| Error::refused(format!("store {}", location.url), why);
    let Some(owner) = store.owner().map_err(|error| cloud::failed_at(&config.data, &location, error))? else {
        return Err(store_error(error!(NotFound, "no volume has its content there")));
    };
    cloud::check_not_of_zone(&location, Some(&owner))?;
    create_dir(work)?;
    let layout = Layout::of(work);
    let repository = open_repository(Arc::new(store), &location, &layout.cache).map_err(store_error)?;
    let failed = |error| match error {
        // Not `Error::Damaged`, which would suggest running fsck on a volume that does not exist yet.
        nexus_kernel::Error::Corrupt(problem) => store_error(CodedError::new(ErrorCode::Damaged, problem)),
        other => cloud::failed_at(&config.data, &location, other),
    };
    let numbers = repository.numbers().map_err(failed)?;
    let Some(newest) = numbers.last() else {
        let key = match location.coding.key {
            Some(_) => " that this key opens: the last key in the key source must be the volume's own",
            None => "; if its content is encrypted, give --store-key",
        };
        return Err(store_error(error!(NotFound, "volume {owner} has no backup of its metadata there{key}")));
    };
    let unreadable = |error| match error {
        nexus_kernel::Error::Corrupt(_) | nexus_kernel::Error::NotFound if is_damage(&error) && !options.salvage => {
            let problem = match error {
                nexus_kernel::Error::Corrupt(problem) => problem,
                _ => "a backup of the metadata is missing".to_owned(),
            };
            store_error(CodedError::new(ErrorCode::Damaged, problem).hint("--salvage restores what is still intact"))
        }
        other => failed(other),
    };
    let mut notes = Vec::new();
    let mut chosen = *newest;
    if options.salvage {
        progress("verifying the backups");
        chosen = newest_intact(&repository, &numbers).map_err(failed)?.unwrap_or(chosen);
    }
    if chosen != *newest {
        notes.push("later backups are damaged, so the changes since that time are lost".to_owned());
    }
    let (chain, header) = chain_of(&repository, chosen).map_err(unreadable)?;
    let identity = identity_of(&header, &location, work)?;
    if id_text(&identity.id) != owner {
        return Err(store_error(error!(
            Conflict,
            "the backup there is of volume {}, not of {owner}",
            id_text(&identity.id)
        )));
    }
    for (name, bytes) in header.files.iter().filter(|(name, _)| name != "FORMAT") {
        let dir = if name == LOADED_SERVICES { layout.services() } else { work.to_owned() };
        create_private_dir(&dir).map_err(|error| Error::io(format!("create {}", dir.display()), error))?;
        let path = dir.join(Path::new(name).file_name().unwrap_or_default());
        write_atomically(&path, bytes).map_err(failed)?;
    }
    let dir = DataDir::create_as(work, identity)?;
    progress(&format!("{} files and directories, in {} backups", header.inodes, chain.len()));
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let AppliedChain { zones, unchecked_bytes } =
        apply_chain(&disk, &layout, &repository, &chain, dir.identity().writer, options).map_err(unreadable)?;
    if unchecked_bytes > 0 {
        notes.push(format!(
            "the backup has no checksums for {} of content (those of releases before 0.3.0 have none), so damage that \
             it has suffered in a store without compression or encryption goes unnoticed",
            ByteSize(unchecked_bytes)
        ));
    }
    record_last_number(&layout.last_backup, *newest).map_err(failed)?;
    record_time(&layout, Some(header.taken));
    adopt_claims(&dir, &location, &layout)?;
    let mut lossy = Vec::new();
    // Backups stay on whatever the setting: turning them off deletes them, and an interrupted restore could not be
    // repeated.
    let store_backup = LastMount::read(work).unwrap_or_default().inherited_backup();
    // The other settings were those of the lost machine, and need no warning here.
    let _ = fs::remove_file(work.join(last_mount::FILE));
    let config = Config { data: work.to_owned(), cloud: None, store_backup, ..config.clone() };
    let open = |dir| Volume::open(dir, &config, FsOptions::default());
    let opened = open(dir);
    let is_complete = match &opened {
        Ok(volume) => volume.engine.content.never_sent().is_empty(),
        Err(error) => !matches!(error, Error::Damaged { .. }),
    };
    let volume = if is_complete {
        opened?
    } else {
        progress("some content is missing; looking for what can be saved");
        let is_usable = opened.is_ok();
        drop(opened);
        let dir = DataDir::open(work)?;
        match repair_metadata(&dir, &config, Some(&mut |_| Ok(()))) {
            Ok(plan) => lossy = plan.lossy,
            Err(error) if is_usable => notes.push(format!(
                "some files lack content that was never uploaded; `nexus-fuse fsck --repair` lists them, once all stores \
                 are reachable: {error}"
            )),
            Err(error) => return Err(error),
        }
        open(dir)?
    };
    notes.extend_from_slice(volume.store_manager().startup_warnings());
    let inodes = header.inodes + zones.iter().map(|zone| zone.header.inodes.saturating_sub(1)).sum::<u64>();
    if !zones.is_empty() {
        progress("restoring the zones");
    }
    notes.extend(restore_zones(&volume, &zones, &repository)?);
    let lost = lost_files::record(&volume.engine).map_err(failed)?;
    lossy.extend(lost.into_iter().filter(|file| file.zone != ZoneIndex(0)).map(|file| file.path));
    for zone in zones.iter().filter(|zone| zone.is_held_back && zone.header.inodes > 0) {
        let name = zone.header.files.first().map(|(_, name)| name.as_slice()).unwrap_or_default();
        notes.push(format!(
            "zone {} is {} s older than that, because the content of other members was still being copied",
            Printable(name),
            header.taken.sec - zone.header.taken.sec
        ));
    }
    drop(zones);
    if layout.zone_images().exists() {
        fs::remove_dir_all(layout.zone_images()).map_err(|error| Error::io("remove the zones' images", error))?;
    }
    notes.extend(missing_zones(&volume).map_err(failed)?);
    for branch in volume.snapshots().branches()?.iter().filter(|branch| branch.parent.is_none()) {
        notes.push(format!(
            "branch {} cannot be opened, because its zone's snapshots are not restored",
            printable(&branch.name)
        ));
    }
    // The store is fenced now, so no other process can add a backup.
    if repository.numbers().map_err(failed)?.last() != Some(newest) {
        notes.push("another daemon still had the volume open: its most recent changes are not restored".to_owned());
    }
    volume.close()?;
    drop(volume);
    move_up(work)?;
    Ok(Restored { taken: header.taken, inodes, lossy, notes })
}

/// A zone of the backup.
struct BackedUpZone {
    header: Header,
    /// Whether the newest backup has left it at the state of an earlier one, whose header this is.
    is_held_back: bool,
    metastore: RedbMetastore,
}

#[cfg(feature = "cluster")]
fn restore_zones(volume: &Volume, zones: &[BackedUpZone], repository: &BackupRepository) -> Result<Vec<String>> {
    use super::zones::backup::restore::of_volume::{ZoneImage, restore};
    let images: Vec<_> =
        zones.iter().map(|zone| ZoneImage { header: &zone.header, metastore: &zone.metastore }).collect();
    restore(&volume.zones, &images, repository)
}

#[cfg(not(feature = "cluster"))]
fn restore_zones(_: &Volume, zones: &[BackedUpZone], _: &BackupRepository) -> Result<Vec<String>> {
    if zones.is_empty() {
        return Ok(Vec::new());
    }
    Err(Error::missing_feature("the backup".to_owned(), "replicated zones", "cluster"))
}

/// A note for each mount point whose zone the backup lacks.
fn missing_zones(volume: &Volume) -> nexus_kernel::Result<Vec<String>> {
    let zones = volume.engine.fs.router().zones();
    let mut notes = Vec::new();
    for (index, _) in &zones {
        let mut mounts = volume.engine.fs.zone_mounts(*index)?;
        mounts.retain(|mount| zones.iter().all(|(_, zone)| zone.info().id != mount.target.zone));
        notes.extend(mounts.iter().map(|mount| {
            let path = mount.path.join(&b'/');
            let place = if *index == ZoneIndex(0) { format!(" at /{}", Printable(&path)) } else { String::new() };
            format!(
                "the files of zone {}{place} are not restored, because the backup lacks them: join it again, if it has \
                 another member, or use `nexus-fuse zone unmount DIR` and `nexus-fuse zone restore URL DIR` if it has \
                 a store",
                printable(&mount.target.name)
            )
        }));
    }
    Ok(notes)
}

fn create_dir(path: &Path) -> Result<()> {
    fs::create_dir_all(path).map_err(|error| Error::io(format!("create {}", path.display()), error))
}

fn open_repository(store: Arc<CloudStore>, location: &StoreLocation, scratch: &Path) -> CodedResult<BackupRepository> {
    match location.coding.keys().or_code(ErrorCode::InvalidInput)? {
        Some(keys) => BackupRepository::new(
            location.coding.wrap(store, Some(keys), scratch).or_code(ErrorCode::Io)?,
            false,
            scratch,
        ),
        // An unencrypted store compresses backups in the same format as the repository itself does.
        None => BackupRepository::new(store, true, scratch),
    }
}

/// The identity recorded in the backup, updated with the store's current location.
fn identity_of(header: &Header, location: &StoreLocation, work: &Path) -> Result<Identity> {
    let format = header.files.iter().find(|(name, _)| name == "FORMAT");
    let Some((_, text)) = format else {
        return Err(Error::Damaged { path: work.to_owned(), problem: "the backup has no FORMAT".to_owned() });
    };
    let mut identity = parse_format(work, text)?;
    if let Some(recorded) = &mut identity.cloud {
        recorded.url = location.url.clone();
        recorded.endpoint = location.endpoint.clone().or(recorded.endpoint.take());
        recorded.region = location.region.clone().or(recorded.region.take());
        if let (Some(key), Some(now)) = (&mut recorded.coding.key, &location.coding.key) {
            key.source = now.source.clone();
        }
    }
    Ok(identity)
}

/// The result of [`apply_chain`].
struct AppliedChain {
    /// The zones of the newest backup.
    zones: Vec<BackedUpZone>,
    /// The content that this volume wrote, and for which the chain has no checksums.
    unchecked_bytes: u64,
}

/// Applies the backup chain to a new metastore, the services' database and the checksum files, and sets the blob counter
/// above every id that may have been used.
fn apply_chain(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    repository: &BackupRepository,
    chain: &[u64],
    writer: u32,
    options: RestoreOptions,
) -> nexus_kernel::Result<AppliedChain> {
    disk.create_dir_all(&layout.meta)?;
    let open = |path: &Path| RedbMetastore::open_or_create(disk.clone(), path, RedbOptions::default());
    let metastore = open(&layout.root_meta)?;
    let mut database_hash = None;
    let mut zones: Vec<BackedUpZone> = Vec::new();
    for number in chain {
        let mut earlier = std::mem::take(&mut zones);
        let mut is_in_zones = false;
        let applied = repository.read(*number, |backup: &mut dyn Read| {
            let mut backup = BufReader::with_capacity(1 << 20, backup);
            apply(&mut backup, &metastore)?;
            loop {
                is_in_zones = true;
                let (id, mut bytes) = match next_section(&mut backup)? {
                    None => return Ok(()),
                    Some(Section::Zone { id, bytes }) => (id, bytes),
                    Some(Section::Checksums(bytes)) => {
                        checksums::read_section(bytes, &mut |blob, file| write_checksums(layout, blob, file))?;
                        continue;
                    }
                    Some(Section::Database(mut bytes)) => {
                        // The database comes first, so after a zone this is the damaged start of another one.
                        is_in_zones = !zones.is_empty();
                        database_hash = database::restore::apply(&mut bytes, layout)?.or(database_hash);
                        continue;
                    }
                };
                let (metastore, last) = match earlier.extract_if(.., |zone| zone.header.volume == id).next() {
                    Some(zone) => (zone.metastore, Some(zone.header)),
                    None => {
                        disk.create_dir_all(&layout.zone_images())?;
                        (open(&layout.zone_images().join(format!("{}-{number}.redb", id_text(&id))))?, None)
                    }
                };
                let header = apply(&mut bytes, &metastore)?;
                let is_held_back = header.taken == Timestamp::default();
                let header = if is_held_back { last.unwrap_or(header) } else { header };
                zones.push(BackedUpZone { header, is_held_back, metastore });
            }
        });
        match applied {
            // The zones that are left out start afresh in the next backup, and are not restored unless that has all of them.
            Err(error @ nexus_kernel::Error::Corrupt(_)) if options.salvage && is_in_zones && is_damage(&error) => {}
            applied => applied?,
        }
    }
    database_hash.map_or(Ok(()), |hash| database::restore::verify(layout, hash))?;
    // The store may still have unused blobs from after an earlier restore.
    let mut highest = layout.restored_below().map_err(|error| nexus_kernel::Error::Corrupt(error.to_string()))?;
    let mut unchecked_bytes = 0;
    for metastore in zones.iter().map(|zone| &zone.metastore).chain([&metastore]) {
        metastore.snapshot()?.scan(Table::Blob, &[], &[0xff; 9], &mut |key, value| {
            let blob = key.try_into().map_or(BlobId::NONE, |id| BlobId(u64::from_be_bytes(id)));
            let (by, counter) = blob.origin();
            if by == writer {
                highest = counter.max(highest);
                // A backup may go ahead without an open blob of an added store. That is reported as missing.
                if !checksum_transfer::path(&layout.folder, blob).exists()
                    && let Ok(record) = decode::<Blob>("blob", value)
                    && (record.state == BlobState::Sealed || blob.store() == StoreId(0))
                {
                    unchecked_bytes += record.live;
                }
            }
            std::ops::ControlFlow::Continue(())
        })?;
    }
    // One call instead of one for each checksum file.
    let synced = fs::File::open(&layout.folder).and_then(|dir| Ok(rustix::fs::syncfs(dir)?));
    synced.map_err(|error| nexus_kernel::Error::from_io("sync the restored checksums", &error))?;
    nexus_content::init_blob_counter(disk.clone(), &layout.folder, writer, highest + MAX_BLOBS_SINCE_BACKUP)?;
    write_atomically(&layout.restored, format!("{}\n", highest + MAX_BLOBS_SINCE_BACKUP).as_bytes())?;
    Ok(AppliedChain { zones, unchecked_bytes })
}

/// Writes the checksum file of a blob, without syncing it.
fn write_checksums(layout: &Layout, blob: BlobId, file: &[u8]) -> nexus_kernel::Result<()> {
    let path = checksum_transfer::path(&layout.folder, blob);
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, file));
    written.map_err(|error| nexus_kernel::Error::from_io(format!("write {}", path.display()), &error))
}

/// Adopts the claims that the stores currently hold, as if this directory had made them. For an unreachable store, that
/// happens once it responds.
fn adopt_claims(dir: &DataDir, location: &StoreLocation, layout: &Layout) -> Result<()> {
    let list = StoreList::load(dir.path())?;
    let others = list.stores().iter().filter(|store| !store.place.url.is_volatile());
    for (id, location) in others.map(|store| (store.id, &store.place)).chain([(StoreId(0), location)]) {
        // A bucket that was emptied starts afresh. An empty directory does not, since it may be a disk that is not
        // mounted.
        if location.url.is_bucket() && matches!(cloud::owner(dir.path(), location), Ok(None)) {
            continue;
        }
        let (volume, file) = (id_text(&dir.identity().id), layout.claim_of(id));
        let followed = Claimant { volume, word: String::new(), file }.follow_any();
        followed.map_err(|error| cloud::failed_at(dir.path(), location, error))?;
    }
    Ok(())
}

/// Moves the contents of `work` into its parent directory, and restricts that to its owner.
fn move_up(work: &Path) -> Result<()> {
    let data = work.parent().unwrap_or(work);
    let failed = |path: &Path, error| Error::io(format!("move {}", path.display()), error);
    fs::set_permissions(data, fs::Permissions::from_mode(0o700)).map_err(|error| failed(data, error))?;
    let entries = fs::read_dir(work).map_err(|error| failed(work, error))?;
    let mut paths: Vec<PathBuf> = entries
        .collect::<std::io::Result<Vec<_>>>()
        .map_err(|error| failed(work, error))?
        .iter()
        .map(|e| e.path())
        .collect();
    // The volume exists once FORMAT does.
    paths.sort_unstable_by_key(|path| path.ends_with("FORMAT"));
    for path in paths {
        let target = data.join(path.file_name().unwrap_or_default());
        if path.ends_with("FORMAT") {
            fs::File::open(data).and_then(|dir| dir.sync_all()).map_err(|error| failed(&path, error))?;
        }
        fs::rename(&path, &target).map_err(|error| failed(&path, error))?;
    }
    fs::remove_dir(work).map_err(|error| failed(work, error))?;
    fs::File::open(data).and_then(|dir| dir.sync_all()).map_err(|error| failed(data, error))
}
