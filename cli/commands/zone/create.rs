//! `nexus-fuse zone create`: creates an empty zone without mounting it.

use clap::Args;
use nexus_control::calls;

use super::common::{CommonArgs, Outcome, volume_of};
use super::store::NewStoreFlags;
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone create notes
  nexus-fuse zone mount notes /mnt/nexus/notes
  nexus-fuse zone invite notes
  nexus-fuse zone create data --store s3://team/data";

/// Create an empty zone without mounting it
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CreateArgs {
    /// The zone's name
    name: String,
    #[command(flatten)]
    common: CommonArgs,
    #[command(flatten)]
    store: NewStoreFlags,
}

/// Runs the command.
pub(super) fn run(args: &CreateArgs) -> CommandResult {
    let volume = volume_of(args.common.mount.as_deref())?;
    let name = &args.name;
    let owner = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let id = volume.call(match args.store.to_setup()? {
        Some(setup) => calls::create_zone_with_store(name.clone(), owner, setup),
        None => calls::create_zone(name.clone(), owner),
    })?;
    let message = format!("created zone {name} ({id}); mount it with `nexus-fuse zone mount`");
    Outcome::message(name, message).with("id", id).print(args.common.format)
}
