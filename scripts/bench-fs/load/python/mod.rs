//! The benchmark of the Python package: against the bare command, a mount and the Rust library.

use std::process::Command;
use std::time::Duration;

use nexus_bench::{Context, Failure, Report, Role, Unit};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;

use crate::remote::checked;
use crate::scenario::volume::Volume;
use crate::scenario::{self, Outcome, in_turn};
use crate::subject::lineup::sibling_program;
use crate::tracked::user::User;
use crate::worker::group::time_program;

const WORKLOADS: &str = include_str!("workloads.py");
const LARGE_FILE: &str = "large";

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// Commands in each run.
    commands: usize,
    small_files: u64,
    large_mib: u64,
}

impl Sizes {
    /// The default sizes.
    pub const FULL: Sizes = Sizes { commands: 20, small_files: 10_000, large_mib: 1024 };
    /// The sizes of docs/performance.md, which states them.
    pub const MEDIUM: Sizes = Sizes { commands: 3, small_files: 5_000, large_mib: 256 };
    /// The sizes of a smoke test.
    pub const QUICK: Sizes = Sizes { commands: 3, small_files: 200, large_mib: 16 };
}

type Bench<'a> = scenario::Bench<'a, Sizes>;

/// Runs all parts. One that fails is reported in the outcome, and the others still run.
pub fn run(bench: &Bench<'_>) -> Result<Outcome, Failure> {
    let mut outcome = Outcome::default();
    bench.attempt("exec", &mut outcome, |outcome| exec(bench, outcome))?;
    bench.attempt("small files", &mut outcome, |outcome| small_files(bench, outcome))?;
    bench.attempt("server", &mut outcome, |outcome| large_file(bench, outcome))?;
    Ok(outcome)
}

fn exec(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let mut report = Report::new(vec![bench.column("python", Role::Nexus), bench.column("command", Role::Local)]);
    let project = bench.scratch()?;
    let python = Python::new(bench)?;
    let mut command = python.workload("exec_true")?;
    command.arg(bench.program).arg(project.path()).arg((bench.runs * bench.sizes.commands).to_string());
    for (index, time) in times(bench, &mut command)?.into_iter().enumerate() {
        report.record("python: exec true", Unit::Latency, index % 2, time);
    }
    outcome.tables.push(("A command in a sandbox".to_owned(), report));
    Ok(())
}

/// Uses new volumes for each run. Both sides read with warm caches.
fn small_files(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let mount = bench.column("mount", Role::Local);
    let mut report = Report::new(vec![bench.column("embedded", Role::Nexus), mount.clone()]);
    let python = Python::new(bench)?;
    let files = bench.sizes.small_files;
    for run in 0..bench.runs {
        let data_dir = bench.scratch()?;
        let volume = Volume::start(bench, bench.program, mount.clone())?;
        for (column, (workload, dir)) in in_turn(&[("embedded", data_dir.path()), ("mounted", &volume.work)], run) {
            let [write, read] = times(bench, python.workload(workload)?.arg(dir).arg(files.to_string()))?[..] else {
                return Err(Failure::new("the workload did not print two times"));
            };
            for (row, time) in [("write", write), ("read", read), ("write and read", write + read)] {
                report.record(&format!("python: {row} small files"), Unit::Operations(files), column, time);
            }
        }
    }
    outcome.tables.push(("Small files".to_owned(), report));
    Ok(())
}

fn large_file(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let mut report = Report::new(vec![bench.column("python", Role::Nexus), bench.column("rust", Role::Local)]);
    let python = Python::new(bench)?;
    let lab = Lab { binary: bench.program.to_owned(), scratch: bench.directory.to_owned(), ..Lab::default() };
    let server = checked(Server::start(&lab))?;
    let token = checked(server.user("bench", "editor", "/"))?;
    let run_client = |mut client: Command, argument: &str| {
        times(bench, client.arg(server.address()).arg(&token).args([argument, LARGE_FILE]))
    };
    let library = || sibling_program("library-read").map(Command::new);
    let clients: [&dyn Fn() -> Result<Command, Failure>; 2] = [&|| python.workload("download"), &library];

    run_client(python.workload("upload")?, &bench.sizes.large_mib.to_string())?;
    // The first reader would otherwise fill the server's caches for the second.
    run_client(library()?, "chunks")?;
    let unit = Unit::Bytes(bench.sizes.large_mib << 20);
    for run in 0..bench.runs {
        for (row, method) in [("in chunks", "chunks"), ("whole", "whole")] {
            for (column, client) in in_turn(&clients, run) {
                for time in run_client(client()?, method)? {
                    report.record(&format!("python: read from a server, {row}"), unit, column, time);
                }
            }
        }
    }
    outcome.tables.push(("A large file on a server".to_owned(), report));
    Ok(())
}

/// Runs the workloads with the installed package, in a home directory of their own.
struct Python<'a> {
    user: User<'a>,
}

impl<'a> Python<'a> {
    fn new(bench: &Bench<'a>) -> Result<Self, Failure> {
        User::new(bench).map(|user| Python { user })
    }

    fn workload(&self, name: &str) -> Result<Command, Failure> {
        let mut command = self.user.command("python3");
        command.env("PYTHONPATH", sibling_program("python")?).args(["-c", WORKLOADS, name]);
        Ok(command)
    }
}

/// Runs a program that prints one time in seconds per line.
fn times(bench: &Bench<'_>, command: &mut Command) -> Result<Vec<Duration>, Failure> {
    let (_, output) = time_program(bench.interrupt, command)?;
    let parse = |line: &str| line.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let output = String::from_utf8(output.stdout).during(|| "reading a workload's output".to_owned())?;
    output.lines().map(|line| parse(line).ok_or_else(|| Failure::new(format!("{line:?} is not a time")))).collect()
}
