//! The versioned encoding of commands: a version byte followed by postcard.
//!
//! postcard encodes by position, so variants and fields may only be added at the end, under a new version. Golden
//! fixtures in the tests pin every released version.

use super::Command;
use crate::error::{Error, Result};

/// The newest command version that this build knows.
///
/// A command is encoded with the oldest version that has it. Some versions add no commands: 8 came with witnesses, 9 with
/// read leases, 10 with write delegations, 16 with the verification of a zone's content, 17 with its store, and 18 with
/// the conditions of commands.
pub const COMMAND_VERSION: u8 = KEPT_RANGES_VERSION;
/// The command version from which a patch can keep ranges of a file.
const KEPT_RANGES_VERSION: u8 = 19;
/// The command version of the commands that keep merges, restores and undos from damaging work.
pub(crate) const SAFE_CHANGES_VERSION: u8 = 15;

impl Command {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut out = Vec::with_capacity(128);
        out.push(self.version());
        postcard::to_extend(self, &mut out).map_err(|error| Error::Io(format!("cannot encode a command: {error}")))?;
        Ok(out)
    }

    /// Returns the version that introduced this command.
    fn version(&self) -> u8 {
        match self {
            Command::Place { .. } => 2,
            Command::ReserveInos { .. }
            | Command::CompareSys { .. }
            | Command::Import { .. }
            | Command::MountZone { .. }
            | Command::UnmountZone { .. } => 3,
            Command::Append { .. } => 4,
            Command::Pause { .. } | Command::MountFilled { .. } => 5,
            Command::SetLock { .. } | Command::EndLocks { .. } => 6,
            Command::Fenced { command, .. } => command.version().max(6),
            Command::WriteMany { .. } => 7,
            Command::SetProtection { .. } => crate::machine::PROTECTION_VERSION,
            Command::History(op) if op.patch().is_some_and(super::Patch::keeps_ranges) => KEPT_RANGES_VERSION,
            Command::History(op) if matches!(**op, super::HistoryOp::PatchWithRecords { .. }) => 13,
            Command::History(op) if matches!(**op, super::HistoryOp::Quota(_)) => super::QUOTA_VERSION,
            Command::Journal(op) if matches!(**op, super::JournalOp::KeepVersions { .. }) => SAFE_CHANGES_VERSION,
            Command::History(op) if matches!(**op, super::HistoryOp::SetScheduleWithRetention { .. }) => {
                SAFE_CHANGES_VERSION
            }
            Command::History(_) | Command::Authored { .. } | Command::Journal(_) => super::HISTORY_VERSION,
            _ => 1,
        }
    }

    /// Decodes a command from the log or the network.
    pub fn decode(bytes: &[u8]) -> Result<Command> {
        match bytes.split_first() {
            Some((&version, _)) if version == 0 || version > COMMAND_VERSION => Err(Error::UnknownVersion(format!(
                "unknown command version {version}; this build supports up to {COMMAND_VERSION}"
            ))),
            Some((_, rest)) if is_nested(rest) => Err(Error::Corrupt("invalid command: nested fences".into())),
            Some((&version, rest)) => match postcard::take_from_bytes::<Command>(rest) {
                Ok((command, [])) if command.version() <= version => Ok(command),
                Ok((_, [])) => Err(Error::Corrupt(format!("invalid command: not defined in version {version}"))),
                Ok((_, more)) => Err(Error::Corrupt(format!("invalid command: {} trailing bytes", more.len()))),
                Err(error) => Err(Error::Corrupt(format!("invalid command: {error}"))),
            },
            None => Err(Error::Corrupt("invalid command: empty".into())),
        }
    }
}

/// The variant index of [`Command::Fenced`] in the encoding.
const FENCED: u32 = 30;
/// The variant index of [`Command::Authored`].
const AUTHORED: u32 = 34;

/// Returns whether an encoded command, without its version byte, has more wrappers than an author around a fence.
/// Checking before decoding prevents unbounded recursion.
fn is_nested(bytes: &[u8]) -> bool {
    let inner = match postcard::take_from_bytes::<u32>(bytes) {
        Ok((AUTHORED, inner)) => inner,
        _ => bytes,
    };
    matches!(postcard::take_from_bytes::<u32>(inner), Ok((AUTHORED, _)))
        || matches!(
            postcard::take_from_bytes::<(u32, u64, u64, u32)>(inner),
            Ok(((FENCED, _, _, FENCED | AUTHORED), _))
        )
}
