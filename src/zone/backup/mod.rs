//! Online full and incremental backups of a metastore.
//!
//! A [`Recorder`] tracks the changed key ranges as [`Changes`], [`write()`] backs those ranges up, and [`apply`]
//! restores a backup into another metastore. The caller decides when backups are taken and where they are stored.

mod changes;
mod format;
mod recorder;
#[cfg(test)]
mod tests;

pub use changes::Changes;
pub use format::{Header, apply, read_header, verify, write};
pub use recorder::Recorder;
