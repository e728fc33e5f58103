//! What an operator relies on: the dashboard, quotas, and restarts of the daemon.

mod dashboard;
mod quotas;
mod restart;

use nexus_harness::case::Case;

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    [dashboard::cases, quotas::cases, restart::cases].iter().flat_map(|cases| cases()).collect()
}
