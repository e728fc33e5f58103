//! `nexus-fuse files`.

use crate::cli::CommandResult;

/// Ls
#[derive(clap::Args, Debug)]
pub struct LsArgs {}

pub fn ls(_: &LsArgs) -> CommandResult {
    Err("this command is not built yet".to_owned())
}

/// Cat
#[derive(clap::Args, Debug)]
pub struct CatArgs {}

pub fn cat(_: &CatArgs) -> CommandResult {
    Err("this command is not built yet".to_owned())
}

/// Cp
#[derive(clap::Args, Debug)]
pub struct CpArgs {}

pub fn cp(_: &CpArgs) -> CommandResult {
    Err("this command is not built yet".to_owned())
}

/// Rm
#[derive(clap::Args, Debug)]
pub struct RmArgs {}

pub fn rm(_: &RmArgs) -> CommandResult {
    Err("this command is not built yet".to_owned())
}
