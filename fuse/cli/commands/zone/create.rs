//! `nexus-fuse zone create`: creates an empty zone without mounting it.

use clap::Args;

use super::{CommonArgs, Outcome, send, text_of, volume_of};
use crate::CommandResult;
use nexus_control::ZoneRequest;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone create notes
  nexus-fuse zone mount notes /mnt/nexus/notes
  nexus-fuse zone invite notes";

/// Create an empty zone without mounting it
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct CreateArgs {
    /// The zone's name
    name: String,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub fn run(args: &CreateArgs) -> CommandResult {
    let (volume, name) = (volume_of(args.common.mount.as_deref())?, &args.name);
    let owner = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let id = text_of(send(&volume, ZoneRequest::Create { name: name.clone(), owner })?)?;
    let message = format!("created zone {name} ({id}); mount it with `nexus-fuse zone mount`");
    Outcome::message(name, message).with("id", id).print(args.common.format)
}
