//! `undo` after random workloads under `run`, and after kills.

use std::io::Write;
use std::time::{Duration, Instant};

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::random::Random;
use nexus_harness::tool::Tool;
use nexus_harness::tree::{self, Tree};

use super::background::Background;
use super::fixture::Volume;

const WORKLOAD: &str = include_str!("workload.py");
const RUN: [&str; 6] = ["run", "--agent", "fixer", "--write", "app", "--"];
const UNDO: &str = "undo --agent fixer";

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("undo restores bytes, modes, links and attributes after random workloads", random_workloads),
        Case::new("undo restores everything after the command or the daemon is killed", killed_run)
            .proves(Invariant(17)),
        Case::new("an undo is all or nothing when the daemon is killed", killed_undo).proves(Invariant(17)),
        Case::new("undo takes back the last of several runs, or all", several_runs),
        Case::new("undo keeps what others changed too", shared_files),
        Case::new("undo covers a zone below the directory", with_zone).heavy(),
    ]
}

fn seeds(lab: &Lab) -> std::ops::Range<u64> {
    lab.seed..lab.seed + lab.scale(3, 30)
}

/// Lets the owner make random changes in `dir`, which is created if needed.
fn populate(volume: &Volume, dir: &str, seed: u64) -> Check {
    std::fs::create_dir_all(volume.root.path(dir))?;
    Tool::python(WORKLOAD).arg(volume.root.path(dir)).args([&format!("owner-{seed}"), "150"]).ok().map(drop)
}

/// The arguments of a run that makes `calls` random changes in `dir`.
fn workload(volume: &Volume, dir: &str, seed: u64, calls: u64) -> Vec<String> {
    let dir = volume.root.path(dir).display().to_string();
    let command = ["python3", "-c", WORKLOAD, &dir, &seed.to_string(), &calls.to_string()].map(str::to_owned);
    RUN.map(str::to_owned).into_iter().chain(command).collect()
}

/// Lets the agent run a script in `app`.
fn run_script(volume: &Volume, script: &str) -> Check {
    let script = format!("cd {}; {script}", volume.root.path("app").display());
    volume.command(RUN).args(["bash", "-ec", &script]).ok().map(drop)
}

fn state(volume: &Volume) -> Check<Tree> {
    tree::read(&volume.root.path("app"))
}

/// The differences from `expected`. Times do not count, since an undo gives changed files the current one.
fn differences(volume: &Volume, expected: &Tree) -> Check<Vec<String>> {
    Ok(tree::differences(expected, &state(volume)?, |_, _| true))
}

/// Checks that the tree has changed, and that `command` brings it back to `expected`.
fn restores(volume: &Volume, command: &str, expected: &Tree) -> Check {
    ensure!(!differences(volume, expected)?.is_empty(), "there is nothing to undo");
    let report = volume.ok(command)?;
    let left = differences(volume, expected)?;
    ensure!(left.is_empty(), "after {command}: {}. It printed {report:?}", left.join("; "));
    Ok(())
}

fn random_workloads(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    for seed in seeds(lab) {
        populate(&volume, "app", seed)?;
        let before = state(&volume)?;
        volume.command(workload(&volume, "app", seed, 200)).ok()?;
        volume.ok("undo --agent fixer --dry-run")?;
        restores(&volume, UNDO, &before).during(format!("seed {seed}"))?;
    }
    volume.prints(UNDO, &["no run to undo"])?;
    volume.finish()
}

fn killed_run(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    for (seed, kills_daemon) in seeds(lab).zip([true, false].into_iter().cycle()) {
        populate(&volume, "app", seed)?;
        let (before, words) = (state(&volume)?, workload(&volume, "app", seed, u64::MAX));
        let mut run = Background::start(lab, &volume, &words.iter().map(String::as_str).collect::<Vec<_>>())?;
        run.await_text(&format!("call {}\n", 50 + Random::new(seed).below(100)))?;
        if kills_daemon {
            volume.kill()?;
            volume.mount.start()?;
        }
        drop(run);
        // The processes of a run end a moment after it.
        volume.ok("agent suspend fixer")?;
        restores(&volume, UNDO, &before).during(format!("seed {seed}"))?;
        volume.ok("agent resume fixer")?;
    }
    volume.finish()
}

