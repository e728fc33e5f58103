//! [`TransformStore`]: a layer that compresses and encrypts the blobs of a remote store.
//!
//! Callers see plain blobs. The inner store sees objects in the [`format`](mod@format), under encrypted names if there
//! is a key.

mod format;
mod keys;

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::{
    BlobInfo, BlobSource, BoxFuture, KeyId, Listed, ObjectStore, Observed, StoreStats,
};
use parking_lot::Mutex;
use ring::rand::{SecureRandom, SystemRandom};

pub use format::Compression;
use format::{FOOTER, FRAME, Footer, SALT, stored_len};
pub use keys::KeyRing;
use keys::{Cipher, NameCipher};

/// How much of an object's end is read before its table's length is known. It is enough for a 64 MiB blob.
const TAIL: u64 = 4 * 1024 + FOOTER as u64;
/// How the error about an unknown key ends.
const MISSING_KEY: &str = "which is not in the key ring";
/// The most frame tables cached. That of a 64 MiB blob takes 12 KiB.
const MAX_TABLES: usize = 256;
/// The most frames in all cached tables: 3 MiB at 12 bytes each. A larger table is cached alone.
const MAX_FRAMES: usize = 1 << 18;
/// The page size for listing the inner store.
const LIST_BLOBS: usize = 1024;

/// A store whose objects are compressed, encrypted, or both.
pub struct TransformStore {
    inner: Arc<dyn ObjectStore>,
    compression: Compression,
    keys: Option<KeyRing>,
    names: Option<NameCipher>,
    /// The directory for the anonymous files that blobs are encoded into before upload.
    scratch: PathBuf,
    random: SystemRandom,
    tables: Mutex<Tables>,
    /// All blob ids, sorted, while a caller pages through them. Encrypted names sort differently, so the inner store's
    /// pages cannot be used. Takes eight bytes per blob, until the last page is returned.
    listing: Mutex<Arc<Vec<BlobId>>>,
    next_scratch: AtomicU64,
}

#[derive(Default)]
struct Tables {
    known: HashMap<BlobId, (u64, Arc<Object>)>,
    clock: u64,
    /// The total number of frames in the cached tables.
    frames: usize,
}

impl Tables {
    fn get(&mut self, id: BlobId) -> Option<Arc<Object>> {
        self.clock += 1;
        let (used, object) = self.known.get_mut(&id)?;
        *used = self.clock;
        Some(object.clone())
    }

    fn insert(&mut self, id: BlobId, object: Arc<Object>) {
        self.remove(id);
        self.clock += 1;
        self.frames += object.table.len();
        self.known.insert(id, (self.clock, object));
        while self.known.len() > MAX_TABLES || (self.frames > MAX_FRAMES && self.known.len() > 1) {
            let oldest = self.known.iter().min_by_key(|(_, (used, _))| *used).map(|(id, _)| *id);
            let Some(oldest) = oldest else { break };
            self.remove(oldest);
        }
    }

    fn remove(&mut self, id: BlobId) {
        if let Some((_, object)) = self.known.remove(&id) {
            self.frames -= object.table.len();
        }
    }
}

/// The footer, frame table and cipher of an object.
struct Object {
    footer: Footer,
    table: Vec<u32>,
    /// The offset of each frame, followed by the end of the last one.
    starts: Vec<u64>,
    cipher: Option<Cipher>,
}

impl Object {
    fn new(footer: Footer, table: Vec<u32>, cipher: Option<Cipher>) -> Object {
        let mut at = 0;
        let mut starts = vec![0];
        starts.extend(table.iter().map(|entry| {
            at += stored_len(*entry);
            at
        }));
        Object { footer, table, starts, cipher }
    }

    /// Bytes of the whole object.
    fn stored(&self) -> u64 {
        self.starts.last().copied().unwrap_or_default() + self.footer.tail_len()
    }
}

impl TransformStore {
    /// Wraps `inner`. New objects use `compression`, and are encrypted if there are `keys`. Existing objects are read
    /// however they were compressed. `scratch` is a directory for temporary files.
    pub fn new(
        inner: Arc<dyn ObjectStore>,
        compression: Compression,
        keys: Option<KeyRing>,
        scratch: &Path,
    ) -> Result<TransformStore> {
        std::fs::create_dir_all(scratch)
            .map_err(|error| Error::from_io(format!("create {}", scratch.display()), &error))?;
        let names = match &keys {
            Some(keys) => Some(keys.names().ok_or_else(crypto_error)?),
            None => None,
        };
        Ok(TransformStore {
            inner,
            compression,
            keys,
            names,
            scratch: scratch.to_owned(),
            random: SystemRandom::new(),
            tables: Mutex::default(),
            listing: Mutex::default(),
            next_scratch: AtomicU64::new(0),
        })
    }

