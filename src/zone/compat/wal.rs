//! Earlier names of the WAL's types.

pub use crate::wal::SpaceClass as Claim;

#[deprecated(note = "use `Truncation`")]
pub type Cut = crate::Truncation;
#[deprecated(note = "use `WalConfig`")]
pub type LogConfig = crate::WalConfig;
#[deprecated(note = "use `WalStats`")]
pub type LogStats = crate::WalStats;
#[deprecated(note = "use `Wal`")]
pub type NodeLog = crate::Wal;
