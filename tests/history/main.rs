//! Tests of diff, merge, restore and undo.
//!
//! A test that starts with [`everywhere`] runs in a volume and in each kind of tracked directory. The others are about what
//! only volumes have: snapshots, zones, and atomic patches.
#![allow(unreachable_pub, reason = "a program has no API")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "test helpers fail by panicking")]

mod against_git;
mod conflicts;
mod diff;
mod differences;
mod dir;
mod directory_moves;
mod generated;
mod ignored;
mod journal;
mod merge;
mod replace;
mod restore;
mod site;
mod size;
mod three_way;
mod undo;
mod undo_generated;
mod units;
mod zones;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::command::RenameMode;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::FileKind;
use nexus_kernel::{FileId, NexusFs, Result};

use nexus::config::{ByteSize, Environment, Settings};
use nexus::snapshots::*;
use nexus::{Volume, VolumeBuilder};

use self::dir::*;
use self::site::*;

fn volume_config(path: &std::path::Path) -> nexus::Config {
    let settings = Settings { data: Some(path.to_owned()), memory: Some(ByteSize(64 << 20)), ..Settings::default() };
    settings.resolve(&Environment::default()).unwrap()
}

fn open_volume(config: &nexus::Config) -> Volume {
    VolumeBuilder::with_config(config.clone()).open().unwrap()
}

/// A volume in a temporary directory.
struct Fixture {
    volume: Volume,
    _data: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let data = tempfile::tempdir().unwrap();
        Fixture { volume: open_volume(&volume_config(data.path())), _data: data }
    }

    fn snapshots(&self) -> &SnapshotManager {
        self.volume.snapshots()
    }

    fn root(&self) -> Dir {
        Dir { fs: self.volume.fs().clone(), id: FileId::ROOT, _branch: None }
    }

    /// Creates a directory in the root, and runs a script in it.
    fn dir(&self, name: &str, script: &str) -> Dir {
        self.root().run(&format!("mkdir {name}"));
        let dir = self.root().at(name);
        dir.run(script);
        dir
    }

    fn branch(&self, of: &Dir, name: &str) -> Dir {
        self.snapshots().create_branch(Some(of.id), name, None).unwrap();
        let branch = self.snapshots().open_branch(name).unwrap();
        Dir { fs: of.fs.clone(), id: branch.root(), _branch: Some(branch) }
    }

    /// Returns a directory and its branch `b`, after running `base` before branching and one script on each side.
    fn fork(&self, base: &str, ours: &str, theirs: &str) -> (Dir, Dir) {
        let dir = self.dir("top", base);
        let branch = self.branch(&dir, "b");
        dir.run(ours);
        branch.run(theirs);
        (dir, branch)
    }

    fn snapshot(&self, dir: &Dir, name: &str) {
        self.snapshots().create(dir.id, Some(name)).unwrap();
    }

    /// Merges the branch `b`, which must succeed.
    fn merge(&self, filter: PathFilter) -> MergeReport {
        let report = self.snapshots().merge("b", &MergeOptions { filter, ..MergeOptions::default() }).unwrap();
        assert_eq!(report.conflicts, []);
        report
    }

    fn diff(&self, name: &str, filter: PathFilter) -> Diff {
        self.snapshots().diff(&DiffRequest { from: name.into(), to: None, filter }).unwrap()
    }

    fn restore(&self, name: &str, path: Option<&str>) -> RestoreReport {
        self.snapshots().restore(&name.into(), path.map(std::path::Path::new)).unwrap()
    }
}

fn default() -> PathFilter {
    PathFilter::default()
}

fn all() -> PathFilter {
    PathFilter { all: true, ..default() }
}

fn only(paths: &[&str]) -> PathFilter {
    PathFilter { paths: paths.iter().map(PathBuf::from).collect(), ..default() }
}

/// Renders changes as `git diff --name-status` does, on one line.
fn statuses<T: Clone + Into<Status>>(changes: &[T]) -> String {
    changes.iter().map(|change| change.clone().into().0).collect::<Vec<_>>().join(" ")
}

/// The number of seeds for a generated test.
fn seeds(quick: u64) -> std::ops::Range<u64> {
    0..if std::env::var_os("NEXUS_TEST_FULL").is_some() { quick * 25 } else { quick }
}

/// The seeds of a generated test that is slow, and asserts nothing about the totals of its seeds.
fn few_seeds(quick: u64) -> std::ops::Range<u64> {
    0..if std::env::var_os("NEXUS_TEST_FULL").is_some() { quick * 125 } else { quick }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
