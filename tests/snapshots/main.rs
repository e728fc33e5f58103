//! Tests of snapshots and branches on a whole volume with a simulated disk: a seeded model test, and the limits.
//!
//! `SEED` sets the first seed, `NEXUS_TEST_SEEDS` the number of seeds, and `NEXUS_TEST_FULL` selects the long runs.
#![allow(unreachable_pub, reason = "a program has no API")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test helpers fail by panicking"
)]

mod action;
mod changes;
#[path = "../common/mod.rs"]
mod common;
mod limits;
mod reference;
mod run;
mod system;

use run::{Coverage, Run};

/// The number of actions for each seed.
const ACTIONS: u64 = 400;
/// The run goes on with further seeds until all of these have happened.
const REQUIRED: [&str; 8] = [
    "compaction of pinned content",
    "pruning",
    "kill",
    "power cut",
    "interruption that left the old state",
    "interruption that left the new state",
    "predicted merge",
    "restore",
];
const MAX_EXTRA_SEEDS: u64 = 20;

fn is_full() -> bool {
    std::env::var_os("NEXUS_TEST_FULL").is_some()
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

#[test]
fn no_snapshot_ever_changes_and_all_space_is_returned() {
    let (first, exact) = (number("SEED").unwrap_or(1), number("NEXUS_TEST_SEEDS"));
    let wanted = exact.unwrap_or(if is_full() { 100 } else { 2 });
    let mut coverage = Coverage::new();
    for (done, seed) in (1..).zip(first..) {
        let mut run = Run::new(seed, &mut coverage);
        (0..ACTIONS).for_each(|_| run.step());
        run.finish();
        let missing: Vec<_> = REQUIRED.iter().filter(|event| !coverage.contains_key(**event)).collect();
        if done >= wanted && (missing.is_empty() || exact.is_some()) {
            println!("{done} seeds from {first}: {coverage:#?}");
            return;
        }
        assert!(done < wanted + MAX_EXTRA_SEEDS, "the run never reached: {missing:?}");
    }
}
