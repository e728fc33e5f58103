//! [`BackupRepository`]: numbered metadata backups in an object store. Each is a blob of writer 0, whose id is the
//! backup's number.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::{RedbMetastore, RedbOptions};
use nexus_drivers::object_store::Compression;
use nexus_errors::{CodedResult, ErrorCode, OrCode};
use nexus_kernel::ports::object_store::{BlobSource, KeyId};
use nexus_kernel::util::block_on::block_on;
use nexus_kernel::{BlobId, Error, MetaRead, ObjectStore, Result};
use nexus_zone::backup::{Changes, Header, read_header};

use super::chain_state::forget;
use super::flaw::Flaw;
pub(crate) use super::flaw::is_damage;
use super::preload::{ObjectStart, Preloader, START_BYTES, in_parallel};
use crate::config::Codec;

/// Backups per list or delete request.
const BATCH_SIZE: usize = 1000;
/// Bytes of a backup per read request.
const READ_BYTES: u64 = 4 << 20;
/// The unit in which a damaged object is read, which is the frame size of its compression.
const SALVAGE_BYTES: u64 = 64 << 10;
/// Objects from this number on are no backups, but the copies of other members' content that they need.
pub(crate) const FIRST_COPY: u64 = BlobId::BEFORE_CONTENT.0 / 2 + 1;
/// Metadata compresses well.
const CODEC: Codec = Codec { compression: Compression::Zstd(3), key: None };

/// The backups of one volume in one store.
#[derive(Clone)]
pub(crate) struct BackupRepository {
    /// The store without the compression that is added here, so that backups can be listed without reading all objects.
    list: Arc<dyn ObjectStore>,
    objects: Arc<dyn ObjectStore>,
    /// Whether the store's listing shows the lengths of objects.
    is_plain: bool,
    preloader: Option<Arc<Preloader>>,
}

/// An object that the store has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredObject {
    number: u64,
    /// Only for noticing a change: it may be before or after compression.
    len: Option<u64>,
}

/// What can be read of an object.
#[cfg(feature = "cluster")]
#[derive(Default)]
pub(crate) struct Salvaged {
    /// Its bytes, with zeros for those that cannot be read. The caller's checksums tell them from the real ones.
    pub bytes: Vec<u8>,
    /// Whether all could be read.
    pub is_whole: bool,
}

impl BackupRepository {
    /// A repository in `store`. If the store `is_plain`, backups are compressed here; otherwise its own codec applies.
    pub(crate) fn new(store: Arc<dyn ObjectStore>, is_plain: bool, scratch: &Path) -> CodedResult<BackupRepository> {
        let objects =
            if is_plain { CODEC.wrap(store.clone(), None, scratch).or_code(ErrorCode::Io)? } else { store.clone() };
        Ok(BackupRepository { list: store, objects, is_plain, preloader: None })
    }

    /// The same repository for one pass over the objects with these ascending numbers.
    pub(crate) fn preloading(&self, numbers: Vec<u64>) -> BackupRepository {
        BackupRepository { preloader: Some(Arc::new(Preloader::new(numbers))), ..self.clone() }
    }

    /// Looks for the objects with these ascending numbers, without listing the whole store.
    pub(super) fn find(&self, numbers: &[u64]) -> Result<Vec<StoredObject>> {
        let (Some(first), Some(last)) = (numbers.first(), numbers.last()) else { return Ok(Vec::new()) };
        if self.is_plain {
            let mut listed = list(&*self.list, BlobId(first.saturating_sub(1)), BlobId(*last))?;
            listed.retain(|object| numbers.binary_search(&object.number).is_ok());
            return Ok(listed);
        }
        let mut found = Vec::new();
        for (&number, len) in numbers.iter().zip(in_parallel(numbers, |number| self.size(*number))) {
            match len {
                Ok(len) => found.push(StoredObject { number, len: Some(len) }),
                Err(error) => drop(Flaw::of(error)?),
            }
        }
        Ok(found)
    }

    /// The key that encrypts new backups, if there is one.
    pub(crate) fn current_key(&self) -> Option<KeyId> {
        self.objects.key_ids().first().copied()
    }

    /// The key that an object is encrypted with.
    pub(super) fn key_of(&self, number: u64) -> Result<Option<KeyId>> {
        block_on(self.objects.key_of(BlobId(number)))
    }

    /// Reads only the header of a backup.
    pub(crate) fn header(&self, number: u64) -> Result<Header> {
        let reader = BackupReader { step_bytes: START_BYTES, ..self.reader(number)? };
        reader.read_with(read_header)
    }

