//! `nexus-fuse context`.

use clap::Args;

use crate::cli::CommandResult;

/// Placeholder
#[derive(Args, Debug, Clone)]
pub struct ContextArgs {}

/// Runs the command.
pub fn run(_args: &ContextArgs) -> CommandResult {
    Err("not built".into())
}

/// Reads a manifest with the scripts that it names.
pub fn read_manifest(_path: &std::path::Path) -> Result<nexus_services::api::context::ManifestSource, String> {
    Ok(Default::default())
}
