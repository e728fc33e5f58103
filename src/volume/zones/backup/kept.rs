//! [`KeptBackups`]: backups of zones that are kept beside the chain, with their content.
//!
//! A zone's last backup is kept when the zone is destroyed, and its last complete one while later ones lack content. Its
//! state is taken out of the chain into an object of its own: `NXSKEPT1`, and a full backup in the format of the volume's
//! metadata, whose header lists the content. The file `backup.kept` lists these objects, and is part of every backup.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, BufWriter, Read, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_drivers::metastore::RedbMetastore;
use nexus_kernel::model::{self, Blob};
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, Error, MetaRead, Metastore, Result, Table, Timestamp};
use nexus_zone::backup::{self, Changes, Header};
use nexus_zone::cluster::pki::ZoneId;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::INCOMPLETE_ENTRY;
use super::copies::Copies;
use super::copy_format;
use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::chains::{LoadedChain, chain_of};
use crate::volume::backup::flaw::Flaw;
use crate::volume::backup::remote::database::ChunkHashes;
use crate::volume::backup::remote::sections::{Section, next_section};
use crate::volume::backup::repository::{BackupRepository, is_damage, temporary_file, temporary_metastore};
use crate::volume::data_dir::Layout;

/// How long the last backup of a destroyed zone is kept.
pub const KEEP_TIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// A backup does not expire for this long after somebody has begun to restore it.
const RESTORE_TIME: Duration = Duration::from_secs(24 * 3600);

const MAGIC: &[u8; 8] = b"NXSKEPT1";
/// The entry of the object's header that has its [`Content`].
const CONTENT_ENTRY: &str = "content";

/// Why a backup of a zone is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeptReason {
    /// The zone was destroyed.
    Destroyed,
    /// The zone's later backups lack content.
    LastComplete,
}

/// A backup of a zone that is kept beside the volume's newest one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeptBackup {
    /// The zone's name.
    pub name: String,
    /// The zone's id.
    pub id: String,
    /// Why it is kept.
    pub reason: KeptReason,
    /// The time of its state in Unix seconds, once the next backup of the volume has set it aside.
    pub taken: Option<i64>,
    /// When it is deleted, in Unix seconds.
    pub expires: i64,
}

/// An entry of `backup.kept`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub zone: [u8; 16],
    pub about: KeptBackup,
    /// The number of its object. `None` while the state is still in the chain.
    pub object: Option<u64>,
}

impl Record {
    pub(crate) fn new(zone: ZoneId, name: &str, reason: KeptReason, now: Timestamp) -> Record {
        let expires = now.sec.saturating_add_unsigned(KEEP_TIME.as_secs());
        let about = KeptBackup { name: name.to_owned(), id: zone.to_string(), reason, taken: None, expires };
        Record { zone: zone.0, about, object: None }
    }

    pub(super) fn is_for(&self, zone: ZoneId, reason: KeptReason) -> bool {
        self.zone == zone.0 && self.about.reason == reason
    }

    /// Keeps it from expiring while it is being restored, or is still needed.
    pub(super) fn extend(&mut self, now: Timestamp) {
        if self.about.expires < now.sec.saturating_add_unsigned(RESTORE_TIME.as_secs()) {
            self.about.expires = now.sec.saturating_add_unsigned(2 * RESTORE_TIME.as_secs());
        }
    }
}

/// What a kept backup needs in the stores.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Content {
    /// The blobs that this node wrote.
    pub blobs: BTreeSet<BlobId>,
    /// The objects with copies of other members' content.
    pub copies: BTreeSet<u64>,
}

/// A zone's state in a temporary metastore.
pub(super) struct LoadedZone {
    pub header: Header,
    pub metastore: RedbMetastore,
}

/// The list of kept backups.
pub(super) struct KeptBackups {
    list: PathBuf,
    /// Held while a scratch file has this name.
    scratch: Mutex<PathBuf>,
    writer: u32,
    /// Held while the list is rewritten.
    changing: Mutex<()>,
    /// Held while a zone is restored from one of them.
    restoring: Mutex<()>,
    /// The content of the objects, by their numbers.
    contents: Mutex<BTreeMap<u64, Content>>,
    /// The names of the zones whose backups this process has had to give up.
    lost: Mutex<BTreeSet<String>>,
    has_found_chain_damage: AtomicBool,
}

impl KeptBackups {
    pub(crate) fn new(layout: &Layout, writer: u32) -> KeptBackups {
        KeptBackups {
            list: layout.backup.with_extension("kept"),
            scratch: Mutex::new(layout.backup.with_extension("zone")),
            writer,
            changing: Mutex::default(),
            restoring: Mutex::default(),
            contents: Mutex::default(),
            lost: Mutex::default(),
            has_found_chain_damage: AtomicBool::new(false),
        }
    }

    /// The names of the zones whose backups should be kept, but were damaged.
    pub(super) fn lost(&self) -> BTreeSet<String> {
        self.lost.lock().clone()
    }

