//! The benchmark of remote mounts, against a local view, sshfs and JuiceFS over the same link, and of the library.

mod clients;
mod library;
mod programs;
pub mod systems;

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use clap::ValueEnum;
use nexus_bench::{Failure, Report, Unit};
use nexus_harness::failure::Check;

use crate::scenario::{self, Outcome};
use crate::workloads;

/// A part of the benchmark that can be run alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// untar, git, grep and a large file, on loopback.
    Loopback,
    /// The same programs with a round trip of 10 ms.
    Distant,
    /// The time until a change is visible on another client.
    Visibility,
    /// 200 connected clients, of which 20 are busy.
    Crowd,
    /// The library's create and stat, against a mount's.
    Library,
}

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// The sizes of the archive, the repository and the large file.
    pub workloads: workloads::Sizes,
    /// Changes whose visibility is timed.
    changes: u64,
    /// How long the busy clients work.
    busy: Duration,
    /// Files that the library and the mount create.
    files: u64,
}

impl Sizes {
    /// The default sizes.
    pub const FULL: Sizes = Sizes {
        workloads: workloads::Sizes { tree_files: 500, clone_files: 200, big_mib: 256, ..workloads::Sizes::QUICK },
        changes: 200,
        busy: Duration::from_secs(30),
        files: 100_000,
    };
    /// The sizes of docs/performance.md, which states them.
    pub const MEDIUM: Sizes = Sizes {
        workloads: workloads::Sizes { tree_files: 300, clone_files: 100, big_mib: 64, ..workloads::Sizes::QUICK },
        ..Sizes::QUICK
    };
    /// The sizes of a smoke test.
    pub const QUICK: Sizes = Sizes {
        workloads: workloads::Sizes { tree_files: 100, clone_files: 40, big_mib: 32, ..workloads::Sizes::QUICK },
        changes: 50,
        busy: Duration::from_secs(5),
        files: 20_000,
    };
}

type Bench<'a> = scenario::Bench<'a, Sizes>;

/// The round trip of the distant link.
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// Runs this program again in a network namespace of its own, unless it is in one already. The servers of the peers
/// ask for no password, so nothing else may reach them.
///
/// `flags` are those of unshare(1) for further namespaces.
pub fn isolate(flags: &[&str]) -> Result<(), Failure> {
    const MARK: &str = "NEXUS_BENCH_ISOLATED";
    if std::env::var_os(MARK).is_some() {
        return Ok(());
    }
    let mut command = Command::new("unshare");
    command
        .args(flags)
        .args(["--net", "sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"])
        .args(std::env::args_os());
    Err(Failure::new(format!("starting unshare: {}", command.env(MARK, "1").exec())))
}

/// Runs `parts`. One that fails is reported in the outcome, and the others still run.
pub fn run(bench: &Bench<'_>, parts: &[Part]) -> Result<Outcome, Failure> {
    let mut outcome = Outcome::default();
    for part in parts {
        bench.attempt(&format!("{part:?}").to_lowercase(), &mut outcome, |outcome| match part {
            Part::Loopback => programs::measure(bench, Duration::ZERO, outcome),
            Part::Distant => programs::measure(bench, ROUND_TRIP, outcome),
            Part::Visibility => clients::visibility(bench, outcome),
            Part::Crowd => clients::crowd(bench, outcome),
            Part::Library => library::measure(bench, outcome),
        })?;
    }
    Ok(outcome)
}

/// Records a result and prints it at once, because a whole run takes long.
fn record(report: &mut Report, row: &str, unit: Unit, column: usize, time: Duration) {
    let name = report.subjects.get(column).map_or("", |subject| &subject.name);
    eprintln!("  {row}, {name}: {}", unit.show(time.as_secs_f64()));
    report.record(row, unit, column, time);
}

/// Converts a result of the test harness.
pub fn checked<T>(result: Check<T>) -> Result<T, Failure> {
    result.map_err(|stop| Failure::new(stop.reason()))
}
