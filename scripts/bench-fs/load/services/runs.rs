//! Measures `nexus-fuse run`: the time of the whole command, and the daemon's memory with many agents at once.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nexus_bench::{Context, Failure, Report, Tree, Unit};

use super::{Bench, HIDE};
use crate::interrupt::Watched;
use crate::scenario::Outcome;
use crate::scenario::volume::Volume;
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;

/// The limit on the daemon's peak memory with all agents running.
const MAX_MEMORY_MIB: f64 = 512.0;
/// Walks, reads and copies the tree in the directory `$1`, and then waits for the end of standard input.
const AGENT_SCRIPT: &str = r#"cd "$1" && ls -lR tree >/dev/null && cp -r tree copy && echo ready && cat"#;

/// A running agent. Dropping it closes its standard input, and waits for it to exit.
struct Agent {
    child: Child,
    _watched: Watched,
}

/// Times `run -- true`.
pub fn start_up(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let volume = bench.volume()?;
    let mut report = Report::new(vec![volume.subject.column.clone()]);
    let mut time = |row, writable| {
        let (time, _) = time_program(bench.interrupt, run(bench, &volume, "bench", writable).arg("true"))?;
        report.record(row, Unit::Latency, 0, time);
        Ok::<_, Failure>(())
    };
    time("first run, which loads the services (one run)", None)?;
    for (row, writable) in [("run: without paths", None), ("run: with --write and --hide", Some(&*volume.work))] {
        wait_until_idle([&volume.subject]);
        (0..bench.runs * bench.sizes.repeats).try_for_each(|_| time(row, writable))?;
    }
    outcome.tables.push(("The whole command `run -- true`".to_owned(), report));
    Ok(())
}

/// Starts all agents together, and adds the daemon's memory to the facts once each has done its work.
pub fn many_agents(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let (volume, files) = (bench.volume()?, bench.sizes.agent_files);
    let names: Vec<String> = (0..bench.sizes.agents).map(|i| format!("agent-{i}")).collect();
    let tree = Tree::plan(bench.options.seed, files);
    for name in &names {
        tree.write(&volume.work.join(name).join("tree")).during(|| format!("writing the tree of {name}"))?;
    }
    wait_until_idle([&volume.subject]);
    volume.subject.reset_peak_memory()?;
    let before = volume.memory()?;
    let mut agents = Vec::new();
    for name in &names {
        let dir = volume.work.join(name);
        let mut command = run(bench, &volume, name, Some(&dir));
        command.args(["sh", "-c", AGENT_SCRIPT, "sh"]).arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let child = command.spawn().during(|| format!("starting {name}"))?;
        agents.push(Agent { _watched: bench.interrupt.watch(&child)?, child });
    }
    for (name, agent) in names.iter().zip(&mut agents) {
        let line = agent.child.stdout.as_mut().and_then(|output| BufReader::new(output).lines().next());
        if !matches!(line, Some(Ok(line)) if line == "ready") {
            return Err(Failure::new(format!("{name} failed: its message is above")));
        }
    }
    wait_until_idle([&volume.subject]);
    let what = format!("memory with {} agents under `run`, each having copied {files} files", agents.len());
    outcome.facts.push((what, volume.memory()?.describe(before, MAX_MEMORY_MIB)));
    Ok(())
}

/// Returns the `run` command, up to the program that it starts.
fn run(bench: &Bench<'_>, volume: &Volume<'_>, agent: &str, writable: Option<&Path>) -> Command {
    let mut command = Command::new(bench.program);
    command.args(["run", "--agent", agent, "--mount"]).arg(&volume.subject.root).stdin(Stdio::null());
    if let Some(dir) = writable {
        command.args(["--hide", HIDE, "--write"]).arg(dir);
    }
    command.arg("--");
    command
}

impl Drop for Agent {
    fn drop(&mut self) {
        // `wait` closes the pipe first.
        let _ = self.child.wait();
    }
}
