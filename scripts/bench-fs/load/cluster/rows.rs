//! The cluster workloads, in the order in which they run.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Unit};

use super::{Bench, Cluster, Sizes};
use crate::subject::{cpu_time, thread_cpu_time, wait_for_idle_cpu};
use crate::worker::Task;
use crate::worker::group::{WorkerGroup, time_program};
use crate::workloads::Cache;
use crate::workloads::small;

/// The number of concurrent processes.
const PROCESSES: u64 = 16;
/// Rounds of reads per cluster, when several alternate.
const TURNS: usize = 7;
/// The time from the start of the load until the node is killed.
const BEFORE_KILL: Duration = Duration::from_secs(2);

const STAT_COLD: &str = "zone: stat cold on a member";
const STAT: &str = "zone: stat on a member";
const OPEN: &str = "zone: open and close on a member";
const LIST: &str = "zone: readdir and stat on a member";
const CREATE: &str = "zone: create by 1 process";
const CREATE_ALL_MEMBERS: &str = "zone: create by 16 processes on all members";
const CREATE_ONE_MEMBER: &str = "zone: create by 16 processes on a member";
const APPEAR: &str = "zone: from create to stat on another member";
const VANISH: &str = "zone: from unlink to ENOENT on another member";
const WRITE: &str = "zone: sequential write and fsync";
const READ: &str = "zone: sequential read on another member";
const WRITE_SMALL: &str = "zone: writes of 4 KiB and one fsync";
const WRITE_SYNCED: &str = "zone: writes of 4 KiB each with fsync";
const UNTAR: &str = "zone: untar of small files";
const READ_SMALL: &str = "zone: small files read on another member";
const IDLE: &str = "zone: processor time of an idle node in a minute";
const FAILOVER: &str = "zone: slowest file while a member is killed";

fn unit(row: &str, sizes: &Sizes) -> Unit {
    let operations = Unit::Operations;
    match row {
        STAT_COLD | STAT | OPEN | LIST | CREATE => operations(sizes.files),
        CREATE_ALL_MEMBERS | CREATE_ONE_MEMBER => operations(sizes.concurrent_files / PROCESSES * PROCESSES),
        APPEAR | VANISH | IDLE | FAILOVER => Unit::Latency,
        WRITE | READ => Unit::Bytes(sizes.large_mib << 20),
        WRITE_SMALL => operations(sizes.small_writes),
        WRITE_SYNCED => operations(sizes.synced_writes),
        READ_SMALL => operations(sizes.tree_files as u64),
        _ => Unit::Seconds,
    }
}

/// Adds a time to a row.
pub fn record(report: &mut Report, sizes: &Sizes, row: &str, column: usize, time: Duration) {
    report.record(row, unit(row, sizes), column, time);
}

