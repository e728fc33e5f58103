//! The commands, one file each.

pub mod attach;
pub mod flush;
pub mod fsck;
pub mod gc;
pub mod man;
pub mod metrics;
pub mod mount;
pub mod place;
pub mod restore;
pub mod scrub;
pub mod status;
pub mod store;
pub mod umount;
pub mod warmup;
pub mod zone;
