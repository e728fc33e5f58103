//! Loads one backup into a new data directory, for a restore or a view. It only reads the store.

use std::fs;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_content::checksum_transfer;
use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::{RedbMetastore, RedbOptions};
use nexus_errors::error;
use nexus_kernel::model::{Blob, BlobState, decode};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::util::text::Printable;
use nexus_kernel::{BlobId, Metastore, StoreId, Table, Timestamp};
use nexus_zone::backup::{Header, apply};

use super::RestoreOptions;
use super::source::Source;
use crate::config::{ByteSize, StoreLocation};
use crate::error::{Error, Result};
use crate::volume::atomic_file::{create_private_dir, write_atomically};
use crate::volume::backup::chains::{LoadedChain, chain_of};
use crate::volume::backup::index::Index;
use crate::volume::backup::listing::Listing;
use crate::volume::backup::remote::sections::{Section, next_section};
use crate::volume::backup::remote::{FILES, LOADED_SERVICES, backup_store, checksums, database};
use crate::volume::backup::repository::{BackupRepository, is_damage};
use crate::volume::data_dir::{DataDir, FORMAT, Layout, id_text, nests_checksums, parse_format};
use crate::volume::stores::{StoreList, cloud};

/// The files that belong to a backup's state. The others describe the stores, so the newest version counts.
const FILES_OF_STATE: [&str; 3] = ["attachments.json", "record-store", LOADED_SERVICES];

/// A data directory with the state of a backup.
pub(super) struct Loaded {
    pub dir: DataDir,
    pub header: Header,
    pub zones: Vec<BackedUpZone>,
    /// The highest blob counter that the backup knows of.
    pub highest_id: u64,
    /// Whether it was read from somewhere else than it was written to.
    pub is_copy: bool,
    /// Warnings for the user, one sentence each.
    pub notes: Vec<String>,
}

/// A zone of the backup.
pub(super) struct BackedUpZone {
    pub header: Header,
    /// Whether the backup has left it at the state of an earlier one, whose header this is.
    is_held_back: bool,
    pub metastore: RedbMetastore,
    pub path: PathBuf,
}

/// Loads the backup `number` of a volume into `work`. `advice` is for the case that it is damaged.
pub(super) fn volume(
    source: &Source,
    listing: &Listing,
    number: u64,
    options: RestoreOptions,
    work: &Path,
    advice: &str,
) -> Result<Loaded> {
    let layout = Layout::of(work);
    let unreadable = |error| source.unreadable(error, advice);
    let LoadedChain { numbers: chain, header, repository } =
        chain_of(&source.repository, &listing.numbers, number).map_err(unreadable)?;
    let file = |wanted: &str| {
        let from = if options.at.is_none() || FILES_OF_STATE.contains(&wanted) { &header } else { &listing.header };
        from.files.iter().find(|(name, _)| name == wanted).map(|(_, bytes)| bytes)
    };
    let format = file(FORMAT).ok_or_else(|| source.refused(error!(Damaged, "the backup has no FORMAT")))?;
    let mut identity = parse_format(work, format)?;
    let id = id_text(&identity.id);
    if id != source.owner {
        let owner = Printable(source.owner.as_bytes());
        return Err(source.refused(error!(Conflict, "the backup there is of volume {id}, not of {owner}")));
    }
    for name in FILES.iter().filter(|name| **name != FORMAT) {
        let Some(bytes) = file(name) else { continue };
        let path = work.join(name);
        let dir = path.parent().unwrap_or(work);
        create_private_dir(dir).map_err(|error| Error::io(format!("create {}", dir.display()), error))?;
        write_atomically(&path, bytes).map_err(|error| source.failed(error))?;
    }
    let mut list = StoreList::load(work)?;
    let store = backup_store(work)?;
    let added = list.stores().iter().find(|added| added.id == store).map(|added| added.place.clone());
    let Some(recorded) = identity.cloud.clone().xor(added) else {
        return Err(source.refused(error!(Damaged, "the backup does not name its own store")));
    };
    let recorded = StoreLocation { credentials: None, ..recorded };
    let origin = cloud::origin(&source.location)?;
    let is_copy = match &listing.index {
        Some(index) => index.origin != origin,
        None => cloud::origin(&recorded)? != origin,
    };
    match &mut identity.cloud {
        Some(location) => *location = as_read(recorded, source)?,
        None => list.set_location(store, as_read(recorded, source)?)?,
    }
    let dir = DataDir::create_as(work, identity)?;
    if nests_checksums(format) {
        dir.format().allow_nested_checksums().map_err(|error| source.failed(error))?;
        checksum_transfer::nest(work).map_err(|error| Error::io("create the directory for checksums", error))?;
    }
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let AppliedChain { zones, unchecked_bytes, highest_id } =
        apply_chain(&disk, &layout, &repository, &chain, dir.identity().writer, options).map_err(unreadable)?;
    let mut notes = Vec::new();
    if unchecked_bytes > 0 {
        notes.push(format!(
            "the backup has no checksums for {} of content (those of releases before 0.3.0 have none), so damage that \
             it has suffered in a store without compression or encryption goes unnoticed",
            ByteSize(unchecked_bytes)
        ));
    }
    for zone in zones.iter().filter(|zone| zone.is_held_back && zone.header.inodes > 0) {
        let name = zone.header.files.first().map(|(_, name)| name.as_slice()).unwrap_or_default();
        notes.push(format!(
            "zone {} is {} s older than that, because the content of other members was still being copied",
            Printable(name),
            header.taken.sec - zone.header.taken.sec
        ));
    }
    Ok(Loaded { dir, header, zones, highest_id, is_copy, notes })
}

