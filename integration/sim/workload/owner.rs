//! The work in a member's own directory: documents, large files, and snapshots of them.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use nexus_control::{FileRef, NameRef, SnapshotRequest, calls};
use nexus_sim_os as os;

use super::{Program, absolute};
use crate::cluster::files::{self, Method, Save, Tree};
use crate::oracle::timeline::Need;
use crate::oracle::versions::{Mismatch, Version, describe};
use crate::oracle::{Attempt, Snapshot};
use crate::plan::pick;
use crate::run::{require, violation};

const DOCUMENTS: usize = 4;
/// What the names of large files begin with. Each is written once.
pub(crate) const LARGE: &str = "video";

/// What one operation does to one file.
struct Change {
    path: String,
    content: Option<Bytes>,
}

/// How an operation changes files.
struct Manner {
    need: Need,
    is_atomic: bool,
    syncs: bool,
}

impl Program<'_> {
    pub(super) fn save_document(&mut self) {
        let path = format!("{}/document{}", self.name(), self.random.usize(..DOCUMENTS));
        let line = format!("version {}\n", self.world.oracle.lock().next_serial());
        let text = line.repeat(pick(&mut self.random, &[1, 100, 8000]));
        let save = self.draw_save();
        self.write(path, text.into(), save);
    }

    pub(super) fn copy_large_file(&mut self) {
        let serial = self.world.oracle.lock().next_serial();
        let content = files::random_bytes(serial, self.random.usize(1..=self.world.plan.habits.max_file_bytes));
        let save = Save { method: Method::Truncate, pause: Duration::ZERO, syncs: self.draw_syncs() };
        self.write(format!("{}/{LARGE}{serial}", self.name()), content, save);
    }

    fn write(&self, path: String, content: Bytes, save: Save) {
        self.world.oracle.lock().written_bytes += content.len() as u64;
        let manner = Manner { need: Need::OwnDisk, is_atomic: save.method == Method::Rename, syncs: save.syncs };
        let what = format!("write {path}, with {} ({save:?})", describe(&content));
        let target = absolute(&path);
        let change = Change { path, content: Some(content.clone()) };
        self.change(&what, &[change], manner, || save.write(&self.daemon.fs, &target, &content));
    }

    pub(super) fn delete(&mut self) {
        let paths = self.world.oracle.lock().versions.paths(self.name());
        let Some(path) = self.random.choice(paths) else { return };
        let manner = Manner { need: Need::Everything, is_atomic: true, syncs: self.draw_syncs() };
        let (fs, target, syncs) = (&self.daemon.fs, absolute(&path), manner.syncs);
        // A member that is cut off may not see a file that it is meant to have.
        if !fs.exists(&target).unwrap_or(false) {
            return;
        }
        self.change(&format!("delete {path}"), &[Change { path, content: None }], manner, || {
            fs.remove_file(&target)?;
            if syncs { files::sync_parent(fs, &target) } else { Ok(()) }
        });
    }

    /// Runs an operation, and records the versions that it makes.
    fn change(&self, what: &str, changes: &[Change], manner: Manner, operation: impl FnOnce() -> io::Result<()>) {
        let mut attempt = Attempt::begin(self.member, manner.syncs);
        for Change { path, content } in changes {
            let version =
                Version { content: content.clone(), attempt, is_atomic: manner.is_atomic, is_committed: false };
            self.world.oracle.lock().versions.push(path, version);
        }
        attempt.end(self.attempt(what, manner.need, operation).is_some());
        for change in changes {
            self.world.oracle.lock().versions.last_mut(&change.path).attempt = attempt;
        }
        if manner.syncs && self.daemon.offline_since().is_none() {
            for change in changes {
                self.world.oracle.lock().versions.last_mut(&change.path).is_committed = true;
            }
        }
    }

    /// Reads a large file of any member. Without faults it must be current, and otherwise at least what was written (I22).
    pub(super) fn read_colleagues(&mut self) {
        let owner = self.random.usize(..self.world.cluster.full_members().len());
        let prefix = format!("{}/{LARGE}", self.world.cluster.members[owner].name);
        let paths = self.world.oracle.lock().versions.paths(&prefix);
        let Some(path) = self.random.choice(paths) else { return };
        // A reader at the end of a file that grows can see zeros.
        if self.world.oracle.lock().versions.of(&path).iter().any(|version| !version.attempt.has_succeeded) {
            return;
        }
        let began = os::now();
        let read = || files::read_if_exists(&self.daemon.fs, &absolute(&path));
        let Some(seen) = self.attempt(&format!("read {path}"), Need::Everything, read) else { return };
        let oracle = self.world.oracle.lock();
        let since = if oracle.timeline.is_calm_since(began) { began } else { Duration::ZERO };
        let is_allowed = oracle.versions.allows(&path, seen.as_ref(), since..=os::now(), &oracle.timeline);
        require!(Acknowledged, is_allowed, "on {}, {}", self.name(), Mismatch::new(&path, seen.as_ref()));
    }

    pub(super) fn take_snapshot(&mut self) {
        let name = format!("snapshot{}", self.world.oracle.lock().next_serial());
        let directory = FileRef::by_path(Path::new(&absolute(self.name())));
        let began = os::now();
        let create = || self.daemon.call(calls::create_snapshot(directory, Some(name.clone())));
        if self.attempt(&format!("take {name}"), Need::Everything, create).is_none() {
            return;
        }
        let taken = os::now();
        let read = || read_snapshot(&self.daemon.fs, self.name(), &name);
        let Some(files) = self.attempt(&format!("read {name}"), Need::Everything, read) else { return };
        let mut oracle = self.world.oracle.lock();
        if let Err(mismatch) = oracle.versions.check_state(self.name(), &files, began..=taken, &oracle.timeline) {
            violation!(Acknowledged, "in {name}, {mismatch}");
        }
        oracle.snapshots.insert(name, Snapshot { member: self.member, taken, files, is_removed: false });
    }

    fn choose_snapshot(&mut self) -> Option<String> {
        let oracle = self.world.oracle.lock();
        let own =
            oracle.snapshots.iter().filter(|(_, snapshot)| snapshot.member == self.member && !snapshot.is_removed);
        self.random.choice(own.map(|(name, _)| name.clone()).collect::<Vec<_>>())
    }

    pub(super) fn remove_snapshot(&mut self) {
        let Some(name) = self.choose_snapshot() else { return };
        self.world.oracle.lock().snapshots.entry(name.clone()).and_modify(|snapshot| snapshot.is_removed = true);
        let request =
            SnapshotRequest::Remove { snapshots: vec![NameRef { name: name.clone(), dir: None }], force: false };
        self.attempt(&format!("remove {name}"), Need::Everything, || self.daemon.request(request));
    }

    pub(super) fn restore_snapshot(&mut self) {
        let Some(name) = self.choose_snapshot() else { return };
        let mut changes = Vec::new();
        {
            let oracle = self.world.oracle.lock();
            for path in oracle.versions.paths(self.name()) {
                changes.push(Change { content: oracle.snapshots[&name].files.get(&path).cloned(), path });
            }
        }
        let manner = Manner { need: Need::Everything, is_atomic: true, syncs: true };
        let restored_bytes: usize = changes.iter().filter_map(|change| change.content.as_ref()).map(Bytes::len).sum();
        self.world.oracle.lock().written_bytes += restored_bytes as u64;
        self.change(&format!("restore {name}"), &changes, manner, || {
            let snapshot = NameRef { name: name.clone(), dir: None };
            self.daemon.call(calls::restore_snapshot(snapshot, None)).map_err(io::Error::other)?;
            files::sync_parent(&self.daemon.fs, &absolute(self.name()))
        });
    }
}

/// Reads a snapshot of a member's directory. The paths start at the top directory.
pub(crate) fn read_snapshot(fs: &nexus::Fs, owner: &str, name: &str) -> io::Result<Tree> {
    let files = files::read_tree(fs, &absolute(&format!("{owner}/.snapshots/{name}")))?;
    Ok(files.into_iter().map(|(path, bytes)| (format!("{owner}/{path}"), bytes)).collect())
}
