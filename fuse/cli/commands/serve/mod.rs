//! `nexus-fuse serve`.

use crate::cli::CommandResult;

/// Serve
#[derive(clap::Args, Debug)]
pub struct ServeArgs {}

pub fn run(_: &ServeArgs) -> CommandResult {
    Err("this command is not built yet".to_owned())
}