    /// Returns whether an object is unreadable only because the key ring lacks its key.
    pub fn is_missing_key(error: &Error) -> bool {
        matches!(error, Error::Corrupt(text) if text.ends_with(MISSING_KEY))
    }

    /// The suffix added to the inner store's address. It includes the id of the key that encrypts names, if any.
    fn coding(&self) -> String {
        format!("#coded{}", self.keys.as_ref().and_then(KeyRing::names_id).map(hex::encode).unwrap_or_default())
    }

    fn inner_id(&self, id: BlobId) -> BlobId {
        self.names.as_ref().map_or(id, |names| names.encrypt(id))
    }

    fn cipher(&self, footer: &Footer, id: BlobId) -> Result<Option<Cipher>> {
        let Some(key_id) = footer.key else {
            // With keys, a plain object is rejected, because anyone could have written it.
            return if self.keys.is_some() { Err(damaged(id, "it is not encrypted")) } else { Ok(None) };
        };
        let key = self.keys.as_ref().and_then(|keys| keys.find(key_id));
        let key = key.ok_or_else(|| {
            let hex_id = hex::encode(key_id);
            Error::Corrupt(format!("blob {:016x} was encrypted with key {hex_id}, {MISSING_KEY}", id.0))
        })?;
        key.cipher(&footer.salt, id).map(Some).ok_or_else(crypto_error)
    }

    /// Reads, verifies and caches an object's footer and table.
    async fn load_table(&self, id: BlobId) -> Result<Arc<Object>> {
        let inner = self.inner_id(id);
        let stored = self.inner.head(inner).await?.len;
        let mut tail = self.inner.get(inner, stored.saturating_sub(TAIL)..stored).await?;
        let footer = footer_in(id, &tail)?;
        let wanted = footer.tail_len();
        if wanted > stored {
            return Err(damaged(id, "it is truncated"));
        }
        if wanted > tail.len() as u64 {
            tail = self.inner.get(inner, stored - wanted..stored).await?;
        }
        let skip = (tail.len() as u64).saturating_sub(wanted) as usize;
        let tail = tail.get(skip..).unwrap_or_default();
        let cipher = self.cipher(&footer, id)?;
        let table = footer.open_table(tail, id, cipher.as_ref()).map_err(|why| damaged(id, why))?;
        let object = Arc::new(Object::new(footer, table, cipher));
        if object.stored() != stored {
            return Err(damaged(id, "its length does not match its frame table"));
        }
        self.tables.lock().insert(id, object.clone());
        Ok(object)
    }

    async fn read(&self, id: BlobId, range: Range<u64>, ahead: bool) -> Result<Bytes> {
        let known = self.tables.lock().get(id);
        if let Some(object) = known {
            match self.read_by(&object, id, &range, ahead).await {
                // The cached table may be stale: an abandoned upload can arrive after its retry.
                Err(Error::Corrupt(_)) => self.tables.lock().remove(id),
                other => return other,
            }
        }
        let object = self.load_table(id).await?;
        self.read_by(&object, id, &range, ahead).await
    }

    async fn read_by(&self, object: &Object, id: BlobId, range: &Range<u64>, ahead: bool) -> Result<Bytes> {
        if range.start > range.end || range.end > object.footer.len {
            return Err(Error::Invalid);
        }
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let (first, end) = (range.start / FRAME, range.end.div_ceil(FRAME));
        let start_of = |frame: u64| object.starts.get(frame as usize).copied().ok_or(Error::Invalid);
        let (from, to) = (start_of(first)?, start_of(end)?);
        let inner = self.inner_id(id);
        let request =
            if ahead { self.inner.get_low_priority(inner, from..to) } else { self.inner.get(inner, from..to) };
        let stored = match request.await {
            // The object is shorter than its table says.
            Err(Error::Invalid) => return Err(damaged(id, "it is truncated")),
            other => other?,
        };
        let mut out = Vec::with_capacity(((end - first) * FRAME) as usize);
        for n in first..end {
            let place = (start_of(n)? - from) as usize..(start_of(n + 1)? - from) as usize;
            let bytes = stored.get(place).ok_or_else(|| damaged(id, "the response is truncated"))?;
            let entry = object.table.get(n as usize).copied().ok_or(Error::Invalid)?;
            let plain = object.footer.decode_frame(n, entry, bytes, id, object.cipher.as_ref());
            out.extend(plain.ok_or_else(|| damaged(id, &format!("frame {n} fails verification")))?);
        }
        let skip = (range.start - first * FRAME) as usize;
        Ok(Bytes::from(out).slice(skip..skip + (range.end - range.start) as usize))
    }

