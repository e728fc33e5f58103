//! The versioned encoding of commands: a version byte followed by postcard.
//!
//! postcard encodes by position, so variants and fields may only be added at the end, under a new version. Golden
//! fixtures in the tests pin every released version.

use std::sync::OnceLock;

use super::Command;
use crate::error::{Error, Result};

/// The newest command version that this build knows.
///
/// A command is encoded with the oldest version that has it, so that older builds can keep reading for as long as
/// possible. Some versions add no commands and only signal capabilities: 8 witnesses, 9 read leases and 10 write
/// delegations. Version 13 also stands for a zone's mode and its mapping of owners.
pub const COMMAND_VERSION: u8 = KEPT_RANGES_VERSION;
/// The command version from which a patch can keep ranges of a file.
pub const KEPT_RANGES_VERSION: u8 = 19;
/// The command version of release 0.4.0, whose members check the conditions of commands, and respect the pins of saves.
pub const SAVES_VERSION: u8 = 18;
/// The command version of release 0.3.0, whose zones can have a store.
pub const ZONE_STORE_VERSION: u8 = 17;
/// The command version from which members verify the zone's content and answer for it together.
pub const ZONE_CONTENT_VERSION: u8 = 16;
/// The command version of release 0.2.0, whose commands keep merges, restores and undos from damaging work.
pub const SAFE_CHANGES_VERSION: u8 = 15;
/// The environment variable with which tests pin a process to an older version. It works only in builds with debug
/// assertions.
const VERSION_VARIABLE: &str = "NEXUS_COMMAND_VERSION";

/// Returns the newest command version that this process accepts and produces.
pub fn known_version() -> u8 {
    static KNOWN: OnceLock<u8> = OnceLock::new();
    *KNOWN.get_or_init(|| {
        let pinned = cfg!(debug_assertions).then(|| std::env::var(VERSION_VARIABLE).ok()).flatten();
        let pinned = pinned.and_then(|text| text.parse().ok()).unwrap_or(COMMAND_VERSION);
        pinned.clamp(1, COMMAND_VERSION)
    })
}

impl Command {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut out = Vec::with_capacity(128);
        out.push(self.version());
        postcard::to_extend(self, &mut out).map_err(|error| Error::Io(format!("cannot encode a command: {error}")))?;
        Ok(out)
    }

    /// Returns the version that introduced this command.
    pub fn version(&self) -> u8 {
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
        let known = known_version();
        match bytes.split_first() {
            Some((&version, _)) if version == 0 || version > known => Err(Error::UnknownVersion(format!(
                "unknown command version {version}; this build supports up to {known}"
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
