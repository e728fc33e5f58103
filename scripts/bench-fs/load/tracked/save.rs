//! Measures how long a run's small writes wait while the daemon saves a large file before its first change.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::Bench;
use super::user::User;
use crate::scenario::Outcome;
use crate::services::work::parse_steps;
use crate::worker::group::time_program;

const LARGE_FILE: &str = "large";
/// How many small files are older than the run. The first write to each has to save it too.
const SMALL_FILES: usize = 1000;
/// The pause between two rounds of small writes.
const PROBE_PAUSE: Duration = Duration::from_millis(10);

/// Runs [`write_files`] in a sandbox.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let client = std::env::current_exe().during(|| "finding bench-load".to_owned())?;
    let mut report = Report::new(vec![bench.column("run", Role::Nexus)]);
    for _ in 0..bench.runs {
        let project = bench.scratch()?;
        populate(bench, project.path()).during(|| format!("filling {}", project.path().display()))?;
        let user = User::new(bench)?;
        user.wait_until_idle();
        let mut command = user.run_without_rules(project.path());
        command.arg("--read").arg(&client).arg("--").arg(&client).arg("write-during-save");
        let (_, output) = time_program(bench.interrupt, command.current_dir(project.path()))?;
        for (name, time) in parse_steps(&output)? {
            report.record(&format!("save: {name}"), Unit::Latency, 0, time);
        }
    }
    outcome.tables.push((format!("Writes while a file of {} MiB is saved", bench.sizes.saved_mib), report));
    Ok(())
}

fn populate(bench: &Bench<'_>, project: &Path) -> io::Result<()> {
    let mut random = fastrand::Rng::with_seed(bench.options.seed);
    let mut block = vec![0; 1 << 20];
    let mut large = File::create(project.join(LARGE_FILE))?;
    for _ in 0..bench.sizes.saved_mib {
        random.fill(&mut block);
        large.write_all(&block)?;
    }
    for number in 0..SMALL_FILES {
        fs::write(project.join(format!("old-{number}")), "old")?;
    }
    Ok(())
}

/// Changes the large file of the current directory, and writes old and new small files until that returns. Prints the
/// times as [`parse_steps`] reads them.
pub fn write_files() -> Result<(), Failure> {
    let large_write = thread::spawn(|| time_write(LARGE_FILE));
    let mut longest_wait = Duration::ZERO;
    for round in 0.. {
        for name in [format!("old-{}", round % SMALL_FILES), format!("new-{round}")] {
            longest_wait = longest_wait.max(time_write(&name)?);
        }
        if large_write.is_finished() {
            break;
        }
        thread::sleep(PROBE_PAUSE);
    }
    let time = large_write.join().map_err(|_| Failure::new("the writing thread has panicked"))??;
    println!("{} first write to the large file", time.as_micros());
    println!("{} longest small write", longest_wait.as_micros());
    Ok(())
}

/// Times opening a file, overwriting its first bytes and closing it.
fn time_write(name: &str) -> Result<Duration, Failure> {
    let started = Instant::now();
    let opened = File::options().write(true).create(true).truncate(false).open(name);
    opened.and_then(|mut file| file.write_all(b"changed")).during(|| format!("writing {name}"))?;
    Ok(started.elapsed())
}
