//! [`Condition`]: makes the next command of a log entry depend on the version of a file.
//!
//! For example, a member records the text of `notes` and proposes the entry `[Unchanged, truncate]`. If another
//! member's write commits first, the ctime differs, and every replica fails the truncation with `Stale`.
//!
//! In the log, a condition is a `CompareSys` that always fails, and so changes nothing. The first one that does not
//! hold records that the zone requires [`SAVES_VERSION`]. That record is part of the replicated state.

use bytes::Bytes;
use nexus_kernel::machine::{self, Applied};
use nexus_kernel::model::{self, keys};
use nexus_kernel::{Command, Ino, MetaRead, Outcome, Result, Table, Timestamp};
use serde::{Deserialize, Serialize};

use crate::cluster::raft::state::versions::SAVES_VERSION;

/// A `sys` key that never has a value.
const KEY: &str = "condition";

/// What must hold when a command is applied. Otherwise it fails with `Stale`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Condition {
    /// The file has this ctime, which also changes when it loses a name.
    Unchanged { ino: Ino, ctime: Timestamp },
    /// The file has this ctime, and no lock.
    Unused { ino: Ino, ctime: Timestamp },
    /// The name does not exist.
    Absent { parent: Ino, name: Bytes },
}

impl Condition {
    /// The command that carries the condition.
    pub(crate) fn to_command(&self) -> Result<Command> {
        Ok(Command::CompareSys { key: KEY.to_owned(), expect: Some(model::encode(self)?.to_vec()), value: None })
    }

    /// The condition that a command carries, if any.
    pub(crate) fn of(command: &Command) -> Option<Condition> {
        match command {
            Command::CompareSys { key, expect: Some(bytes), .. } if key == KEY => model::decode(KEY, bytes).ok(),
            _ => None,
        }
    }

    pub(super) fn holds(&self, state: &dyn MetaRead) -> Result<bool> {
        match *self {
            Condition::Unchanged { ino, ctime } => Ok(state.inode(ino)?.is_some_and(|inode| inode.ctime == ctime)),
            Condition::Unused { ino, ctime } => {
                Ok(Condition::Unchanged { ino, ctime }.holds(state)? && machine::locks_of(state, ino)?.is_empty())
            }
            Condition::Absent { parent, ref name } => {
                let Some(info) = state.zone_info()? else { return Ok(true) };
                Ok(machine::find_dentry(state, info.hash_seed, parent, name)?.is_none())
            }
        }
    }

    /// If the condition does not hold, returns the write of that record. The replica applies that in
    /// place of the command, which it fails.
    pub(crate) fn refusal(&self, state: &dyn MetaRead) -> Result<Option<Applied>> {
        if self.holds(state)? {
            return Ok(None);
        }
        let version = machine::required_version(state)?.max(SAVES_VERSION);
        let writes = vec![(Table::Sys, keys::sys(machine::REQUIRED_VERSION_KEY), Some(model::encode(&version)?))];
        Ok(Some(Applied { outcome: Outcome::default(), writes, inodes: Default::default() }))
    }
}
