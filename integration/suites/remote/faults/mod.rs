//! What remote mounts guarantee while others change files, connections break and servers die.
//!
//! All files are opened by [`Program`]s. A process that this one starts would inherit its descriptors, and closing them
//! waits for the server.

mod consistency;
mod cuts;
mod locks;
mod outages;
mod program;
mod write_errors;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::remote::Server;

use program::Program;

/// A lease that outlasts every case.
const LONG_LEASE: &str = "10m";

pub fn cases(_: &Lab) -> Vec<Case> {
    let cases = [consistency::cases(), locks::cases(), cuts::cases(), outages::cases(), write_errors::cases()];
    cases
        .into_iter()
        .flatten()
        .chain(crate::history::remote::cases())
        .map(|case| case.requires(Lab::needs_mount))
        .collect()
}

/// Starts a server that has a mount of its own.
fn server_with_lease(lab: &Lab, lease: &str) -> Check<Server> {
    Server::with(lab, true, |daemon| daemon.with_arguments(&["--lease", lease]))
}

/// Unmounts a client whose calls were meant to fail, so that its log may have errors.
pub fn stop_after_errors(mut client: Mount) -> Check {
    client.stop()?;
    ensure!(!client.log()?.contains("panicked"), "a client panicked: {}", client.log_tail());
    Ok(())
}
