//! Times `snapshot create`, `branch create`, `diff` and `merge` on trees of different sizes, and verifies their results.

use std::fs;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Unit};

use super::Bench;
use super::tree::{Change, Tree, verify_listing};
use crate::scenario::in_turn;
use crate::scenario::volume::Volume;
use crate::subject::wait_until_idle;
use crate::workloads::{Cache, Record};

const SNAPSHOT: &str = "snapshot create";
const BRANCH: &str = "branch create --at";
const DIFF_BRANCH: &str = "diff of a branch, 100 changes";
const DIFF_SNAPSHOT: &str = "diff of a snapshot, 100 changes";
const MERGE: &str = "merge, 100 changes";

/// A volume that holds one tree, and whose name index is complete.
pub struct Project<'a> {
    /// The volume. The tree is in its working directory.
    pub volume: Volume<'a>,
    /// The tree.
    pub tree: Tree,
}

impl<'a> Project<'a> {
    /// Fills a new volume, and times its first snapshot and the build of its name index.
    pub fn create(
        bench: &Bench<'a>,
        column: nexus_bench::Subject,
        files: u64,
        record: &mut Record<'_>,
    ) -> Result<Self, Failure> {
        let started = Instant::now();
        let (volume, tree) = (Volume::start(bench, bench.program, column)?, Tree { files });
        tree.populate(&volume.work, bench.interrupt)?;
        wait_until_idle([&volume.subject]);
        let (time, snapshot) = volume.snapshot()?;
        record("first snapshot of the volume (one run)", Unit::Latency, time);
        record("first build of the name index (one run)", Unit::Seconds, volume.await_index(&snapshot)?);
        wait_until_idle([&volume.subject]);
        eprintln!("creating and indexing {}: {:.1} s", volume.subject.column.name, started.elapsed().as_secs_f64());
        Ok(Project { volume, tree })
    }

    /// Makes the changes in a new branch, and merges them.
    fn round(&self, record: &mut dyn FnMut(&str, Duration)) -> Result<(), Failure> {
        let (volume, changes) = (&self.volume, self.tree.changes());
        changes.iter().try_for_each(|change| change.reset(&volume.work))?;
        Cache::AsIs.prepare()?;
        let (branch_time, branch) = volume.branch()?;
        changes.iter().try_for_each(|change| change.apply(&branch.at.0))?;
        // The parent changes too, so that the merge has two sides.
        let ours = volume.work.join(self.tree.unchanged_path());
        fs::write(&ours, &branch.name).during(|| format!("writing {}", ours.display()))?;
        Cache::AsIs.prepare()?;
        let (snapshot_time, snapshot) = volume.snapshot()?;
        record(SNAPSHOT, snapshot_time);
        record(BRANCH, branch_time);
        record(DIFF_BRANCH, self.diff(&branch.name, &changes)?);

        let (merge_time, _) = volume.run(&["merge", &branch.name])?;
        changes.iter().try_for_each(|change| change.verify(&volume.work))?;
        if fs::read_to_string(&ours).during(|| format!("reading {}", ours.display()))? != branch.name {
            return Err(Failure::new("the merge has lost a change of the parent"));
        }
        record(DIFF_SNAPSHOT, self.diff(&snapshot, &changes)?);
        record(MERGE, merge_time);
        volume.remove(branch)
    }

    /// Times the patch of a branch or snapshot, which must consist of `changes`.
    fn diff(&self, name: &str, changes: &[Change]) -> Result<Duration, Failure> {
        let (time, patch) = self.volume.run(&["diff", name])?;
        verify_listing(changes, &self.volume.run(&["diff", name, "--name-status"])?.1)?;
        match patch.lines().filter(|line| line.starts_with("diff --git ")).count() {
            files if files == changes.len() => Ok(time),
            files => Err(Failure::new(format!("the patch of {name} has {files} files, expected {}", changes.len()))),
        }
    }
}

/// Times the commands on all projects in turn. Each project has the column of its index.
pub fn measure(bench: &Bench<'_>, projects: &[Project<'_>], report: &mut Report) -> Result<(), Failure> {
    for round in 0..bench.runs * bench.sizes.repeats {
        for (i, project) in in_turn(projects, round) {
            wait_until_idle(projects.iter().map(|project| &project.volume.subject));
            let done = project.round(&mut |row, time| report.record(row, Unit::Latency, i, time));
            done.during(|| project.volume.subject.column.name.clone())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_bar() {
        for row in [SNAPSHOT, BRANCH, DIFF_BRANCH, DIFF_SNAPSHOT, MERGE] {
            assert!(nexus_bench::bar(row).is_some(), "{row}");
        }
    }
}
