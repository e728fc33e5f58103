//! Times sequential and small-file work on one node, and reading its results on another.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::Bench;
use super::systems::{JuiceFs, Minio, ZoneSetup, start_zone};
use crate::remote::checked;
use crate::scenario::{Outcome, file_count, in_turn};
use crate::subject::peers;
use crate::worker::Task;
use crate::worker::group::{WorkerGroup, time_program};
use crate::workloads::{Cache, small};

/// A column of the table.
enum System<'a> {
    Zone(ZoneSetup<'a>),
    JuiceFs(&'a Minio),
}

/// Where the work is done.
struct Site<'a> {
    writer: PathBuf,
    reader: PathBuf,
    /// Waits for the writer's uploads, so that they do not slow the next row.
    flush: &'a dyn Fn() -> Result<(), Failure>,
}

/// Compares zones that have a store with JuiceFS.
pub fn with_store(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    peers::JUICEFS.check()?;
    compare(bench, Some(&Minio::start(bench)?), "A zone with a store", outcome)
}

/// Compares zones without a store with each other.
pub fn without_store(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    compare(bench, None, "A zone without a store", outcome)
}

fn compare(bench: &Bench<'_>, store: Option<&Minio>, title: &str, outcome: &mut Outcome) -> Result<(), Failure> {
    let zone = |mode, commit| System::Zone(ZoneSetup { mode, commit, store, disk_mib: None });
    let mut systems = vec![zone("strong", "sync"), zone("strong", "close"), zone("fast", "sync")];
    let mut columns = vec![
        bench.column("strong", Role::Local),
        bench.column("close", Role::Nexus),
        bench.column("fast", Role::Nexus),
    ];
    if let Some(minio) = store {
        systems.insert(0, System::JuiceFs(minio));
        columns.insert(0, bench.column(peers::JUICEFS.name, Role::Peer));
    }
    let mut report = Report::new(columns);
    let inputs = bench.scratch()?;
    let archive = small::archive(inputs.path(), bench.sizes.tree_files, bench.options.seed, bench.interrupt)?;
    for run in 0..bench.runs {
        for (column, system) in in_turn(&systems, run) {
            let mut record = |row: &str, unit, time| report.record(row, unit, column, time);
            match system {
                System::Zone(setup) => {
                    let [_leader, writer, reader] = checked(start_zone(bench, setup))?;
                    let site = Site { writer: writer.zone(), reader: reader.zone(), flush: &|| writer.flush() };
                    rows(bench, &site, &archive, &mut record)?;
                }
                System::JuiceFs(minio) => {
                    // Its close returns after the upload.
                    let juicefs = JuiceFs::start(bench, minio)?;
                    let site =
                        Site { writer: juicefs.writer.0.clone(), reader: juicefs.reader.0.clone(), flush: &|| Ok(()) };
                    rows(bench, &site, &archive, &mut record)?;
                }
            }
        }
    }
    let files = file_count(bench.sizes.tree_files as u64);
    outcome.tables.push((format!("{title}: {} MiB, and {files} of 4 KiB", bench.sizes.large_mib), report));
    Ok(())
}

fn rows(
    bench: &Bench<'_>,
    site: &Site<'_>,
    archive: &Path,
    record: &mut dyn FnMut(&str, Unit, Duration),
) -> Result<(), Failure> {
    let seed = bench.options.seed;
    let large = |dir: &Path, task, cache: Cache| {
        let workers = WorkerGroup::spawn(bench.interrupt, &[dir], task, bench.sizes.large_mib, seed)?;
        cache.prepare()?;
        workers.time()
    };
    let bytes = Unit::Bytes(bench.sizes.large_mib << 20);
    record("large file: write and fsync", bytes, large(&site.writer, Task::WriteBig, Cache::AsIs)?);
    (site.flush)()?;
    record("large file: first read on another node", bytes, large(&site.reader, Task::ReadBig, Cache::Nothing)?);

    let files = Unit::Operations(bench.sizes.tree_files as u64);
    let dir = site.writer.join("small");
    fs::create_dir(&dir).during(|| format!("creating {}", dir.display()))?;
    small::preload(archive, bench.interrupt)?;
    Cache::AsIs.prepare()?;
    let started = Instant::now();
    record("small files: untar", files, time_program(bench.interrupt, &mut small::unpack(archive, &dir))?.0);
    (site.flush)()?;
    record("small files: untar and flush", files, started.elapsed());
    Cache::Nothing.prepare()?;
    let started = Instant::now();
    small::read_files(&site.reader.join("small"), bench.sizes.tree_files, seed)?;
    record("small files: first read on another node", files, started.elapsed());

    // Restoring an owner other than root is one more call per file.
    let foreign = archive.with_file_name("foreign.tar");
    time_program(
        bench.interrupt,
        Command::new("tar")
            .args(["--owner=7", "--transform=s/small/foreign/", "-cf"])
            .arg(&foreign)
            .arg("-C")
            .arg(&site.writer)
            .arg("small"),
    )?;
    Cache::AsIs.prepare()?;
    record(
        "small files: untar with another owner",
        files,
        time_program(bench.interrupt, &mut small::unpack(&foreign, &site.writer))?.0,
    );
    Ok(())
}
