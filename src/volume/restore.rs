//! Bringing a volume back from the backups of its metadata.
//!
//! It is made in the folder `restoring` of its data folder, which no mount takes for a volume, and moved up whole at
//! the end, `FORMAT` last.

use std::fs;
use std::io::BufReader;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::{RedbMetastore, RedbOptions};
use nexus_drivers::object_store::{Claimant, CloudStore};
use nexus_kernel::fs::FsOptions;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, Metastore, StoreId, Table, Timestamp};
use nexus_zone::backup::{Header, apply};

use super::Volume;
use super::backup::chain_state::{know_last, write_whole};
use super::backup::repository::{BackupRepository, chain_of};
use super::data_dir::{DataDir, Found, Identity, Layout, id_text, parse_format};
use super::repair::repair_metadata;
use super::stores::{StoreList, cloud};
use crate::config::{BackupTimes, Config, StoreLocation};
use crate::error::{Error, Result};

/// Folder in the data folder that is filled first.
const WORK: &str = "restoring";
/// Blobs that the volume may have sent, or begun to send, since its newest backup, at the most.
const SENT_SINCE: u64 = 1 << 20;

/// A volume that was restored.
#[derive(Clone, Debug)]
pub struct Restored {
    /// When it was as it is again.
    pub taken: Timestamp,
    /// Files and directories.
    pub inodes: u64,
    /// Files that have lost bytes, which had not been sent; reading those gives EIO.
    pub lossy: Vec<String>,
    /// What did not work, a sentence each.
    pub notes: Vec<String>,
}

/// Restores the volume that has its content at `config.cloud` into the data folder, which has none yet. Whoever had
/// the volume open may not change its store any more.
pub fn restore(config: &Config, told: &mut dyn FnMut(&str)) -> Result<Restored> {
    let Some(place) = &config.cloud else {
        return Err(Error::setting("restore", "say where the volume has its content: s3://BUCKET/PREFIX".to_owned()));
    };
    let work = config.data.join(WORK);
    // What is left of a try that was cut short.
    if let Err(error) = fs::remove_dir_all(&work)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(Error::io(format!("remove {}", work.display()), error));
    }
    if DataDir::inspect(&config.data)? != Found::Nothing {
        let problem = format!(
            "{} has a volume already: choose another name with --volume, or another folder with --data",
            config.data.display()
        );
        return Err(Error::setting("restore", problem));
    }
    let was_there = config.data.exists();
    let made = begin(config, place, &work, told);
    if made.is_err() {
        let _ = fs::remove_dir_all(&work);
        if !was_there {
            let _ = fs::remove_dir(&config.data);
        }
    }
    made
}

fn begin(config: &Config, place: &StoreLocation, work: &Path, told: &mut dyn FnMut(&str)) -> Result<Restored> {
    let place = place.clone().with_key_fingerprint()?;
    let store = cloud::store_to_read(&config.data, &place)?;
    let at = |problem: String| Error::setting(format!("store {}", place.url), problem);
    let Some(owner) = store.owner().map_err(|error| cloud::failed_at(&config.data, &place, error))? else {
        return Err(at("no volume has its content there".to_owned()));
    };
    make_folder(work)?;
    let layout = Layout::of(work);
    let repository = open_repository(Arc::new(store), &place, &layout.cache).map_err(at)?;
    let failed = |error| match error {
        // There is no volume here yet that could be looked at.
        nexus_kernel::Error::Corrupt(problem) => at(problem),
        other => cloud::failed_at(&config.data, &place, other),
    };
    let numbers = repository.numbers().map_err(failed)?;
    let Some(newest) = numbers.last() else {
        let key = match place.coding.key {
            Some(_) => " that this key opens: its last line has to be that of the volume's own",
            None => "; if its content is encrypted, give --store-key",
        };
        return Err(at(format!("volume {owner} has no backup of its metadata there{key}")));
    };
    let (chain, header) = chain_of(&repository, *newest).map_err(failed)?;
    let identity = identity_of(&header, &place, work)?;
    if id_text(&identity.id) != owner {
        return Err(at(format!("the backup there is of volume {}, not of {owner}", id_text(&identity.id))));
    }
    for (name, bytes) in header.files.iter().filter(|(name, _)| name != "FORMAT") {
        let path = work.join(Path::new(name).file_name().unwrap_or_default());
        write_whole(&path, bytes).map_err(failed)?;
    }
    let folder = DataDir::make_as(work, identity)?;
    told(&format!("{} files and directories, in {} backups", header.inodes, chain.len()));
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    fill(&disk, &layout, &repository, &chain, folder.identity().writer).map_err(failed)?;
    know_last(&layout.last_backup, *newest).map_err(failed)?;
    follow_claims(&folder, &place, &layout)?;
    let mut lossy = Vec::new();
    // Whatever is set: without backups, a restoring that is cut short could not be begun again.
    let store_backup = BackupTimes::default();
    let config = Config { data: work.to_owned(), cloud: None, store_backup, ..config.clone() };
    let open = |folder| Volume::open(folder, &config, FsOptions::default());
    let mut notes = Vec::new();
    let opened = open(folder);
    let is_whole = match &opened {
        Ok(volume) => volume.engine.content.never_sent().is_empty(),
        Err(error) => !matches!(error, Error::Damaged { .. }),
    };
    let volume = if is_whole {
        opened?
    } else {
        told("some content is missing; looking for what can be saved");
        let can_go_on = opened.is_ok();
        drop(opened);
        let folder = DataDir::open(work)?;
        match repair_metadata(&folder, &config, Some(&mut |_| Ok(()))) {
            Ok(plan) => lossy = plan.lossy,
            Err(error) if can_go_on => notes.push(format!(
                "some files lack content that was never sent; `nexus-fuse fsck --repair` tells which, once all stores \
                 answer: {error}"
            )),
            Err(error) => return Err(error),
        }
        open(folder)?
    };
    notes.extend_from_slice(volume.store_manager().startup_warnings());
    // Nobody else can make one from here on.
    if repository.numbers().map_err(failed)?.last() != Some(newest) {
        notes.push(
            "another daemon still had the volume open: what it changed in the last moments is not there".to_owned(),
        );
    }
    volume.close()?;
    drop(volume);
    move_up(work)?;
    Ok(Restored { taken: header.taken, inodes: header.inodes, lossy, notes })
}

