//! The benchmark of eventual zones: programs online and offline, how soon a change is visible, and a large merge.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Role, Subject, Unit};

use super::syncthing::Syncthing;
use super::zone::Zone;
use super::{Bench, Cluster};
use crate::interrupt::Interrupt;
use crate::scenario::{Outcome, file_count, in_turn};
use crate::snapshots::tree::Tree;
use crate::subject::peers;
use crate::worker::Task;
use crate::worker::group::{WorkerGroup, time_program};
use crate::workloads::programs::{Inputs, program};
use crate::workloads::{self, Cache, small};

/// How long a change may take to arrive.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// How often the other member is polled. This limits the measurement's resolution.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// The sizes of untar, git clone and the appends.
    pub programs: workloads::Sizes,
    /// Files whose visibility on another member is timed.
    pub seen_files: usize,
    /// Files of the zone that is merged into.
    pub zone_files: u64,
    /// Offline changes that are merged.
    pub changes: u64,
}

impl Sizes {
    /// The default sizes.
    pub const FULL: Sizes =
        Sizes { programs: workloads::Sizes::FULL, seen_files: 20, zone_files: 1_000_000, changes: 10_000 };
    /// The sizes of a smoke test.
    pub const QUICK: Sizes =
        Sizes { programs: workloads::Sizes::QUICK, seen_files: 3, zone_files: 1_000, changes: 100 };
}

/// A directory on several members, of which the first can work offline.
pub trait Replicas {
    /// The directory on the first member and on another.
    fn directories(&self) -> Result<[PathBuf; 2], Failure>;

    /// Waits until the others have all changes of the first member.
    fn settle(&self) -> Result<(), Failure>;

    /// Takes the first member offline, and calls `work`.
    fn offline(&self, work: &dyn Fn() -> Result<(), Failure>) -> Result<(), Failure>;

    /// Brings the first member online, without waiting.
    fn reconnect(&self) -> Result<(), Failure>;

    /// Once one change of the returning member has arrived, waits for the rest.
    fn await_arrival(&self) -> Result<(), Failure>;
}

/// Where the programs run.
#[derive(Clone, Copy)]
enum Place {
    Online,
    Fast,
    Offline,
    Volume,
}

/// Polls until `probe` succeeds. After a timeout it returns the last failure.
pub fn poll(
    interrupt: &Interrupt,
    interval: Duration,
    mut probe: impl FnMut() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        match probe() {
            Err(_) if started.elapsed() < TIMEOUT => interrupt.check()?,
            result => return result,
        }
        sleep(interval);
    }
}

fn column(name: &str, role: Role) -> Subject {
    Subject { name: name.to_owned(), role, transport: String::new() }
}

/// Runs all rows `runs` times.
pub fn run(bench: &Bench, sizes: Sizes, runs: usize) -> Result<Outcome, Failure> {
    let mut outcome = Outcome::default();
    let scratch = || tempfile::tempdir_in(bench.directory).during(|| "creating a directory".to_owned());
    let inputs = Inputs::make(bench.directory, sizes.programs, bench.seed, bench.interrupt)?;
    for (title, places, names) in [
        ("online", [Place::Online, Place::Fast], ["eventual", "fast"]),
        ("offline", [Place::Offline, Place::Volume], ["eventual", "local volume"]),
    ] {
        let columns = names.into_iter().zip([Role::Nexus, Role::Local]).map(|(name, role)| column(name, role));
        let mut report = Report::new(columns.collect());
        for (index, place) in (0..runs).flat_map(|run| in_turn(&places, run)) {
            let directory = scratch()?;
            let zone = start(bench, directory.path(), *place)?;
            let mut record = |row: &str, unit, time| report.record(&format!("{title}: {row}"), unit, index, time);
            programs(bench, &zone, &inputs, sizes.programs.appends, &mut record).during(|| title.to_owned())?;
        }
        outcome.tables.push((format!("Programs {title}"), report));
    }

    let has_peer =
        bench.peers && peers::SYNCTHING.check().map_err(|error| outcome.failed.push(error.to_string())).is_ok();
    let peer = has_peer.then(|| column(peers::SYNCTHING.name, Role::Peer));
    let mut report = Report::new([column("nexus", Role::Nexus)].into_iter().chain(peer).collect());
    for index in 0..report.subjects.len() {
        let directory = scratch()?;
        let replicas: Box<dyn Replicas> = match index {
            0 => Box::new(start(bench, directory.path(), Place::Online)?),
            _ => Box::new(Syncthing::start(directory.path(), bench.interrupt)?),
        };
        let mut record = |row: &str, unit, time| report.record(row, unit, index, time);
        visibility(bench, &*replicas, sizes.seen_files, &mut record)?;
        merges(bench, &*replicas, sizes, runs, &mut record)?;
    }
    outcome
        .facts
        .push(("merge".to_owned(), format!("{} changes into {}", sizes.changes, file_count(sizes.zone_files))));
    outcome.tables.push(("Changes on another member".to_owned(), report));
    Ok(outcome)
}

