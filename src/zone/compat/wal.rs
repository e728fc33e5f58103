//! Earlier names of the WAL's types and the local zone's methods.

use nexus_kernel::{Command, Outcome, Result};

pub use crate::wal::SpaceClass as Claim;

#[deprecated(note = "use `Truncation`")]
pub type Cut = crate::Truncation;
#[deprecated(note = "use `WalConfig`")]
pub type LogConfig = crate::WalConfig;
#[deprecated(note = "use `WalStats`")]
pub type LogStats = crate::WalStats;
#[deprecated(note = "use `Wal`")]
pub type NodeLog = crate::Wal;

impl crate::LocalZone {
    #[deprecated(note = "use `replace_subtree`")]
    #[doc(hidden)]
    pub fn give_away(&self, decide: impl FnOnce() -> Result<(Command, crate::Subtree)>) -> Result<Outcome> {
        self.replace_subtree(decide)
    }
}
