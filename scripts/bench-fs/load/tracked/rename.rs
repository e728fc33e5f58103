//! Measures one `mv` of a large directory in a run, and its undo: their times, and the daemon's CPU time and memory.

use std::path::Path;
use std::process::Command;

use nexus_bench::{Failure, MAX_MEMORY_MIB, Report, Role, Unit};

use super::Bench;
use super::user::User;
use crate::scenario::volume::Memory;
use crate::scenario::{Outcome, file_count};
use crate::snapshots::tree::Tree;
use crate::worker::group::time_program;

/// Renames the directory and undoes that, with a new daemon for each run.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let scratch = bench.scratch()?;
    let project = scratch.path();
    let tree = Tree { files: bench.sizes.renamed_files };
    tree.populate(&project.join("old"), bench.interrupt)?;

    let mut report = Report::new(vec![bench.column("run", Role::Nexus)]);
    for run in 1..=bench.runs {
        let user = User::new(bench)?;
        // This starts the daemon.
        user.time_run(project, &[])?;
        let mut step = |name: &str, command: &mut Command, tree_after: &Path| {
            user.wait_until_idle();
            user.reset_peak_memory()?;
            let before = user.usage()?;
            let (time, _) = time_program(bench.interrupt, command.current_dir(project))?;
            // The work that the command leaves to the background counts too.
            user.wait_until_idle();
            let after = user.usage()?;
            report.record(&format!("rename, time: {name}"), Unit::Latency, 0, time);
            report.record(&format!("rename, CPU time: {name}"), Unit::Latency, 0, after.cpu.saturating_sub(before.cpu));
            let memory = Memory::from(after).describe(Memory::from(before), MAX_MEMORY_MIB);
            outcome.facts.push((format!("memory for {name}, run {run}"), memory));
            tree.verify(tree_after)
        };
        step("run -- mv", user.run_without_rules(project).args(["--", "mv", "old", "new"]), &project.join("new"))?;
        step("undo", user.command(bench.program).arg("undo"), &project.join("old"))?;
    }
    outcome.tables.push((format!("Renaming a directory of {}", file_count(tree.files)), report));
    Ok(())
}
