//! `nexus-fuse mount --server`: mounts the files of a server.

use super::mount_helper::MountCall;
use super::{CommandResult, MountArgs};

/// The flags of a remote mount.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct RemoteArgs {}

/// Runs `mount` if it is for a server.
pub fn run(_: &MountArgs) -> Option<CommandResult> {
    None
}

/// Runs the helper of mount(8) if it is for a server.
pub fn run_helper(_: &MountCall) -> Option<Result<(), String>> {
    None
}
