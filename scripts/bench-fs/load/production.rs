//! Measures what metrics and quotas cost, how fast archives are imported, and how much memory zones need.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use clap::ValueEnum;
use nexus_bench::{Context, Failure, Report, Role, Unit};

use crate::scenario::volume::Volume;
use crate::scenario::{self, Outcome, in_turn};
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;
use crate::workloads::programs::{Inputs, program};
use crate::workloads::{self, Group, Sizes};

const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);
const ZONES: u32 = 20;

/// A part of this benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The workloads with metrics that are scraped every second, and under a quota.
    Overhead,
    /// `import` and `export`, against tar on the mount.
    Archives,
    /// The memory of empty zones.
    Zones,
}

type Bench<'a> = scenario::Bench<'a, Sizes>;

/// Runs `parts`. One that fails is reported in the outcome, and the others still run.
pub fn run(bench: &Bench<'_>, parts: &[Part]) -> Result<Outcome, Failure> {
    let (scratch, sizes, seed) = (bench.scratch()?, bench.sizes, bench.options.seed);
    let inputs = Inputs::make(scratch.path(), sizes, seed, bench.interrupt)?;
    let workloads = workloads::Bench { sizes, inputs, interrupt: bench.interrupt.clone(), seed };
    let mut outcome = Outcome::default();
    for part in parts {
        bench.attempt(&format!("{part:?}"), &mut outcome, |outcome| match part {
            Part::Overhead => overhead(bench, &workloads, outcome),
            Part::Archives => archives(bench, &workloads, outcome),
            Part::Zones => zones(bench, outcome),
        })?;
    }
    Ok(outcome)
}

/// Mounts a volume whose daemon gets a free loopback address after `flag`.
fn listening<'a>(bench: &Bench<'a>, name: &str, flag: &str) -> Result<(Volume<'a>, String), Failure> {
    let address = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let address = address.during(|| "finding a free port".to_owned())?.to_string();
    let volume = Volume::start_with(bench, bench.program, bench.column(name, Role::Nexus), &|command| {
        command.args([flag, &address]);
    })?;
    Ok((volume, address))
}

fn overhead(bench: &Bench<'_>, workloads: &workloads::Bench, outcome: &mut Outcome) -> Result<(), Failure> {
    let start = |name, role| Volume::start(bench, bench.program, bench.column(name, role));
    let ((scraped, address), limited) = (listening(bench, "metrics", "--http")?, start("quota", Role::Nexus)?);
    limited.run(&["quota", "set", &limited.work.to_string_lossy(), "--size", "1T", "--inodes", "1e9"])?;
    let volumes = [start("plain", Role::Local)?, scraped, limited];
    let mut report = Report::new(volumes.iter().map(|volume| volume.subject.column.clone()).collect());
    for run in 0..bench.runs {
        for &group in bench.options.groups.as_deref().unwrap_or(&[Group::Files, Group::Tree, Group::Appends]) {
            for (i, volume) in in_turn(&volumes, run) {
                wait_until_idle(volumes.iter().map(|volume| &volume.subject));
                let ((stop, stopped), address) = (channel(), address.clone());
                let is_scraped = volume.subject.column.name == "metrics";
                let scraper = is_scraped.then(|| std::thread::spawn(move || scrape(&address, &stopped)));
                let record = &mut |row: &str, unit, time| report.record(&format!("overhead: {row}"), unit, i, time);
                workloads.run(group, &volume.work, record)?;
                drop(stop);
                if let Some(scraper) = scraper {
                    scraper.join().map_err(|_| Failure::new("the scraper has panicked"))??;
                }
            }
        }
    }
    outcome.tables.push(("With metrics and with a quota, against a plain mount".to_owned(), report));
    Ok(())
}

/// Reads the metrics until the sender of `stopped` is dropped.
fn scrape(address: &str, stopped: &Receiver<()>) -> Result<(), Failure> {
    loop {
        let mut reply = String::new();
        let read = TcpStream::connect(address).and_then(|mut stream| {
            stream.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
            stream.read_to_string(&mut reply)
        });
        read.during(|| "reading the metrics".to_owned())?;
        if !reply.contains("nexus_operation_duration_seconds") {
            return Err(Failure::new(format!("unexpected metrics: {reply}")));
        }
        if stopped.recv_timeout(SCRAPE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return Ok(());
        }
    }
}

fn archives(bench: &Bench<'_>, workloads: &workloads::Bench, outcome: &mut Outcome) -> Result<(), Failure> {
    let (volume, scratch) =
        (Volume::start(bench, bench.program, bench.column("nexus", Role::Nexus))?, bench.scratch()?);
    let (archive, copy) = (workloads.inputs.archive.to_string_lossy(), scratch.path().join("copy.tar"));
    let mut report = Report::new(vec![bench.column("tar", Role::Local), bench.column("nexus-fuse", Role::Nexus)]);
    for run in 0..bench.runs {
        for (i, &is_tar) in in_turn(&[true, false], run) {
            let dir = volume.work.join(format!("{run}-{i}"));
            fs::create_dir(&dir).during(|| format!("creating {}", dir.display()))?;
            let (dir, copy) = (dir.to_string_lossy(), copy.to_string_lossy());
            for (command, flags, file) in [("import", &["-x"][..], &archive), ("export", &["-c", "."], &copy)] {
                wait_until_idle([&volume.subject]);
                let time = match is_tar {
                    true => time_program(bench.interrupt, program("tar").args(["-C", &dir, "-f", file]).args(flags))?.0,
                    false => volume.run(&[command, &dir, "-f", file])?.0,
                };
                report.record(command, Unit::Latency, i, time);
            }
        }
    }
    outcome.tables.push((format!("An archive of {} files, against tar on the mount", bench.sizes.tree_files), report));
    Ok(())
}

fn zones(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let (volume, _) = listening(bench, "zones", "--listen")?;
    let create = |number: u32| volume.run(&["zone", "create", &format!("zone-{number}")]).map(drop);
    // The first also starts what all zones share.
    create(0)?;
    let before = volume.memory()?.now_mib;
    (1..=ZONES).try_for_each(create)?;
    let each = (volume.memory()?.now_mib - before) / f64::from(ZONES);
    let memory = format!("{before:.0} MiB with one, and {each:.1} MiB for each of {ZONES} more");
    outcome.facts.push(("memory with empty zones".to_owned(), memory));
    Ok(())
}
