//! Times `run --branch NAME --frozen -- true`, against `git worktree add` in the same repository.

use nexus_bench::{Context, Failure, Report, Role, Tree, Unit};

use super::Bench;
use super::user::User;
use crate::scenario::{Outcome, file_count, in_turn};
use crate::worker::group::time_program;

/// Commits the current directory. Git must not pack it in the background, during the measurement.
const COMMIT: &str = "git init -q; git config gc.auto 0; git config maintenance.auto false; git add .
    git -c user.name=bench -c user.email=bench@example.com commit -qm files; git gc -q";

/// Creates a new worktree and a new frozen branch in each run.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let scratch = bench.scratch()?;
    let project = scratch.path().join("app");
    let files = bench.sizes.repository_files;
    Tree::plan(bench.options.seed, files).write(&project).during(|| "writing the project".to_owned())?;
    let user = User::new(bench)?;
    time_program(bench.interrupt, user.command("sh").args(["-ec", COMMIT]).current_dir(&project))?;
    // This starts the daemon.
    user.time_run(&project, &[])?;

    let columns = [bench.column("git worktree add", Role::Local), bench.column("run", Role::Nexus)];
    let mut report = Report::new(columns.to_vec());
    for run in 0..bench.runs {
        let name = format!("bench-{run}");
        let mut git = user.command("git");
        git.args(["worktree", "add", "--quiet"]).arg(scratch.path().join(&name));
        let mut nexus = user.run_without_rules(&project);
        nexus.args(["--branch", &name, "--frozen", "--", "true"]);
        for (column, subject) in in_turn(&columns, run) {
            let command = if subject.role == Role::Local { &mut git } else { &mut nexus };
            user.wait_until_idle();
            let (time, _) = time_program(bench.interrupt, command.current_dir(&project))?;
            report.record("frozen: a new branch", Unit::Latency, column, time);
        }
    }
    outcome.tables.push((format!("A frozen branch of a repository of {}", file_count(files as u64)), report));
    Ok(())
}
