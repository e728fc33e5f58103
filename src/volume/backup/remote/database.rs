//! [`DatabaseBackup`]: adds the services' embedded database to the remote backups.
//!
//! The database file is divided into chunks of 64 KiB. A full backup has all of them, and an incremental one those that
//! changed. They follow the checksum that ends the metadata, where 0.1.0 (de83ad5) stops reading. All integers have
//! 8 bytes and are big-endian.
//!
//! | Part | Content |
//! |---|---|
//! | start | `NXSRECS1` |
//! | each chunk | its length, its number and its bytes |
//! | end | 0, the length of the database, and the XXH3 hash of the XXH3 hashes of all its chunks |

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;

use nexus_kernel::{Error, Result};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::repository::temporary_file;
use crate::volume::data_dir::Layout;
use crate::volume::service_stores::ServiceStores;

const MAGIC: &[u8; 8] = b"NXSRECS1";
const CHUNK_BYTES: u64 = 64 << 10;

/// Tracks which parts of the embedded database the backups lack.
pub(crate) struct DatabaseBackup {
    stores: Arc<ServiceStores>,
    layout: Layout,
    stored: Mutex<Stored>,
}

/// The database as a restore would recover it.
#[derive(Default)]
struct Stored {
    /// The hash of each chunk.
    hashes: Vec<u8>,
    /// The version of the live database that is known to be the same.
    version: Option<u64>,
    /// The volume has a database, and the chain has no copy of it, not even an outdated one.
    is_missing: bool,
}

/// What the next backup must contain of the database.
pub(crate) struct Delta {
    pub section: File,
    state: Stored,
    /// Whether the database differs from its backup. A full backup needs the section either way.
    pub is_changed: bool,
}

impl DatabaseBackup {
    /// Continues the chain whose newest backup has the number `newest`.
    pub(crate) fn new(stores: Arc<ServiceStores>, layout: Layout, newest: Option<u64>) -> DatabaseBackup {
        let saved = std::fs::read(layout.database_hashes()).unwrap_or_default();
        // The file begins with the number of a backup, and is of no use for any other.
        let hashes = newest.and_then(|number| saved.strip_prefix(&number.to_be_bytes())).unwrap_or_default().to_vec();
        let is_missing = hashes.is_empty() && layout.records().exists();
        DatabaseBackup { stores, layout, stored: Mutex::new(Stored { hashes, version: None, is_missing }) }
    }

    /// Whether a backup without a [`Delta`] would be restored without the volume's database.
    pub(super) fn is_missing(&self) -> bool {
        self.stored.lock().is_missing
    }

    /// Whether the database may have changed since it was last backed up.
    pub(super) fn may_have_changed(&self) -> bool {
        self.stored.lock().version != Some(self.stores.embedded_version())
    }

    /// Copies what a full or an incremental backup needs of the database, if anything.
    pub(super) fn capture(&self, is_full: bool) -> Result<Option<Delta>> {
        if !is_full && !self.may_have_changed() {
            return Ok(None);
        }
        // The version is read before the copy, so that a change during the copy makes another one due.
        let version = Some(self.stores.embedded_version());
        let mut stored = self.stored.lock();
        // A full backup begins a chain, which has no database if one of the next steps fails.
        stored.is_missing |= is_full;
        let section = temporary_file(&self.layout.backup.with_extension("new"))?;
        let known = if is_full { &[] } else { &*stored.hashes };
        let hashes = self.stores.copy_embedded(|database| {
            write_section(database, known, BufWriter::new(&section)).map_err(|error| failed("back up", &error))
        })?;
        let is_changed = hashes != stored.hashes;
        if !is_changed {
            stored.version = version;
            stored.is_missing = false;
        }
        let is_needed = is_changed || (is_full && !hashes.is_empty());
        Ok(is_needed.then_some(Delta { section, state: Stored { hashes, version, is_missing: false }, is_changed }))
    }

