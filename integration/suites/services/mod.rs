//! The services on real mounts: identities, grants, views, agents, the audit log and undo.

mod agents;
mod audit;
mod auth;
mod background;
mod caches;
pub(crate) mod dir;
mod edges;
pub(crate) mod events;
pub(crate) mod fixture;
mod model;
mod nodes;
mod outages;
mod registry;
mod shared_work;
mod story;
mod undo;
mod views;

use std::time::Duration;

use nexus_harness::case::Case;
use nexus_harness::lab::Lab;

/// The longest that anything is waited for.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The cases of this suite.
pub fn cases(lab: &Lab) -> Vec<Case> {
    let mut cases = vec![
        views::cases(),
        edges::cases(),
        agents::cases(),
        auth::cases(),
        model::cases(),
        audit::cases(),
        undo::cases(),
    ];
    // These choose their own stores, or do not depend on them.
    if !lab.servers {
        cases.extend([story::cases(), registry::cases(), outages::cases(), nodes::cases(), shared_work::cases()]);
        cases.push(caches::cases());
    }
    cases.into_iter().flatten().collect()
}
