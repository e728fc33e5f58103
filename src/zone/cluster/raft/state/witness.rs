//! The subset of the state that a witness keeps.
//!
//! A witness votes and stores the log, so that a zone with two other members survives the loss of either. It has none
//! of the zone's files. It keeps only the `sys` records about members, which it needs to know whom to serve and which
//! certificates to accept.

use nexus_kernel::ports::metastore::Key;
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Command, Table};

/// The `sys` key of the log index (a `u64`) that every member other than witnesses has reached. A witness retains the
/// later entries, because it may be the only member that can pass them on.
pub(crate) const EVERYWHERE_KEY: &str = "zone/everywhere";

/// The key prefixes of the records that a witness keeps.
const KEPT: [&str; 9] =
    ["zone/", "member/", "pin/", "version/", "opening/", "invite/", "session/", "joining/", "leaving/"];

/// Whether a witness keeps a record.
pub(super) fn keeps(table: Table, key: &[u8]) -> bool {
    let kept = |prefix: &&str| key.starts_with(prefix.as_bytes());
    table == Table::Sys && (key == APPLIED_KEY.as_bytes() || KEPT.iter().any(kept))
}

/// Whether a witness applies a command, which it does if the command changes only records that witnesses keep.
pub(super) fn takes(command: &Command) -> bool {
    match command {
        Command::SetSys { key, .. } | Command::CompareSys { key, .. } => {
            keeps(Table::Sys, &nexus_kernel::model::keys::sys(key))
        }
        _ => false,
    }
}

/// Removes the writes to records that a witness does not keep.
pub(super) fn retain_kept(writes: &mut Vec<(Table, Key, Option<bytes::Bytes>)>) {
    writes.retain(|(table, key, _)| keeps(*table, key));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_records_of_members_are_kept() {
        for key in ["zone/ca", "member/0a", "session/0b", "applied"] {
            assert!(keeps(Table::Sys, key.as_bytes()), "{key}");
        }
        for key in ["usage", "lock/1", "mount/7", "pause", ""] {
            assert!(!keeps(Table::Sys, key.as_bytes()), "{key}");
        }
        assert!(!keeps(Table::Inode, b"zone/ca"));
        let set = |key: &str| Command::SetSys { key: key.into(), value: None };
        assert!(takes(&set("version/0a")) && !takes(&set("mount/7")));
        assert!(!takes(&Command::ReserveInos { count: 1 }));
    }
}
