//! Measures what `--secret` adds to an HTTPS request and to `run -- true`, against a run that is given the key.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::Bench;
use super::network::{ADDRESS, NAME, added_times, name_server};
use super::user::User;
use crate::scenario::{Outcome, in_turn};
use crate::worker::group::time_program;

const PYTHON: &str = "/usr/bin/python3";
const SCRIPT: &str = include_str!("secret_requests.py");
const KEY: &str = "dummy-key-of-the-benchmark";

pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let project = bench.scratch()?;
    let _hosts = name_server(bench, project.path())?;
    let mut command = Command::new(PYTHON);
    command.args(["-c", SCRIPT, "serve", NAME]).env("KEY", KEY).current_dir(project.path());
    let starting = || "starting the server".to_owned();
    let mut server = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().during(starting)?;
    let port = server.stdout.take().and_then(|output| BufReader::new(output).lines().next()?.ok());
    let report = port.ok_or_else(|| Failure::new("the server has not started".to_owned()));
    let report = report.and_then(|port| compare(bench, project.path(), &port));
    // This closes its input, which ends it.
    server.wait().during(|| "stopping the server".to_owned())?;
    let report = report?;
    outcome.facts.extend(added_times(&report));
    outcome.tables.push(("A secret, against a run that is given the key".to_owned(), report));
    Ok(())
}

fn compare(bench: &Bench<'_>, dir: &Path, port: &str) -> Result<Report, Failure> {
    // A run with a secret must not be able to change the certificate.
    let certificate = dir.join("server.pem");
    let scratch = bench.scratch()?;
    let project = scratch.path();
    let server = format!("{NAME}:{port}");
    let flags = ["--env=KEY".to_owned(), format!("--secret=KEY@{server}")];
    let mut report = Report::new(vec![bench.column("env", Role::Local), bench.column("secret", Role::Nexus)]);
    let user = User::new(bench)?;
    user.time_run(project, &[])?;
    for round in 0..bench.runs {
        for (column, flag) in in_turn(&flags, round) {
            let run = |words: &[&str]| {
                user.wait_until_idle();
                let mut command = user.run(project);
                command.env("KEY", KEY).env("SSL_CERT_FILE", &certificate).arg(flag).arg("--read").arg(&certificate);
                command.args([
                    "--env=SSL_CERT_FILE",
                    "--allow-host",
                    &server,
                    "--allow-host",
                    &format!("{ADDRESS}:{port}"),
                ]);
                time_program(bench.interrupt, command.arg("--").args(words))
            };
            report.record("run -- true", Unit::Latency, column, run(&["true"])?.0);
            for (row, mode) in [("request", "kept"), ("request on a new connection", "new")] {
                let (_, output) = run(&[PYTHON, "-c", SCRIPT, mode, &server, &bench.sizes.connections.to_string()])?;
                let text = String::from_utf8_lossy(&output.stdout);
                let nanos: u64 = text.trim().parse().during(|| format!("parsing the client's report {text:?}"))?;
                report.record(row, Unit::Latency, column, Duration::from_nanos(nanos));
            }
        }
    }
    Ok(report)
}
