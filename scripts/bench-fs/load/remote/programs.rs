//! Times untar, git, grep and a large file on each system, over one link.

use std::path::Path;
use std::time::Duration;

use nexus_bench::{Context, Failure, Report, Role, Tree, Unit};

use super::systems::{JuiceFs, Nexus, Sshfs, System};
use super::{Bench, record};
use crate::scenario::{Outcome, in_turn};
use crate::subject::peers;
use crate::worker::Task;
use crate::worker::group::{WorkerGroup, time_program};
use crate::workloads::programs::{Inputs, program};
use crate::workloads::{self, Record, small};

/// Measures each system with new servers. A peer's failure is reported, and the benchmark continues.
pub fn measure(bench: &Bench<'_>, round_trip: Duration, outcome: &mut Outcome) -> Result<(), Failure> {
    let (scratch, sizes, seed) = (bench.scratch()?, bench.sizes.workloads, bench.options.seed);
    let inputs = Inputs::make(scratch.path(), sizes, seed, bench.interrupt)?;
    let work = workloads::Bench { sizes, inputs, interrupt: bench.interrupt.clone(), seed };
    let mut columns = vec![bench.column("remote", Role::Nexus)];
    columns.extend(round_trip.is_zero().then(|| bench.column("view", Role::Local)));
    for peer in [peers::SSHFS, peers::JUICEFS] {
        match peer.check() {
            Ok(()) => columns.push(bench.column(peer.name, Role::Peer)),
            Err(failure) => outcome.facts.push(("missing".to_owned(), failure.to_string())),
        }
    }
    let link = if round_trip.is_zero() { "loopback".to_owned() } else { format!("{} ms", round_trip.as_millis()) };
    let mut report = Report::new(columns.clone());
    for (i, column) in (0..bench.runs).flat_map(|run| in_turn(&columns, run)) {
        bench.attempt(&format!("{} at {link}", column.name), outcome, |_| {
            let system: Box<dyn System> = match column.role {
                Role::Peer if column.name == peers::SSHFS.name => Box::new(Sshfs::start(bench, round_trip)?),
                Role::Peer => Box::new(JuiceFs::start(bench, round_trip)?),
                role => Box::new(Nexus::start(bench, round_trip, role == Role::Local)?),
            };
            steps(bench, &work, &*system, &mut |row, unit, time| {
                // Only the programs have a bar, which covers the rows that start with "loopback:".
                let row = if unit == Unit::Seconds { format!("{link}: {row}") } else { format!("{link}, {row}") };
                record(&mut report, &row, unit, i, time);
            })
        })?;
    }
    outcome.tables.push((format!("Remote mounts, {link}"), report));
    Ok(())
}

/// Writes through one mount, and reads through a second. The server's caches stay warm.
fn steps(
    bench: &Bench<'_>,
    work: &workloads::Bench,
    system: &dyn System,
    record: &mut Record<'_>,
) -> Result<(), Failure> {
    let (interrupt, mib) = (bench.interrupt, work.sizes.big_mib);
    let large = |root: &Path, task| WorkerGroup::spawn(interrupt, &[root], task, mib, work.seed)?.time();
    rustix::fs::sync();

    let (root, mounted) = system.mount(bench)?;
    record("untar", Unit::Seconds, time_program(interrupt, &mut small::unpack(&work.inputs.archive, &root))?.0);
    if let Some(repository) = &work.inputs.repository {
        let (url, clone) = (format!("file://{}", repository.display()), root.join("clone"));
        let (time, _) = time_program(interrupt, program("git").args(["clone", "--quiet", &url]).arg(&clone))?;
        record("git clone", Unit::Seconds, time);
        // The first one reads the files that are as new as the index.
        work.git_status(&clone)?;
        record("git status", Unit::Seconds, work.git_status(&clone)?);
    }
    rustix::fs::sync();
    record("sequential write+fsync", Unit::Bytes(mib << 20), large(&root, Task::WriteBig)?);
    drop(mounted);

    let (root, _mounted) = system.mount(bench).during(|| "mounting again".to_owned())?;
    for row in ["grep -r cold", "grep -r warm"] {
        let (time, found) = time_program(interrupt, program("grep").args(["-r", Tree::NEEDLE]).arg(root.join("tree")))?;
        let (lines, needles) =
            (found.stdout.iter().filter(|byte| **byte == b'\n').count(), work.sizes.tree_files.div_ceil(100));
        if lines != needles {
            return Err(Failure::new(format!("grep found {lines} lines of {needles}")));
        }
        record(row, Unit::Seconds, time);
    }
    record("sequential read cold", Unit::Bytes(mib << 20), large(&root, Task::ReadBig)?);
    Ok(())
}
