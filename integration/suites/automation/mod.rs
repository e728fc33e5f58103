//! Hooks, jobs, triggers, workers, context manifests, search and skills on real mounts.

mod chaos;
mod context;
mod guards;
mod jobs;
mod merge_hooks;
mod observers;
mod search;
mod skills;
mod triggers;
mod workers;

use nexus_harness::case::Case;
use nexus_harness::lab::Lab;

/// The cases of this suite.
pub fn cases(lab: &Lab) -> Vec<Case> {
    let parts = [
        chaos::cases,
        context::cases,
        guards::cases,
        jobs::cases,
        merge_hooks::cases,
        observers::cases,
        search::cases,
        skills::cases,
        triggers::cases,
        workers::cases,
    ];
    parts.into_iter().flat_map(|cases| cases(lab)).collect()
}