    /// Records that a backup with `delta` is in the store.
    pub(super) fn record(&self, delta: Option<Delta>, is_full: bool) {
        let mut stored = self.stored.lock();
        if let Some(delta) = delta {
            *stored = delta.state;
        } else if is_full {
            *stored = Stored { is_missing: stored.is_missing, ..Stored::default() };
        }
    }

    /// Saves the hashes of the chain that ends with backup `newest`, so that the next start can continue it.
    pub(super) fn save(&self, newest: u64) -> Result<()> {
        let hashes = &self.stored.lock().hashes;
        match hashes.is_empty() {
            true => Ok(()),
            false => write_atomically(&self.layout.database_hashes(), &[&newest.to_be_bytes(), &hashes[..]].concat()),
        }
    }
}

/// Writes the chunks of `database` whose hashes differ from `known`. Returns the hashes of all.
fn write_section(database: &mut dyn Read, known: &[u8], mut out: impl Write) -> io::Result<Vec<u8>> {
    out.write_all(MAGIC)?;
    let mut hashes = Vec::new();
    let mut known = known.chunks(8);
    let mut len = 0;
    let mut chunk = Vec::new();
    while database.take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
        let hash = xxh3_64(&chunk).to_be_bytes();
        if known.next() != Some(&hash) {
            out.write_all([chunk.len() as u64, len / CHUNK_BYTES].map(u64::to_be_bytes).as_flattened())?;
            out.write_all(&chunk)?;
        }
        hashes.extend(hash);
        len += chunk.len() as u64;
        chunk.clear();
    }
    out.write_all([0, len, xxh3_64(&hashes)].map(u64::to_be_bytes).as_flattened())?;
    out.flush()?;
    Ok(hashes)
}

/// The hashes of the database's chunks, as the sections of a chain give them.
#[derive(Clone, Default)]
pub(crate) struct ChunkHashes(Vec<[u8; 8]>);

impl ChunkHashes {
    /// Reads the next section of the chain, and checks that the database would be intact after it.
    pub(super) fn verify_section(&mut self, section: &mut dyn Read) -> Result<()> {
        self.read_section(section).map_err(|_| damaged())
    }

    fn read_section(&mut self, section: &mut dyn Read) -> io::Result<()> {
        let check = |is_valid: bool| if is_valid { Ok(()) } else { Err(io::Error::from(io::ErrorKind::InvalidData)) };
        check(number(section)?.to_be_bytes() == *MAGIC)?;
        loop {
            let bytes = number(section)?;
            let place = number(section)?;
            if bytes == 0 {
                // This is the end of the section, where `place` is the length of the database.
                self.0.truncate(place.div_ceil(CHUNK_BYTES) as usize);
                return check(number(section)? == xxh3_64(self.0.as_flattened()));
            }
            check(bytes <= CHUNK_BYTES && place <= self.0.len() as u64)?;
            let mut chunk = vec![0; bytes as usize];
            section.read_exact(&mut chunk)?;
            let hash = xxh3_64(&chunk).to_be_bytes();
            match self.0.get_mut(place as usize) {
                Some(known) => *known = hash,
                None => self.0.push(hash),
            }
        }
    }
}

/// Reads a section to its end.
pub(crate) fn skip_section(section: &mut dyn Read) -> Result<()> {
    let mut skip = || {
        number(section)?;
        loop {
            let bytes = number(section)?;
            number(section)?;
            if bytes == 0 {
                return number(section).map(drop);
            }
            io::copy(&mut section.take(bytes), &mut io::sink())?;
        }
    };
    skip().map_err(|_: io::Error| damaged())
}

fn number(from: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)?;
    Ok(u64::from_be_bytes(bytes))
}

fn damaged() -> Error {
    Error::Corrupt("the backup of the services' database is damaged".to_owned())
}

fn failed(action: &str, error: &io::Error) -> Error {
    Error::from_io(format!("{action} the database of the services"), error)
}

