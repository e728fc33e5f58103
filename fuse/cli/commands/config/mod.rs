//! `nexus-fuse config`.

use crate::cli::CommandResult;

/// Config
#[derive(clap::Args, Debug)]
pub struct ConfigArgs {}

pub fn run(_: &ConfigArgs) -> CommandResult {
    Err("this command is not built yet".to_owned())
}
