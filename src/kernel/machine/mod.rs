//! The deterministic state machine of a zone.
//!
//! [`apply`] takes a state and a command, and returns the changes and the outcome. It reads nothing else, so the same
//! sequence of commands produces the same bytes on every machine.

mod attributes;
mod content;
mod history;
mod journal;
mod locks;
mod mounts;
mod namespace;
mod protection;
mod quota;
mod slots;
#[cfg(test)]
mod tests;
mod txn;
mod writes;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::command::{Command, Outcome};
use crate::error::Result;
use crate::ids::Ino;
use crate::model::Inode;
use crate::model::history_keys::{OVERLAY, SAVED};
use crate::ports::metastore::{Key, MetaRead, SpaceClaim, Table};

pub(crate) use attributes::MAX_XATTR_BYTES;
pub use attributes::MAX_XATTR_NAME_BYTES;
pub use content::extents;
pub use history::pinned_extent;
pub use locks::{lock_key, lock_sessions, locks_ended, locks_of};
pub(crate) use mounts::DETACHED_PREFIX;
pub use mounts::{FILLING_KEY, MOUNT_PREFIX, PAUSED_KEY};
pub(crate) use protection::PROTECTION_VERSION;
pub use protection::{REQUIRED_VERSION_KEY, required_version};
use txn::Txn;
pub use txn::{find_dentry, find_dentry_in};

/// The effects of one command.
#[derive(Debug)]
pub struct Applied {
    /// The result to return to the proposer.
    pub outcome: Outcome,
    /// Puts and deletes, with each key at most once, sorted by table and key.
    pub writes: Vec<(Table, Key, Option<Bytes>)>,
    /// The changed inodes in decoded form, for updating an inode cache.
    pub inodes: SmallVec<(Ino, Option<Inode>), 4>,
}

impl Applied {
    /// Returns the claim of the command that has this effect. A deletion adds metadata if it saves old values for a
    /// snapshot, or hides them in a branch.
    pub fn space_claim(&self, command: &Command) -> SpaceClaim {
        let adds_history = |(table, key, value): &(Table, Key, Option<Bytes>)| {
            *table == Table::Sys && value.is_some() && matches!(key.first(), Some(&(SAVED | OVERLAY)))
        };
        match command.space_claim() {
            SpaceClaim::Essential if self.writes.iter().any(adds_history) => SpaceClaim::Limited,
            claim => claim,
        }
    }
}

/// Applies `command` to `state`. An error means that the command changes nothing.
pub fn apply(state: &dyn MetaRead, command: &Command) -> Result<Applied> {
    run(Txn::new(state)?, command)
}

/// Applies a command whose success has already been reported under a write delegation. It counts towards quotas, but
/// they do not refuse it.
pub fn apply_acknowledged(state: &dyn MetaRead, command: &Command) -> Result<Applied> {
    let mut txn = Txn::new(state)?;
    txn.enforces_quotas = false;
    run(txn, command)
}

fn run(mut txn: Txn<'_>, command: &Command) -> Result<Applied> {
    let outcome = txn.run(command)?;
    journal::record(&mut txn, command)?;
    txn.finish(command, outcome)
}
