//! Servers and their clients: remote mounts under faults, commands against a server, MCP and distros.

mod distros;
pub mod faults;
mod files;
mod lapses;
mod mcp;
mod mounting;
mod serving;
pub mod workspaces;

use nexus_harness::case::Case;
use nexus_harness::lab::Lab;

/// The cases of this suite.
pub fn cases(lab: &Lab) -> Vec<Case> {
    [
        distros::cases,
        faults::cases,
        files::cases,
        lapses::cases,
        mcp::cases,
        mounting::cases,
        serving::cases,
        workspaces::cases,
    ]
    .iter()
    .flat_map(|cases| cases(lab))
    .collect()
}
