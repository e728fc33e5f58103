//! Finds the objects that commits need and a repository lacks, and writes them as a pack with its index.
//!
//! Objects are decoded, verified and encoded again, so no byte of the source's files reaches the target unchecked.

use std::collections::{BTreeMap, HashMap};
use std::io::Read;

use flate2::bufread::ZlibEncoder;
use flate2::{Compression, Crc};
use nexus_kernel::util::cold::ColdSort;
use ring::digest;

use super::object::{HashKind, Link, Object, ObjectError, ObjectId, ObjectKind, Result};
use super::pack::{INDEX_HEADER, LARGE_OFFSET};
use super::store::ObjectStore;

/// The most objects that are examined, including those at which the target takes over.
const MAX_OBJECTS: usize = 1_000_000;
const MAX_IN_MEMORY_BYTES: usize = 128 << 20;
const PACK_HEADER: &[u8] = b"PACK\0\0\0\x02";
/// A fast level. The target's next `git gc` compresses better, with deltas.
const COMPRESSION_LEVEL: u32 = 3;
/// How many bytes are staged at a time.
const BUFFER_BYTES: usize = 1 << 20;

/// Returns the verified objects of `source` that the commits `tips` lead to, and that `target` lacks. An object that
/// the target has is taken to be complete there.
pub fn missing_objects(source: &ObjectStore<'_>, target: &ObjectStore<'_>, tips: &[ObjectId]) -> Result<Vec<Link>> {
    missing_from(source, target, tips.iter().map(|id| Link { id: *id, kind: ObjectKind::Commit }).collect())
}

/// Returns the verified objects of `source` that `links` lead to, and that `target` lacks.
pub fn missing_from(source: &ObjectStore<'_>, target: &ObjectStore<'_>, mut links: Vec<Link>) -> Result<Vec<Link>> {
    let wrong_type = |id| ObjectError::Invalid(id, "it is referred to as another type of object");
    let mut missing = Vec::new();
    let mut seen = HashMap::new();
    let mut pending = Vec::new();
    loop {
        for link in links.drain(..) {
            match seen.insert(link.id, link.kind) {
                None if seen.len() > MAX_OBJECTS => return Err(ObjectError::Limit("a million objects")),
                None => pending.push(link),
                Some(kind) if kind != link.kind => return Err(wrong_type(link.id)),
                Some(_) => {}
            }
        }
        let Some(link) = pending.pop() else { return Ok(missing) };
        let kind = match target.kind_of(&link.id)? {
            Some(kind) => kind,
            None => {
                let object = source.read(&link.id)?;
                let malformed =
                    ObjectError::Invalid(link.id, "it is malformed, or has a name that is unsafe to check out");
                links = object.links(source.hash).ok_or(malformed)?;
                missing.push(link);
                object.kind
            }
        };
        if kind != link.kind {
            return Err(wrong_type(link.id));
        }
    }
}

/// The two files of a pack.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PackFile {
    Objects,
    Index,
}

impl PackFile {
    /// Its name in `objects/pack`.
    pub fn name(self, checksum: ObjectId) -> String {
        format!("pack-{checksum}.{}", if self == PackFile::Objects { "pack" } else { "idx" })
    }
}

/// Appends bytes to one of the files of a new pack.
pub(crate) type PackSink<'a> = dyn FnMut(PackFile, &[u8]) -> Result<()> + 'a;

/// What the index says about an object.
struct IndexEntry {
    id: ObjectId,
    crc: u32,
    offset: u64,
}

