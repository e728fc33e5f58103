//! `nexus-fuse whoami`: shows whom the daemon takes the caller for.

use clap::Args;
use nexus_services::api::{Request, Response};
use serde_json::json;

use crate::CommandResult;
use crate::output::Format;
use crate::services::{MountFlag, ask, unexpected};

/// Show your principal and privilege level
#[derive(Args, Debug, Clone)]
#[command(after_help = "Examples:\n  nexus-fuse whoami")]
pub struct WhoamiArgs {
    #[command(flatten)]
    mount: MountFlag,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub fn run(args: &WhoamiArgs) -> CommandResult {
    match ask(&args.mount.volume()?, Request::WhoAmI)? {
        Response::Identity { principal, level } => {
            args.format.print(&[format!("{principal} ({level})")], &json!({ "principal": principal, "level": level }))
        }
        other => Err(unexpected(other)),
    }
}
