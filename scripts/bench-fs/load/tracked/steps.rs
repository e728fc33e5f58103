//! Times the command that begins a step after ten files have changed, early in a run and after many steps.

use std::fs;
use std::path::{Path, PathBuf};

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::Bench;
use super::user::User;
use crate::scenario::Outcome;
use crate::worker::group::time_program;

/// How many steps at each end of the run are timed.
const TIMED_STEPS: usize = 10;
const CHANGE: &str = r#"for file in 0 1 2 3 4 5 6 7 8 9; do echo "step $0" >>$file; done"#;

/// A volume, which is unmounted on drop.
struct Mounted<'a> {
    user: &'a User<'a>,
    program: &'a Path,
    point: PathBuf,
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = self.user.command(self.program).arg("umount").arg(&self.point).output();
    }
}

/// Measures in a tracked directory.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let scratch = bench.scratch()?;
    let report = time_steps(bench, &User::new(bench)?, &scratch.path().join("app"), "steps")?;
    outcome.tables.push((format!("{} steps in a tracked directory", bench.sizes.steps), report));
    Ok(())
}

/// Measures in a volume.
pub fn measure_in_volume(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let scratch = bench.scratch()?;
    let user = User::new(bench)?;
    let volume = Mounted { user: &user, program: bench.program, point: scratch.path().join("mount") };
    fs::create_dir(&volume.point).during(|| "creating the mount point".to_owned())?;
    let data = scratch.path().join("data");
    time_program(bench.interrupt, user.command(bench.program).args(["mount", "--data"]).args([&data, &volume.point]))?;
    let report = time_steps(bench, &user, &volume.point.join("app"), "volume steps")?;
    outcome.tables.push((format!("{} steps in a volume", bench.sizes.steps), report));
    Ok(())
}

fn time_steps(bench: &Bench<'_>, user: &User<'_>, project: &Path, name: &str) -> Result<Report, Failure> {
    fs::create_dir(project).during(|| "creating the project".to_owned())?;
    let _sandbox = user.detach(project, "steps".to_owned())?;
    let time = |words: &[&str]| {
        time_program(bench.interrupt, user.command(bench.program).args(words).current_dir(project))
            .map(|(time, _)| time)
    };
    let mut report = Report::new(vec![bench.column("run", Role::Nexus)]);
    let mut record = |row: &str, time| report.record(&format!("{name}: {row}"), Unit::Latency, 0, time);
    let steps = bench.sizes.steps;
    for step in 1..=steps {
        time(&["exec", "steps", "--", "sh", "-ec", CHANGE, &step.to_string()])?;
        let took = time(&["checkpoint", "steps"])?;
        if step <= TIMED_STEPS {
            record("one of the first", took);
        } else if step > steps - TIMED_STEPS {
            record("one of the last", took);
        }
    }
    record("the first timeline", time(&["timeline"])?);
    record("a later timeline", time(&["timeline"])?);
    record("undo --step", time(&["undo", "--step", &steps.to_string()])?);
    Ok(report)
}
