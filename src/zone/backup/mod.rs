//! Online full and incremental backups of a metastore.
//!
//! A [`Recorder`] tracks the changed key ranges as [`Changes`], [`write()`] backs those ranges up, and [`apply`]
//! restores a backup into another metastore. The caller decides when backups are taken and where they are stored.
//!
//! For example, after a full backup, key `a` is changed and key `b` is deleted. The recorder notes one range for each.
//! The next backup has the range of `a` with its new value, and the range of `b` with nothing in it. A restore empties
//! each range and then writes what the backup has in it, so a deletion needs no record of its own.

mod changes;
mod format;
mod recorder;
#[cfg(test)]
mod tests;

pub use changes::Changes;
pub use format::{Header, apply, read_header, verify, write};
pub use recorder::Recorder;
