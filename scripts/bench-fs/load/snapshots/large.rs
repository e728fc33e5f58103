//! Measures merge, restore, undo, diff and removals of many files of 1 KiB: the daemon's CPU time and memory, and how
//! long calls outside the directory wait meanwhile.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::Bench;
use super::tree::count_files;
use crate::scenario::volume::Volume;
use crate::scenario::{Outcome, file_count};
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;

/// The target for the daemon's peak memory. A plan comes on top of what the volume's memory limit covers.
const TARGET_MEMORY_MIB: f64 = 400.0;
const FILE_BYTES: usize = 1024;
const FILES_PER_DIRECTORY: u64 = 200;
/// The pause between two rounds of calls outside the directory. Their CPU time counts as the operation's.
const PROBE_PAUSE: Duration = Duration::from_millis(100);
/// One in this many rounds also takes a snapshot.
const ROUNDS_PER_SNAPSHOT: usize = 10;
/// The threads that write the files.
const WRITERS: usize = 4;

/// Runs all operations once for each size, on a new volume. A failure keeps the rows before it.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let [few, many] = bench.sizes.changes;
    let columns = vec![bench.column(&file_count(few), Role::Local), bench.column(&file_count(many), Role::Nexus)];
    let mut report = Report::new(columns.clone());
    let done = [few, many].into_iter().zip(columns).enumerate().try_for_each(|(column, (files, subject))| {
        let volume = Volume::start(bench, bench.program, subject)?;
        let mut meter = Meter { bench, volume: &volume, column, report: &mut report, facts: &mut outcome.facts };
        meter.run_all(files)
    });
    outcome.tables.push(("Large changes, of files of 1 KiB".to_owned(), report));
    done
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

        self.run_agent("bench", "rm -r tree")?;
        self.step("undo", &[&["undo", "--agent", "bench"]], files)?;
        self.undo_three_way(files)?;

        let listed = fs::read_dir(volume.work.join(".snapshots"));
        let names =
            listed.and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>, _>>());
        let names = names.during(|| "listing the snapshots".to_owned())?;
        let removal: Vec<_> =
            ["snapshot", "rm"].into_iter().chain(names.iter().filter_map(|name| name.to_str())).collect();
        self.step("snapshot rm and gc", &[&removal, &["gc"]], files)
    }

    /// Measures the undo of a run that deletes the tree, and edits a file that the owner then edits too.
    fn undo_three_way(&mut self, files: u64) -> Result<(), Failure> {
        let notes = self.volume.work.join("notes");
        let editing = || format!("editing {}", notes.display());
        let original = "1\n2\n3\n4\n5\n";
        fs::write(&notes, original).during(editing)?;
        self.run_agent("editor", "rm -r tree; sed -i 1d notes")?;
        let edited = fs::read_to_string(&notes).during(editing)?;
        fs::write(&notes, format!("{edited}owner\n")).during(editing)?;
        self.step("three-way undo", &[&["undo", "--agent", "editor"]], files + 1)?;
        if fs::read_to_string(&notes).during(editing)? != format!("{original}owner\n") {
            return Err(Failure::new("the three-way undo has not separated the agent's edit from the owner's"));
        }
        fs::remove_file(&notes).during(editing)
    }

    /// Runs a shell script as an agent, in the working directory.
    fn run_agent(&self, agent: &str, script: &str) -> Result<(), Failure> {
        let work = &self.volume.work;
        let mut run = Command::new(self.bench.program);
        run.args(["run", "--agent", agent, "--write"]).arg(work).args(["--", "sh", "-ec", script]);
        time_program(self.bench.interrupt, run.current_dir(work)).map(drop)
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
        let run = |words: &&[&str]| volume.run(words).map(|(time, _)| time);
        let (time, probed) = thread::scope(|scope| {
            let prober = scope.spawn(|| probe(program, &outside, &is_done));
            let time = commands.iter().map(run).sum::<Result<Duration, Failure>>();
            is_done.store(true, Ordering::Relaxed);
            (time, prober.join().unwrap_or_else(|_| Err(Failure::new("the probing thread has panicked"))))
        });
        let time = time?;
        let probed = probed?;
        eprintln!("  {name}, {}: {:.1} s", volume.subject.column.name, time.as_secs_f64());
        self.report.record(&format!("large, CPU time: {name}"), Unit::Seconds, self.column, cpu()? - cpu_before);
        self.report.record(&format!("large, time: {name}"), Unit::Seconds, self.column, time);
        self.report.record(
            &format!("large, longest wait outside: {name}"),
            Unit::Latency,
            self.column,
            probed.longest_wait,
        );
        let what = format!("memory for {name}, {}", volume.subject.column.name);
        self.facts.push((what, volume.memory()?.describe(memory_before, TARGET_MEMORY_MIB)));
        // A removal starts a scan of all history, which must not count as the operation's work.
        if !probed.snapshots.is_empty() {
            let mut removal = vec!["snapshot", "rm"];
            removal.extend(probed.snapshots.iter().map(String::as_str));
            volume.run(&removal)?;
        }
        match count_files(&volume.work).during(|| format!("counting the files after {name}"))? {
            found if found == files => Ok(()),
            found => Err(Failure::new(format!("there are {found} files after {name}, expected {files}"))),
        }
    }
}

fn populate(top: &Path, files: u64) -> Result<(), Failure> {
    let fill = |number: u64| {
        let dir = top.join(number.to_string());
        fs::create_dir_all(&dir)?;
        let mut random = fastrand::Rng::with_seed(number);
        let mut content = [0; FILE_BYTES];
        (0..FILES_PER_DIRECTORY).try_for_each(|file| {
            random.fill(&mut content);
            fs::write(dir.join(format!("file-{file}")), content)
        })
    };
    let write = |writer| (0..files / FILES_PER_DIRECTORY).skip(writer).step_by(WRITERS).try_for_each(fill);
    let written = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().unwrap_or_else(|_| Err(io::Error::other("panicked"))))
    });
    written.during(|| format!("filling {}", top.display()))
}

/// The result of the calls outside the directory.
#[derive(Default)]
struct Probed {
    longest_wait: Duration,
    /// The snapshots that they took.
    snapshots: Vec<String>,
}

/// Writes a file in `dir`, lists it and takes snapshots of it, until `is_done`.
fn probe(program: &Path, dir: &Path, is_done: &AtomicBool) -> Result<Probed, Failure> {
    let mut probed = Probed::default();
    let mut time = |call: &dyn Fn() -> io::Result<()>| {
        let started = Instant::now();
        let done = call();
        probed.longest_wait = probed.longest_wait.max(started.elapsed());
        done.during(|| format!("using {}", dir.display()))
    };
    for round in (0_usize..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        time(&|| fs::create_dir_all(dir).and_then(|()| fs::write(dir.join("file"), "probe")))?;
        time(&|| fs::read_dir(dir).map(|entries| entries.for_each(drop)))?;
        if round.is_multiple_of(ROUNDS_PER_SNAPSHOT) {
            let name = format!("probe-{round}");
            time(&|| {
                let output =
                    Command::new(program).args(["snapshot", "create", ".", &name]).current_dir(dir).output()?;
                let error = || io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned());
                if output.status.success() { Ok(()) } else { Err(error()) }
            })?;
            probed.snapshots.push(name);
        }
        thread::sleep(PROBE_PAUSE);
    }
    Ok(probed)
}
