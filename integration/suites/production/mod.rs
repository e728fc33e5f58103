//! What an operator relies on: the dashboard, quotas, restarts of the daemon, recovery, and the tutorial.

mod combinations;
mod dashboard;
mod gateways;
mod quotas;
mod recovery;
mod restart;
mod tour;
mod week;

use nexus_harness::case::Case;

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    [
        combinations::cases,
        dashboard::cases,
        gateways::cases,
        quotas::cases,
        recovery::cases,
        restart::cases,
        tour::cases,
        week::cases,
    ]
    .iter()
    .flat_map(|cases| cases())
    .collect()
}
