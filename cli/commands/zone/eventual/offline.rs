//! `nexus-fuse zone offline` and `zone online`: disconnect this node from an eventual zone, and reconnect it.

use clap::Args;
use nexus::state::ConditionKind;
use nexus_control::{ZoneRequest, calls};

use crate::commands::zone::common::{Outcome, ZoneSelector};
use crate::exit::CommandResult;
use crate::output::warn;

const OFFLINE_EXAMPLES: &str = "\
Examples:
  nexus-fuse zone offline project

Changes then stay on this node until `zone online`, also across restarts, and those of the other
members do not show. A node that loses its quorum goes offline and back by itself, so this is
needed only on a slow or costly network, or to work undisturbed. It waits some seconds
for pinned content (see `zone pin`), and warns if some may be missing.";

const ONLINE_EXAMPLES: &str = "\
Examples:
  nexus-fuse zone online project && nexus-fuse zone sync project --wait
  nexus-fuse zone online project --discard

Returns at once. The changes merge as soon as there is a quorum. --discard cannot be undone: first
copy out what you need with `cp -a`.";

/// Work offline in an eventual zone
#[derive(Args, Debug, Clone)]
#[command(after_help = OFFLINE_EXAMPLES)]
pub(crate) struct OfflineArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// End offline work, and merge its changes
#[derive(Args, Debug, Clone)]
#[command(after_help = ONLINE_EXAMPLES)]
pub(crate) struct OnlineArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Delete this node's offline changes instead of merging them
    #[arg(long)]
    discard: bool,
}

/// Runs `zone offline`.
pub(crate) fn go_offline(args: &OfflineArgs) -> CommandResult {
    args.selector.run_eventual("going offline", |target, zone| {
        target.send(|name| ZoneRequest::Offline { name })?;
        let zones = target.volume.call(calls::list_zones())?.zones;
        for condition in zones.iter().filter(|found| found.id == target.zone.id).flat_map(|found| &found.conditions) {
            if condition.kind == ConditionKind::ZonePinIncomplete {
                warn(&condition.message);
            }
        }
        Ok(Outcome::message(zone, format!("zone {zone} is offline until `nexus-fuse zone online`")))
    })
}

/// Runs `zone online`.
pub(crate) fn go_online(args: &OnlineArgs) -> CommandResult {
    args.selector.run_eventual("going online", |target, zone| {
        target.send(|name| ZoneRequest::Online { name, discard: args.discard })?;
        let message = match args.discard {
            true => format!("zone {zone} has no offline changes on this node any more"),
            false => {
                format!("zone {zone} merges as soon as it has a quorum; `nexus-fuse zone sync --wait` waits for that")
            }
        };
        Ok(Outcome::message(zone, message))
    })
}
