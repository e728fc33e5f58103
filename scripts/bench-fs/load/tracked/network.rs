//! Measures what network rules add to `run -- true`, to a connection and to a download.
//!
//! The server, its address and its name exist only in the benchmark's own network and mount namespaces.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::user::User;
use super::{Bench, download};
use crate::scenario::volume::MountPoint;
use crate::scenario::{Outcome, in_turn};
use crate::worker::group::time_program;

pub(super) const NAME: &str = "server.bench.test";
/// An address that is reserved for documentation.
pub(super) const ADDRESS: &str = "203.0.113.1";
const HOSTS: &str = "/etc/hosts";

const START: &str = "network: run -- true";
const CONNECTION: &str = "network: connection";
const DOWNLOAD: &str = "network: download";

/// The network rules of a run.
struct Setting<'a> {
    name: &'static str,
    flags: &'a [&'a str],
    /// The server as HOST:PORT, if the rules allow it.
    server: Option<&'a str>,
}

/// Compares each kind of rule with a run whose network is open, and whose connections are therefore direct.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let scratch = bench.scratch()?;
    let _hosts = name_server(bench, scratch.path())?;
    let listener = TcpListener::bind("0.0.0.0:0").during(|| "starting the server".to_owned())?;
    let port = listener.local_addr().during(|| "starting the server".to_owned())?.port().to_string();
    download::serve(listener);

    let [by_name, by_address, on_loopback] = [NAME, ADDRESS, "127.0.0.1"].map(|host| format!("{host}:{port}"));
    // The name leads to an address of this machine, which the relay refuses unless it is allowed too.
    let allow_host = ["--allow-host", &by_name, "--allow-host", &by_address];
    let allow_local = ["--allow-local", &port];
    let settings = [
        Setting { name: "open", flags: &[], server: Some(&by_name) },
        Setting { name: "no-network", flags: &["--no-network"], server: None },
        Setting { name: "allow-host", flags: &allow_host, server: Some(&by_name) },
        Setting { name: "allow-local", flags: &allow_local, server: Some(&on_loopback) },
    ];
    let role = |setting: &Setting<'_>| if setting.flags.is_empty() { Role::Local } else { Role::Nexus };
    let mut report = Report::new(settings.iter().map(|setting| bench.column(setting.name, role(setting))).collect());

    let project = bench.scratch()?;
    let user = User::new(bench)?;
    user.time_run(project.path(), &[])?;
    user.wait_until_idle();
    for round in 0..bench.runs * bench.sizes.repeats {
        for (column, setting) in in_turn(&settings, round) {
            report.record(START, Unit::Latency, column, user.time_run(project.path(), setting.flags)?);
        }
    }

    let client = std::env::current_exe().during(|| "finding bench-load".to_owned())?;
    let size_bytes = bench.sizes.download_mib << 20;
    for run in 0..bench.runs {
        for (column, setting) in in_turn(&settings, run) {
            let Some(server) = setting.server else { continue };
            let mean_time = |count: u64, size_bytes: u64| {
                user.wait_until_idle();
                let mut command = user.run(project.path());
                command.args(setting.flags).arg("--read").arg(&client).arg("--").arg(&client);
                command.args(["download", server, &count.to_string(), &size_bytes.to_string()]);
                let (_, output) = time_program(bench.interrupt, &mut command)?;
                let text = String::from_utf8_lossy(&output.stdout);
                let nanos: u64 = text.trim().parse().during(|| format!("parsing the client's report {text:?}"))?;
                Ok::<_, Failure>(Duration::from_nanos(nanos / count))
            };
            // The relay accepts a connection before it makes its own, so only a reply shows that both stand.
            report.record(CONNECTION, Unit::Latency, column, mean_time(bench.sizes.connections, 1)?);
            report.record(DOWNLOAD, Unit::Bytes(size_bytes), column, mean_time(1, size_bytes)?);
        }
    }
    outcome.facts.extend(added_times(&report));
    outcome.tables.push(("Network rules, against a run without them".to_owned(), report));
    Ok(())
}

/// Gives loopback the server's address, and covers the hosts file with one in `dir` that names it.
pub(super) fn name_server(bench: &Bench<'_>, dir: &Path) -> Result<MountPoint, Failure> {
    time_program(bench.interrupt, Command::new("ip").args(["address", "replace", ADDRESS, "dev", "lo"]))?;
    let hosts = dir.join("hosts");
    let content = format!("127.0.0.1 localhost\n{ADDRESS} {NAME}\n");
    fs::write(&hosts, content).during(|| format!("writing {}", hosts.display()))?;
    rustix::mount::mount_bind(&hosts, HOSTS).during(|| format!("mounting on {HOSTS}"))?;
    Ok(MountPoint(HOSTS.into()))
}

/// Returns a fact for each latency under rules: by how much its median exceeds that of the first column.
pub(super) fn added_times(report: &Report) -> Vec<(String, String)> {
    let mut facts = Vec::new();
    for row in report.rows.iter().filter(|row| row.unit == Unit::Latency) {
        let mut medians = row.samples.iter().map(|samples| samples.median_s());
        let Some(open_s) = medians.next().flatten() else { continue };
        for (subject, median_s) in report.subjects.iter().skip(1).zip(medians) {
            let what = format!("added by {} to {}", subject.name, row.name.trim_start_matches("network: "));
            facts.extend(median_s.map(|median_s| (what, row.unit.show(median_s - open_s))));
        }
    }
    facts
}
