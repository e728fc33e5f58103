//! Measures triggers, the queue and context manifests.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::Bench;
use crate::scenario::volume::Volume;
use crate::scenario::{Outcome, in_turn};
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;

const TIMEOUT: Duration = Duration::from_secs(60);
/// How many jobs are taken in each run.
const TAKEN: u64 = 10;
/// Copies the first job into the queue, which is much faster than submitting it again and again.
const COPY_JOBS: &str = r#"
import sqlite3, sys
with sqlite3.connect(sys.argv[1]) as db:
    db.execute("""WITH RECURSIVE ids(n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM ids WHERE n < ?)
        INSERT INTO jobs SELECT n, state, lane, due_ms, owner, NULL, json_set(record, '$.id', n) FROM ids, jobs""", [int(sys.argv[2])])
"#;

/// Runs a command of two words that ends in a program to start.
fn start(bench: &Bench<'_>, volume: &Volume<'_>, words: [&str; 2], arguments: &[&str]) -> Result<(), Failure> {
    let mut command = Command::new(bench.program);
    time_program(bench.interrupt, command.args(words).arg("--mount").arg(&volume.subject.root).args(arguments))
        .map(drop)
}

/// Times how long after close(2) on the plain mount a job reads the clock.
pub fn trigger_delay(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let volume = bench.volume()?;
    let (pattern, script) = (format!("{}/*.in", volume.work.display()), r#"date +%s%N > "$NEXUS_EVENT_PATH.out""#);
    start(
        bench,
        &volume,
        ["trigger", "add"],
        &["bench", "--on", "closed", "--path", &pattern, "--", "sh", "-c", script],
    )?;
    let mut report = Report::new(vec![volume.subject.column.clone()]);
    for round in 0..bench.runs * bench.sizes.repeats {
        wait_until_idle([&volume.subject]);
        fs::write(volume.work.join(format!("{round}.in")), "input").during(|| "writing the input".to_owned())?;
        let (closed, started) = (SystemTime::now(), Instant::now());
        let nanoseconds = loop {
            bench.interrupt.check()?;
            match fs::read_to_string(volume.work.join(format!("{round}.in.out"))).map(|text| text.trim().parse()) {
                Ok(Ok(nanoseconds)) => break nanoseconds,
                _ if started.elapsed() > TIMEOUT => return Err(Failure::new("the trigger's job has no result")),
                _ => std::thread::sleep(Duration::from_millis(50)),
            }
        };
        let delay = (UNIX_EPOCH + Duration::from_nanos(nanoseconds)).duration_since(closed).unwrap_or_default();
        report.record("from close until the job starts", Unit::Latency, 0, delay);
    }
    outcome.tables.push(("A file trigger on the plain mount".to_owned(), report));
    Ok(())
}

/// Times jobs that do nothing, one after another, from a short queue and from a long one.
pub fn queue_length(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let fill = |length: u64| {
        let volume = bench.volume()?;
        volume.run(&["job", "config", "--concurrency", "0"])?;
        start(bench, &volume, ["job", "submit"], &["--read", &volume.work.to_string_lossy(), "--", "true"])?;
        let mut copy = Command::new("python3");
        copy.args(["-c", COPY_JOBS]).arg(volume.data().join("services/records.db"));
        time_program(bench.interrupt, copy.arg(length.to_string())).map(|_| volume)
    };
    let volumes = [fill(100)?, fill(bench.sizes.entries)?];
    let mut report = Report::new(vec![bench.column("100 jobs", Role::Local), bench.column("long queue", Role::Nexus)]);
    for run in 0..bench.runs.min(5) {
        for (column, volume) in in_turn(&volumes, run) {
            wait_until_idle(volumes.iter().map(|volume| &volume.subject));
            let (_, newest) = volume.run(&["job", "ls", "--state", "succeeded", "--limit", "1"])?;
            let done: u64 =
                newest.lines().nth(1).and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0);
            let started = Instant::now();
            volume.run(&["job", "config", "--concurrency", "1"])?;
            volume.run(&["job", "wait", &(done + TAKEN).to_string()])?;
            report.record("take and run a job", Unit::Latency, column, started.elapsed() / TAKEN as u32);
            volume.run(&["job", "config", "--concurrency", "0"])?;
        }
    }
    outcome.tables.push((format!("A queue of {} jobs in SQLite", bench.sizes.entries), report));
    Ok(())
}

/// Times the whole command `context resolve`.
pub fn context(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let (volume, scratch) = (bench.volume()?, bench.scratch()?);
    let manifest = scratch.path().join("manifest.toml");
    let text = format!("[[source]]\nname = 'files'\nfiles = ['{}/*.txt']\n", volume.work.display());
    (0..1000)
        .try_for_each(|number| fs::write(volume.work.join(format!("{number}.txt")), format!("{number:1024}")))
        .and_then(|()| fs::write(&manifest, text))
        .during(|| "writing the files".to_owned())?;
    volume.run(&["agent", "add", "bench", "--read", &volume.work.to_string_lossy()])?;
    let mut report = Report::new(vec![volume.subject.column.clone()]);
    for round in 0..bench.runs * bench.sizes.repeats {
        wait_until_idle([&volume.subject]);
        let out = scratch.path().join(round.to_string());
        let arguments =
            ["context", "resolve", &manifest.to_string_lossy(), "--agent", "bench", "--out", &out.to_string_lossy()];
        report.record("resolve 1,000 files", Unit::Latency, 0, volume.run(&arguments)?.0);
    }
    outcome.tables.push(("A manifest of 1,000 files of 1 KiB".to_owned(), report));
    Ok(())
}
