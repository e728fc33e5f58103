//! `nexus-fuse zone recover`: recovers a zone that has permanently lost its quorum.

use std::path::PathBuf;

use clap::Args;
use nexus_control::calls;
use nexus_errors::error;

use super::common::{CommonArgs, Outcome};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone recover project    # show what would happen, and what would be lost
  nexus-fuse zone recover project --yes
  nexus-fuse zone recover project --keep bob --yes

Use this only if a majority of the members is gone for good. This node continues from its own log,
alone or with the members that --keep names. If several nodes survive, run it on the one whose last
log entry in `zone status` is the highest. All other nodes stop being members. Keep their disks,
since later changes may exist only there. If one comes back, copy what you need from it, run
`zone destroy --here` on it, then join again. `zone audit` keeps a record of the recovery.";

/// Recover a zone that has permanently lost its quorum
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RecoverArgs {
    /// The zone: its name, an id prefix, or a path inside it. Required with --yes
    zone: Option<PathBuf>,
    /// Another surviving member: its name, or a prefix of its id. May be repeated
    #[arg(long, value_name = "MEMBER")]
    keep: Vec<String>,
    /// Confirm the recovery
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &RecoverArgs) -> CommandResult {
    args.common.run(args.zone.as_deref(), "recovering the zone", |target, zone| {
        if args.yes && args.zone.is_none() {
            return Err(error!(InvalidInput, "this can't be undone, so name the zone")
                .hint(format!("`nexus-fuse zone recover {zone} --yes`")));
        }
        let user = rustix::process::getuid().as_raw();
        let result = target.call(|name| calls::recover_zone(name, args.keep.clone(), args.yes, user))?;
        Ok(Outcome::message(zone, format!("zone {zone}: {result}")))
    })
}