    /// The numbers of the backups, in ascending order.
    pub(crate) fn numbers(&self) -> Result<Vec<u64>> {
        numbers(&*self.list)
    }

    /// The numbers of the copies, in ascending order.
    pub(crate) fn copies(&self) -> Result<Vec<u64>> {
        let listed = list(&*self.list, BlobId(FIRST_COPY - 1), BlobId::BEFORE_CONTENT)?;
        Ok(listed.iter().map(|object| object.number).collect())
    }

    /// A number above those of all copies.
    pub(crate) fn next_copy(&self) -> Result<u64> {
        Ok(self.copies()?.last().map_or(FIRST_COPY, |last| last + 1))
    }

    /// Reads a range of an object.
    pub(crate) fn get(&self, number: u64, range: std::ops::Range<u64>) -> Result<Bytes> {
        block_on(self.objects.get(BlobId(number), range))
    }

    /// Stores a backup atomically and returns its size. Fails with [`Error::Exists`] if the number is taken.
    pub(crate) fn put(&self, number: u64, file: File) -> Result<u64> {
        let len = file.metadata().map_err(|error| Error::from_io("stat a backup", &error))?.len();
        block_on(self.objects.put(BlobId(number), &mut BackupSource { file, len, at: 0 }))?;
        Ok(len)
    }

    /// Opens a backup for sequential reading.
    pub(super) fn open(&self, number: u64) -> Result<impl Read> {
        self.reader(number)
    }

    /// The length of an object.
    pub(crate) fn size(&self, number: u64) -> Result<u64> {
        Ok(block_on(self.objects.head(BlobId(number)))?.len)
    }

    fn reader(&self, number: u64) -> Result<BackupReader> {
        let id = BlobId(number);
        let ObjectStart { len, bytes } =
            match self.preloader.as_ref().and_then(|ahead| ahead.get(&*self.objects, number)) {
                Some(start) => start,
                None => ObjectStart { len: self.size(number)?, bytes: Bytes::new() },
            };
        let objects = self.objects.clone();
        Ok(BackupReader {
            objects,
            id,
            len,
            at: bytes.len() as u64,
            step_bytes: READ_BYTES,
            piece: bytes,
            failure: None,
        })
    }

    /// Calls `read` with the bytes of an object. If the store fails meanwhile, the result is the store's own error.
    pub(crate) fn read<T>(&self, number: u64, read: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<T> {
        self.reader(number)?.read_with(read)
    }

    /// Reads as much as possible of an object that may be damaged or missing.
    #[cfg(feature = "cluster")]
    pub(crate) fn salvage(&self, number: u64) -> Result<Salvaged> {
        salvage(&*self.objects, BlobId(number))
    }

    /// Deletes the backups that are not needed. Returns whether that has worked.
    pub(super) fn delete_unless(&self, is_needed: &dyn Fn(u64) -> bool) -> bool {
        let old = self.numbers().map(|all| all.into_iter().filter(|old| !is_needed(*old)).collect::<Vec<_>>());
        let deleted = old.and_then(|old| self.delete(&old));
        deleted.inspect_err(|error| tracing::warn!("cannot delete old metadata backups yet: {error}")).is_ok()
    }

    /// Deletes backups.
    pub(crate) fn delete(&self, numbers: &[u64]) -> Result<()> {
        let ids: Vec<BlobId> = numbers.iter().map(|number| BlobId(*number)).collect();
        ids.chunks(BATCH_SIZE).try_for_each(|some| block_on(self.objects.delete_all(some)))
    }
}

/// Reads as much as possible of an object of `store` that may be damaged or missing.
#[cfg(feature = "cluster")]
pub(crate) fn salvage(store: &dyn ObjectStore, id: BlobId) -> Result<Salvaged> {
    let len = match block_on(store.head(id)) {
        Err(error) if is_damage(&error) => return Ok(Salvaged::default()),
        head => head?.len,
    };
    match block_on(store.get(id, 0..len)) {
        Err(error) if is_damage(&error) => {}
        all => return Ok(Salvaged { bytes: all?.into(), is_whole: true }),
    }
    let mut salvaged = Salvaged { bytes: Vec::new(), is_whole: true };
    for start in (0..len).step_by(SALVAGE_BYTES as usize) {
        let end = len.min(start + SALVAGE_BYTES);
        match block_on(store.get(id, start..end)) {
            Err(error) if is_damage(&error) => {
                salvaged.bytes.resize(end as usize, 0);
                salvaged.is_whole = false;
            }
            part => salvaged.bytes.extend_from_slice(&part?),
        }
    }
    Ok(salvaged)
}

/// The numbers of the backups in `store`, in ascending order.
pub(crate) fn numbers(store: &dyn ObjectStore) -> Result<Vec<u64>> {
    Ok(list(store, BlobId::NONE, BlobId(FIRST_COPY - 1))?.iter().map(|object| object.number).collect())
}

/// The objects with ids above `after`, up to and including `last`.
fn list(store: &dyn ObjectStore, mut after: BlobId, last: BlobId) -> Result<Vec<StoredObject>> {
    let mut found = Vec::new();
    loop {
        let page = block_on(store.list(after, BATCH_SIZE))?;
        found.extend(
            page.iter().filter(|line| line.id <= last).map(|line| StoredObject { number: line.id.0, len: line.len }),
        );
        match page.last() {
            Some(line) if line.id < last => after = line.id,
            _ => return Ok(found),
        }
    }
}

/// A backup file that is being uploaded.
struct BackupSource {
    file: File,
    len: u64,
    at: u64,
}

impl BlobSource for BackupSource {
    fn len(&self) -> u64 {
        self.len
    }

