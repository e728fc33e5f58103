//! The entries in the header of a backup in a zone's store, and how such a backup is listed and loaded.

use std::collections::BTreeMap;
use std::io::BufReader;
use std::ops::{ControlFlow, Range};

use nexus_kernel::model::{self, Blob, BlobState, Extent, keys};
use nexus_kernel::ports::metastore::Durability;
use nexus_kernel::{BlobId, Error, Metastore, Result, Table, WriteBatch};
use nexus_zone::backup::Header;
use nexus_zone::cluster::store::records::{Forwards, OBJECTS, Object, Setting};
use serde::{Deserialize, Serialize};

use super::chains::{LoadedChain, chain_of};
use super::listing::{ListedBackup, Listing};
use super::repository::BackupRepository;

const MANIFEST_ENTRY: &str = "zone-store-1";
/// Backups of release 0.3.0 lack it.
const EXCEPTIONS_ENTRY: &str = "exceptions-1";
/// The most records in one commit.
const BATCH_RECORDS: usize = 256;

/// What a restore needs besides the zone's records.
#[derive(Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub name: String,
    pub setting: Setting,
    /// Earlier backups have expired, even if they still exist.
    pub horizon: u64,
    /// Where the bytes of members' blobs are.
    pub forwards: BTreeMap<BlobId, Forwards>,
    /// The objects that those lead to, which may be newer than the state.
    pub objects: BTreeMap<BlobId, Object>,
}

impl Manifest {
    pub(crate) fn of(header: &Header) -> Result<Manifest> {
        let entry = header.files.iter().find(|(name, _)| name == MANIFEST_ENTRY);
        let (_, bytes) = entry
            .ok_or_else(|| Error::UnknownVersion("the backup is not in a format that this version knows".into()))?;
        model::decode("manifest of a backup", bytes)
    }

    /// The entries of a backup's header.
    pub(crate) fn entries(&self, exceptions: &Exceptions) -> Result<Vec<(String, Vec<u8>)>> {
        Ok(vec![
            (MANIFEST_ENTRY.to_owned(), model::encode(self)?.into()),
            (EXCEPTIONS_ENTRY.to_owned(), model::encode(exceptions)?.into()),
        ])
    }
}

/// As a rule, each backup in the store is kept, is complete, and has its Unix time as its number.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Exceptions {
    /// Disjoint ranges of numbers.
    pub expired: Vec<Range<u64>>,
    irregular: BTreeMap<u64, ListedBackup>,
}

impl Exceptions {
    pub(crate) fn of(header: &Header) -> Result<Exceptions> {
        let entry = header.files.iter().find(|(name, _)| name == EXCEPTIONS_ENTRY);
        let mut exceptions =
            entry.map_or(Ok(Exceptions::default()), |(_, bytes)| model::decode("list of backups", bytes))?;
        exceptions.expire(0..Manifest::of(header)?.horizon);
        Ok(exceptions)
    }

    pub(crate) fn expire(&mut self, mut numbers: Range<u64>) {
        let Range { start, end } = numbers;
        for touching in self.expired.extract_if(.., |other| other.start <= end && start <= other.end) {
            numbers = numbers.start.min(touching.start)..numbers.end.max(touching.end);
        }
        self.irregular.retain(|number, _| !numbers.contains(number));
        self.expired.push(numbers);
    }

    pub(crate) fn has_expired(&self, number: u64) -> bool {
        self.expired.iter().any(|numbers| numbers.contains(&number))
    }

    /// The number below which all backups have expired.
    pub(crate) fn horizon(&self) -> u64 {
        self.expired.iter().find(|numbers| numbers.start == 0).map_or(0, |numbers| numbers.end)
    }

    /// Records a backup, unless it follows the rule.
    pub(crate) fn note(&mut self, number: u64, time_s: u64, is_complete: bool) {
        if (time_s != number || !is_complete) && !self.has_expired(number) {
            self.irregular.insert(number, ListedBackup { number, is_complete, ..regular(time_s) });
        }
    }
}

fn regular(number: u64) -> ListedBackup {
    ListedBackup { number, time_ms: number.cast_signed().saturating_mul(1000), is_complete: true }
}

pub(crate) fn is_of_zone(header: &Header) -> bool {
    header.files.iter().any(|(name, _)| name.starts_with("zone-store-"))
}

/// Those of the backups with these numbers that are kept according to `header`.
pub(super) fn listed(header: &Header, numbers: &[u64]) -> Result<Vec<ListedBackup>> {
    let exceptions = Exceptions::of(header)?;
    let kept = numbers.iter().filter(|number| !exceptions.has_expired(**number));
    Ok(kept.map(|number| exceptions.irregular.get(number).copied().unwrap_or(regular(*number))).collect())
}

/// Writes the state of a backup into an empty metastore, with all extents in the store's objects.
pub(crate) fn load(
    repository: &BackupRepository,
    listing: &Listing,
    number: u64,
    image: &dyn Metastore,
) -> Result<Manifest> {
    let LoadedChain { numbers, header, repository } = chain_of(repository, &listing.numbers, number)?;
    for link in numbers {
        repository.read(link, |bytes| nexus_zone::backup::apply(&mut BufReader::new(bytes), image))?;
    }
    let manifest = Manifest::of(&header)?;
    follow_forwards(image, &manifest)?;
    Ok(manifest)
}

/// Points the extents in members' blobs at the objects that have their bytes, or else marks them as lost.
fn follow_forwards(image: &dyn Metastore, manifest: &Manifest) -> Result<()> {
    let objects = BlobId::zone_objects(manifest.setting.writer);
    let mut batch = WriteBatch::default();
    for (id, object) in &manifest.objects {
        let blob = Blob { store: id.store(), state: BlobState::Sealed, len: object.len, live: 0 };
        batch.writes.push((Table::Blob, keys::blob(*id), Some(model::encode(&blob)?)));
        batch.writes.push((Table::Sys, keys::sys(&OBJECTS.key(id.0)), Some(model::encode(object)?)));
    }
    let none = Forwards::default();
    image.snapshot()?.try_scan(Table::Extent, &[], &[0xff; 9], &mut |key, value| {
        let extent: Extent = model::decode("extent", value)?;
        if extent.blob.is_some() && !objects.contains(&extent.blob) {
            let (ino, offset) = keys::parse_pair(key)?;
            for part in manifest.forwards.get(&extent.blob).unwrap_or(&none).follow(extent.blob_offset, extent.len) {
                let key = keys::pair(ino, offset + (part.from_offset - extent.blob_offset));
                batch.writes.push((Table::Extent, key, Some(model::encode(&part.to)?)));
            }
        }
        if batch.writes.len() >= BATCH_RECORDS {
            image.commit(&std::mem::take(&mut batch), Durability::Buffered)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    image.commit(&batch, Durability::Durable)
}
