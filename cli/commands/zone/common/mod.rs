//! Arguments, requests and output that the zone commands, `share` and `join` have in common.

mod path;
mod target;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use nexus::zones::ZoneMode;
use nexus_client::values::seconds;
use nexus_control::calls::{self};
use nexus_errors::{CodedResult, error};
use serde_json::{Value, json};

use crate::exit::CommandResult;
use crate::output::Format;
use crate::progress::Progress;

pub(crate) use path::ZonePath;
pub(crate) use target::{Target, volume_of};

/// The flags of most zone commands.
#[derive(Args, Debug, Clone)]
pub(crate) struct CommonArgs {
    /// The volume that the zone belongs to [default: the mount that contains the current directory, or the only mount]
    #[arg(long, value_name = "VOLUME")]
    pub mount: Option<PathBuf>,
    #[command(flatten)]
    pub format: Format,
}

impl CommonArgs {
    /// Finds the zone, calls `command` with it and its name while a spinner shows `phase`, and prints the outcome.
    pub(super) fn run(
        &self,
        zone: Option<&Path>,
        phase: &str,
        command: impl FnOnce(&Target, &str) -> CodedResult<Outcome>,
    ) -> CommandResult {
        self.run_on(&Target::find(zone, self.mount.as_deref())?, phase, command)
    }

    /// Calls `command` with a zone and its name while a spinner shows `phase`, and prints the outcome.
    pub(super) fn run_on(
        &self,
        target: &Target,
        phase: &str,
        command: impl FnOnce(&Target, &str) -> CodedResult<Outcome>,
    ) -> CommandResult {
        let outcome = Progress::during(phase, || command(target, &target.zone.name))?;
        outcome.with("id", target.zone.id.as_str()).print(self.format)
    }
}

/// An optional zone argument.
#[derive(Args, Debug, Clone)]
pub(crate) struct ZoneSelector {
    /// The zone: its name, an id prefix, or a path inside it [default: the zone of the current directory, or the only
    /// zone]
    pub zone: Option<PathBuf>,
    #[command(flatten)]
    pub common: CommonArgs,
}

impl ZoneSelector {
    /// Calls [`CommonArgs::run`] for the selected zone.
    pub(super) fn run(
        &self,
        phase: &str,
        command: impl FnOnce(&Target, &str) -> CodedResult<Outcome>,
    ) -> CommandResult {
        self.common.run(self.zone.as_deref(), phase, command)
    }

    /// Finds the selected zone. Among several, the only eventual one is the default.
    pub(super) fn find_eventual(&self) -> CodedResult<Target> {
        let mount = self.common.mount.as_deref();
        let only_eventual = || {
            let volume = volume_of(mount).ok().filter(|_| self.zone.is_none())?;
            let mut zones = volume.call(calls::list_zones()).ok()?.zones;
            zones.retain(|zone| zone.mode == ZoneMode::Eventual.name());
            let [only] = zones.as_slice() else { return None };
            Target::named(volume, &only.id).ok()
        };
        Target::find(self.zone.as_deref(), mount).or_else(|error| only_eventual().ok_or(error))
    }

    /// Calls [`CommonArgs::run_on`] for the zone of [`ZoneSelector::find_eventual`].
    pub(super) fn run_eventual(
        &self,
        phase: &str,
        command: impl FnOnce(&Target, &str) -> CodedResult<Outcome>,
    ) -> CommandResult {
        self.common.run_on(&self.find_eventual()?, phase, command)
    }
}

/// The arguments `[ZONE] MEMBER`. If only one is given, it is the member.
#[derive(Args, Debug, Clone)]
pub(crate) struct MemberSelector {
    /// The zone: its name, an id prefix, or a path inside it. Optional if there is only one zone
    #[arg(value_name = "ZONE")]
    first: PathBuf,
    /// The member's name, or a prefix of its id
    #[arg(value_name = "MEMBER")]
    second: Option<PathBuf>,
    #[command(flatten)]
    pub common: CommonArgs,
}

impl MemberSelector {
    /// Calls `command` with the zone, its name and the member, and prints the message that it returns.
    pub(super) fn run(
        &self,
        phase: &str,
        command: impl FnOnce(&Target, &str, &str) -> CodedResult<String>,
    ) -> CommandResult {
        let (target, member) = self.find()?;
        self.common.run_on(&target, phase, |target, zone| {
            Ok(Outcome::message(zone, command(target, zone, &member)?).with("member", &*member))
        })
    }

    /// Finds the zone, and returns it with the member as it was typed.
    pub(super) fn find(&self) -> CodedResult<(Target, String)> {
        let word = self.second.as_ref().map(|_| &*self.first);
        let member = self.second.as_ref().unwrap_or(&self.first).to_string_lossy();
        let target = Target::find(word, self.common.mount.as_deref())?;
        // The user may have left out the member, and a member may have the same name as the zone.
        if word.is_none() && member == target.zone.name {
            return Err(error!(InvalidInput, "{member} is the zone")
                .hint("give the member after it (see `nexus-fuse zone status`)"));
        }
        Ok((target, member.into_owned()))
    }
}

/// Parses the lifetime of an invitation.
pub(crate) fn parse_ttl(text: &str) -> CodedResult<Duration> {
    match seconds(text)? {
        0 => Err(error!(InvalidInput, "an invitation must be valid for at least 1s")),
        seconds => Ok(Duration::from_secs(seconds)),
    }
}

/// The result of a command, as a line of text and as a JSON object.
pub(crate) struct Outcome {
    pub line: String,
    pub json: Value,
}

impl Outcome {
    /// A message about a zone.
    pub(crate) fn message(zone: &str, message: String) -> Outcome {
        Outcome { json: json!({ "zone": zone, "message": message }), line: message }
    }

    /// The message that a zone has been mounted.
    pub(crate) fn mounted(zone: &str, path: &Path) -> Outcome {
        Outcome::message(zone, format!("zone {zone} is mounted at {}", path.display()))
            .with("path", path.to_string_lossy())
    }

    /// Adds a key to the JSON object.
    pub(super) fn with(mut self, key: &str, value: impl Into<Value>) -> Outcome {
        if let Some(object) = self.json.as_object_mut() {
            object.insert(key.to_owned(), value.into());
        }
        self
    }

    /// Prints the outcome.
    pub(crate) fn print(self, format: Format) -> CommandResult {
        format.print(&[self.line], &self.json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_needs_a_unit_and_is_at_least_a_second() {
        assert_eq!(parse_ttl("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_ttl("7d"), Ok(Duration::from_secs(7 * 86400)));
        assert_eq!(parse_ttl("1 w 12 h"), Ok(Duration::from_secs(7 * 86400 + 12 * 3600)));
        for wrong in ["", "7", "d", "-1h", "0m", "1M", "99999999999999999999d", "1é"] {
            assert!(parse_ttl(wrong).is_err(), "{wrong}");
        }
    }
}
