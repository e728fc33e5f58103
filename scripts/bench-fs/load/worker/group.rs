//! Starts, times and stops worker processes and other programs.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Output, Stdio};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use nexus_bench::{Context, Failure};

use crate::interrupt::{Interrupt, Watched};
use crate::worker::Task;

struct Worker {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    _watched: Watched,
}

impl Worker {
    /// Reads a line from the worker. Fails if the worker has exited.
    fn read_line(&mut self, interrupt: &Interrupt) -> Result<String, Failure> {
        let mut line = String::new();
        self.stdout.read_line(&mut line).during(|| "reading from a worker".to_owned())?;
        if line.ends_with('\n') {
            return Ok(line.trim_end().to_owned());
        }
        interrupt.check()?;
        Err(Failure::new("a worker failed: its message is above"))
    }

    fn expect_line(&mut self, word: &str, interrupt: &Interrupt) -> Result<(), Failure> {
        match self.read_line(interrupt)? {
            line if line == word => Ok(()),
            line => Err(Failure::new(format!("expected {word:?} from a worker, but got {line:?}"))),
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // After `done` the worker is exiting anyway, and before it there is nothing to save.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Worker processes that are ready to start together.
pub struct WorkerGroup {
    workers: Vec<Worker>,
    interrupt: Interrupt,
}

impl WorkerGroup {
    /// Starts a worker for `task` in each of `dirs`, and waits until all are ready.
    pub fn spawn(
        interrupt: &Interrupt,
        dirs: &[impl AsRef<Path>],
        task: Task,
        count: u64,
        seed: u64,
    ) -> Result<Self, Failure> {
        let places = dirs.iter().map(|dir| (dir.as_ref(), None));
        WorkerGroup::spawn_all(interrupt, places, task, count, seed)
    }

    /// Starts one worker in `dir` that also observes `other`, the same directory on another node.
    pub fn spawn_observer(
        interrupt: &Interrupt,
        dir: &Path,
        other: &Path,
        task: Task,
        count: u64,
    ) -> Result<Self, Failure> {
        WorkerGroup::spawn_all(interrupt, std::iter::once((dir, Some(other))), task, count, 0)
    }

    fn spawn_all<'a>(
        interrupt: &Interrupt,
        places: impl Iterator<Item = (&'a Path, Option<&'a Path>)>,
        task: Task,
        count: u64,
        seed: u64,
    ) -> Result<Self, Failure> {
        let program = std::env::current_exe().during(|| "finding bench-load".to_owned())?;
        let task = task.to_possible_value().map_or_else(String::new, |v| v.get_name().to_owned());
        let mut group = WorkerGroup { workers: Vec::new(), interrupt: interrupt.clone() };
        for (i, (dir, other)) in places.enumerate() {
            let mut command = Command::new(&program);
            command.args(["work", &task, &count.to_string(), &(seed + i as u64).to_string()]);
            if let Some(other) = other {
                command.arg("--other").arg(other);
            }
            let mut child = command
                .current_dir(dir)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .during(|| "starting a worker".to_owned())?;
            let (stdin, stdout) = match (child.stdin.take(), child.stdout.take()) {
                (Some(stdin), Some(stdout)) => (stdin, BufReader::new(stdout)),
                _ => return Err(Failure::new("a worker has no pipes")),
            };
            let watched = interrupt.watch(&child)?;
            group.workers.push(Worker { child, stdin, stdout, _watched: watched });
        }
        for worker in &mut group.workers {
            worker.expect_line("ready", interrupt)?;
        }
        Ok(group)
    }

    /// Releases all workers at once.
    pub fn start(&mut self) -> Result<(), Failure> {
        for worker in &mut self.workers {
            worker.stdin.write_all(b"!").during(|| "starting a worker".to_owned())?;
        }
        Ok(())
    }

    /// Releases all workers, and returns the time until the last is done.
    pub fn time(mut self) -> Result<Duration, Failure> {
        let start = Instant::now();
        self.start()?;
        for worker in &mut self.workers {
            worker.expect_line("done", &self.interrupt)?;
        }
        Ok(start.elapsed())
    }

    /// Releases all workers, and returns the times that the first one reports.
    pub fn reported_times(mut self) -> Result<Vec<Duration>, Failure> {
        self.start()?;
        self.reports()?.into_iter().next().ok_or_else(|| Failure::new("no workers were started"))
    }

    /// Waits for the released workers' reports, and returns each one's times.
    pub fn reports(mut self) -> Result<Vec<Vec<Duration>>, Failure> {
        let mut all = Vec::new();
        for worker in &mut self.workers {
            let line = worker.read_line(&self.interrupt)?;
            let times: Result<Vec<Duration>, _> =
                line.split(' ').map(|word| word.parse().map(Duration::from_nanos)).collect();
            all.push(times.during(|| format!("parsing a worker's report {line:?}"))?);
        }
        Ok(all)
    }

    /// Fails if a worker has exited.
    pub fn check_running(&mut self) -> Result<(), Failure> {
        for worker in &mut self.workers {
            if !matches!(worker.child.try_wait(), Ok(None)) {
                return Err(Failure::new("a worker failed: its message is above"));
            }
        }
        Ok(())
    }
}

/// Runs a program to completion, and returns its time and output. Fails if the program does.
pub fn time_program(interrupt: &Interrupt, command: &mut Command) -> Result<(Duration, Output), Failure> {
    interrupt.check()?;
    let start = Instant::now();
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .during(|| format!("starting {:?}", command.get_program()))?;
    let watched = interrupt.watch(&child)?;
    let output = child.wait_with_output().during(|| format!("waiting for {:?}", command.get_program()))?;
    let time = start.elapsed();
    drop(watched);
    interrupt.check()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::new(format!("{command:?}: {}: {stderr}", output.status)));
    }
    Ok((time, output))
}