impl Bench<'_> {
    /// Runs all rows except the metadata reads on one cluster. The last row kills a node.
    pub(super) fn rows(
        &self,
        cluster: &mut dyn Cluster,
        archive: &Path,
        record: &mut dyn FnMut(&str, Duration),
    ) -> Result<(), Failure> {
        let mount_points = cluster.mount_points();
        let (Some(here), Some(other_node)) = (mount_points.first(), mount_points.get(1).or(mount_points.first()))
        else {
            return Err(Failure::new("no nodes"));
        };
        let several = mount_points.len() > 1;
        let sizes = self.sizes;
        record(CREATE, self.workers(&[make(here, "one")?], Task::Create, sizes.files, Cache::AsIs)?);
        self.creates(&mount_points, record)?;
        if several {
            let directory = make(here, "seen")?;
            let other = other_node.join("seen");
            for (row, task) in [(APPEAR, Task::Appear), (VANISH, Task::Vanish)] {
                let workers = WorkerGroup::spawn_observer(self.interrupt, &directory, &other, task, sizes.seen_files)?;
                let times = workers.reported_times()?;
                record(row, times.first().copied().unwrap_or_default());
            }
        }

        let directory = make(here, "large")?;
        record(WRITE, self.workers(&[directory], Task::WriteBig, sizes.large_mib, Cache::AsIs)?);
        record(READ, self.workers(&[other_node.join("large")], Task::ReadBig, sizes.large_mib, Cache::Nothing)?);
        let directory = make(here, "blocks")?;
        record(WRITE_SMALL, self.workers(&[&directory], Task::WriteSmall, sizes.small_writes, Cache::AsIs)?);
        record(WRITE_SYNCED, self.workers(&[&directory], Task::SyncBlocks, sizes.synced_writes, Cache::AsIs)?);

        let directory = make(here, "small")?;
        small::preload(archive, self.interrupt)?;
        Cache::AsIs.prepare()?;
        record(UNTAR, time_program(self.interrupt, &mut small::unpack(archive, &directory))?.0);
        Cache::Nothing.prepare()?;
        let started = Instant::now();
        small::read_files(&other_node.join("small"), sizes.tree_files, self.seed)?;
        record(READ_SMALL, started.elapsed());

        wait_for_idle_cpu(|| vec![thread_cpu_time(&cluster.processes())]);
        record(IDLE, self.idle(cluster, mount_points.len())?);
        if let Some(victim) = cluster.victim()? {
            record(FAILOVER, self.failover(cluster, &mount_points, victim)?);
        }
        Ok(())
    }

    /// Times metadata reads, alternating between the clusters: a round takes milliseconds, and the machine's speed
    /// drifts within a minute. `record` receives the cluster's index.
    pub(super) fn reads(
        &self,
        clusters: &[&dyn Cluster],
        record: &mut dyn FnMut(usize, &str, Duration),
    ) -> Result<(), Failure> {
        let files = self.sizes.files;
        let mount_points = clusters.iter().flat_map(|cluster| cluster.mount_points().into_iter().next());
        let directories: Vec<PathBuf> =
            mount_points.map(|mount_point| make(&mount_point, "read")).collect::<Result<_, _>>()?;
        self.workers(&directories, Task::Create, files, Cache::AsIs)?;
        let turns = if clusters.len() > 1 { TURNS * clusters.len() } else { 1 };
        for (index, directory) in directories.iter().enumerate().cycle().take(turns) {
            for (row, task, cache) in [
                (STAT_COLD, Task::Stat, Cache::NoInodes),
                (STAT, Task::Stat, Cache::AsIs),
                (OPEN, Task::Open, Cache::AsIs),
                (LIST, Task::List, Cache::AsIs),
            ] {
                record(index, row, self.workers(&[directory], task, files, cache)?);
            }
        }
        Ok(())
    }

    fn creates(&self, mount_points: &[PathBuf], record: &mut dyn FnMut(&str, Duration)) -> Result<(), Failure> {
        for (row, name, mount_points) in [
            (CREATE_ALL_MEMBERS, "crowd", mount_points),
            (CREATE_ONE_MEMBER, "here", mount_points.get(..1).unwrap_or(mount_points)),
        ] {
            let places = mount_points.iter().cycle().zip(0..PROCESSES);
            let directories: Vec<PathBuf> =
                places.map(|(mount_point, i)| make(mount_point, &format!("{name}{i}"))).collect::<Result<_, _>>()?;
            record(
                row,
                self.workers(&directories, Task::Create, self.sizes.concurrent_files / PROCESSES, Cache::AsIs)?,
            );
        }
        Ok(())
    }

    /// Returns one idle node's CPU time per minute.
    fn idle(&self, cluster: &dyn Cluster, nodes: usize) -> Result<Duration, Failure> {
        let (processes, started) = (cluster.processes(), Instant::now());
        // Count whole processes, because threads left over from earlier rows exit during the measurement.
        let spent = || processes.iter().filter_map(|pid| cpu_time(*pid)).sum::<Duration>();
        let before = spent();
        while started.elapsed() < Duration::from_secs(self.sizes.idle_s) {
            self.interrupt.check()?;
            sleep(Duration::from_millis(100));
        }
        let used = spent().saturating_sub(before);
        Ok(used.mul_f64(60.0 / started.elapsed().as_secs_f64() / nodes as f64))
    }

    /// Kills a node under load, and returns the worst file latency on the surviving nodes.
    fn failover(
        &self,
        cluster: &mut dyn Cluster,
        mount_points: &[PathBuf],
        victim: usize,
    ) -> Result<Duration, Failure> {
        let left = mount_points.iter().enumerate().filter(|(index, _)| *index != victim);
        let directories: Vec<PathBuf> =
            left.map(|(index, mount_point)| make(mount_point, &format!("left{index}"))).collect::<Result<_, _>>()?;
        let mut workers =
            WorkerGroup::spawn(self.interrupt, &directories, Task::Steady, self.sizes.failover_s, self.seed)?;
        workers.start()?;
        let started = Instant::now();
        while started.elapsed() < BEFORE_KILL {
            self.interrupt.check()?;
            sleep(Duration::from_millis(20));
        }
        cluster.kill(victim)?;
        let reports = workers.reports()?;
        reports.iter().filter_map(|times| times.get(2)).max().copied().ok_or_else(|| Failure::new("nothing was timed"))
    }

    fn workers(
        &self,
        directories: &[impl AsRef<Path>],
        task: Task,
        count: u64,
        cache: Cache,
    ) -> Result<Duration, Failure> {
        self.interrupt.check()?;
        let workers = WorkerGroup::spawn(self.interrupt, directories, task, count, self.seed)?;
        cache.prepare()?;
        workers.time()
    }
}

fn make(mount_point: &Path, name: &str) -> Result<PathBuf, Failure> {
    let directory = mount_point.join(name);
    fs::create_dir(&directory).during(|| format!("creating {}", directory.display()))?;
    Ok(directory)
}
