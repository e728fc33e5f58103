//! Reads the sections that follow the volume's metadata in a backup.

use std::io::{Cursor, Read};

use nexus_kernel::{Error, Result};
use nexus_zone::backup::{read_header, verify};

use super::checksums;
use super::database::{ChunkHashes, skip_section};
use super::zones::MAGIC as ZONE_MAGIC;
use crate::volume::backup::index::{self, Index};

/// The bytes of a section. They must be read to the section's end, and no further.
pub(crate) type SectionBytes<'a> = std::io::Chain<Cursor<Vec<u8>>, &'a mut dyn Read>;

/// A section that is about to be read.
pub(crate) enum Section<'a> {
    /// The database of the services.
    Database(SectionBytes<'a>),
    /// A zone, in the format of the volume's own metadata.
    Zone {
        #[cfg_attr(
            not(any(feature = "cloud", feature = "cluster")),
            allow(dead_code, reason = "only restores need it")
        )]
        id: [u8; 16],
        bytes: SectionBytes<'a>,
    },
    /// The checksums of blobs, from after the section's magic.
    Checksums(&'a mut dyn Read),
    /// The list of the kept backups, from after the section's magic.
    Index(&'a mut dyn Read),
}

impl Section<'_> {
    /// Reads and verifies the section. `database` has the hashes from the earlier backups of the chain.
    pub(crate) fn verify(self, database: &mut ChunkHashes) -> Result<()> {
        match self {
            Section::Database(mut bytes) => database.verify_section(&mut bytes),
            Section::Zone { mut bytes, .. } => verify(&mut bytes).map(drop),
            Section::Checksums(bytes) => checksums::read_section(bytes, &mut |_, _| Ok(())),
            Section::Index(bytes) => Index::read_section(bytes).map(drop),
        }
    }

    /// Reads to the section's end, without the earlier backups that verifying a database takes.
    pub(crate) fn skip(self) -> Result<()> {
        match self {
            Section::Database(mut bytes) => skip_section(&mut bytes),
            other => other.verify(&mut ChunkHashes::default()),
        }
    }
}

/// Begins the next section of a backup, if it has one more.
pub(crate) fn next_section(backup: &mut dyn Read) -> Result<Option<Section<'_>>> {
    let mut magic = Vec::new();
    let read = backup.take(ZONE_MAGIC.len() as u64).read_to_end(&mut magic);
    if read.map_err(|error| Error::from_io("read a backup", &error))? == 0 {
        return Ok(None);
    }
    if magic == checksums::MAGIC {
        return Ok(Some(Section::Checksums(backup)));
    }
    if magic == index::MAGIC {
        return Ok(Some(Section::Index(backup)));
    }
    // Anything else is left to the reader of the database, which checks the magic itself.
    if magic != ZONE_MAGIC {
        return Ok(Some(Section::Database(Cursor::new(magic).chain(backup))));
    }
    let mut start = Vec::new();
    let id = read_header(&mut Recording { from: backup, copy: &mut start })?.volume;
    Ok(Some(Section::Zone { id, bytes: Cursor::new(start).chain(backup) }))
}

/// A reader that keeps what was read, so that it can be read again.
struct Recording<'a> {
    from: &'a mut dyn Read,
    copy: &'a mut Vec<u8>,
}

impl Read for Recording<'_> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        self.from.read(out).inspect(|len| self.copy.extend(out.iter().take(*len)))
    }
}
