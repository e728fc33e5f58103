//! The system under test: a volume on a simulated disk, and how its trees are read.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus::config::{ByteSize, Environment};
use nexus::snapshots::{OpenBranch, SnapshotKind};
use nexus::{Config, Settings, Simulation, Volume};
use nexus_content::{ContentConfig, ReclaimConfig, Reclaimer};
use nexus_drivers::disk::SimDisk;
use nexus_kernel::fs::{AtimePolicy, Caller, FsOptions};
use nexus_kernel::model::{FileKind, history_keys};
use nexus_kernel::query::history::{read, snapshot_named};
use nexus_kernel::query::scan::pages_between;
use nexus_kernel::{FileId, Ino, Table, Zone};
use nexus_zone::{Background, Preallocate, WalConfig, ZoneConfig};
use tempfile::TempDir;

use crate::common::model::{Id, Inode, Kind, Model, names_in};
use crate::common::node::StepClock;
use crate::reference::{Image, VOLUME};

/// The sizes of the WAL and the memtable. Content segments are always small.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sizes {
    /// The WAL rolls over and memtables flush constantly. Recovery is quickest, but a staged command does not fit.
    Tiny,
    /// A log record can hold a part of a staged command.
    Small,
    /// The memtable has its usual size too.
    Normal,
}

/// What outlives a crash, apart from the disk.
pub struct Host {
    pub clock: Arc<StepClock>,
    config: Config,
    sizes: Sizes,
    _dir: TempDir,
}

impl Host {
    pub fn new(sizes: Sizes) -> Host {
        let dir = tempfile::tempdir().unwrap();
        let settings =
            Settings { data: Some(dir.path().join("data")), memory: Some(ByteSize(64 << 20)), ..Settings::default() };
        Host { clock: Arc::default(), config: settings.resolve(&Environment::default()).unwrap(), sizes, _dir: dir }
    }

    /// Opens or creates the volume on `disk`, and opens all its branches.
    pub fn start(&self, disk: SimDisk) -> System {
        let mut simulation = Simulation {
            disk: Arc::new(disk.clone()),
            clock: self.clock.clone(),
            content: ContentConfig {
                segment_bytes: 128 << 10,
                stream_segment_bytes: 256 << 10,
                stream_after_bytes: 64 << 10,
                allocate_step_bytes: 64 << 10,
                writeback_step_bytes: 64 << 10,
                ..ContentConfig::default()
            },
            wal: WalConfig {
                segment_bytes: if self.sizes == Sizes::Tiny { 64 << 10 } else { 320 << 10 },
                max_spares: 2,
                image_bytes: 16 << 10,
                unsettled_bytes: 100 << 10,
                preallocate: Preallocate::Inline,
            },
            zone: ZoneConfig { background: Background::Inline, ..ZoneConfig::default() },
        };
        if self.sizes != Sizes::Normal {
            let zone = &mut simulation.zone;
            (zone.memtable_bytes, zone.checkpoint_log_bytes, zone.cache_bytes) = (64 << 10, 200 << 10, 64 << 10);
        }
        let options = FsOptions { atime: AtimePolicy::Never, ..FsOptions::default() };
        let volume = simulation.open(&self.config, options).unwrap();
        let config = ReclaimConfig {
            idle_seal_ms: 50,
            idle_seal_bytes: 1,
            drop_grace_ms: 20,
            compact_below_percent: 90,
            moves_per_command: 4,
            ..ReclaimConfig::default()
        };
        let mut system =
            System { branches: BTreeMap::new(), reclaimer: Simulation::reclaimer(&volume, config), volume, disk };
        for branch in system.volume.snapshots().branches().unwrap() {
            system.open_branch(&branch.name).unwrap();
        }
        system.volume.fs().reap_now().unwrap();
        system
    }
}

/// An open volume. Dropping it is a crash.
pub struct System {
    pub branches: BTreeMap<String, OpenBranch>,
    pub reclaimer: Reclaimer,
    pub volume: Volume,
    pub disk: SimDisk,
}

/// Everything that can be read from a volume.
pub struct State {
    pub timelines: BTreeMap<String, Model>,
    /// Oldest first.
    pub snapshots: Vec<(String, Image)>,
}

impl System {
    pub fn open_branch(&mut self, name: &str) -> nexus::Result<()> {
        self.volume.snapshots().open_branch(name).map(|open| drop(self.branches.insert(name.to_owned(), open)))
    }

    /// The file id of a model's inode in the volume or a branch.
    pub fn file(&self, timeline: &str, id: Id) -> FileId {
        let top = if timeline == VOLUME { FileId::ROOT } else { self.branches[timeline].root() };
        if id == 0 { top } else { FileId::new(top.zone(), Ino(id as u64)) }
    }

    /// The inverse of [`System::file`].
    pub fn id(&self, timeline: &str, file: FileId) -> Id {
        if file == self.file(timeline, 0) { 0 } else { file.ino().0 as Id }
    }

