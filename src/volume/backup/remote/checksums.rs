//! [`ChecksumBackup`]: adds the checksums of blobs to the remote backups, so that a restored volume notices damage that
//! its stores had suffered before.
//!
//! A full backup has those of all sealed blobs, and an incremental one those that its chain lacks, or has from
//! before damage was found. Only the index follows this section. All integers have 8 bytes and are big-endian.
//!
//! | Part | Content |
//! |---|---|
//! | start | `NXSBSUM1` |
//! | each blob | its id, the length of its checksum file, and that file |
//! | end | 0 |

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_content::SegmentStore;
use nexus_content::checksum_transfer::{self, Checksums, SealedBlob};
use nexus_kernel::model::{decode, encode};
use nexus_kernel::{BlobId, Error, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::repository::is_damage;
use crate::volume::data_dir::Layout;

pub(super) const MAGIC: &[u8; 8] = b"NXSBSUM1";
/// The longest checksum file that a reader accepts, which is also the content store's limit.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// Tracks which blobs have their checksums in the chain.
pub(crate) struct ChecksumBackup {
    content: Arc<SegmentStore>,
    path: PathBuf,
    stored: Mutex<BTreeSet<SealedBlob>>,
    /// The blobs whose checksums may differ from those in the chain. `None` until they have been listed.
    candidates: Mutex<Option<BTreeSet<BlobId>>>,
}

/// What a backup changes about the checksums in its chain.
#[derive(Default)]
pub(crate) struct Coverage {
    is_full: bool,
    /// The blobs that it has checksums of.
    added: Vec<SealedBlob>,
    /// The blobs that have been deleted.
    gone: Vec<BlobId>,
    /// The blobs that the next backup has to look at again.
    unsettled: BTreeSet<BlobId>,
}

/// What is kept while the volume is closed.
#[derive(Serialize, Deserialize)]
struct Saved {
    /// The number of the chain's last backup.
    newest: u64,
    blobs: BTreeSet<SealedBlob>,
}

impl ChecksumBackup {
    /// Continues the chain whose newest backup has the number `newest`.
    pub(crate) fn new(content: Arc<SegmentStore>, layout: &Layout, newest: Option<u64>) -> ChecksumBackup {
        let path = layout.backup.with_extension("blobs");
        let saved: Option<Saved> = std::fs::read(&path).ok().and_then(|bytes| decode("list of blobs", &bytes).ok());
        let stored = saved.filter(|saved| Some(saved.newest) == newest).map(|saved| saved.blobs);
        ChecksumBackup { content, path, stored: Mutex::new(stored.unwrap_or_default()), candidates: Mutex::default() }
    }

    /// Returns the blobs whose checksums a backup has to look at. Only the first backup and a full one list them all.
    fn candidates(&self, is_full: bool) -> Result<BTreeSet<BlobId>> {
        let mut known = self.candidates.lock();
        // This comes before the listing, so that a file which is written meanwhile is in the next call's result.
        let changed = checksum_transfer::take_changed(&self.content);
        let candidates = match known.take().filter(|_| !is_full) {
            Some(candidates) => candidates,
            None => {
                let mut all = BTreeSet::from_iter(checksum_transfer::all_blobs(&self.content)?);
                all.extend(self.stored.lock().iter().map(|blob| blob.id));
                all
            }
        };
        Ok(known.insert(&candidates | &changed).clone())
    }

    /// Appends the section to a backup.
    pub(super) fn append(&self, backup: &File, is_full: bool) -> Result<Coverage> {
        let mut covered = Coverage { is_full, ..Coverage::default() };
        let mut lacking = Vec::new();
        for id in self.candidates(is_full)? {
            match checksum_transfer::checksums_of(&self.content, id) {
                Checksums::None => covered.gone.push(id),
                Checksums::Pending => drop(covered.unsettled.insert(id)),
                Checksums::Sealed(blob) => {
                    // A repair changes it without writing its checksum file.
                    if blob.is_damaged {
                        covered.unsettled.insert(id);
                    }
                    if is_full || !self.stored.lock().contains(&blob) {
                        lacking.push(blob);
                    }
                }
            }
        }
        if lacking.is_empty() {
            return Ok(covered);
        }
        let failed = |error| Error::from_io("write the checksums into a backup", &error);
        let mut out = BufWriter::new(backup);
        out.write_all(MAGIC).map_err(failed)?;
        for blob in lacking {
            let bytes = match checksum_transfer::export(&self.content, blob) {
                // The blob was just deleted.
                Err(Error::NotFound) => continue,
                // The next backup tries again. A read or a scrub reports the damage.
                Err(error) if is_damage(&error) => {
                    tracing::warn!("the backup lacks the checksums of blob {:016x}: {error}", blob.id.0);
                    covered.unsettled.insert(blob.id);
                    continue;
                }
                other => other?,
            };
            out.write_all([blob.id.0, bytes.len() as u64].map(u64::to_be_bytes).as_flattened()).map_err(failed)?;
            out.write_all(&bytes).map_err(failed)?;
            covered.added.push(blob);
        }
        out.write_all(&0u64.to_be_bytes()).and_then(|()| out.flush()).map_err(failed)?;
        Ok(covered)
    }

    /// Records that a backup is in the store. `covered` is the result of [`ChecksumBackup::append`] for it.
    pub(super) fn record(&self, covered: Coverage) {
        *self.candidates.lock() = Some(covered.unsettled);
        let mut stored = self.stored.lock();
        if covered.is_full {
            stored.clear();
        }
        for id in covered.gone.into_iter().chain(covered.added.iter().map(|blob| blob.id)) {
            stored.remove(&SealedBlob { id, is_damaged: false });
            stored.remove(&SealedBlob { id, is_damaged: true });
        }
        stored.extend(covered.added);
    }

    /// Saves what the chain that ends with backup `newest` covers, so that the next start can continue it.
    pub(super) fn save(&self, newest: u64) -> Result<()> {
        write_atomically(&self.path, &encode(&Saved { newest, blobs: self.stored.lock().clone() })?)
    }
}

/// Reads a section from after its magic, and passes each verified checksum file to `keep`.
pub(crate) fn read_section(section: &mut dyn Read, keep: &mut dyn FnMut(BlobId, &[u8]) -> Result<()>) -> Result<()> {
    let damaged = || Error::Corrupt("the checksums in a backup are damaged".to_owned());
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged(),
        _ => Error::from_io("read the checksums in a backup", &error),
    };
    loop {
        let blob = BlobId(read_number(section).map_err(failed)?);
        if blob == BlobId::NONE {
            return Ok(());
        }
        let len = read_number(section).map_err(failed)?;
        if len > MAX_FILE_BYTES {
            return Err(damaged());
        }
        let mut bytes = vec![0; len as usize];
        section.read_exact(&mut bytes).map_err(failed)?;
        checksum_transfer::verify(blob, &bytes).map_err(|_| damaged())?;
        keep(blob, &bytes)?;
    }
}

fn read_number(from: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)?;
    Ok(u64::from_be_bytes(bytes))
}
