//! Times create and stat through the library and through a plain mount.

use std::process::Command;
use std::time::Duration;

use nexus_bench::{Failure, Report, Role, Unit};

use super::{Bench, record};
use crate::scenario::Outcome;
use crate::scenario::volume::Volume;
use crate::subject::lineup::sibling_program;
use crate::worker::Task;
use crate::worker::group::{WorkerGroup, time_program};
use crate::workloads::Cache;

/// Each row, the library's figure for it, and the mount's work. Linux answers a warm stat without the daemon.
const ROWS: [(&str, &str, Task, Cache); 3] = [
    ("library: create", "create_per_sec=", Task::Create, Cache::AsIs),
    ("stat, against Linux's cache", "stat_per_sec=", Task::Stat, Cache::AsIs),
    ("library: stat, against the daemon", "stat_per_sec=", Task::Stat, Cache::NoInodes),
];

/// Uses a new volume for each run.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let (files, example) = (bench.sizes.files, sibling_program("examples/create_and_stat")?);
    let mut report = Report::new(vec![bench.column("library", Role::Nexus), bench.column("mount", Role::Local)]);
    for _ in 0..bench.runs {
        let dir = bench.scratch()?;
        let mut command = Command::new(&example);
        let (_, output) = time_program(bench.interrupt, command.arg(dir.path().join("data")).arg(files.to_string()))?;
        let output = String::from_utf8_lossy(&output.stdout);
        let volume = Volume::start(bench, bench.program, bench.column("mount", Role::Local))?;
        for (row, key, task, cache) in ROWS {
            let rate = output.split_whitespace().find_map(|word| word.strip_prefix(key)?.parse::<f64>().ok());
            let time = rate.and_then(|rate| Duration::try_from_secs_f64(files as f64 / rate).ok());
            let time = time.ok_or_else(|| Failure::new(format!("the example printed no {key}N: {output}")))?;
            record(&mut report, row, Unit::Operations(files), 0, time);
            let workers = WorkerGroup::spawn(bench.interrupt, &[&volume.work], task, files, bench.options.seed)?;
            cache.prepare()?;
            record(&mut report, row, Unit::Operations(files), 1, workers.time()?);
        }
    }
    outcome.tables.push(("The library, against a mount".to_owned(), report));
    Ok(())
}