    /// Reads a whole tree. Its ids are the inode numbers, except that of the top, which is 0.
    pub fn read(&self, top: FileId) -> Image {
        let fs = self.volume.fs();
        let id = |file: FileId| if file == top { 0 } else { file.ino().0 as Id };
        let (mut image, mut pending) = (Image { model: Model::new(), records: BTreeMap::new() }, vec![top]);
        while let Some(file) = pending.pop() {
            let mut record = fs.getattr(file).unwrap().inode;
            let kind = match record.kind {
                FileKind::Directory => {
                    let names = names_in(fs, file).unwrap();
                    assert_eq!(record.size, names.len() as u64, "the size of directory {file:?}");
                    for (name, child) in &names {
                        let found = fs.lookup(file, name.as_bytes()).unwrap();
                        assert_eq!(found.node, *child, "the lookup of {name} in {file:?}");
                        assert!(!found.inode.is_dir() || found.inode.parent == file.ino(), "the parent of {child:?}");
                        pending.push(*child);
                    }
                    Kind::Dir(names.into_iter().map(|(name, child)| (name, id(child))).collect())
                }
                FileKind::Symlink => Kind::Symlink(String::from_utf8(fs.readlink(file).unwrap().to_vec()).unwrap()),
                _ => Kind::File(Arc::new(self.content(file))),
            };
            let mut xattrs = BTreeMap::new();
            for name in fs.listxattr(&Caller::ROOT, file).unwrap().split(|byte| *byte == 0) {
                if !name.is_empty() {
                    xattrs
                        .insert(String::from_utf8_lossy(name).into_owned(), fs.getxattr(file, name).unwrap().to_vec());
                }
            }
            image.model.inodes.insert(id(file), Inode { kind, mode: record.mode, xattrs });
            if file == top {
                record.parent = Ino(0);
            }
            image.records.insert(id(file), record);
        }
        image
    }

    pub fn content(&self, file: FileId) -> Vec<u8> {
        let fs = self.volume.fs();
        let mut bytes = vec![0xa5; fs.getattr(file).unwrap().inode.size as usize];
        assert_eq!(fs.read(file, 0, 0, &mut bytes).unwrap(), bytes.len());
        bytes
    }

    /// The top directory of a snapshot: through `.snapshots`, if its directory still exists.
    pub fn snapshot(&self, timeline: &str, name: &str) -> FileId {
        let (fs, index) = (self.volume.fs(), self.file(timeline, 0).zone());
        let zone = fs.router().zone(index).unwrap();
        let found = read(&*zone, |state| snapshot_named(state, name.as_bytes())).unwrap().unwrap();
        if zone.inode(found.home).unwrap().is_none_or(|home| home.nlink == 0) {
            return fs.open_snapshot(index, &found).unwrap();
        }
        let list = fs.lookup(FileId::new(index, found.home), b".snapshots").unwrap();
        fs.lookup(list.node, name.as_bytes()).unwrap().node
    }

    pub fn state(&self) -> State {
        let names = self.branches.keys().map(String::as_str).chain([VOLUME]);
        let timelines = names.map(|name| (name.to_owned(), self.read(self.file(name, 0)).model)).collect();
        let mut snapshots = Vec::new();
        for info in self.volume.snapshots().list(true).unwrap() {
            if info.kind != SnapshotKind::Internal {
                let top = self.snapshot(info.place.branch.as_deref().unwrap_or(VOLUME), &info.name);
                snapshots.push((info.name, self.read(top)));
            }
        }
        State { timelines, snapshots }
    }

    pub fn root_zone(&self) -> Arc<dyn Zone> {
        self.volume.fs().router().zone(FileId::ROOT.zone()).unwrap()
    }

    /// Counts the records of snapshots and branches that have this prefix.
    pub fn count(&self, prefix: u8) -> usize {
        let ((start, end), mut count) = (history_keys::range(prefix, &[]), 0);
        pages_between(&*self.root_zone(), Table::Sys, start.to_vec(), &end, &mut |_, _| {
            count += 1;
            Ok(std::ops::ControlFlow::Continue(()))
        })
        .unwrap();
        count
    }

    /// Runs a deep fsck.
    pub fn check(&self) {
        self.volume.fs().reap_now().unwrap();
        let mut findings = self.volume.check(true).unwrap().findings;
        findings.retain(|finding| finding.starts_with("damage"));
        assert!(findings.is_empty(), "fsck found:\n{}", findings.join("\n"));
    }

    /// Collects the garbage of a volume that has no files, snapshots or branches, and checks that nothing is left.
    pub fn check_empty(&self) {
        self.volume.reclaim().unwrap();
        for prefix in (0..history_keys::END).filter(|prefix| *prefix != history_keys::HEAD) {
            assert_eq!(self.count(prefix), 0, "records with prefix {prefix} are left");
        }
        let state = self.volume.state();
        assert_eq!(state.content, nexus::state::ContentState::default());
        assert_eq!(state.zones[0].usage.inodes, 1);
        let mut files = self.disk.files();
        files.retain(|(path, _)| {
            path.iter().any(|name| ["segments", "blobs", "sums"].map(AsRef::as_ref).contains(&name))
        });
        files.retain(|(path, _)| !path.ends_with("counter"));
        assert_eq!(files, [], "content files are left");
        self.check();
    }
}
