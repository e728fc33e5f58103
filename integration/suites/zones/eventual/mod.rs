//! Eventual zones: members work offline, and their changes merge when they return.
//!
//! On a busy machine any member may go offline for a moment, so the cases order changes with `zone sync --wait`.

mod content;
mod crashes;
mod fixture;
mod locks;
mod membership;
mod merges;
mod mounts;
mod partitions;
mod units;

use super::conditions::bandwidth::needs_tbf;
use nexus_harness::case::{Case, Invariant};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("eventual: writers continue through a partition", |lab| partitions::writers(lab, 1))
            .proves(Invariant(15)),
        Case::new("eventual: writers continue through many partitions", |lab| partitions::writers(lab, 6)).long(),
        Case::new("eventual: git, an editor and SQLite work on both sides of a partition", partitions::programs),
        Case::new("eventual: changes merge, and conflicts keep both versions", merges::conflicts),
        Case::new("eventual: an editor's save follows a rename on either side", merges::saves_and_renames),
        Case::new("eventual: two members that were offline converge", |lab| merges::converge(lab, 2)).long(),
        Case::new("eventual: three members that were offline converge", |lab| merges::converge(lab, 3)),
        Case::new("eventual: a merge waits for a file that is open for writing", merges::postponed),
        Case::new("eventual: a file that was deleted offline does not overwrite an edit", merges::deleted_while_open),
        Case::new("eventual: repositories stay whole, and git status is no change", units::repositories),
        Case::new("eventual: the guide's steps merge commits on both sides", units::commits_on_both_sides),
        Case::new(
            "eventual: a merge spares running programs and open databases, and builds notice it",
            units::programs,
        ),
        Case::new("eventual: views and further mounts follow offline changes", mounts::follow_offline_changes),
        Case::new("eventual: the clients of a hub go on when the laptop is closed", mounts::clients_of_a_hub),
        Case::new("eventual: a run goes on offline", mounts::run_goes_on),
        Case::new("eventual: a member merges from a new address", membership::new_address),
        Case::new("eventual: locks are shared online and local offline", locks::across_switches),
        Case::new("eventual: offline changes survive a restart and SIGKILL", crashes::restarts),
        Case::new("eventual: synced offline changes survive a power failure", crashes::power_failure)
            .proves(Invariant(15)),
        Case::new("eventual: a merge that is killed is atomic", crashes::during_merge).long(),
        Case::new("eventual: absent content fails promptly, and pinned content is present", content::pins),
        Case::new("eventual: going offline warns of pinned content in flight", content::pins_on_slow_link)
            .requires(|_| needs_tbf()),
        Case::new("eventual: unpinning ends the download", content::unpinned_in_flight).requires(|_| needs_tbf()),
        Case::new("eventual: a lost link leaves a warning of missing pinned content", content::pins_after_link_loss)
            .requires(|_| needs_tbf()),
        Case::new("eventual: a member is in sync only once it has the content", content::in_sync)
            .requires(|_| needs_tbf()),
        Case::new("eventual: umount and destroy name the last copies", content::last_copies),
        Case::new("eventual: a pin says that the cache is too small for it", content::pins_beyond_cache),
        Case::new("eventual: flush does not wait for garbage while offline", content::flush_beside_garbage),
        Case::new("eventual: a colleague's full disk fails no save", content::colleague_full).proves(Invariant(32)),
        Case::new("eventual: a full disk loses no offline change", content::disk_full).long(),
        Case::new("eventual: a return after the retention time loses nothing", content::expired).long(),
        Case::new("eventual: a removed member keeps its changes", membership::removed),
        Case::new("eventual: an offline member recovers the zone", membership::recovered).long(),
    ]
}