    /// Whether the chain was found to be damaged since the last call.
    pub(super) fn take_chain_damage(&self) -> bool {
        self.has_found_chain_damage.swap(false, Ordering::Relaxed)
    }

    /// Whether any backup has ever been kept.
    pub(super) fn is_in_use(&self) -> bool {
        self.list.exists()
    }

    /// Makes [`KeptBackups::is_restoring`] true until the result is dropped.
    pub(super) fn begin_restoring(&self) -> MutexGuard<'_, ()> {
        self.restoring.lock()
    }

    /// Whether a backup is being restored, in which case none may go before it expires.
    pub(super) fn is_restoring(&self) -> bool {
        self.restoring.is_locked()
    }

    /// The records, oldest first.
    pub(crate) fn records(&self) -> Result<Vec<Record>> {
        match std::fs::read(&self.list) {
            Ok(bytes) => model::decode(&self.list.display().to_string(), &bytes),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(Error::from_io(format!("read {}", self.list.display()), &error)),
        }
    }

    /// Changes the records durably.
    pub(super) fn change(&self, change: impl FnOnce(&mut Vec<Record>)) -> Result<()> {
        let _changing = self.changing.lock();
        let before = self.records()?;
        let mut records = before.clone();
        change(&mut records);
        if records == before { Ok(()) } else { write_atomically(&self.list, &model::encode(&records)?) }
    }

    /// Moves the newest state of a zone in the chain into an object, and lists it as `record`. Without such a state, nothing
    /// is kept.
    pub(super) fn set_aside(
        &self,
        repository: &BackupRepository,
        copies: &mut Copies,
        mut record: Record,
    ) -> Result<()> {
        let zone = ZoneId(record.zone);
        let reason = record.about.reason;
        let mut loaded = match self.load_from_chain(repository, zone) {
            Err(error @ (Error::Corrupt(_) | Error::NotFound)) if is_damage(&error) => {
                tracing::error!("the last backup of zone {} cannot be kept: {error}", record.about.name);
                self.lost.lock().insert(record.about.name.clone());
                self.has_found_chain_damage.store(true, Ordering::Relaxed);
                None
            }
            loaded => loaded?,
        };
        if reason == KeptReason::LastComplete {
            loaded = loaded.filter(|loaded| loaded.header.files.iter().all(|(entry, _)| entry != INCOMPLETE_ENTRY));
        }
        if let Some(LoadedZone { mut header, metastore }) = loaded {
            let state = metastore.snapshot()?;
            let content = self.content_of(&*state, repository, copies)?;
            header.files.push((CONTENT_ENTRY.to_owned(), model::encode(&content)?.to_vec()));
            let file = temporary_file(&self.scratch.lock())?;
            let failed = |error| Error::from_io("write the last backup of a zone", &error);
            let mut out = BufWriter::new(&file);
            out.write_all(MAGIC).map_err(failed)?;
            backup::write(&mut out, &header, &Changes::all(), &*state)?;
            out.flush().map_err(failed)?;
            drop(out);
            let number = copies.put_file(repository, file)?;
            self.contents.lock().insert(number, content);
            record.object = Some(number);
            record.about.taken = Some(header.taken.sec);
        }
        // The list changes last, so that it never names an object that has not been stored.
        self.change(|records| {
            records.retain(|other| !other.is_for(zone, reason));
            if record.object.is_some() {
                records.push(record);
            }
        })
    }

    fn load_from_chain(&self, repository: &BackupRepository, zone: ZoneId) -> Result<Option<LoadedZone>> {
        let numbers = repository.numbers()?;
        let Some(newest) = numbers.last() else { return Ok(None) };
        let LoadedChain { numbers, repository, .. } = chain_of(repository, &numbers, *newest)?;
        let metastore = self.temporary_metastore()?;
        let mut found = None;
        let mut hashes = ChunkHashes::default();
        for number in numbers {
            repository.read(number, |object| {
                let mut object = BufReader::new(object);
                backup::verify(&mut object)?;
                // A backup without a section for the zone drops it. One that holds it back keeps the earlier header.
                let mut earlier = found.take();
                while let Some(section) = next_section(&mut object)? {
                    match section {
                        Section::Zone { id, mut bytes } if id == zone.0 => {
                            let header = backup::apply(&mut bytes, &metastore)?;
                            let is_held_back = header.taken == Timestamp::default();
                            found = if is_held_back { earlier.take() } else { Some(header) };
                            // Damage in a later section does not concern this zone.
                            break;
                        }
                        other => other.verify(&mut hashes)?,
                    }
                }
                Ok(())
            })?;
        }
        Ok(found.map(|header| LoadedZone { header, metastore }))
    }

    /// Creates a metastore whose file has no name.
    fn temporary_metastore(&self) -> Result<RedbMetastore> {
        temporary_metastore(&self.scratch.lock())
    }

    fn content_of(&self, state: &dyn MetaRead, repository: &BackupRepository, copies: &mut Copies) -> Result<Content> {
        // The index may have been lost, and nothing says what the other objects hold.
        let mut content = Content { copies: copies.listed(repository)?.clone(), ..Content::default() };
        let indexed = copies.numbers();
        let kept: BTreeSet<u64> = self.records()?.iter().filter_map(|record| record.object).collect();
        content.copies.retain(|number| !indexed.contains(number) && !kept.contains(number));
        state.try_scan(Table::Blob, &[], &[0xff; 9], &mut |key, value| {
            if let Ok(id) = key.try_into().map(|id| BlobId(u64::from_be_bytes(id)))
                && model::decode::<Blob>("blob", value)?.live > 0
            {
                if id.origin().0 == self.writer {
                    content.blobs.insert(id);
                } else {
                    content.copies.extend(copies.numbers_of(id));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(content)
    }

    /// Returns what all kept backups need, including their own objects.
    pub(super) fn content(&self, repository: &BackupRepository) -> Result<Content> {
        let numbers: BTreeSet<u64> = self.records()?.iter().filter_map(|record| record.object).collect();
        for number in &numbers {
            if self.contents.lock().contains_key(number) {
                continue;
            }
            match verify(repository, *number) {
                Ok(content) => drop(self.contents.lock().insert(*number, content)),
                Err(error @ (Error::Corrupt(_) | Error::NotFound)) if is_damage(&error) => {
                    tracing::error!("the kept backup of a zone is lost: {error}");
                    self.change(|records| {
                        let lost = records.extract_if(.., |record| record.object == Some(*number));
                        self.lost.lock().extend(lost.map(|record| record.about.name));
                    })?;
                }
                Err(error) => return Err(error),
            }
        }
        let mut contents = self.contents.lock();
        contents.retain(|number, _| numbers.contains(number));
        let mut all = Content::default();
        for (number, content) in &*contents {
            all.blobs.extend(&content.blobs);
            all.copies.extend(content.copies.iter().chain([number]));
        }
        Ok(all)
    }

    /// Makes [`KeptBackups::content`] verify an object again.
    pub(super) fn distrust(&self, number: u64) {
        self.contents.lock().remove(&number);
    }

    /// The blobs of this node in the last result of [`KeptBackups::content`].
    pub(super) fn blobs(&self) -> BTreeSet<BlobId> {
        self.contents.lock().values().flat_map(|content| &content.blobs).copied().collect()
    }

    /// Reads the object with this number.
    pub(super) fn load(&self, repository: &BackupRepository, number: u64) -> Result<(LoadedZone, Content)> {
        let metastore = self.temporary_metastore()?;
        let header = read_object(repository, number, |bytes| backup::apply(bytes, &metastore))?;
        let content = content_in(&header)?;
        Ok((LoadedZone { header, metastore }, content))
    }
}

/// Names the zones whose kept backups a restore of the volume in `data` could not bring back whole.
pub(in crate::volume) fn damaged_kept_backups(
    data: &Path,
    repository: &BackupRepository,
    is_intact: &dyn Fn(BlobId) -> Result<bool>,
) -> Result<Vec<String>> {
    let mut damaged = Vec::new();
    for record in KeptBackups::new(&Layout::of(data), 0).records()? {
        let Some(number) = record.object else { continue };
        let check = || {
            let content = verify(repository, number)?;
            for copy in content.copies {
                let object = repository.salvage(copy)?;
                if !object.is_whole || !copy_format::examine(&object.bytes).is_some_and(|contents| contents.is_whole) {
                    return Ok(false);
                }
            }
            content.blobs.into_iter().try_fold(true, |all, blob| Ok(all && is_intact(blob)?))
        };
        if !check().or_else(|error| Flaw::of(error).map(|_| false))? {
            damaged.push(printable(&record.about.name).to_string());
        }
    }
    Ok(damaged)
}

/// Reads the object of a kept backup, and returns its content.
pub(super) fn verify(repository: &BackupRepository, number: u64) -> Result<Content> {
    content_in(&read_object(repository, number, backup::verify)?)
}

fn read_object(
    repository: &BackupRepository,
    number: u64,
    read: impl FnOnce(&mut dyn Read) -> Result<Header>,
) -> Result<Header> {
    repository.read(number, |object| {
        let mut object = BufReader::new(object);
        let mut magic = [0; MAGIC.len()];
        if object.read_exact(&mut magic).is_err() || magic != *MAGIC {
            return Err(damaged());
        }
        read(&mut object)
    })
}

fn content_in(header: &Header) -> Result<Content> {
    let (_, bytes) = header.files.iter().find(|(entry, _)| entry == CONTENT_ENTRY).ok_or_else(damaged)?;
    model::decode("kept content", bytes)
}

fn damaged() -> Error {
    Error::Corrupt("the kept backup of a zone is damaged".to_owned())
}