fn killed_undo(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    populate(&volume, "app", lab.seed)?;
    let before = state(&volume)?;
    volume.command(workload(&volume, "app", lab.seed, 200)).ok()?;
    let start = Instant::now();
    volume.ok(UNDO)?;
    let duration_us = start.elapsed().as_micros() as u64;
    for seed in seeds(lab) {
        volume.command(workload(&volume, "app", seed, 200)).ok()?;
        let changed = state(&volume)?;
        let undo = Background::start(lab, &volume, &UNDO.split(' ').collect::<Vec<_>>())?;
        std::thread::sleep(Duration::from_micros(Random::new(seed).below(duration_us)));
        volume.kill()?;
        drop(undo);
        volume.mount.start()?;
        let (to_old, to_new) = (differences(&volume, &before)?, differences(&volume, &changed)?);
        ensure!(to_old.is_empty() || to_new.is_empty(), "seed {seed}: half undone: {to_old:?}, and {to_new:?}");
        volume.ok(UNDO)?;
        let left = differences(&volume, &before)?;
        ensure!(left.is_empty(), "seed {seed}: after the second undo: {left:?}");
    }
    volume.finish()
}

fn several_runs(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    populate(&volume, "app", lab.seed)?;
    let first = state(&volume)?;
    for seed in [lab.seed, lab.seed + 1] {
        volume.command(workload(&volume, "app", seed, 80)).ok()?;
    }
    let third = state(&volume)?;
    volume.command(workload(&volume, "app", lab.seed + 2, 80)).ok()?;
    restores(&volume, "undo --agent fixer --last", &third)?;
    restores(&volume, UNDO, &first)?;

    // Undoing the second run brings the files back as new inodes, which the first run has never touched.
    volume.root.create(&["app/changed", "app/renamed", "app/dir/file"])?;
    let before = state(&volume)?;
    run_script(&volume, "echo more | tee -a changed dir/file; chmod 700 dir; mv renamed moved")?;
    run_script(&volume, "rm -r changed moved dir")?;
    restores(&volume, UNDO, &before)?;
    volume.finish()
}

fn shared_files(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    let (agent, both, early) = ("app/agent", "app/both", "app/opened-early");
    volume.root.create(&[agent, both, early])?;
    let mut file = volume.root.open_to_write(early)?;
    file.write_all(b"app")?;
    run_script(&volume, "echo -n 1 | tee agent both opened-early; mkdir new; touch new/by-agent")?;
    volume.root.sh("echo -n 2 >> app/both; touch app/new/by-owner")?;
    file.write_all(b"2")?;
    drop(file);
    volume.prints(UNDO, &["others changed too", both, early])?;
    volume.root.shows(&[agent])?;
    volume.root.has(both, "12")?;
    volume.root.has(early, "1\0\x002")?;
    volume.root.lists("app/new", &["by-owner"])?;
    volume.finish()
}

fn with_zone(lab: &Lab) -> Check {
    let address = ports::address()?;
    let volume = Volume::with(lab, |mount| mount.with_arguments(&["--listen", &address]))?;
    for dir in ["app/local", "app/zone"] {
        populate(&volume, dir, lab.seed)?;
    }
    volume.ok("share app/zone")?;
    // Each is read by itself, because inode numbers repeat between zones.
    let read = || ["app/local", "app/zone"].map(|dir| tree::read(&volume.root.path(dir)));
    let before = read();
    for dir in ["app/local", "app/zone"] {
        volume.command(workload(&volume, dir, lab.seed, 80)).ok()?;
    }
    let changed = read();
    volume.ok(UNDO)?;
    for ((before, changed), after) in before.into_iter().zip(changed).zip(read()) {
        let before = before?;
        let left = tree::differences(&before, &after?, |_, _| true);
        ensure!(before != changed? && left.is_empty(), "after undo: {left:?}");
    }
    volume.finish()
}
