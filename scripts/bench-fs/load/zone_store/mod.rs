//! The benchmark of zones with a store, and of `zone_commit=close`.

mod capacity;
mod speed;
mod systems;

use clap::ValueEnum;
use nexus_bench::Failure;

use crate::scenario::{self, Outcome};

type Bench<'a> = scenario::Bench<'a, Sizes>;

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// More content than the members' disks hold, and the size of the bucket.
    Capacity,
    /// Sequential and small-file work, against JuiceFS with Redis on the same MinIO.
    Speed,
    /// The same work without a store: `zone_commit=close` and the mode fast against a strong zone.
    Commit,
}

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// The content of the part `capacity`, in MB.
    pub content_mb: u64,
    /// The large file, in MiB.
    pub large_mib: u64,
    /// Files that are unpacked.
    pub tree_files: usize,
}

impl Sizes {
    /// The default sizes.
    pub const FULL: Sizes = Sizes { content_mb: 5_000, large_mib: 128, tree_files: 500 };
    /// The sizes of docs/performance.md, which states them.
    pub const MEDIUM: Sizes = Sizes { large_mib: 64, tree_files: 200, ..Sizes::FULL };
    /// The sizes of a smoke test.
    pub const QUICK: Sizes = Sizes { content_mb: 20, large_mib: 4, tree_files: 30 };
}

/// Runs `parts`. One that fails is reported in the outcome, and the others still run.
pub fn run(bench: &Bench<'_>, parts: &[Part]) -> Result<Outcome, Failure> {
    let mut outcome = Outcome::default();
    for part in parts {
        bench.attempt(&format!("{part:?}"), &mut outcome, |outcome| match part {
            Part::Capacity => capacity::run(bench, outcome),
            Part::Speed => speed::with_store(bench, outcome),
            Part::Commit => speed::without_store(bench, outcome),
        })?;
    }
    Ok(outcome)
}
