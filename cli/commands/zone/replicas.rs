//! `nexus-fuse zone replicas` and `zone trim`: set how many nodes keep a copy of the content, and free further copies.

use std::path::PathBuf;

use clap::Args;
use nexus::config::input;
use nexus_control::{ZoneRequest, calls};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};

use super::common::{CommonArgs, Outcome, ZoneSelector};
use crate::exit::CommandResult;
use crate::output::{count, size};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone replicas project 3

From then on, fsync and close return once the written content is on that many nodes. Existing
content is copied in the background; `zone status` shows how much is left. A lower count deletes
nothing until `zone trim`.";

const TRIM_EXAMPLES: &str = "\
Examples:
  nexus-fuse zone trim project

Surplus replicas are left by a lower `zone replicas`, by `warmup` and former pins, and by a member
that was away. Each is freed once as many other members as the zone requires have served the same
bytes. Pinned content stays, and so does what this node wrote.";

/// Set how many nodes keep a copy of the content
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, override_usage = "nexus-fuse zone replicas [OPTIONS] [ZONE] <COUNT>")]
pub(crate) struct ReplicasArgs {
    /// The zone: its name, an id prefix, or a path inside it. Optional if there is only one zone
    #[arg(value_name = "ZONE")]
    first: PathBuf,
    /// The number of copies, including the writer's
    #[arg(value_name = "COUNT", value_parser = parse_replicas)]
    second: Option<u32>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &ReplicasArgs) -> CommandResult {
    args.common.run(args.second.map(|_| &*args.first), "updating the zone", |target, zone| {
        let replicas = args.second.or_else(|| args.first.to_str()?.trim().parse().ok());
        let replicas = replicas.filter(|replicas| (1..=MAX_REPLICAS).contains(replicas)).ok_or_else(|| {
            error!(InvalidInput, "give a number of copies from 1 to {MAX_REPLICAS}")
                .hint("`nexus-fuse zone replicas [ZONE] COUNT`")
        })?;
        target.send(|name| ZoneRequest::SetReplicas { name, replicas })?;
        let message = format!("zone {zone} now keeps its content on {}", count(replicas.into(), "node"));
        Ok(Outcome::message(zone, message).with("replicas", replicas))
    })
}

/// Free this node's replicas of content that enough other members have
#[derive(Args, Debug, Clone)]
#[command(after_help = TRIM_EXAMPLES)]
pub(crate) struct TrimArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// Runs `zone trim`.
pub(super) fn trim(args: &TrimArgs) -> CommandResult {
    args.selector.run("verifying the other members' copies", |target, zone| {
        let bytes = target.call(calls::trim_zone)?;
        let message = format!("freed {} of surplus replicas of zone {zone}", size(bytes));
        Ok(Outcome::message(zone, message).with("freed_bytes", bytes))
    })
}

const MAX_REPLICAS: u32 = 16;

/// Parses a replication factor.
pub(crate) fn parse_replicas(text: &str) -> CodedResult<u32> {
    let replicas = u32::try_from(input::count(text).or_code(ErrorCode::InvalidInput)?)
        .ok()
        .filter(|replicas| (1..=MAX_REPLICAS).contains(replicas));
    replicas.ok_or_else(|| error!(InvalidInput, "expected a number from 1 to {MAX_REPLICAS}"))
}
