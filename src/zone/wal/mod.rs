//! The write-ahead log (WAL): one segmented log shared by all zones of a node.
//!
//! # Files
//!
//! The WAL is a directory of equally sized segment files (16 MiB by default). Each name is 16 hexadecimal digits and a
//! suffix:
//!
//! - `<number>.log` holds records. Segment numbers are consecutive.
//! - `<serial>.spare` is a preallocated segment. It has been fully written once, so using it changes no file metadata.
//!   It holds zeros or stale records.
//! - `<serial>.new` is a spare that is still being created.
//!
//! # Segment format, version 3
//!
//! Integers are big-endian and checksums are CRC-32C. Bytes 0 to 4095 are the header. Only the first 64 are used; the
//! rest are zeros or stale data.
//!
//! | Offset | Bytes | Field |
//! |---|---|---|
//! | 0 | 8 | `nexuslog` |
//! | 8 | 4 | format version: 3 (version 2 had no group records, and version 1 no images either) |
//! | 12 | 4 | epoch, incremented each time the WAL is opened for writing |
//! | 16 | 8 | segment number, as in the file name |
//! | 24 | 8 | LSN of the first record |
//! | 32 | 8 | highest LSN known to be durable when the header was written |
//! | 40 | 8 | file length |
//! | 48 | 12 | zeros |
//! | 60 | 4 | checksum of bytes 0 to 59 |
//!
//! Records follow back to back from offset 4096, each aligned to 8 bytes.
//!
//! | Offset | Bytes | Field |
//! |---|---|---|
//! | 0 | 4 | checksum from offset 4 to the end of the payload |
//! | 4 | 4 | payload length |
//! | 8 | 4 | epoch, as in the segment header |
//! | 12 | 2 | zone, or 65535 for none |
//! | 14 | 1 | kind: 1 command, 2 mark, 3 clean, 4 image, 5 group |
//! | 15 | 1 | zero |
//! | 16 | 8 | LSN, one more than the previous record's |
//! | 24 | 8 | highest LSN known to be durable when the record was written |
//! | 32 | | payload |
//!
//! - A *command* record holds the output of `Command::encode`.
//! - A *group* record holds a record of a replicated zone's Raft log.
//! - A *mark* has no payload. It exists only to record the durable LSN.
//! - A *clean* record is a mark written by a clean shutdown.
//! - An *image* holds journaled file data: the blob id (8 bytes), the offset in the blob (8 bytes) and the data. The
//!   whole payload is XORed with a repeating 8-byte mask derived from the epoch and the LSN (see `format.rs`).
//!
//! # Data journaling
//!
//! As with ext4's `data=journal`, a small amount of unsynced file data is copied into the WAL as images. An fsync then
//! costs one sync of the WAL and none of the content files. Those files are synced later, which *settles* the images:
//! before a segment with images is reused, before a clean record, when many bytes are unsettled, and every second.
//!
//! Recovery restores the images before it verifies any content, and syncs them in place before it writes the first
//! header of the next epoch. So only the images of the last epoch are restored, and none after a clean shutdown: the
//! space that older images cover may have been reused.
//!
//! # Recovery
//!
//! The WAL is the longest run of records that starts in the first segment, has consecutive LSNs, and matches each
//! segment's epoch. A segment's records end at the LSN at which the next segment's header starts. Anything after that
//! was truncated or is stale.
//!
//! Let *W*, the durable watermark, be the highest LSN that any intact header or record reports as durable.
//!
//! - A damaged or missing record at or below W is corruption. Opening fails and changes nothing.
//! - A damaged or missing record above W is a torn tail that was never synced. The WAL is truncated there.
//! - An intact record above W counts only if the content that it refers to matches its checksum. The WAL is truncated
//!   at the first one that fails, so what remains is a prefix.
//!
//! A repair (`Wal::open_damaged`) also truncates at a damaged record below W. If the WAL then ends before the
//! metastore's checkpoint, it restarts after that checkpoint.
//!
//! Each epoch starts a new segment. Everything older is made durable first, then the new header, and only then is a
//! record written. On a full disk without a spare, that segment is a short one.

mod config;
mod format;
mod group_commit;
mod handle;
mod pool;
mod scan;
mod segment;
#[cfg(test)]
mod tests;
mod writer;

pub use config::{Preallocate, WalConfig};
pub use handle::{Wal, WalStats};
pub use pool::SpaceClass;
pub use scan::Truncation;
