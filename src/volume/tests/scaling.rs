//! Invariant I31: a routine operation costs what has changed, and holds the state lock for a bounded number of records.
//!
//! Each row of [`OPERATIONS`] runs on a volume and on one with ten times the files, objects, extents and history. The test
//! compares counts, since times would depend on the machine. A new operation needs one more row.

use std::path::Path;
use std::time::Duration;

use nexus_content::{ReclaimConfig, Reclaimer};
use nexus_history::maintenance::Pruner;
use nexus_kernel::FileId;
use nexus_kernel::command::NewKind;
use nexus_kernel::fs::{Caller, OpenOptions, Seek};
use nexus_kernel::util::work;

use crate::Volume;
use crate::config::{BackupTimes, ByteSize, Environment, Settings};
use crate::testing::open;

/// The number of files in the smaller volume.
const FILES: u64 = 400;
const FILES_PER_OBJECT: u64 = 20;
const BLOCK: [u8; 4096] = [7; 4096];
/// The distance between two extents of the fragmented file.
const STRIDE: u64 = 2 * BLOCK.len() as u64;
/// The most records that a step of a long operation takes under the lock.
const MAX_RECORDS_UNDER_LOCK: u64 = 2500;

/// How an operation's cost may grow with the volume.
#[derive(Clone, Copy)]
enum Growth {
    None,
    /// It has to read everything, but beside the writers.
    Linear,
}

struct Operation {
    name: &'static str,
    growth: Growth,
    /// Makes the change that the operation then deals with. It is not counted.
    prepare: fn(&mut Subject),
    run: fn(&mut Subject),
}

impl Operation {
    const fn constant(name: &'static str, prepare: fn(&mut Subject), run: fn(&mut Subject)) -> Operation {
        Operation { name, growth: Growth::None, prepare, run }
    }

    const fn linear(name: &'static str, run: fn(&mut Subject)) -> Operation {
        Operation { name, growth: Growth::Linear, prepare: Subject::add_file, run }
    }
}

const OPERATIONS: &[Operation] = &[
    // No other thread uploads, so this must come before the rows that leave new content.
    Operation::constant("backup", Subject::add_empty_file, |subject| subject.volume.back_up().unwrap()),
    Operation::constant("create", |_| {}, Subject::add_file),
    Operation::constant("unlink", Subject::add_file, Subject::remove_file),
    Operation::constant("seek", |_| {}, Subject::seek),
    Operation::constant("flush", Subject::add_file, |subject| subject.flush()),
    Operation::constant("status", Subject::add_file, Subject::status),
    Operation::constant("background gc", Subject::add_file, |subject| assert!(subject.reclaimer.run_once().is_ok())),
    Operation::constant("snapshot create", Subject::add_file, Subject::take_snapshot),
    Operation::constant("snapshot ls", Subject::add_file, Subject::list_snapshots),
    Operation::constant("snapshot rm", Subject::change_under_snapshot, Subject::remove_snapshot),
    Operation::constant("background pruning", Subject::add_file, Subject::prune),
    Operation {
        name: "snapshot restore",
        growth: Growth::Linear,
        prepare: Subject::change_block,
        run: Subject::restore,
    },
    Operation::linear("fsck", |subject| assert!(subject.volume.check(false).is_ok())),
    Operation::linear("gc", |subject| assert!(subject.volume.reclaim().is_ok())),
];

/// A volume with a store, whose background work runs on the test's thread.
struct Subject {
    volume: Volume,
    reclaimer: Reclaimer,
    pruner: Pruner,
    /// Has all files, and the snapshots.
    dir: FileId,
    fragmented: FileId,
    files: u64,
    snapshots: u64,
}

impl Subject {
    fn new(path: &Path, files: u64) -> Subject {
        let store = path.join("store");
        std::fs::create_dir_all(&store).unwrap();
        let settings = Settings {
            data: Some(path.join("data")),
            store: Some(format!("file://{}", store.display()).parse().unwrap()),
            store_backup: Some(BackupTimes::Every(Duration::from_secs(3600))),
            memory: Some(ByteSize(64 << 20)),
            ..Settings::default()
        };
        let volume = open(&settings.resolve(&Environment::default()).unwrap());
        volume.snapshots().stop();
        volume.gc().stop();
        let fs = volume.fs();
        let dir = fs.mknod(&Caller::ROOT, FileId::ROOT, b"dir", NewKind::Directory, 0o755).unwrap().node;
        let fragmented = fs.mknod(&Caller::ROOT, dir, b"fragmented", NewKind::Regular, 0o644).unwrap().node;
        // Merging the small objects would leave fewer of them.
        let config = ReclaimConfig { pass_bytes: 0, merge_below_bytes: 0, ..ReclaimConfig::default() };
        let reclaimer = volume.engine.reclaimer(config);
        let mut subject =
            Subject { volume, reclaimer, pruner: Pruner::default(), dir, fragmented, files: 0, snapshots: 0 };
        subject.fill(files);
        subject
    }

    /// Writes the files, and then replaces their content under a snapshot.
    fn fill(&mut self, files: u64) {
        for number in 0..files {
            self.add_file();
            self.write(self.fragmented, number * STRIDE, &BLOCK);
            if number % FILES_PER_OBJECT == 0 {
                self.flush();
            }
        }
        self.take_snapshot();
        for number in 1..=files {
            self.write(self.file(number), 0, b"second");
        }
        self.take_snapshot();
        self.flush();
        // Sizes are known once the name index is built, which the stopped background work would have done.
        let snapshots = self.volume.snapshots();
        while snapshots.list_with_recent_space(None).unwrap().iter().any(|info| info.exclusive_bytes.is_none()) {}
    }