/// Loads the newest backup into `scratch`, for the services' database in it.
#[cfg(feature = "services")]
pub(super) fn records_of_newest(source: &Source, listing: &Listing, scratch: &Path) -> nexus_kernel::Result<()> {
    let newest = *listing.numbers.last().ok_or(nexus_kernel::Error::NotFound)?;
    let LoadedChain { numbers, repository, .. } = chain_of(&source.repository, &listing.numbers, newest)?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    apply_chain(&disk, &Layout::of(scratch), &repository, &numbers, 0, RestoreOptions::default()).map(drop)
}

/// The recorded location of the backups' store, changed to lead to where they were read.
fn as_read(mut recorded: StoreLocation, source: &Source) -> Result<StoreLocation> {
    let given = &source.location;
    recorded.url = given.url.clone();
    recorded.region = given.region.clone().or(recorded.region);
    if given.endpoint.is_some() || cloud::origin(&recorded)? != cloud::origin(given)? {
        recorded.endpoint = given.endpoint.clone();
    }
    match (&mut recorded.coding.key, &given.coding.key) {
        (Some(key), Some(now)) => key.source = now.source.clone(),
        (Some(_), None) => return Err(source.refused(error!(Damaged, "the backup names a key, but is not encrypted"))),
        (None, _) => {}
    }
    Ok(recorded)
}

/// Loads the backup `number` of a zone with a store into `work`, as the root of a volume that is only read.
#[cfg(feature = "cluster")]
pub(super) fn zone(source: &Source, listing: &Listing, number: u64, work: &Path, advice: &str) -> Result<Loaded> {
    use nexus_zone::cluster::store::records::{OBJECTS, Object};

    use crate::config::{Drivers, MetastoreKind, ObjectStoreKind, parse_compression};
    use crate::volume::backup::manifest::{self, Manifest};
    use crate::volume::data_dir::Identity;

    let layout = Layout::of(work);
    let unreadable = |error| source.unreadable(error, advice);
    let header = source.repository.header(number).map_err(unreadable)?;
    let setting = Manifest::of(&header).map_err(unreadable)?.setting;
    let mut location = source.location.clone();
    location.coding.compression =
        parse_compression(&setting.current.compression).map_err(|why| source.refused(error!(Damaged, "{why}")))?;
    let drivers = Drivers { metastore: MetastoreKind::Redb, object_store: ObjectStoreKind::Cloud };
    let dir = DataDir::create_as(
        work,
        Identity { id: header.volume, writer: setting.writer, drivers, cloud: Some(location) },
    )?;
    let fill = || {
        let disk = Arc::new(RealDisk::new());
        disk.create_dir_all(&layout.meta)?;
        let image = RedbMetastore::open_or_create(disk, &layout.root_meta, RedbOptions::default())?;
        manifest::load(&source.repository, listing, number, &image)?;
        let keys = OBJECTS.key(0)..OBJECTS.key(u64::MAX);
        image.snapshot()?.try_scan(Table::Sys, keys.start.as_bytes(), keys.end.as_bytes(), &mut |key, value| {
            let id = BlobId(OBJECTS.number(key).unwrap_or_default());
            let Object { len, sums, .. } = decode("object", value)?;
            let file = checksum_transfer::from_frames(id, len, sums.into_iter().map(u32::from_be_bytes).collect());
            write_checksums(&layout, id, &file).map(std::ops::ControlFlow::Continue)
        })
    };
    fill().map_err(unreadable)?;
    Ok(Loaded { dir, header, zones: Vec::new(), highest_id: 0, is_copy: false, notes: Vec::new() })
}

/// The result of [`apply_chain`].
struct AppliedChain {
    /// The zones of the newest backup.
    zones: Vec<BackedUpZone>,
    /// The content that this volume wrote, and for which the chain has no checksums.
    unchecked_bytes: u64,
    highest_id: u64,
}

/// Applies the backup chain to a new metastore, the services' database and the checksum files.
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
                    Some(Section::Index(bytes)) => {
                        Index::read_section(bytes)?;
                        continue;
                    }
                    Some(Section::Database(mut bytes)) => {
                        // The database comes first, so after a zone this is the damaged start of another one.
                        is_in_zones = !zones.is_empty();
                        database_hash = database::restore::apply(&mut bytes, layout)?.or(database_hash);
                        continue;
                    }
                };
                let (metastore, path, last) = match earlier.extract_if(.., |zone| zone.header.volume == id).next() {
                    Some(zone) => (zone.metastore, zone.path, Some(zone.header)),
                    None => {
                        disk.create_dir_all(&layout.zone_images())?;
                        let path = layout.zone_images().join(format!("{}-{number}.redb", id_text(&id)));
                        (open(&path)?, path, None)
                    }
                };
                let header = apply(&mut bytes, &metastore)?;
                let is_held_back = header.taken == Timestamp::default();
                let header = if is_held_back { last.unwrap_or(header) } else { header };
                zones.push(BackedUpZone { header, is_held_back, metastore, path });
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
    Ok(AppliedChain { zones, unchecked_bytes, highest_id: highest })
}

/// Writes the checksum file of a blob, without syncing it.
fn write_checksums(layout: &Layout, blob: BlobId, file: &[u8]) -> nexus_kernel::Result<()> {
    let path = checksum_transfer::path(&layout.folder, blob);
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, file));
    written.map_err(|error| nexus_kernel::Error::from_io(format!("write {}", path.display()), &error))
}