    fn next(&mut self, max: usize) -> Result<Bytes> {
        let mut piece = vec![0; (self.len - self.at).min(max as u64) as usize];
        let read = self.file.read_exact_at(&mut piece, self.at);
        read.map_err(|error| Error::from_io("read a backup", &error))?;
        self.at += piece.len() as u64;
        Ok(piece.into())
    }
}

/// A backup that is being read from the store.
struct BackupReader {
    objects: Arc<dyn ObjectStore>,
    id: BlobId,
    len: u64,
    at: u64,
    step_bytes: u64,
    piece: Bytes,
    /// Why the store has failed, which an `io::Error` would not preserve.
    failure: Option<Error>,
}

impl BackupReader {
    fn read_with<T>(mut self, read: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<T> {
        let result = read(&mut self);
        result.map_err(|error| self.failure.unwrap_or(error))
    }
}

impl Read for BackupReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() && self.at < self.len {
            let end = self.len.min(self.at + self.step_bytes);
            match block_on(self.objects.get(self.id, self.at..end)) {
                Ok(piece) => self.piece = piece,
                // One bad frame fails a whole request, but the sections before it are of use.
                Err(Error::Corrupt(_)) if self.step_bytes > SALVAGE_BYTES => {
                    self.step_bytes = SALVAGE_BYTES;
                    return self.read(out);
                }
                Err(error) => {
                    self.failure = Some(error.clone());
                    return Err(io::Error::other(error));
                }
            }
            self.at = end;
        }
        let part = self.piece.split_to(out.len().min(self.piece.len()));
        out.get_mut(..part.len()).unwrap_or_default().copy_from_slice(&part);
        Ok(part.len())
    }
}

/// Creates a metastore in an unlinked file, which is briefly named `path`.
pub(crate) fn temporary_metastore(path: &Path) -> Result<RedbMetastore> {
    forget(path)?;
    let options = RedbOptions { cache_bytes: 8 << 20, ..RedbOptions::default() };
    let metastore = RedbMetastore::open_or_create(Arc::new(RealDisk::new()), path, options)?;
    forget(path)?;
    Ok(metastore)
}

/// Creates an unlinked temporary file, which is briefly named `path`.
pub(crate) fn temporary_file(path: &Path) -> Result<File> {
    let make = || {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        std::fs::remove_file(path)?;
        Ok(file)
    };
    make().map_err(|error: std::io::Error| Error::from_io(format!("create {}", path.display()), &error))
}

/// Appends a further section to a backup.
pub(crate) fn append_section(mut backup: &File, mut section: &File) -> Result<()> {
    let copied = section.rewind().and_then(|()| io::copy(&mut section, &mut backup));
    copied.map(drop).map_err(|error| Error::from_io("write a backup", &error))
}

/// Writes a backup to a [`temporary_file`]. Without a base, it is a full backup.
pub(crate) fn write_file(path: &Path, header: &Header, changes: &Changes, state: &dyn MetaRead) -> Result<File> {
    let file = temporary_file(path)?;
    let mut out = BufWriter::new(&file);
    match header.base {
        Some(_) => nexus_zone::backup::write(&mut out, header, changes, state)?,
        None => nexus_zone::backup::write(&mut out, header, &Changes::all(), state)?,
    };
    out.flush().map_err(|error| Error::from_io("write a backup of the metadata", &error))?;
    drop(out);
    Ok(file)
}
