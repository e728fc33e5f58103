//! Measures how much a branch and snapshots slow ordinary workloads, compared with a volume that has neither.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::Bench;
use crate::scenario::volume::Volume;
use crate::scenario::{Outcome, in_turn};
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;
use crate::workloads::programs::{Inputs, program};
use crate::workloads::{self, Cache, Group, Record};

/// The groups that run unless `--groups` names others.
const GROUPS: [Group; 4] = [Group::Files, Group::Tree, Group::Big, Group::Sync];
/// The index of the volume without snapshots, and of the one with snapshots or branches. A third is the baseline.
const PLAIN: usize = 0;
const TESTED: usize = 1;

/// Times programs in a new branch of a project, and in the same project on a plain mount.
pub fn of_a_branch(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let inputs = bench.scratch()?;
    let workloads = prepare_workloads(bench, inputs.path())?;
    let columns = [bench.column("plain", Role::Local), bench.column("branch", Role::Nexus)];
    let mut volumes = Vec::new();
    for (i, column) in columns.iter().enumerate() {
        let volume = Volume::start(bench, bench.program, column.clone())?;
        write_project(&workloads, &volume.work)?;
        if i == TESTED {
            volume.await_index(&volume.snapshot()?.1)?;
        }
        volumes.push(volume);
    }
    let mut report = Report::new(columns.into());
    for run in 0..bench.runs {
        for (i, volume) in in_turn(&volumes, run) {
            wait_until_idle(volumes.iter().map(|volume| &volume.subject));
            let branch = if i == TESTED { Some(volume.branch()?.1) } else { None };
            let root = branch.as_ref().map_or(&volume.work, |branch| &branch.at.0);
            let record = &mut |row: &str, unit, time| report.record(&format!("branch: {row}"), unit, i, time);
            use_project(&workloads, root, bench.sizes.repeats, record).during(|| volume.subject.column.name.clone())?;
            branch.map_or(Ok(()), |branch| volume.remove(branch))?;
        }
    }
    let workloads::Sizes { clone_files, tree_files, crates, .. } = workloads.sizes;
    let sizes = format!("a clone of {clone_files} files, an archive of {tree_files}, {} crates", crates.libraries + 1);
    outcome.tables.push((format!("In a new branch, against a plain mount ({sizes})"), report));
    Ok(())
}

/// Writes a git clone and the sources of crates to `root`.
fn write_project(workloads: &workloads::Bench, root: &Path) -> Result<(), Failure> {
    if let Some(repository) = &workloads.inputs.repository {
        let (url, clone) = (format!("file://{}", repository.display()), root.join("clone"));
        time_program(&workloads.interrupt, program("git").args(["clone", "--quiet", &url]).arg(&clone))?;
        // git reads every file that is from the same second as its index, until it has written a later index.
        std::thread::sleep(Duration::from_millis(1100));
        workloads.git_status(&clone)?;
    }
    workloads.sizes.crates.write(&root.join("crates")).during(|| format!("writing crates to {}", root.display()))
}

/// Times the programs in the project at `root`, which is left as it was found.
fn use_project(
    workloads: &workloads::Bench,
    root: &Path,
    repeats: usize,
    record: &mut Record<'_>,
) -> Result<(), Failure> {
    if workloads.inputs.repository.is_some() {
        // Linux has cached nothing of a new branch, so the plain mount starts cold too. `--version` reloads git itself.
        Cache::NoInodes.prepare()?;
        time_program(&workloads.interrupt, program("git").arg("--version"))?;
        record("first git status, cold", Unit::Latency, workloads.git_status(&root.join("clone"))?);
        for _ in 0..repeats {
            record("git status", Unit::Latency, workloads.git_status(&root.join("clone"))?);
        }
    }
    workloads.untar_and_build(root, record)
}

/// Times the main benchmark's workloads with many snapshots, with none, and on the baseline build.
pub fn of_snapshots(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let inputs = bench.scratch()?;
    let workloads = prepare_workloads(bench, inputs.path())?;
    let count = bench.sizes.snapshots;
    let columns = [bench.column("none", Role::Local), bench.column(&format!("{count} snapshots"), Role::Nexus)];
    let builds = [bench.column("this build", Role::Nexus), bench.column("baseline", Role::Local)];
    let mut volumes = Vec::new();
    for (i, column) in columns.iter().enumerate() {
        let volume = Volume::start(bench, bench.program, column.clone())?;
        if i == TESTED {
            take_snapshots(&volume, count)?;
        }
        volumes.push(volume);
    }
    if let (Some(program), [_, column]) = (&bench.options.baseline, &builds) {
        volumes.push(Volume::start(bench, program, column.clone())?);
    }
    let (mut with_snapshots, mut against_baseline) = (Report::new(columns.into()), Report::new(builds.into()));
    for run in 0..bench.runs {
        for &group in bench.options.groups.as_deref().unwrap_or(&GROUPS) {
            for (i, volume) in in_turn(&volumes, run) {
                wait_until_idle(volumes.iter().map(|volume| &volume.subject));
                let mut taken = Ok(());
                let done = workloads.run(group, &volume.work, &mut |row, unit, time| {
                    if i <= TESTED {
                        with_snapshots.record(&format!("snapshots: {row}"), unit, i, time);
                    }
                    if i != TESTED {
                        against_baseline.record(&format!("no snapshot: {row}"), unit, usize::from(i != PLAIN), time);
                    } else if taken.is_ok() {
                        // The next step then changes files that a snapshot holds.
                        taken = volume.snapshot().map(drop);
                    }
                });
                done.and(taken).during(|| format!("{group:?} on {}", volume.subject.column.name))?;
            }
        }
        eprintln!("overhead: run {}/{} is done", run + 1, bench.runs);
    }
    for volume in &volumes {
        let peak = format!("peak memory {:.0} MiB", volume.memory()?.peak_mib);
        outcome.facts.push((format!("daemon of the column \"{}\"", volume.subject.column.name), peak));
    }
    outcome.tables.push((format!("With {count} snapshots and another after each step, against none"), with_snapshots));
    if bench.options.baseline.is_some() {
        outcome.tables.push(("Without snapshots, against the baseline build".to_owned(), against_baseline));
    }
    Ok(())
}

/// Takes `count` snapshots that all differ, and waits for the name index.
fn take_snapshots(volume: &Volume<'_>, count: usize) -> Result<(), Failure> {
    let (path, mut last) = (volume.work.join("counter"), String::new());
    for i in 0..count {
        fs::write(&path, i.to_string()).during(|| format!("writing {}", path.display()))?;
        (_, last) = volume.snapshot()?;
    }
    volume.await_index(&last).map(drop)
}

fn prepare_workloads(bench: &Bench<'_>, directory: &Path) -> Result<workloads::Bench, Failure> {
    let (mut sizes, seed) = (bench.sizes.workloads, bench.options.seed);
    sizes.latency_s = bench.options.latency_s.unwrap_or(sizes.latency_s);
    let inputs = Inputs::make(directory, sizes, seed, bench.interrupt)?;
    Ok(workloads::Bench { sizes, inputs, interrupt: bench.interrupt.clone(), seed })
}
