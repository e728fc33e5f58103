//! The cluster benchmark: a zone of three daemons on this machine, compared with one daemon and with peers that keep
//! three replicas.

pub mod eventual;
mod gluster;
mod moose;
mod namespaces;
mod rows;
mod syncthing;
mod zone;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Role};

use crate::interrupt::Interrupt;
use crate::subject::peers;
use crate::workloads::small;

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// Files that one process creates, and whose metadata is read.
    pub files: u64,
    /// Files that sixteen processes create together.
    pub concurrent_files: u64,
    /// Files whose visibility on another node is timed.
    pub seen_files: u64,
    /// The large file, in MiB.
    pub large_mib: u64,
    /// Blocks of 4 KiB that are written in order.
    pub small_writes: u64,
    /// Blocks of 4 KiB that are synced one by one.
    pub synced_writes: u64,
    /// Files that are unpacked.
    pub tree_files: usize,
    /// Seconds of file creation, during which a node is killed.
    pub failover_s: u64,
    /// Seconds for which idle CPU use is measured.
    pub idle_s: u64,
}

impl Sizes {
    /// The default sizes.
    pub const FULL: Sizes = Sizes {
        files: 5_000,
        concurrent_files: 8_000,
        seen_files: 100,
        large_mib: 256,
        small_writes: 2_000,
        synced_writes: 500,
        tree_files: 5_000,
        failover_s: 15,
        idle_s: 30,
    };
    /// The sizes of docs/performance.md, which states them.
    pub const MEDIUM: Sizes = Sizes {
        files: 1_000,
        concurrent_files: 3_200,
        seen_files: 50,
        large_mib: 64,
        small_writes: 500,
        synced_writes: 100,
        tree_files: 300,
        failover_s: 5,
        idle_s: 1,
    };
    /// The sizes of a smoke test.
    pub const QUICK: Sizes = Sizes {
        files: 200,
        concurrent_files: 320,
        seen_files: 10,
        large_mib: 16,
        small_writes: 100,
        synced_writes: 20,
        tree_files: 100,
        failover_s: 8,
        idle_s: 3,
    };
}

/// What all runs share.
pub struct Bench<'a> {
    /// The path of `nexus-fuse`.
    pub program: &'a Path,
    /// The working directory.
    pub directory: &'a Path,
    /// Extra arguments for the daemons.
    pub arguments: &'a [String],
    /// Signals that the user wants to stop.
    pub interrupt: &'a Interrupt,
    /// The size of each workload.
    pub sizes: Sizes,
    /// The seed for contents and access orders.
    pub seed: u64,
    /// Whether other file systems are measured too.
    pub peers: bool,
}

/// The benchmark's results.
pub struct Outcome {
    /// The table.
    pub report: Report,
    /// Messages about peers that were missing or failed.
    pub failed: Vec<String>,
}

/// A running file system whose nodes each mount the same directory.
pub trait Cluster {
    /// The directory on each node. Work runs on the first and is observed on the second. Neither is the leader.
    fn mount_points(&self) -> Vec<PathBuf>;

    /// All of its processes.
    fn processes(&self) -> Vec<u32>;

    /// The index of the node whose failure hurts most, or `None` if there is only one node.
    fn victim(&self) -> Result<Option<usize>, Failure>;

    /// Kills the node with this index.
    fn kill(&mut self, victim: usize) -> Result<(), Failure>;
}

/// The subjects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Zone,
    Single,
    Gluster,
    Moose,
}

impl Kind {
    fn column(self) -> nexus_bench::Subject {
        let (name, role) = match self {
            Kind::Zone => ("nexus", Role::Nexus),
            Kind::Single => ("one daemon", Role::Local),
            Kind::Gluster => (peers::GLUSTERFS.name, Role::Peer),
            Kind::Moose => (peers::MOOSEFS.name, Role::Peer),
        };
        nexus_bench::Subject { name: name.to_owned(), role, transport: String::new() }
    }
}

impl Bench<'_> {
    /// Runs all rows `runs` times.
    pub fn run(&self, runs: usize) -> Result<Outcome, Failure> {
        let mut failed = Vec::new();
        let mut kinds = vec![Kind::Zone, Kind::Single];
        for (kind, peer) in [(Kind::Gluster, peers::GLUSTERFS), (Kind::Moose, peers::MOOSEFS)] {
            match peer.check() {
                _ if !self.peers => {}
                Ok(()) => kinds.push(kind),
                Err(failure) => {
                    eprintln!("{failure}");
                    failed.push(failure.to_string());
                }
            }
        }
        let mut outcome = Outcome { report: Report::new(kinds.iter().map(|kind| kind.column()).collect()), failed };
        let archive = small::archive(self.directory, self.sizes.tree_files, self.seed, self.interrupt)?;
        for run in 0..runs {
            self.reads_side_by_side(&mut outcome.report)?;
            // Rotate which subject goes first. Only one runs at a time.
            for (i, kind) in (0..kinds.len()).map(|i| (i + run) % kinds.len()).filter_map(|i| Some((i, *kinds.get(i)?)))
            {
                let started = Instant::now();
                let mut record =
                    |row: &str, time: Duration| rows::record(&mut outcome.report, &self.sizes, row, i, time);
                let directory = self.directory.join(format!("{kind:?}-{run}").to_lowercase());
                let done = self.one(kind, &directory, &archive, &mut record);
                match done.during(|| format!("run {} of {}", run + 1, kind.column().name)) {
                    Err(failure) if kind.column().role == Role::Peer => {
                        self.interrupt.check()?;
                        eprintln!("{failure}");
                        outcome.failed.push(failure.to_string());
                    }
                    done => done?,
                }
                let took = started.elapsed().as_secs_f64();
                eprintln!("run {}/{runs}: {}: {took:.1} s", run + 1, kind.column().name);
            }
        }
        Ok(outcome)
    }

    /// Runs the rows that compare a zone with one daemon, with both running.
    fn reads_side_by_side(&self, report: &mut Report) -> Result<(), Failure> {
        let directory = || tempfile::tempdir_in(self.directory).during(|| "creating a directory".to_owned());
        let directories = (directory()?, directory()?);
        let (zone, single) =
            (self.start(Kind::Zone, directories.0.path())?, self.start(Kind::Single, directories.1.path())?);
        self.reads(&[&*zone, &*single], &mut |column, row, time| rows::record(report, &self.sizes, row, column, time))
    }

    fn one(
        &self,
        kind: Kind,
        directory: &Path,
        archive: &Path,
        record: &mut dyn FnMut(&str, Duration),
    ) -> Result<(), Failure> {
        std::fs::create_dir(directory).during(|| format!("creating {}", directory.display()))?;
        let done = self.start(kind, directory).and_then(|mut cluster| {
            if kind.column().role == Role::Peer {
                self.reads(&[&*cluster], &mut |_, row, time| record(row, time))?;
            }
            let done = self.rows(cluster.as_mut(), archive, record);
            drop(cluster);
            done
        });
        let removed = std::fs::remove_dir_all(directory).during(|| format!("removing {}", directory.display()));
        done.and(removed)
    }

    fn start(&self, kind: Kind, directory: &Path) -> Result<Box<dyn Cluster>, Failure> {
        Ok(match kind {
            Kind::Zone => Box::new(zone::Zone::start(self, directory, 3)?),
            Kind::Single => Box::new(zone::Zone::start(self, directory, 1)?),
            Kind::Gluster => Box::new(gluster::Gluster::start(directory, self.interrupt)?),
            Kind::Moose => Box::new(moose::Moose::start(directory, self.interrupt)?),
        })
    }
}
