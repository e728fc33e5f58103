//! The benchmark of snapshots and branches. It times whole `nexus-fuse` commands, and programs on real mounts.

mod commands;
mod copies;
mod large;
mod memory;
mod overhead;
pub mod tree;

use clap::ValueEnum;
use nexus_bench::{CrateTree, Failure, Report, Role};

use self::commands::Project;
use crate::scenario::{self, Outcome, file_count};
use crate::workloads;

/// A part of the benchmark that can be run alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// snapshot create, branch create, diff and merge on 1,000, 100,000 and 1,000,000 files.
    Scale,
    /// The commands on 100,000 files, beside cp -a and git worktree add; with --peers also JuiceFS and btrfs.
    Copies,
    /// The daemon's memory with 100 mounted idle branches.
    Idle,
    /// The time and memory of snapshot restore after rm -rf of 100,000 files.
    Restore,
    /// merge, restore, undo, diff and removals of 20,000 and 200,000 files of 1 KiB: CPU time, waits outside, memory.
    Large,
    /// untar, git status and cargo build in a branch, against a plain mount.
    Branch,
    /// The workloads of --groups with 100 snapshots, against none; with --baseline also against that build.
    Overhead,
}

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// Files of the small, the medium and the large tree.
    trees: [u64; 3],
    /// Files of the smaller and the larger of the large changes: multiples of 200.
    changes: [u64; 2],
    /// How often each run repeats the commands that take milliseconds.
    repeats: usize,
    /// Branches that are mounted at once.
    idle_branches: usize,
    /// Snapshots that exist before the workloads start.
    snapshots: usize,
    /// The sizes of the main benchmark's workloads.
    workloads: workloads::Sizes,
}

impl Sizes {
    /// The default sizes.
    pub const FULL: Sizes = Sizes {
        trees: [1_000, 100_000, 1_000_000],
        changes: [20_000, 200_000],
        repeats: 3,
        idle_branches: 100,
        snapshots: 100,
        workloads: workloads::Sizes {
            files: 10_000,
            tree_files: 5_000,
            big_mib: 256,
            cold_reads: 2_000,
            random_writes: 10_000,
            sync_files: 500,
            clone_files: 5_000,
            clone_commits: 10,
            crates: CrateTree { libraries: 4, modules: 2 },
            ..workloads::Sizes::FULL
        },
    };
    /// The sizes of docs/performance.md, which states them.
    pub const MEDIUM: Sizes = Sizes {
        trees: [1_000, 10_000, 100_000],
        changes: [5_000, 50_000],
        repeats: 2,
        workloads: workloads::Sizes::MEDIUM,
        ..Sizes::FULL
    };
    /// The sizes of a smoke test.
    pub const QUICK: Sizes = Sizes {
        trees: [200, 1_000, 4_000],
        changes: [200, 2_000],
        repeats: 2,
        idle_branches: 10,
        snapshots: 10,
        workloads: workloads::Sizes::QUICK,
    };
}

type Bench<'a> = scenario::Bench<'a, Sizes>;

impl Bench<'_> {
    /// Runs `parts`. One that fails is reported in the outcome, and the others still run.
    pub fn run(&self, parts: &[Part]) -> Result<Outcome, Failure> {
        let mut outcome = Outcome::default();
        if parts.iter().any(|part| matches!(part, Part::Scale | Part::Copies | Part::Idle | Part::Restore)) {
            self.attempt("parts on trees", &mut outcome, |outcome| self.on_trees(parts, outcome))?;
        }
        if parts.contains(&Part::Large) {
            self.attempt("large", &mut outcome, |outcome| large::measure(self, outcome))?;
        }
        if parts.contains(&Part::Branch) {
            self.attempt("branch", &mut outcome, |outcome| overhead::of_a_branch(self, outcome))?;
        }
        if parts.contains(&Part::Overhead) {
            self.attempt("overhead", &mut outcome, |outcome| overhead::of_snapshots(self, outcome))?;
        }
        Ok(outcome)
    }

    /// Runs the parts that share the trees, and one table with a column for each tree.
    fn on_trees(&self, parts: &[Part], outcome: &mut Outcome) -> Result<(), Failure> {
        let [small, medium, large] = self.sizes.trees;
        let (trees, medium_column) = match parts.contains(&Part::Scale) {
            true => (vec![(small, Role::Local), (medium, Role::Nexus), (large, Role::Nexus)], 1),
            false => (vec![(medium, Role::Nexus)], 0),
        };
        let columns: Vec<_> = trees.iter().map(|&(files, role)| self.column(&file_count(files), role)).collect();
        let mut report = Report::new(columns.clone());
        let mut projects = Vec::new();
        for (i, (&(files, _), column)) in trees.iter().zip(columns).enumerate() {
            projects
                .push(Project::create(self, column, files, &mut |row, unit, time| report.record(row, unit, i, time))?);
        }
        if parts.contains(&Part::Scale) || parts.contains(&Part::Copies) {
            self.attempt("commands", outcome, |_| commands::measure(self, &projects, &mut report))?;
        }
        for project in &projects {
            let peak = format!("peak memory {:.0} MiB", project.volume.memory()?.peak_mib);
            outcome.facts.push((format!("daemon of {}", project.volume.subject.column.name), peak));
        }
        let project = projects.swap_remove(medium_column);
        drop(projects);
        let record = &mut |row: &str, unit, time| report.record(row, unit, medium_column, time);
        if parts.contains(&Part::Copies) {
            self.attempt("copies", outcome, |outcome| copies::measure(self, project.tree, record, &mut outcome.facts))?;
        }
        if parts.contains(&Part::Idle) {
            self.attempt("idle", outcome, |outcome| memory::idle_branches(self, &project, &mut outcome.facts))?;
        }
        if parts.contains(&Part::Restore) {
            self.attempt("restore", outcome, |outcome| memory::restore(self, &project, record, &mut outcome.facts))?;
        }
        outcome.tables.push(("Whole commands, on trees of empty files".to_owned(), report));
        Ok(())
    }
}
