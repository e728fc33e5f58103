//! Restores a volume from the metadata backups in its store, and takes its stores over.
//!
//! The volume is assembled in `restoring/` inside the data directory, where no mount takes it for a volume. Its files
//! then move up one level, `FORMAT` last.

mod keys;
mod load;
#[cfg(feature = "services")]
mod readmitted;
mod source;
mod versions;
mod view;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_drivers::disk::RealDisk;
use nexus_drivers::object_store::{Claimant, CloudStore};
use nexus_errors::error;
use nexus_kernel::fs::FsOptions;
use nexus_kernel::util::text::{Printable, printable};
use nexus_kernel::{BlobId, Clock, ObjectStore, StoreId, SystemClock, Timestamp, ZoneIndex, block_on};

pub use self::keys::{KeyRole, KeyUsage, key_usage};
pub use self::source::list_backups;
pub use self::versions::list_versions;
pub use self::view::{PreparedView, prepare_view, remove_view};

use self::load::{BackedUpZone, Loaded};
use self::source::{Source, decrypted};
use super::Volume;
use super::backup::chain_state::{last_number, record_last_number, record_time};
use super::backup::client::{first_id_after, list_objects};
use super::backup::clock::BackupClock;
use super::backup::listing::{BackupChoice, Listing};
use super::backup::lost_files;
use super::backup::remote::backup_store;
use super::backup::remote::checks::save_findings;
use super::backup::remote::history::{History, KEEP_FILE, Keep};
use super::backup::repository::BackupRepository;
use super::backup::retention::{NextIds, UNKNOWN_IDS};
use super::data_dir::{DataDir, Found, Layout, id_text};
use super::repair::repair_metadata;
use super::stores::{StoreList, cloud, unclaimed};
use crate::config::Config;
use crate::config::last_mount::{self, LastMount};
use crate::error::{Error, Result};
use crate::volume::atomic_file::write_atomically;

/// The subdirectory in which the volume is assembled.
const WORK_DIR: &str = "restoring";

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
pub struct RestoreOptions {
    /// If the newest backup of the metadata is damaged, takes the newest intact one. If there is none, leaves out the
    /// zones that the damage affects. What was left out stays in the store for at least a week.
    pub salvage: bool,
    /// Takes an earlier backup. The later ones stay.
    pub at: Option<BackupChoice>,
}

