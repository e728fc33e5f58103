//! `nexus-fuse zone locate`: gives the new address of a member that has moved.

use std::path::PathBuf;

use clap::Args;
use nexus::config::input;
use nexus_control::ZoneRequest;
use nexus_errors::{ErrorCode, OrCode};

use super::common::{CommonArgs, Outcome};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone locate project bob 192.168.7.20:7420

A member that moves announces its new address by itself. This command is needed only if all members
moved at the same time: run it on one of them, once for each of the others.";

/// Give the new address of a member that has moved
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, override_usage = "nexus-fuse zone locate [OPTIONS] [ZONE] <MEMBER> <ADDRESS>")]
pub(crate) struct LocateArgs {
    /// The zone: its name, an id prefix, or a path inside it. Optional if there is only one zone
    #[arg(value_name = "ZONE")]
    first: PathBuf,
    /// The member's name, or a prefix of its id
    #[arg(value_name = "MEMBER")]
    second: String,
    /// Its new address, as HOST:PORT
    #[arg(value_name = "ADDRESS")]
    third: Option<String>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &LocateArgs) -> CommandResult {
    let (zone, member, address) = match &args.third {
        Some(address) => (Some(&*args.first), args.second.clone(), address),
        None => (None, args.first.to_string_lossy().into_owned(), &args.second),
    };
    let address = input::peer_address(address).or_code(ErrorCode::InvalidInput)?;
    args.common.run(zone, "contacting the member", |target, zone| {
        target.send(|name| ZoneRequest::Locate { name, member: member.clone(), address: address.clone() })?;
        Ok(Outcome::message(zone, format!("found {member} at {address}; the other members of {zone} will be told")))
    })
}
