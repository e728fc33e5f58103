//! The benchmark of the services. It times whole `nexus-fuse` commands, and programs in views.

mod audit;
mod hooks;
mod jobs;
mod listing;
mod revocation;
mod runs;
pub mod work;

use std::process::Command;

use clap::ValueEnum;
use nexus_bench::{CrateTree, Failure, Role};

use crate::scenario::volume::{MountPoint, Volume};
use crate::scenario::{self, Outcome};
use crate::workloads;

/// A part of the benchmark that can be run alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The whole command `run -- true`.
    Run,
    /// untar and cargo build in an audited view, and on a plain mount with event-log, against one without services.
    Audit,
    /// git status, searches, npm ci, a virtual environment and a build under `run`, against ext4, bubblewrap and
    /// fuse-overlayfs.
    Work,
    /// A filtered listing of 100,000 entries, against an unfiltered one.
    Listing,
    /// The time until a revocation takes effect, on this node and on another. Needs PostgreSQL, and Valkey or Redis.
    Revocation,
    /// The daemon's memory with 50 agents under `run` at once.
    Agents,
    /// untar in a view with 100 hooks that do not match, and with a rule that does, against no hooks.
    Hooks,
    /// The time from closing a file until its job starts.
    Trigger,
    /// Taking jobs from a queue of 100,000, against one of 100.
    Queue,
    /// Resolving a manifest of 1,000 files.
    Context,
}

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// How often each run repeats `run -- true` and a revocation.
    repeats: usize,
    /// Visible entries of the directory that is listed, and jobs in the long queue.
    entries: u64,
    /// Agents that run at once.
    agents: usize,
    /// Files of each agent's tree.
    agent_files: usize,
    /// The sizes of the archive and the crates.
    workloads: workloads::Sizes,
}

impl Sizes {
    /// The default sizes.
    pub const FULL: Sizes = Sizes {
        repeats: 5,
        entries: 100_000,
        agents: 50,
        agent_files: 200,
        workloads: workloads::Sizes {
            tree_files: 5_000,
            crates: CrateTree { libraries: 4, modules: 2 },
            ..workloads::Sizes::QUICK
        },
    };
    /// The sizes of docs/performance.md, which states them.
    pub const MEDIUM: Sizes =
        Sizes { entries: 10_000, agent_files: 50, workloads: workloads::Sizes::MEDIUM, ..Sizes::FULL };
    /// The sizes of a smoke test.
    pub const QUICK: Sizes = Sizes {
        repeats: 2,
        entries: 500,
        agents: 3,
        agent_files: 20,
        workloads: workloads::Sizes {
            tree_files: 100,
            crates: CrateTree { libraries: 1, modules: 1 },
            ..workloads::Sizes::QUICK
        },
    };
}

type Bench<'a> = scenario::Bench<'a, Sizes>;

/// The pattern that every agent has, so that its view must match each name.
pub const HIDE: &str = "**/*.key";

impl<'a> Bench<'a> {
    /// Runs `parts`. One that fails is reported in the outcome, and the others still run.
    pub fn run(&self, parts: &[Part]) -> Result<Outcome, Failure> {
        let mut outcome = Outcome::default();
        for part in parts {
            self.attempt(&format!("{part:?}").to_lowercase(), &mut outcome, |outcome| match part {
                Part::Run => runs::start_up(self, outcome),
                Part::Audit => audit::measure(self, outcome),
                Part::Work => work::measure(self, outcome),
                Part::Listing => listing::measure(self, outcome),
                Part::Revocation => revocation::measure(self, outcome),
                Part::Agents => runs::many_agents(self, outcome),
                Part::Hooks => hooks::measure(self, outcome),
                Part::Trigger => jobs::trigger_delay(self, outcome),
                Part::Queue => jobs::queue_length(self, outcome),
                Part::Context => jobs::context(self, outcome),
            })?;
        }
        Ok(outcome)
    }

    /// Mounts a new volume with the default record and cache stores.
    fn volume(&self) -> Result<Volume<'a>, Failure> {
        let configure = |daemon: &mut Command| set_stores(daemon, "sqlite", "none");
        Volume::start_with(self, self.program, self.column("nexus", Role::Nexus), &configure)
    }
}

/// Selects a daemon's record and cache stores, in place of any that the user has configured.
fn set_stores(daemon: &mut Command, records: &str, cache: &str) {
    daemon.env("NEXUS_RECORD_STORE", records).env("NEXUS_CACHE_STORE", cache);
}

/// Mounts the view of a new agent that may write in the volume's working directory, except what matches [`HIDE`].
fn mount_view(volume: &Volume<'_>) -> Result<MountPoint, Failure> {
    volume.run(&["agent", "add", "bench", "--write", &volume.work.to_string_lossy(), "--hide", HIDE])?;
    volume.mount_again(Some("agent:bench"))
}
