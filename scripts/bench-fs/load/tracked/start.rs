//! Times the whole commands `run -- true` and `exec -- true`, in a small directory and in a large one.

use std::path::Path;
use std::time::Duration;

use nexus_bench::{Failure, Report, Role, Unit};
use tempfile::TempDir;

use super::Bench;
use super::user::User;
use crate::scenario::{Outcome, file_count, in_turn};
use crate::worker::Task;
use crate::worker::group::WorkerGroup;

const SMALL_FILES: u64 = 100;

/// Runs each command in the two directories in turn.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let dirs = [populate(bench, SMALL_FILES)?, populate(bench, bench.sizes.large_files)?];
    let projects: Vec<&Path> = dirs.iter().map(TempDir::path).collect();
    let mut report = Report::new(vec![
        bench.column(&file_count(SMALL_FILES), Role::Local),
        bench.column(&file_count(bench.sizes.large_files), Role::Nexus),
    ]);
    let rounds = bench.runs * bench.sizes.repeats;
    let mut record = |name: &str, column, time: Duration| {
        report.record(&format!("tracked: {name}"), Unit::Latency, column, time);
    };

    for run in 0..bench.runs {
        for (column, project) in in_turn(&projects, run) {
            let newcomer = User::new(bench)?;
            newcomer.wait_until_idle();
            record("run -- true, a user's first", column, newcomer.time_run(project, &[])?);
        }
    }

    let user = User::new(bench)?;
    for project in &projects {
        user.time_run(project, &[])?;
    }
    user.wait_until_idle();
    for round in 0..rounds {
        for (column, project) in in_turn(&projects, round) {
            record("run -- true", column, user.time_run(project, &[])?);
        }
    }
    for round in 0..rounds {
        for (column, project) in in_turn(&projects, round) {
            user.stop_daemon()?;
            record("run -- true, starting the daemon", column, user.time_run(project, &[])?);
        }
    }

    let detached = projects.iter().enumerate().map(|(i, project)| user.detach(project, format!("bench-{i}")));
    let sandboxes = detached.collect::<Result<Vec<_>, _>>()?;
    user.wait_until_idle();
    for round in 0..rounds {
        for (column, sandbox) in in_turn(&sandboxes, round) {
            record("exec -- true", column, sandbox.time_exec()?);
        }
    }
    outcome.tables.push(("Whole commands in a tracked directory".to_owned(), report));
    Ok(())
}

/// Creates a directory with this many empty files.
fn populate(bench: &Bench<'_>, files: u64) -> Result<TempDir, Failure> {
    let dir = bench.scratch()?;
    WorkerGroup::spawn(bench.interrupt, &[dir.path()], Task::Populate, files, bench.options.seed)?.time()?;
    Ok(dir)
}