    /// Encodes a blob into an anonymous file.
    fn encode(&self, id: BlobId, source: &mut dyn BlobSource) -> Result<(EncodedBlob, Object)> {
        let len = source.len();
        if len > format::MAX_BYTES {
            return Err(Error::FileTooLarge);
        }
        let mut salt = [0; SALT];
        self.random.fill(&mut salt).map_err(|_| crypto_error())?;
        let key = match &self.keys {
            Some(keys) => Some(keys.first().ok_or_else(crypto_error)?.id()),
            None => None,
        };
        let frames = u32::try_from(len.div_ceil(FRAME)).map_err(|_| Error::FileTooLarge)?;
        let footer = Footer { compression: self.compression, key, frames, len, salt };
        let cipher = self.cipher(&footer, id)?;
        let mut encoded =
            EncodedBlob { file: self.scratch_file()?, len: 0, at: 0, pages: None, is_content: source.is_content() };
        let mut table = Vec::new();
        // Without a mapping, a source may read all of itself into memory, and no memory limit applies here.
        source.map();
        for n in 0..u64::from(frames) {
            let plain = fill(source, (len - n * FRAME).min(FRAME) as usize)?;
            let (entry, stored) = footer.encode_frame(n, &plain, id, cipher.as_ref()).ok_or_else(crypto_error)?;
            encoded.append(&stored)?;
            table.push(entry);
        }
        encoded.append(&footer.encode(&table, id, cipher.as_ref()).ok_or_else(crypto_error)?)?;
        Ok((encoded, Object::new(footer, table, cipher)))
    }

    fn scratch_file(&self) -> Result<File> {
        let failed =
            |error: std::io::Error| Error::from_io(format!("create a file in {}", self.scratch.display()), &error);
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600);
        match options.clone().custom_flags(libc::O_TMPFILE).open(&self.scratch) {
            Ok(file) => Ok(file),
            // The file system does not support O_TMPFILE.
            Err(_) => {
                let number = self.next_scratch.fetch_add(1, Ordering::Relaxed);
                let path = self.scratch.join(format!("coding.{}.{number}", std::process::id()));
                let file = options.create(true).truncate(true).open(&path).map_err(failed)?;
                std::fs::remove_file(&path).map_err(failed)?;
                Ok(file)
            }
        }
    }

    /// Lists all blobs of the inner store, sorted by their plain ids.
    async fn list_all(&self) -> Result<Vec<BlobId>> {
        let (mut all, mut after) = (Vec::new(), BlobId::NONE);
        loop {
            let page = self.inner.list(after, LIST_BLOBS).await?;
            let Some(last) = page.last() else { break };
            after = last.id;
            all.extend(page.iter().map(|line| self.names.as_ref().map_or(line.id, |names| names.decrypt(line.id))));
        }
        all.sort_unstable();
        Ok(all)
    }
}

/// Parses the end of an object. The result is not authenticated.
fn footer_in(id: BlobId, tail: &[u8]) -> Result<Footer> {
    let footer = tail.last_chunk::<FOOTER>().ok_or_else(|| damaged(id, "it is truncated"))?;
    Footer::parse(footer).map_err(|why| damaged(id, why))
}

fn damaged(id: BlobId, why: &str) -> Error {
    Error::Corrupt(format!("blob {:016x} in the object store is damaged: {why}", id.0))
}

fn crypto_error() -> Error {
    Error::Io("the encryption library failed".to_owned())
}

/// The next `len` bytes of a source.
fn fill(source: &mut dyn BlobSource, len: usize) -> Result<Bytes> {
    let first = source.next(len)?;
    if first.len() == len {
        return Ok(first);
    }
    let mut out = first.to_vec();
    while out.len() < len {
        let more = source.next(len - out.len())?;
        if more.is_empty() {
            return Err(Error::Io("a blob ended before its length".to_owned()));
        }
        out.extend_from_slice(&more);
    }
    Ok(out.into())
}

/// An encoded blob that is being uploaded.
struct EncodedBlob {
    file: File,
    len: u64,
    at: u64,
    /// The remaining bytes, if the file is mapped.
    pages: Option<Bytes>,
    is_content: bool,
}

