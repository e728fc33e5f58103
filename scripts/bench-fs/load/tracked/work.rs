//! Times the work of an agent in a tracked directory, beside the same directory on ext4, fuse-overlayfs and bindfs.

use std::path::Path;
use std::process::Command;

use nexus_bench::{Context, Failure, Report, Role, Row, Unit};

use super::Bench;
use super::account::{AS_USER, Account};
use super::user::User;
use crate::scenario::{Outcome, in_turn};
use crate::services::work::{WORK, in_overlay, parse_steps, write_project};
use crate::subject::{Subject, peers};
use crate::worker::group::time_program;

const REMOVE: &str = "rm -rf node_modules";
/// Gives the project `$1` a `node_modules` that is a copy of its tree.
const INSTALL: &str = r#"cp -a "$1/tree" "$1/node_modules""#;

/// A way to run a command in the project.
#[derive(Clone, Copy)]
enum Setting<'a> {
    Local,
    Tracked,
    Overlay,
    /// bindfs, which shows the project at this path.
    Bindfs(&'a Path),
}

impl Setting<'_> {
    fn column(self, bench: &Bench<'_>) -> nexus_bench::Subject {
        match self {
            Setting::Local => bench.column("ext4", Role::Local),
            Setting::Tracked => bench.column("run", Role::Nexus),
            Setting::Overlay => bench.column("fuse-overlayfs", Role::Peer),
            Setting::Bindfs(_) => bench.column("bindfs", Role::Peer),
        }
    }

    /// Returns the command that runs `steps` of the script.
    fn command(self, user: &User<'_>, account: &Account, project: &Path, steps: &[&str]) -> Command {
        let mut command = user.command("env");
        command.env_clear().env("HOME", user.home()).env("PATH", account.search_path());
        if let Setting::Overlay = self {
            command.args(in_overlay(project));
        }
        command.args(AS_USER);
        if let Setting::Tracked = self {
            command.current_dir(project).arg(account.program()).args(["run", "--preset", "shell", "--"]);
        }
        let dir = if let Setting::Bindfs(dir) = self { dir } else { project };
        // None of these steps uses the number of files to create.
        command.args(["bash", "-c", WORK, "bash"]).arg(dir).arg("0").args(steps);
        command
    }
}

/// Runs the same steps in each setting in turn.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let scratch = bench.scratch()?;
    let project = scratch.path().join("app");
    write_project(bench, &project, bench.sizes.tree_files, bench.sizes.crates)?;
    let account = Account::new(bench)?;
    let user = User::new(bench)?;
    Account::give(bench, scratch.path())?;
    Account::give(bench, user.home())?;

    let mut settings = vec![Setting::Local, Setting::Tracked];
    match peers::program("fuse-overlayfs") {
        Some(_) => settings.push(Setting::Overlay),
        None => outcome.facts.push(("skipped".to_owned(), "fuse-overlayfs is not installed".to_owned())),
    }
    let bindfs = peers::program("bindfs").map(|_| mount_bindfs(bench, &project)).transpose()?;
    match &bindfs {
        Some(bindfs) => settings.push(Setting::Bindfs(&bindfs.root)),
        None => outcome.facts.push(("skipped".to_owned(), "bindfs is not installed".to_owned())),
    }
    outcome.facts.extend(peers::versions(bindfs.iter().map(|bindfs| bindfs.column.name.as_str())));

    let mut steps = vec!["git status, warm"; bench.sizes.repeats];
    steps.extend(["rg, warm", "untar", "cp -r", "cargo build", "npm ci"]);
    let mut report = Report::new(settings.iter().map(|setting| setting.column(bench)).collect());
    for run in 0..bench.runs {
        for (column, &setting) in in_turn(&settings, run) {
            let mut time_steps = |steps: &[&str]| {
                user.wait_until_idle();
                let mut command = setting.command(&user, &account, &project, steps);
                let (whole, output) = time_program(bench.interrupt, &mut command)?;
                for (name, time) in parse_steps(&output)? {
                    report.record(&format!("tracked: {name}"), Unit::Latency, column, time);
                }
                Ok::<_, Failure>(whole)
            };
            time_steps(&steps).during(|| setting.column(bench).name)?;
            // The files must be older than the run, or it has nothing to save.
            time_program(bench.interrupt, Command::new("sh").args(["-c", INSTALL, "sh"]).arg(&project))?;
            let whole = time_steps(&[REMOVE]).during(|| setting.column(bench).name)?;
            match setting {
                // This shows any work that is put off until the run ends.
                Setting::Tracked => {
                    report.record(&format!("tracked: {REMOVE}, with the whole run"), Unit::Latency, column, whole);
                }
                // An overlay leaves its lower directory unchanged.
                Setting::Overlay => std::fs::remove_dir_all(project.join("node_modules"))
                    .during(|| "removing node_modules".to_owned())?,
                Setting::Local | Setting::Bindfs(_) => {}
            }
        }
    }
    let targets = [("npm ci", "fuse-overlayfs"), (REMOVE, "bindfs")].map(|(step, peer)| against(&report, step, peer));
    outcome
        .tables
        .push((format!("An agent's work in a tracked directory of {} files", bench.sizes.tree_files), report));
    outcome.tables.extend(targets.into_iter().flatten());
    Ok(())
}

fn mount_bindfs(bench: &Bench<'_>, project: &Path) -> Result<Subject, Failure> {
    let target = project.with_file_name("bindfs");
    let mut command = peers::command("bindfs");
    command.arg("-f").arg(project).arg(&target);
    let log = target.with_extension("log");
    Subject::mounted(bench.column("bindfs", Role::Peer), target, &log, &mut command, bench.interrupt)
}

/// Returns a table of one step in which `peer` is the baseline, so that a bar can be relative to it.
fn against(report: &Report, step: &str, peer: &str) -> Option<(String, Report)> {
    let row = report.rows.iter().find(|row| row.name == format!("tracked: {step}"))?;
    let mut subjects = Vec::new();
    let mut samples = Vec::new();
    for (name, role) in [("run", Role::Nexus), (peer, Role::Local)] {
        let (subject, times) = report.subjects.iter().zip(&row.samples).find(|(subject, _)| subject.name == name)?;
        subjects.push(nexus_bench::Subject { role, ..subject.clone() });
        samples.push(times.clone());
    }
    let row = Row { name: format!("{}, against {peer}", row.name), unit: row.unit, samples };
    Some((format!("{step} against {peer}"), Report { subjects, rows: vec![row] }))
}
