//! Measures merge, restore, undo, diff and removals of many files of 1 KiB: the daemon's CPU time and memory, and how
//! long calls outside the directory wait meanwhile.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, MAX_MEMORY_MIB, Report, Role, Unit};

use super::Bench;
use super::tree::count_files;
use crate::scenario::volume::Volume;
use crate::scenario::{Outcome, file_count};
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;

const FILE_BYTES: usize = 1024;
const FILES_PER_DIRECTORY: u64 = 200;
/// The pause between two rounds of calls outside the directory. Their CPU time counts as the operation's.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// Runs all operations once for each size, on a new volume.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let [few, many] = bench.sizes.changes;
    let columns = vec![bench.column(&file_count(few), Role::Local), bench.column(&file_count(many), Role::Nexus)];
    let mut report = Report::new(columns.clone());
    for (column, (files, subject)) in [few, many].into_iter().zip(columns).enumerate() {
        let volume = Volume::start(bench, bench.program, subject)?;
        let mut meter = Meter { bench, volume: &volume, column, report: &mut report, facts: &mut outcome.facts };
        meter.run_all(files)?;
    }
    outcome.tables.push(("Large changes, of files of 1 KiB".to_owned(), report));
    Ok(())
}

/// Measures the operations on one volume.
struct Meter<'a> {
    bench: &'a Bench<'a>,
    volume: &'a Volume<'a>,
    column: usize,
    report: &'a mut Report,
    facts: &'a mut Vec<(String, String)>,
}

impl Meter<'_> {
    fn run_all(&mut self, files: u64) -> Result<(), Failure> {
        let volume = self.volume;
        let (_, empty) = volume.snapshot()?;
        let (_, branch) = volume.branch()?;
        populate(&branch.at.0.join("tree"), files)?;
        self.step("diff", &[&["diff", &branch.name, "--name-status"]], 0)?;
        self.step("merge", &[&["merge", &branch.name]], files)?;
        // `gc` does at once what a removal leaves to the background.
        self.step("branch rm and gc", &[&["branch", "rm", &branch.name], &["gc"]], files)?;
        let (_, full) = volume.snapshot()?;
        self.step("restore that deletes", &[&["snapshot", "restore", &empty]], 0)?;
        self.step("restore that creates", &[&["snapshot", "restore", &full]], files)?;

        let mut run = Command::new(self.bench.program);
        run.args(["run", "--agent", "bench", "--write"]).arg(&volume.work).args(["--", "rm", "-r", "tree"]);
        time_program(self.bench.interrupt, run.current_dir(&volume.work))?;
        self.step("undo", &[&["undo", "--agent", "bench"]], files)?;

        let listed = fs::read_dir(volume.work.join(".snapshots"));
        let names =
            listed.and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>, _>>());
        let names = names.during(|| "listing the snapshots".to_owned())?;
        let removal: Vec<_> =
            ["snapshot", "rm"].into_iter().chain(names.iter().filter_map(|name| name.to_str())).collect();
        self.step("snapshot rm and gc", &[&removal, &["gc"]], files)
    }

    /// Measures commands, after which the working directory must have `files` files.
    fn step(&mut self, name: &str, commands: &[&[&str]], files: u64) -> Result<(), Failure> {
        let volume = self.volume;
        let cpu = || volume.subject.usage().map(|usage| usage.cpu).ok_or_else(|| Failure::new("the daemon has exited"));
        wait_until_idle([&volume.subject]);
        volume.subject.reset_peak_memory()?;
        let memory_before = volume.memory()?;
        let cpu_before = cpu()?;
        let outside = volume.subject.root.join("outside");
        let program = self.bench.program;
        let is_done = AtomicBool::new(false);
        let run = |words: &&[&str]| {
            let mut command = Command::new(program);
            time_program(self.bench.interrupt, command.args(*words).current_dir(&volume.work)).map(|(time, _)| time)
        };
        let (time, longest_wait) = thread::scope(|scope| {
            let prober = scope.spawn(|| probe(program, &outside, &is_done));
            let time = commands.iter().map(run).sum::<Result<Duration, Failure>>();
            is_done.store(true, Ordering::Relaxed);
            (time, prober.join().unwrap_or_else(|_| Err(Failure::new("the probing thread has panicked"))))
        });
        self.report.record(&format!("large, CPU time: {name}"), Unit::Seconds, self.column, cpu()? - cpu_before);
        self.report.record(&format!("large, time: {name}"), Unit::Seconds, self.column, time?);
        self.report.record(&format!("large, longest wait outside: {name}"), Unit::Latency, self.column, longest_wait?);
        let what = format!("memory for {name}, {}", volume.subject.column.name);
        self.facts.push((what, volume.memory()?.describe(memory_before, MAX_MEMORY_MIB)));
        match count_files(&volume.work).during(|| format!("counting the files after {name}"))? {
            found if found == files => Ok(()),
            found => Err(Failure::new(format!("there are {found} files after {name}, expected {files}"))),
        }
    }
}

fn populate(top: &Path, files: u64) -> Result<(), Failure> {
    let mut random = fastrand::Rng::with_seed(files);
    let mut content = [0; FILE_BYTES];
    for number in 0..files {
        let dir = top.join((number / FILES_PER_DIRECTORY).to_string());
        if number.is_multiple_of(FILES_PER_DIRECTORY) {
            fs::create_dir_all(&dir).during(|| format!("creating {}", dir.display()))?;
        }
        random.fill(&mut content);
        fs::write(dir.join(format!("file-{number}")), content).during(|| format!("filling {}", dir.display()))?;
    }
    Ok(())
}

/// Writes a file in `dir`, lists it, and takes and removes a snapshot of it, until `is_done`. Returns the longest time
/// that one of these took.
fn probe(program: &Path, dir: &Path, is_done: &AtomicBool) -> Result<Duration, Failure> {
    let snapshot = |words: &[&str]| {
        let output = Command::new(program).arg("snapshot").args(words).current_dir(dir).output()?;
        let error = || std::io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned());
        if output.status.success() { Ok(()) } else { Err(error()) }
    };
    let calls: [&dyn Fn() -> std::io::Result<()>; 4] = [
        &|| fs::create_dir_all(dir).and_then(|()| fs::write(dir.join("file"), "probe")),
        &|| fs::read_dir(dir).map(|entries| entries.for_each(drop)),
        &|| snapshot(&["create", ".", "probe"]),
        &|| snapshot(&["rm", "probe"]),
    ];
    let mut longest = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed) {
        for call in calls {
            let started = Instant::now();
            call().during(|| format!("using {}", dir.display()))?;
            longest = longest.max(started.elapsed());
        }
        thread::sleep(PROBE_PAUSE);
    }
    Ok(longest)
}
