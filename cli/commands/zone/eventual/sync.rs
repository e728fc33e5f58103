//! `nexus-fuse zone sync`: reports or waits until this node and a zone have each other's changes.

use std::time::Duration;

use clap::Args;
use nexus::config::input;
use nexus::state::ConditionKind;
use nexus_client::find::STEP_TIMEOUT;
use nexus_control::{Request, ZoneRequest, calls};

use crate::commands::zone::common::{Outcome, ZoneSelector};
use crate::commands::zone::status::describe_offline;
use crate::exit::CommandResult;
use crate::output::{size, warn};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone sync project --wait
  nexus-fuse zone sync project --wait --timeout 10m

With --wait, succeeds once this node is online, a quorum has its changes, it has the others', and
in an eventual zone it is ready to go offline. Otherwise the error says what is missing.

It also waits for the content that this node is meant to have: what is pinned, and everything if
each member keeps a replica, as in a zone of two. If only content is missing in the end, it warns
and exits with 0, without saying \"in sync\". It also warns if another member is still merging.

Merging needs no command, so without --wait this only says what is left to send. Both forms fail
after `zone offline`.";

/// Wait until this node's changes are merged
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SyncArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Wait until this node is in sync
    #[arg(long)]
    wait: bool,
    /// How long to wait, such as 30s or 10m; implies --wait [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = input::duration_with_unit)]
    timeout: Option<Duration>,
}

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the command.
pub(crate) fn run(args: &SyncArgs) -> CommandResult {
    let timeout = args.timeout.or(args.wait.then_some(DEFAULT_TIMEOUT));
    let wait_ms = timeout.map_or(0, |time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX).max(1).into());
    args.selector.run_eventual("waiting for the zone", |target, zone| {
        let ask = ZoneRequest::Sync { name: target.key.clone(), wait_ms };
        target.volume.request(&Request::Zone { ask }, Duration::from_millis(wait_ms) + STEP_TIMEOUT)?;
        let zones =
            target.volume.call(if timeout.is_some() { calls::probe_zones() } else { calls::list_zones() })?.zones;
        let status = zones.into_iter().find(|found| found.id == target.zone.id);
        let mut lacks_content = false;
        for condition in status.iter().flat_map(|status| &status.conditions) {
            if matches!(condition.kind, ConditionKind::MemberMerging | ConditionKind::ZonePinIncomplete) {
                warn(&condition.message);
            }
            lacks_content |= condition.kind == ConditionKind::ZonePinIncomplete;
        }
        let missing_bytes = if timeout.is_some() { target.call(calls::missing_content)? } else { 0 };
        if missing_bytes > 0 {
            warn(&format!(
                "zone {zone}: {} of content is not on this node yet, and can't be read offline. Wait longer, or see \
                 `nexus-fuse zone status`",
                size(missing_bytes)
            ));
            lacks_content = true;
        }
        let (offline, conflicts) = status.map(|status| (status.offline, status.conflicts)).unwrap_or_default();
        let mut message = match offline {
            _ if timeout.is_some() && lacks_content => {
                format!("zone {zone} has all changes, but some content is missing here")
            }
            _ if timeout.is_some() => format!("zone {zone} is in sync"),
            Some(offline) => format!("zone {zone} is {}", describe_offline(&offline)),
            None => format!("zone {zone} has no offline changes on this node"),
        };
        if conflicts > 0 {
            message += &format!("; it has unresolved conflicts ({conflicts}): see `nexus-fuse zone conflicts`");
        }
        Ok(Outcome::message(zone, message).with("conflicts", conflicts).with("lacks_content", lacks_content))
    })
}
