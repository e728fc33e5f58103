//! Measures how much guards slow untar in a view.

use std::fs;
use std::process::Command;

use nexus_bench::{Context, Failure, Report, Role, Tree, Unit};

use super::{Bench, mount_view};
use crate::scenario::volume::WORK;
use crate::scenario::{Outcome, in_turn};
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;

const PHASES: [&str; 5] = ["pre-create", "pre-open", "pre-setattr", "pre-rename", "pre-delete"];
const RULE: &str = "path.endsWith('.exe')";

/// Times untar in the views of three volumes in turn.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let (scratch, files) = (bench.scratch()?, bench.sizes.workloads.tree_files);
    let tar = |dir: &std::path::Path, arguments: &[&str]| {
        let mut command = Command::new("tar");
        command.arg("-C").arg(dir).arg("-f").arg(scratch.path().join("tree.tar")).args(arguments);
        time_program(bench.interrupt, &mut command).map(|(time, _)| time)
    };
    Tree::plan(bench.options.seed, files)
        .write(&scratch.path().join("tree"))
        .during(|| "writing the tree".to_owned())?;
    tar(scratch.path(), &["-c", "tree"])?;
    let volumes = [bench.volume()?, bench.volume()?, bench.volume()?];
    let [_, unmatched, matched] = &volumes;
    for (number, phase) in PHASES.iter().cycle().take(100).enumerate() {
        let pattern = format!("{}/**/*.no{number}", unmatched.work.display());
        unmatched.run(&["hook", "add", &format!("h{number}"), "--on", phase, "--path", &pattern, "--deny-if", RULE])?;
    }
    matched.run(&[
        "hook",
        "add",
        "rule",
        "--on",
        "pre-create",
        "--path",
        &matched.work.to_string_lossy(),
        "--deny-if",
        RULE,
    ])?;
    let views = volumes.iter().map(mount_view).collect::<Result<Vec<_>, _>>()?;
    let rows = ["guards: untar with 100 hooks that do not match", "guards: untar with a rule that matches"];
    let mut report = Report::new(vec![bench.column("no hooks", Role::Local), bench.column("hooks", Role::Nexus)]);
    for run in 0..bench.runs {
        for (index, view) in in_turn(&views, run) {
            let dir = view.0.join(WORK).join(run.to_string());
            fs::create_dir(&dir).during(|| format!("creating {}", dir.display()))?;
            wait_until_idle(volumes.iter().map(|volume| &volume.subject));
            let time = tar(&dir, &["-x"])?;
            for (_, row) in (1..).zip(rows).filter(|(of_row, _)| index == 0 || index == *of_row) {
                report.record(row, Unit::Latency, index.min(1), time);
            }
        }
    }
    if views.last().is_none_or(|view| fs::write(view.0.join(WORK).join("a.exe"), "").is_ok()) {
        return Err(Failure::new("the rule does not deny"));
    }
    outcome.tables.push((format!("Guards in a view (an archive of {files} files)"), report));
    Ok(())
}
