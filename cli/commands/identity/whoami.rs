//! `nexus-fuse whoami`: shows whom the daemon takes the caller for.

use clap::Args;
use nexus_control::calls;
use serde_json::json;

use crate::exit::CommandResult;
use crate::output::Format;
use crate::services::MountFlag;

/// Show your principal and privilege level
#[derive(Args, Debug, Clone)]
#[command(after_help = "Examples:\n  nexus-fuse whoami")]
pub(crate) struct WhoamiArgs {
    #[command(flatten)]
    mount: MountFlag,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(crate) fn run(args: &WhoamiArgs) -> CommandResult {
    let calls::Identity { principal, level } = args.mount.volume()?.call(calls::who_am_i())?;
    args.format.print(&[format!("{principal} ({level})")], &json!({ "principal": principal, "level": level }))
}
