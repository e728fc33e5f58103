//! `nexus-fuse zone mode`: shows or sets when a change to a zone returns.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus::config::input;
use nexus::zones::{ZoneIds, ZoneMode};
use nexus_client::values::seconds;
use nexus_control::{ZoneRequest, calls};
use nexus_errors::{CodedResult, error};

use super::common::{CommonArgs, Outcome, Target};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone mode project           # print its mode
  nexus-fuse zone mode project fast
  nexus-fuse zone mode project eventual --keep 90d
  nexus-fuse zone mode project strong

strong: a change returns when a quorum has it. fast: a change to files that only one member uses
returns at once and commits shortly afterwards; fsync still waits for a quorum. Without a quorum,
changes wait and then fail in both modes. Use fast for imports and rebuildable trees with one
writer: if that sleeps while others go on, its last changes can be rejected.

eventual: as fast, but without a quorum a member goes on alone, and merges its changes on return.
Where they conflict, both versions stay. After an absence longer than --keep, nothing is lost, but
files that both sides changed become conflict copies.

All members follow the mode, and it can be changed while they work. A switch to strong returns once
every member has committed its earlier changes. A node that is mounted with `-o zone_commit=async`
works as in fast whatever the mode.";

/// Show or set the mode: strong, fast or eventual
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ModeArgs {
    /// The zone: its name, an id prefix, or a path inside it. Optional if there is only one zone
    #[arg(value_name = "ZONE")]
    first: Option<PathBuf>,
    /// The new mode: strong, fast or eventual [default: print the mode]
    #[arg(value_name = "MODE", value_parser = parse_mode)]
    second: Option<ZoneMode>,
    /// With eventual: how long to keep what an absent member's changes are based on [default: unchanged, at first 30d]
    #[arg(long, value_name = "TIME", value_parser = parse_retention)]
    keep: Option<u64>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &ModeArgs) -> CommandResult {
    let word = args.first.as_deref();
    // A single word is the zone if one has that name, so that a query never changes anything.
    let is_zone = |word: &Path| {
        Target::find(Some(word), args.common.mount.as_deref()).is_ok_and(|found| word == Path::new(&found.zone.name))
    };
    let lone_mode = word.and_then(|word| parse_mode(word.to_str()?).ok().filter(|_| !is_zone(word)));
    let (word, mode) = match (args.second, lone_mode) {
        (None, Some(mode)) => (None, Some(mode)),
        (mode, _) => (word, mode),
    };
    if args.keep.is_some() && mode != Some(ZoneMode::Eventual) {
        return Err(error!(InvalidInput, "--keep goes with the mode eventual")
            .hint("`nexus-fuse zone mode ZONE eventual --keep TIME`"));
    }
    let Some(mode) = mode else { return args.common.run(word, "reading the zone's mode", show) };
    args.common.run(word, "changing the zone's mode", |target, zone| {
        target.send(|name| ZoneRequest::SetMode { name, mode })?;
        if let Some(retention_sec) = args.keep {
            target.send(|name| ZoneRequest::SetRetention { name, retention_sec })?;
        }
        let message = format!("zone {zone} is now {}", describe_mode(mode.name()));
        Ok(Outcome::message(zone, message).with("mode", mode.name()))
    })
}

fn show(target: &Target, zone: &str) -> CodedResult<Outcome> {
    let found = target.volume.call(calls::list_zones())?.zones.into_iter().find(|found| found.id == target.zone.id);
    let mode =
        found.ok_or_else(|| error!(InvalidState, "zone {zone} is not open").hint("see `nexus-fuse zone ls`"))?.mode;
    Ok(Outcome::message(zone, mode.clone()).with("mode", mode))
}

fn parse_retention(text: &str) -> CodedResult<u64> {
    let seconds = seconds(text)?;
    if seconds == 0 { Err(error!(InvalidInput, "it must be at least 1s")) } else { Ok(seconds) }
}

/// Parses a zone's mode.
pub(crate) fn parse_mode(text: &str) -> CodedResult<ZoneMode> {
    ZoneMode::named(&input::keyword(text)).ok_or_else(|| error!(InvalidInput, "expected strong, fast or eventual"))
}

/// A mode's name and meaning. A newer daemon may report one that this build does not know.
pub(crate) fn describe_mode(name: &str) -> String {
    match ZoneMode::named(name) {
        Some(ZoneMode::Strong) => format!("{name}: a change returns when a quorum has it"),
        Some(ZoneMode::Fast) => format!("{name}: a change can return before a quorum has it, but fsync waits for one"),
        Some(ZoneMode::Eventual) => format!("{name}: without a quorum, a member works offline and merges later"),
        _ => name.to_owned(),
    }
}

/// The name and meaning of a zone's mapping of owners.
pub(crate) fn describe_ids(name: &str) -> String {
    match ZoneIds::named(name) {
        Some(ZoneIds::Own) => format!("{name}: on each member, the user who mounted it owns the files"),
        Some(ZoneIds::Names) => format!("{name}: files have the same user and group names on every member"),
        Some(ZoneIds::Numeric) => format!("{name}: files have the same user and group ids on every member"),
        _ => name.to_owned(),
    }
}
