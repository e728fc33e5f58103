//! The benchmark of `nexus-fuse run` in a tracked directory of the host, and of its network rules.

mod account;
pub mod download;
mod frozen;
mod network;
mod rename;
pub mod save;
mod secret;
mod start;
mod steps;
pub mod user;
mod work;

use clap::ValueEnum;
use nexus_bench::{CrateTree, Failure};

use crate::scenario::{self, Outcome};

/// A part of the benchmark that can be run alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// `run -- true` and `exec -- true`, in a small directory and in a large one.
    Start,
    /// An ordinary user's file work, a build and npm ci under the preset `shell`, against ext4, fuse-overlayfs and bindfs.
    Work,
    /// What network rules add to `run -- true`, to a connection and to a download.
    Network,
    /// What `--secret` adds to an HTTPS request.
    Secret,
    /// One mv of a directory of 100,000 files, and its undo: time, and the daemon's CPU time and memory.
    Rename,
    /// The longest wait of small writes while the first write to a file of 2 GiB makes the daemon save it.
    Save,
    /// `run --branch NAME --frozen -- true` in a repository of 10,000 files, against git worktree add.
    Frozen,
    /// A step with ten changed files, as one of the first and as the 1,000th of a run.
    Steps,
    /// The same steps in a volume.
    VolumeSteps,
}

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// How often each run repeats a short command.
    repeats: usize,
    /// Files of the large directory.
    large_files: u64,
    /// Files of the project's tree, and of its `node_modules`.
    tree_files: usize,
    /// The workspace that cargo builds.
    crates: CrateTree,
    /// Connections in each run.
    connections: u64,
    /// The size of a download.
    download_mib: u64,
    /// Files of the directory that is renamed.
    renamed_files: u64,
    /// The size of the large file that the daemon saves.
    saved_mib: u64,
    /// Files of the repository that gets frozen branches.
    repository_files: usize,
    /// Steps of one run.
    steps: usize,
}

impl Sizes {
    /// The default sizes.
    pub const FULL: Sizes = Sizes {
        repeats: 7,
        large_files: 500_000,
        tree_files: 5_000,
        crates: CrateTree { libraries: 4, modules: 2 },
        connections: 500,
        download_mib: 1024,
        renamed_files: 100_000,
        saved_mib: 2048,
        repository_files: 10_000,
        steps: 1_000,
    };
    /// The sizes of docs/performance.md, which states them.
    pub const MEDIUM: Sizes = Sizes {
        repeats: 5,
        large_files: 50_000,
        tree_files: 2_000,
        crates: CrateTree { libraries: 1, modules: 1 },
        connections: 200,
        download_mib: 512,
        steps: 200,
        ..Sizes::FULL
    };
    /// The sizes of a smoke test.
    pub const QUICK: Sizes = Sizes {
        repeats: 2,
        large_files: 1_000,
        tree_files: 100,
        crates: CrateTree { libraries: 1, modules: 1 },
        connections: 20,
        download_mib: 16,
        renamed_files: 1_000,
        saved_mib: 16,
        repository_files: 100,
        steps: 12,
    };
}

type Bench<'a> = scenario::Bench<'a, Sizes>;

/// Runs `parts`. One that fails is reported in the outcome, and the others still run.
///
/// The process must have network and mount namespaces of its own.
pub fn run(bench: &Bench<'_>, parts: &[Part]) -> Result<Outcome, Failure> {
    let mut outcome = Outcome::default();
    for part in parts {
        bench.attempt(&format!("{part:?}").to_lowercase(), &mut outcome, |outcome| match part {
            Part::Start => start::measure(bench, outcome),
            Part::Work => work::measure(bench, outcome),
            Part::Network => network::measure(bench, outcome),
            Part::Secret => secret::measure(bench, outcome),
            Part::Rename => rename::measure(bench, outcome),
            Part::Save => save::measure(bench, outcome),
            Part::Steps => steps::measure(bench, outcome),
            Part::VolumeSteps => steps::measure_in_volume(bench, outcome),
            Part::Frozen => frozen::measure(bench, outcome),
        })?;
    }
    Ok(outcome)
}
