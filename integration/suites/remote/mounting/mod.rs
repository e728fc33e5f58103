//! Remote mounts as users make them, what they show, and programs on them.

mod lifecycle;
mod programs;
mod views;

use nexus_harness::case::Case;
use nexus_harness::lab::Lab;

pub fn cases(_: &Lab) -> Vec<Case> {
    [lifecycle::cases(), views::cases(), programs::cases()].into_iter().flatten().collect()
}