/// Restores the volume whose default store is `config.cloud` into `config.data`, which must not hold a volume. This
/// fences any process that still has the volume open. `progress` receives messages for the user.
pub fn restore(config: &Config, options: RestoreOptions, progress: &mut dyn FnMut(&str)) -> Result<Restored> {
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
    let restored = restore_into(config, options, &work, progress);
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
    options: RestoreOptions,
    work: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<Restored> {
    create_dir(work)?;
    let layout = Layout::of(work);
    let source = Source::open(config, &layout.cache)?;
    cloud::check_not_of_zone(&source.location, Some(&source.owner))?;
    let repository = source.repository.clone();
    let failed = |error| source.failed(error);
    let advice = if options.salvage { "" } else { "--salvage restores what is still intact" };
    let listing = source.listing(advice)?;
    let wanted = listing.choose(options.at).map_err(|why| source.refused(why))?;
    let mut chosen = wanted;
    if options.salvage {
        progress("verifying the backups");
        let findings = listing.links(&repository).and_then(|links| listing.findings(&repository, &links, true));
        let findings = findings.map_err(failed)?;
        let mut candidates = listing.backups.iter().map(|backup| backup.number).chain([wanted]);
        chosen = candidates.rfind(|number| *number <= wanted && !findings.is_broken(*number)).unwrap_or(wanted);
    }
    let loaded = load::volume(&source, &listing, chosen, options, work, advice)?;
    prepare_takeover(&source, &listing, &loaded, progress)?;
    let Loaded { dir, mut header, zones, mut notes, .. } = loaded;
    if chosen != wanted {
        notes.push("later backups are damaged, so the changes since that time are lost".to_owned());
    }
    #[cfg(feature = "services")]
    if listing.numbers.last().is_some_and(|newest| chosen < *newest) {
        notes.extend(readmitted::notes(&source, &listing, work));
    }
    if let Some(listed) = listing.entry(chosen)
        && options.at.is_some()
    {
        header.taken = listed.time();
    }
    record_time(&layout, Some(header.taken));
    let mut lossy = Vec::new();
    // Backups stay on whatever the setting: turning them off deletes them, and an interrupted restore could not be
    // repeated.
    let store_backup = LastMount::read(work).unwrap_or_default().inherited_backup();
    // The other settings were those of the lost machine, and need no warning here.
    let _ = fs::remove_file(work.join(last_mount::FILE));
    let store_key = if dir.identity().cloud.is_some() { config.store_key.clone() } else { None };
    let config = Config { data: work.to_owned(), cloud: None, store_key, store_backup, ..config.clone() };
    let open = |dir| Volume::open(dir, &config, None, FsOptions::default());
    let opened = open(dir);
    let is_complete = match &opened {
        Ok(volume) => volume.engine.content.never_sent().is_empty() && volume.engine.content.missing().is_empty(),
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
    // The store is fenced now, so no other process can add a backup.
    if let Some(backups) = volume.backups()
        && repository.numbers().map_err(failed)?.last() > Some(&last_number(&layout.last_backup).map_err(failed)?)
    {
        notes.push("another daemon still had the volume open: its most recent changes are not restored".to_owned());
        backups.take_over(layout.restored_below()?, &|| Ok(())).map_err(failed)?;
    }
    notes.extend_from_slice(volume.store_manager().startup_warnings());
    let inodes = header.inodes + zones.iter().map(|zone| zone.header.inodes.saturating_sub(1)).sum::<u64>();
    if !zones.is_empty() {
        progress("restoring the zones");
    }
    notes.extend(restore_zones(&volume, &zones, &repository)?);
    let lost = lost_files::record(&volume.engine).map_err(failed)?;
    lossy.extend(lost.into_iter().filter(|file| file.zone != ZoneIndex(0)).map(|file| file.path));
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
    volume.close()?;
    drop(volume);
    move_up(work)?;
    Ok(Restored { taken: header.taken, inodes, lossy, notes })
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

/// Makes the first opening of the volume take its stores over, and keep all that they have. For an unreachable store,
/// that happens once it responds.
fn prepare_takeover(source: &Source, listing: &Listing, loaded: &Loaded, progress: &mut dyn FnMut(&str)) -> Result<()> {
    let failed = |error| source.failed(error);
    let work = loaded.dir.path();
    let identity = loaded.dir.identity();
    let layout = Layout::of(work);
    let list = StoreList::load(work)?;
    let added =
        list.stores().iter().filter(|store| !store.place.url.is_volatile()).map(|store| (store.id, &store.place));
    let mut only_read = unclaimed::read(work).map_err(failed)?;
    let mut first_id = loaded.highest_id + UNKNOWN_IDS;
    let mut claimants = Vec::new();
    for (id, location) in identity.cloud.iter().map(|location| (StoreId(0), location)).chain(added) {
        let has_backups = id == backup_store(work)?;
        if loaded.is_copy && !has_backups || only_read.contains(&id) {
            only_read.insert(id);
            unclaimed::write(work, &only_read).map_err(failed)?;
            continue;
        }
        let store = cloud::store_to_read(work, location)?;
        match store.owner() {
            // A bucket that was emptied starts afresh. An empty directory does not, since it may be a disk that is not
            // mounted.
            Ok(None) if location.url.is_bucket() && !has_backups && is_empty(&store) => continue,
            Ok(None) | Err(_) if !has_backups => {}
            _ => {
                let objects = list_objects(&*decrypted(&store, location, &layout.cache)?).map_err(failed)?;
                first_id = first_id.max(first_id_after(&store, &objects, identity.writer).map_err(failed)?);
            }
        }
        progress(&format!("taking over {}", printable(&location.url.to_string())));
        claimants.push(Claimant { volume: id_text(&identity.id), word: String::new(), file: layout.claim_of(id) });
    }
    let now = BackupClock::default().read(SystemClock.now(), &source.store);
    let write = || {
        for claimant in &claimants {
            claimant.plan_takeover(first_id)?;
        }
        let next_ids = NextIds { blob: first_id, copy: source.repository.next_copy()? };
        let history = History::after_takeover(Some(listing), next_ids, now);
        history.save(work)?;
        save_findings(work, &history.findings)?;
        record_last_number(&layout.last_backup, history.head)?;
        if !work.join(KEEP_FILE).exists() {
            Keep::NEWEST.write(work)?;
        }
        nexus_content::init_blob_counter(Arc::new(RealDisk::new()), work, identity.writer, first_id)?;
        write_atomically(&layout.restored, format!("{first_id}\n").as_bytes())?;
        // One call instead of one for each checksum file.
        let synced = fs::File::open(work).and_then(|dir| Ok(rustix::fs::syncfs(dir)?));
        synced.map_err(|error| nexus_kernel::Error::from_io("sync the restored checksums", &error))
    };
    write().map_err(failed)
}

fn is_empty(store: &CloudStore) -> bool {
    block_on(store.ignoring_claim().list(BlobId::NONE, 1)).is_ok_and(|listed| listed.is_empty())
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