fn make_folder(path: &Path) -> Result<()> {
    fs::create_dir_all(path).map_err(|error| Error::io(format!("make {}", path.display()), error))
}

fn open_repository(
    store: Arc<CloudStore>,
    place: &StoreLocation,
    scratch: &Path,
) -> std::result::Result<BackupRepository, String> {
    match place.coding.keys()? {
        Some(keys) => BackupRepository::new(place.coding.wrap(store, Some(keys), scratch)?, false, scratch),
        // One that compresses only codes as backups themselves are coded.
        None => BackupRepository::new(store, true, scratch),
    }
}

/// Who the volume is, and where its content is now.
fn identity_of(header: &Header, place: &StoreLocation, work: &Path) -> Result<Identity> {
    let format = header.files.iter().find(|(name, _)| name == "FORMAT");
    let Some((_, text)) = format else {
        return Err(Error::Damaged { path: work.to_owned(), problem: "the backup has no FORMAT".to_owned() });
    };
    let mut identity = parse_format(work, text)?;
    if let Some(was) = &mut identity.cloud {
        was.url = place.url.clone();
        was.endpoint = place.endpoint.clone().or(was.endpoint.take());
        was.region = place.region.clone().or(was.region.take());
        if let (Some(key), Some(now)) = (&mut was.coding.key, &place.coding.key) {
            key.source = now.source.clone();
        }
    }
    Ok(identity)
}

/// Brings the backups into a new metastore, and has blobs counted from where none was before.
fn fill(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    repository: &BackupRepository,
    chain: &[u64],
    writer: u32,
) -> nexus_kernel::Result<()> {
    disk.create_dir_all(&layout.meta)?;
    let metastore = RedbMetastore::open_or_create(disk.clone(), &layout.root_meta, RedbOptions::default())?;
    for number in chain {
        apply(&mut BufReader::with_capacity(1 << 20, repository.open(*number)?), &metastore)?;
    }
    let mut highest = 0;
    metastore.snapshot()?.scan(Table::Blob, &[], &[0xff; 9], &mut |key, _| {
        let (by, counter) = key.try_into().map_or((0, 0), |id| BlobId(u64::from_be_bytes(id)).origin());
        highest = if by == writer { counter.max(highest) } else { highest };
        std::ops::ControlFlow::Continue(())
    })?;
    nexus_content::init_blob_counter(disk.clone(), &layout.folder, writer, highest + SENT_SINCE)?;
    write_whole(&layout.restored, format!("{}\n", highest + SENT_SINCE).as_bytes())
}

/// Has the folder follow the claims that its stores have, as if it had made them; those that are away, once they answer.
fn follow_claims(folder: &DataDir, place: &StoreLocation, layout: &Layout) -> Result<()> {
    let list = StoreList::load(folder.path())?;
    let others = list.stores().iter().filter(|store| !store.place.url.is_volatile());
    for (id, place) in others.map(|store| (store.id, &store.place)).chain([(StoreId(0), place)]) {
        // One that was emptied begins anew. In place of a folder that is empty, a disk may be missing.
        if place.url.is_bucket() && matches!(cloud::owner(folder.path(), place), Ok(None)) {
            continue;
        }
        let (volume, file) = (id_text(&folder.identity().id), layout.claim_of(id));
        let followed = Claimant { volume, word: String::new(), file }.follow_any();
        followed.map_err(|error| cloud::failed_at(folder.path(), place, error))?;
    }
    Ok(())
}

/// Moves what is in `work` into the folder above, which is for its owner only from then on.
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
    // The volume is there once this is.
    paths.sort_unstable_by_key(|path| path.ends_with("FORMAT"));
    for path in paths {
        let target = data.join(path.file_name().unwrap_or_default());
        if path.ends_with("FORMAT") {
            fs::File::open(data).and_then(|folder| folder.sync_all()).map_err(|error| failed(&path, error))?;
        }
        fs::rename(&path, &target).map_err(|error| failed(&path, error))?;
    }
    fs::remove_dir(work).map_err(|error| failed(work, error))?;
    fs::File::open(data).and_then(|folder| folder.sync_all()).map_err(|error| failed(data, error))
}