/// Rebuilds the embedded database from the sections of a chain.
#[cfg(feature = "cloud")]
pub(crate) mod restore {
    use std::os::unix::fs::{FileExt, OpenOptionsExt};

    use super::*;
    use crate::volume::atomic_file::create_private_dir;

    /// Applies the section in `rest`, the part of a backup after the metadata, to the database in `layout`. Returns the
    /// hash that [`verify`] expects afterwards, or `None` if the backup has no section.
    pub(crate) fn apply(rest: &mut dyn Read, layout: &Layout) -> Result<Option<u64>> {
        read_section(rest, layout).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => damaged(),
            _ => failed("restore", &error),
        })
    }

    /// Checks the restored database against the hash in the last section, and makes it durable.
    pub(crate) fn verify(layout: &Layout, expected: u64) -> Result<()> {
        let check = || {
            let mut file = File::open(layout.records())?;
            let hashes = write_section(&mut file, &[], io::sink())?;
            file.sync_all()?;
            File::open(layout.services())?.sync_all()?;
            Ok(xxh3_64(&hashes) == expected)
        };
        if check().map_err(|error| failed("restore", &error))? { Ok(()) } else { Err(damaged()) }
    }

    fn read_section(rest: &mut dyn Read, layout: &Layout) -> io::Result<Option<u64>> {
        let mut chunk = Vec::new();
        if rest.take(MAGIC.len() as u64).read_to_end(&mut chunk)? == 0 {
            return Ok(None);
        }
        if chunk != MAGIC {
            return Err(io::ErrorKind::InvalidData.into());
        }
        create_private_dir(&layout.services())?;
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(layout.records())?;
        // The database grows only by the chunks that are written, which bounds the effect of a damaged number.
        let mut len = file.metadata()?.len();
        loop {
            match (number(rest)?, number(rest)?) {
                (0, end) if end <= len => return file.set_len(end).and_then(|()| number(rest)).map(Some),
                (bytes @ 1..=CHUNK_BYTES, index) if index <= len / CHUNK_BYTES => {
                    chunk.resize(bytes as usize, 0);
                    rest.read_exact(&mut chunk)?;
                    file.write_all_at(&chunk, index * CHUNK_BYTES)?;
                    len = len.max(index * CHUNK_BYTES + bytes);
                }
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        fn restored(sections: &[&[u8]]) -> Result<Vec<u8>> {
            let dir = tempfile::tempdir().unwrap();
            let (layout, mut hash) = (Layout::of(dir.path()), None);
            for section in sections {
                hash = apply(&mut &**section, &layout)?.or(hash);
            }
            verify(&layout, hash.unwrap())?;
            Ok(std::fs::read(layout.records()).unwrap())
        }

        #[test]
        fn a_chain_follows_a_file_that_grows_and_shrinks() {
            let (mut sections, mut hashes) = (Vec::new(), Vec::new());
            for len in [4096, 200_000, 131_072, 0, 70_000] {
                let (file, mut section) = ((0..len).map(|at| (at / 1000) as u8).collect::<Vec<u8>>(), Vec::new());
                hashes = write_section(&mut &*file, &hashes, &mut section).unwrap();
                sections.extend([section, Vec::new()]);
                assert!(restored(&sections.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap() == file, "{len}");
            }
        }

        #[test]
        fn damage_anywhere_in_a_section_is_detected() {
            let mut section = Vec::new();
            write_section(&mut &b"data"[..], &[], &mut section).unwrap();
            for at in 0..section.len() {
                let mut flipped = section.clone();
                flipped[at] ^= 0x41;
                assert_eq!(restored(&[&flipped]), Err(damaged()), "byte {at}");
                // The length has no hash, and only a restore applies it.
                let is_length = (section.len() - 16..section.len() - 8).contains(&at);
                assert!(is_length || ChunkHashes::default().verify_section(&mut &*flipped).is_err(), "byte {at}");
            }
            assert_eq!(restored(&[&section[..section.len() - 1]]), Err(damaged()));
        }
    }
}