fn start(bench: &Bench, directory: &Path, place: Place) -> Result<Zone, Failure> {
    let mode = match place {
        Place::Volume => return Zone::start(bench, directory, 1),
        Place::Fast => "fast",
        Place::Online | Place::Offline => "eventual",
    };
    let zone = Zone::start(bench, directory, 3)?;
    zone.set_mode(mode)?;
    if matches!(place, Place::Offline) {
        zone.offline(&|| Ok(()))?;
    }
    Ok(zone)
}

type Record<'a> = dyn FnMut(&str, Unit, Duration) + 'a;

fn programs(bench: &Bench, zone: &Zone, inputs: &Inputs, appends: u64, record: &mut Record) -> Result<(), Failure> {
    let Some(here) = zone.mount_points().into_iter().next() else { return Err(Failure::new("no nodes")) };
    Cache::AsIs.prepare()?;
    record("untar", Unit::Seconds, time_program(bench.interrupt, &mut small::unpack(&inputs.archive, &here))?.0);
    if let Some(repository) = &inputs.repository {
        let mut clone = program("git");
        clone.args(["clone", "--quiet", &format!("file://{}", repository.display()), "clone"]).current_dir(&here);
        Cache::AsIs.prepare()?;
        record("git clone", Unit::Seconds, time_program(bench.interrupt, &mut clone)?.0);
    }
    let workers = WorkerGroup::spawn(bench.interrupt, &[here], Task::Append, appends, bench.seed)?;
    Cache::AsIs.prepare()?;
    record("small appends", Unit::Operations(appends), workers.time()?);
    Ok(())
}

/// Times each file from its close until another member reads its content.
fn visibility(bench: &Bench, replicas: &dyn Replicas, files: usize, record: &mut Record) -> Result<(), Failure> {
    let [here, other] = replicas.directories()?;
    for name in (0..files).map(|number| format!("seen{number}")) {
        fs::write(here.join(&name), &name).during(|| format!("writing {name}"))?;
        let started = Instant::now();
        poll(bench.interrupt, POLL_INTERVAL, || match fs::read_to_string(other.join(&name)) {
            Ok(text) if text == name => Ok(()),
            _ => Err(Failure::new(format!("{name} has not arrived"))),
        })?;
        record("a new file is readable on a connected member", Unit::Latency, started.elapsed());
    }
    Ok(())
}

/// Times a member's return, until another member has all its changes.
fn merges(
    bench: &Bench,
    replicas: &dyn Replicas,
    sizes: Sizes,
    runs: usize,
    record: &mut Record,
) -> Result<(), Failure> {
    let [here, other] = replicas.directories()?;
    let tree = Tree { files: sizes.zone_files };
    tree.populate(&here, bench.interrupt)?;
    let changes = tree.some_changes(sizes.changes);
    for _ in 0..runs {
        changes.iter().try_for_each(|change| change.reset(&here))?;
        replicas.settle()?;
        replicas.offline(&|| changes.iter().try_for_each(|change| change.apply(&here)))?;
        let started = Instant::now();
        replicas.reconnect()?;
        poll(bench.interrupt, POLL_INTERVAL, || changes.last().map_or(Ok(()), |change| change.verify(&other)))?;
        replicas.await_arrival()?;
        record("offline changes are merged", Unit::Seconds, started.elapsed());
        replicas.settle()?;
        changes.iter().try_for_each(|change| change.verify(&other))?;
    }
    Ok(())
}