impl EncodedBlob {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all_at(bytes, self.len).map_err(|error| Error::from_io("write an encoded blob", &error))?;
        self.len += bytes.len() as u64;
        Ok(())
    }
}

impl BlobSource for EncodedBlob {
    fn len(&self) -> u64 {
        self.len
    }

    fn next(&mut self, max: usize) -> Result<Bytes> {
        if let Some(pages) = &mut self.pages {
            return Ok(pages.split_to(max.min(pages.len())));
        }
        let mut buf = vec![0; (self.len - self.at).min(max as u64) as usize];
        self.file.read_exact_at(&mut buf, self.at).map_err(|error| Error::from_io("read an encoded blob", &error))?;
        self.at += buf.len() as u64;
        Ok(buf.into())
    }

    fn is_content(&self) -> bool {
        self.is_content
    }

    fn map(&mut self) -> bool {
        self.pages = crate::disk::mapped::map(&self.file, self.len as usize);
        self.pages.is_some()
    }
}

impl ObjectStore for TransformStore {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (mut encoded, object) = self.encode(id, source)?;
            self.inner.put(self.inner_id(id), &mut encoded).await?;
            self.tables.lock().insert(id, Arc::new(object));
            Ok(())
        })
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(self.read(id, range, false))
    }

    fn get_low_priority<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(self.read(id, range, true))
    }

    fn get_uncached<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        // A pass over the whole blob starts here, and should verify the stored table again.
        if range.start == 0 {
            self.tables.lock().remove(id);
        }
        Box::pin(self.read(id, range, false))
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        Box::pin(async move {
            let known = self.tables.lock().get(id);
            let object = match known {
                // Always ask the store, because the object must exist now.
                Some(object) if self.inner.head(self.inner_id(id)).await?.len == object.stored() => object,
                _ => self.load_table(id).await?,
            };
            Ok(BlobInfo { id, len: object.footer.len })
        })
    }

    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.inner.delete(self.inner_id(id)).await?;
            self.tables.lock().remove(id);
            Ok(())
        })
    }

    fn delete_all<'a>(&'a self, ids: &'a [BlobId]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let inner: Vec<_> = ids.iter().map(|id| self.inner_id(*id)).collect();
            self.inner.delete_all(&inner).await?;
            let mut tables = self.tables.lock();
            ids.iter().for_each(|id| tables.remove(*id));
            Ok(())
        })
    }

    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        Box::pin(async move {
            if self.names.is_none() {
                let page = self.inner.list(after, limit).await?;
                return Ok(page.into_iter().map(|listed| Listed { len: None, ..listed }).collect());
            }
            let mut all = self.listing.lock().clone();
            if after <= BlobId::BEFORE_CONTENT || all.is_empty() {
                all = Arc::new(self.list_all().await?);
                *self.listing.lock() = all.clone();
            }
            let above = all.partition_point(|id| *id <= after);
            let page: Vec<Listed> =
                all.iter().skip(above).take(limit).map(|id| Listed { id: *id, len: None }).collect();
            if page.is_empty() {
                *self.listing.lock() = Arc::default();
            }
            Ok(page)
        })
    }

    fn invalidate(&self, id: BlobId, range: Range<u64>) {
        self.tables.lock().remove(id);
        self.inner.invalidate(self.inner_id(id), range);
    }

    fn is_local(&self) -> bool {
        self.inner.is_local()
    }

    fn release<'a>(&'a self) -> BoxFuture<'a, Result<()>> {
        self.inner.release()
    }

    fn address(&self) -> Option<String> {
        Some(self.inner.address()? + &self.coding())
    }

    fn peer_store(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        let inner = self.inner.peer_store(address.strip_suffix(&self.coding())?)?;
        Some(Arc::new(TransformStore::new(inner, self.compression, self.keys.clone(), &self.scratch).ok()?))
    }

    fn observed(&self) -> Observed {
        self.inner.observed()
    }

    fn key_ids(&self) -> Vec<KeyId> {
        self.keys.as_ref().map(KeyRing::ids).unwrap_or_default()
    }

    fn key_of<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<Option<KeyId>>> {
        Box::pin(async move {
            if let Some(object) = self.tables.lock().get(id) {
                return Ok(object.footer.key);
            }
            let inner = self.inner_id(id);
            let stored = self.inner.head(inner).await?.len;
            Ok(footer_in(id, &self.inner.get(inner, stored.saturating_sub(FOOTER as u64)..stored).await?)?.key)
        })
    }

    fn stats(&self) -> Option<StoreStats> {
        self.inner.stats()
    }
}

#[cfg(test)]
mod tests;