/// Writes a pack that has `objects`, without deltas, and returns the checksum that git names it after.
pub fn write_pack(source: &ObjectStore<'_>, objects: &[Link], sink: &mut PackSink<'_>) -> Result<ObjectId> {
    let mut pack = Writer::new(source.hash, PackFile::Objects, sink);
    pack.write(PACK_HEADER)?;
    pack.write(&(objects.len() as u32).to_be_bytes())?;
    let mut entries = Vec::with_capacity(objects.len());
    for link in objects {
        let encoded = encode(&source.read(&link.id)?)?;
        let mut crc = Crc::new();
        crc.update(&encoded);
        entries.push(IndexEntry { id: link.id, crc: crc.sum(), offset: pack.position });
        pack.write(&encoded)?;
    }
    let checksum = pack.finish()?;

    entries.cold_sort_by_key(|entry| entry.id);
    let mut index = Writer::new(source.hash, PackFile::Index, sink);
    index.write(INDEX_HEADER)?;
    for byte in 0..=u8::MAX {
        let count = entries.partition_point(|entry| entry.id.as_bytes().first() <= Some(&byte));
        index.write(&(count as u32).to_be_bytes())?;
    }
    entries.iter().try_for_each(|entry| index.write(entry.id.as_bytes()))?;
    entries.iter().try_for_each(|entry| index.write(&entry.crc.to_be_bytes()))?;
    let mut large = Vec::new();
    for entry in &entries {
        let offset = u32::try_from(entry.offset).ok().filter(|offset| *offset < LARGE_OFFSET).unwrap_or_else(|| {
            large.push(entry.offset);
            LARGE_OFFSET | (large.len() - 1) as u32
        });
        index.write(&offset.to_be_bytes())?;
    }
    large.iter().try_for_each(|offset| index.write(&offset.to_be_bytes()))?;
    index.write(checksum.as_bytes())?;
    index.finish()?;
    Ok(checksum)
}

/// Returns the files of a pack that has `objects`, by name. Without objects, there are none.
pub fn pack_in_memory(source: &ObjectStore<'_>, objects: &[Link]) -> Result<BTreeMap<String, Vec<u8>>> {
    if objects.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut pack = Vec::new();
    let mut index = Vec::new();
    let checksum = write_pack(source, objects, &mut |file, bytes| {
        let content = if file == PackFile::Objects { &mut pack } else { &mut index };
        content.extend_from_slice(bytes);
        if content.len() > MAX_IN_MEMORY_BYTES { Err(ObjectError::Limit("128 MiB")) } else { Ok(()) }
    })?;
    Ok(BTreeMap::from([(PackFile::Objects.name(checksum), pack), (PackFile::Index.name(checksum), index)]))
}

/// Returns an object's entry in a pack: its type and size, and its compressed content.
fn encode(object: &Object) -> Result<Vec<u8>> {
    let mut entry = Vec::new();
    let mut byte = (object.kind as u8) << 4 | (object.data.len() & 0x0F) as u8;
    let mut rest = object.data.len() >> 4;
    while rest > 0 {
        entry.push(byte | 0x80);
        byte = (rest & 0x7F) as u8;
        rest >>= 7;
    }
    entry.push(byte);
    let compressed =
        ZlibEncoder::new(object.data.as_slice(), Compression::new(COMPRESSION_LEVEL)).read_to_end(&mut entry);
    compressed.map_err(|error| nexus_kernel::Error::from_io("compress an object", &error))?;
    Ok(entry)
}

/// Writes a file that ends with the checksum of the rest.
struct Writer<'a, 'b> {
    sink: &'a mut PackSink<'b>,
    hash: HashKind,
    hasher: digest::Context,
    buffer: Vec<u8>,
    file: PackFile,
    position: u64,
}

impl<'a, 'b> Writer<'a, 'b> {
    fn new(hash: HashKind, file: PackFile, sink: &'a mut PackSink<'b>) -> Writer<'a, 'b> {
        Writer { sink, hash, hasher: hash.hasher(), buffer: Vec::new(), file, position: 0 }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.hasher.update(bytes);
        self.position += bytes.len() as u64;
        for part in bytes.chunks(BUFFER_BYTES) {
            self.buffer.extend_from_slice(part);
            if self.buffer.len() >= BUFFER_BYTES {
                (self.sink)(self.file, &self.buffer)?;
                self.buffer.clear();
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<ObjectId> {
        let checksum = ObjectId::from_hasher(self.hash, self.hasher);
        self.buffer.extend_from_slice(checksum.as_bytes());
        (self.sink)(self.file, &self.buffer)?;
        Ok(checksum)
    }
}
