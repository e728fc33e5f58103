//! [`ReadSet`]: what a read depends on, so that a read barrier can skip commands that do not affect it.

use super::Command;
use crate::ids::Ino;

/// The part of a zone's state that a read depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadSet<'a> {
    /// The whole state.
    Anything,
    /// The inode that a name in a directory refers to, but not that inode's state.
    Name(Ino, &'a [u8]),
    /// A file and its data, or a directory and its entries.
    Inode(Ino),
}

impl Command {
    /// Returns whether the command cannot change anything in `read_set`, whatever the state.
    pub fn is_disjoint_from(&self, read_set: ReadSet<'_>) -> bool {
        match (self, read_set) {
            (_, ReadSet::Anything) => false,
            (Command::Fenced { command, .. } | Command::Authored { command, .. }, _) => {
                command.is_disjoint_from(read_set)
            }
            (Command::ReserveInos { .. } | Command::Journal(_), _) => true,
            (Command::Create { parent, name, .. }, ReadSet::Name(dir, read)) => {
                *parent != dir || name.as_slice() != read
            }
            (Command::Create { parent, ino, .. }, ReadSet::Inode(read)) => *parent != read && *ino != read,
            (
                Command::SetAttr { .. }
                | Command::SetAtime { .. }
                | Command::Write { .. }
                | Command::Append { .. }
                | Command::WriteMany { .. },
                ReadSet::Name(..),
            ) => true,
            (
                Command::SetAttr { ino, .. }
                | Command::SetAtime { ino, .. }
                | Command::Write { ino, .. }
                | Command::Append { ino, .. }
                | Command::WriteMany { ino, .. },
                ReadSet::Inode(read),
            ) => *ino != read,
            _ => false,
        }
    }
}