    fn write(&self, file: FileId, offset: u64, data: &[u8]) {
        let fs = self.volume.fs();
        let handle = fs.open(file, OpenOptions::default()).unwrap();
        assert_eq!(fs.write(file, handle, offset, data, false).unwrap(), data.len());
        fs.release(file, handle).unwrap();
    }

    fn add_empty_file(&mut self) {
        self.files += 1;
        let name = self.files.to_string();
        self.volume.fs().mknod(&Caller::ROOT, self.dir, name.as_bytes(), NewKind::Regular, 0o644).unwrap();
    }

    fn add_file(&mut self) {
        self.add_empty_file();
        self.write(self.file(self.files), 0, b"first");
    }

    fn file(&self, number: u64) -> FileId {
        self.volume.fs().lookup(self.dir, number.to_string().as_bytes()).unwrap().node
    }

    fn remove_file(&mut self) {
        self.volume.fs().unlink(self.dir, self.files.to_string().as_bytes()).unwrap();
    }

    fn seek(&mut self) {
        assert_eq!(self.volume.fs().seek(self.fragmented, STRIDE, Seek::Hole), Ok(STRIDE + BLOCK.len() as u64));
    }

    fn flush(&self) {
        let mut flushed = self.volume.flush(None).unwrap();
        while flushed.left_bytes > 0 {
            flushed = self.volume.flush(Some(flushed.mark)).unwrap();
        }
    }

    fn status(&mut self) {
        assert_eq!(self.volume.state().problems, Vec::<String>::new());
        self.volume.gc().dead_bytes_in_stores().unwrap();
        self.volume.snapshots().recent_space(Duration::from_secs(60)).unwrap();
    }

    fn take_snapshot(&mut self) {
        self.snapshots += 1;
        self.volume.snapshots().create(self.dir, Some(&self.newest_snapshot())).unwrap();
    }

    fn newest_snapshot(&self) -> String {
        format!("snapshot-{}", self.snapshots)
    }

    fn list_snapshots(&mut self) {
        assert!(self.volume.snapshots().list_with_recent_space(None).unwrap().len() >= 2);
    }

    fn change_block(&mut self) {
        self.take_snapshot();
        self.write(self.fragmented, 100 * STRIDE, &[8; BLOCK.len()]);
    }

    fn change_under_snapshot(&mut self) {
        self.take_snapshot();
        self.prune();
        self.add_file();
    }

    fn remove_snapshot(&mut self) {
        self.volume.snapshots().remove(&self.newest_snapshot().as_str().into(), false).unwrap();
        self.prune();
    }

    fn prune(&mut self) {
        self.pruner.prune_now(&self.volume.snapshots().catalog).unwrap();
    }

    fn restore(&mut self) {
        let snapshot = self.newest_snapshot();
        self.volume.snapshots().restore(&snapshot.as_str().into(), Some(Path::new("fragmented"))).unwrap();
        let mut block = [0; BLOCK.len()];
        self.volume.fs().read(self.fragmented, 0, 100 * STRIDE, &mut block).unwrap();
        assert!(block == BLOCK, "the block is not restored");
    }

    /// Runs an operation twice, and counts the second run. The first may fill a cache.
    fn measure(&mut self, operation: &Operation) -> Counts {
        let mut counts = Counts::default();
        for _ in 0..2 {
            (operation.prepare)(self);
            // Only records in the metastore are counted.
            self.volume.checkpoint().unwrap();
            let (calls_before, requests_before) = (system_calls(), self.requests());
            work::take();
            (operation.run)(self);
            let work = work::take();
            counts = Counts {
                records: work.records,
                records_under_lock: work.records_under_lock,
                system_calls: system_calls() - calls_before,
                requests: self.requests() - requests_before,
            };
        }
        counts
    }

    fn requests(&self) -> u64 {
        let traffic = self.volume.store_manager().default_traffic().unwrap();
        traffic.puts + traffic.gets + traffic.heads + traffic.lists + traffic.deletes
    }
}

#[derive(Debug, Default)]
struct Counts {
    records: u64,
    records_under_lock: u64,
    system_calls: u64,
    requests: u64,
}

/// The number of reads and writes that this thread has asked of Linux.
fn system_calls() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    let counts = text.lines().filter(|line| line.starts_with("sysc")).filter_map(|line| line.split(' ').nth(1));
    counts.map(|count| count.parse::<u64>().unwrap()).sum()
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "only a build with debug assertions counts records")]
fn routine_operations_cost_the_same_in_a_volume_of_ten_times_the_size() {
    let dir = tempfile::tempdir().unwrap();
    let mut small = Subject::new(&dir.path().join("small"), FILES);
    let mut large = Subject::new(&dir.path().join("large"), 10 * FILES);
    let mut excessive = Vec::new();
    for operation in OPERATIONS {
        let (small, large) = (small.measure(operation), large.measure(operation));
        println!("{}: {small:?}, then {large:?}", operation.name);
        // A deeper tree costs a little more.
        let is_within = |factor: u64, small: u64, large: u64| large <= factor * (small + small / 2) + 16;
        let (factor, max_under_lock) = match operation.growth {
            Growth::None => (1, 0),
            Growth::Linear => (10, MAX_RECORDS_UNDER_LOCK),
        };
        let is_fine = is_within(factor, small.records, large.records)
            && is_within(factor, small.system_calls, large.system_calls)
            && is_within(factor, small.requests, large.requests)
            && is_within(1, small.records_under_lock.max(max_under_lock), large.records_under_lock);
        if !is_fine {
            excessive.push(operation.name);
        }
    }
    assert!(excessive.is_empty(), "these cost too much in the larger volume: {excessive:?}");
}
