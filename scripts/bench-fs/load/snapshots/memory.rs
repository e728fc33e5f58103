//! Measures the daemon's memory with many mounted branches, and during the restore of a whole tree.

use std::fs;

use nexus_bench::{Context, Failure, MAX_MEMORY_MIB, Unit};

use super::Bench;
use super::commands::Project;
use super::tree::Tree;
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;
use crate::workloads::Record;
use crate::workloads::programs::program;

/// Mounts many branches, reads one file in each, and adds the daemon's memory to `facts`.
pub fn idle_branches(
    bench: &Bench<'_>,
    project: &Project<'_>,
    facts: &mut Vec<(String, String)>,
) -> Result<(), Failure> {
    let volume = &project.volume;
    wait_until_idle([&volume.subject]);
    volume.subject.reset_peak_memory()?;
    let before = volume.memory()?;
    let mut branches = Vec::new();
    for _ in 0..bench.sizes.idle_branches {
        let (_, branch) = volume.branch()?;
        let file = branch.at.0.join(project.tree.unchanged_path());
        fs::read(&file).during(|| format!("reading {}", file.display()))?;
        branches.push(branch);
    }
    wait_until_idle([&volume.subject]);
    let what = format!("memory with {} mounted idle branches of {}", branches.len(), volume.subject.column.name);
    facts.push((what, volume.memory()?.describe(before, MAX_MEMORY_MIB)));
    branches.into_iter().try_for_each(|branch| volume.remove(branch))
}

/// Deletes and restores the tree in each run, and adds the memory of the run with the highest peak to `facts`.
pub fn restore(
    bench: &Bench<'_>,
    project: &Project<'_>,
    record: &mut Record<'_>,
    facts: &mut Vec<(String, String)>,
) -> Result<(), Failure> {
    let volume = &project.volume;
    let mut runs = Vec::new();
    for _ in 0..bench.runs {
        let (_, snapshot) = volume.snapshot()?;
        wait_until_idle([&volume.subject]);
        let (time, _) = time_program(bench.interrupt, program("rm").arg("-rf").args(Tree::tops(&volume.work)))?;
        record("rm -rf under a snapshot", Unit::Seconds, time);
        wait_until_idle([&volume.subject]);
        volume.subject.reset_peak_memory()?;
        let before = volume.memory()?;
        let (time, _) = volume.run(&["snapshot", "restore", &snapshot])?;
        runs.push((before, volume.memory()?));
        project.tree.verify(&volume.work)?;
        record("snapshot restore after rm -rf", Unit::Seconds, time);
    }
    let highest = runs.into_iter().max_by(|(_, a), (_, b)| a.peak_mib.total_cmp(&b.peak_mib));
    let what = format!("memory for the restore of {}", volume.subject.column.name);
    facts.extend(highest.map(|(before, after)| (what, after.describe(before, MAX_MEMORY_MIB))));
    Ok(())
}
