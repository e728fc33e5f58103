//! Cache invalidation for clients that hold file ids between calls, as Linux does behind a FUSE mount.
//!
//! Clients learn about changes made by other nodes and other clients, and report which unlinked files they still use.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use smallvec::SmallVec;

use super::NexusFs;
use crate::command::{Command, Outcome};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::vfs::Invalidation;

/// A caching client of one zone that receives invalidations.
///
/// Implementors guarantee that `has` returns `true` for every file that they may still access, and that only `drain`
/// and `invalidate_entry` block.
pub trait InvalidationSink: Send + Sync {
    /// Returns the zone that this sink caches.
    fn zone(&self) -> ZoneIndex;

    /// Returns whether the client holds a reference to the file.
    fn has(&self, file: FileId) -> bool;

    /// Waits for the requests in flight that may give the client new references. Returns `false` if some are
    /// still running at the deadline.
    fn drain(&self, until: Instant) -> bool;

    /// Invalidates the cached attributes of these files. Must not block.
    fn invalidate_attributes(&self, files: &[FileId]);

    /// Reports that these files may have lost a name, so the client should drop them unless they are in use. Must not
    /// block.
    fn renamed(&self, files: &[FileId]);

    /// Invalidates a directory entry that is permanently hidden, together with everything below it. No process is using
    /// the directory. May block.
    fn invalidate_entry(&self, dir: FileId, name: &[u8]);

    /// Invalidates everything that the client has cached. Must not block.
    fn invalidate_all(&self);

    /// Ends exclusive caching: this node now has another client of the zone, whose writes take effect before this one
    /// is notified.
    fn end_exclusive_caching(&self);

    /// The sink is the only one of its zone again.
    fn alone(&self) {}

    /// A merge or restore in a replicated zone may have replaced the content of these files without changing their size
    /// or mtime. Must not block.
    fn rewritten(&self, files: &[FileId]) {
        let _ = files;
    }

    /// A command of a replicated zone has changed these files or directories in a way that a watcher would be told of.
    /// Must not block.
    fn edited(&self, files: &[FileId]) {
        let _ = files;
    }

    /// `event`, a command of a replicated zone, may have given a directory this name in `dir`. Must not block.
    fn named_directory(&self, dir: FileId, name: &[u8], event: &ChangeEvent<'_>) {
        let _ = (dir, name, event);
    }

    /// Another mount has changed a file that is not replicated. Its call returns when this does, so a sink that has
    /// dropped its cache by then gives close-to-open consistency. May block.
    fn invalidate(&self, change: &Invalidation<'_>) {
        match *change {
            Invalidation::Attributes(file) | Invalidation::Content(file, _) => self.invalidate_attributes(&[file]),
            Invalidation::Entry { dir, previous, .. } => {
                self.invalidate_attributes(&[dir]);
                self.renamed(previous.as_slice());
            }
        }
    }
}

/// A command that has been applied, and its effects.
pub struct ChangeEvent<'a> {
    /// The command.
    pub command: &'a Command,
    /// The command's outcome.
    pub outcome: &'a Outcome,
    /// The inodes that it changed.
    pub inodes: &'a [Ino],
    /// Whether this node proposed it.
    pub ours: bool,
}

impl ChangeEvent<'_> {
    /// Calls `visit` with the parent and the name of each entry that the command may have made for a directory.
    fn directory_names(&self, visit: &dyn Fn(Ino, &[u8])) {
        match self.command.unfenced() {
            Command::Create { parent, name, kind: crate::command::NewKind::Directory, .. } => visit(*parent, name),
            Command::Rename { new_parent, new_name, .. }
                if self.outcome.inode.is_some_and(|(_, moved)| moved.is_dir()) =>
            {
                visit(*new_parent, new_name);
            }
            Command::History(op) => {
                let Some(patch) = op.patch() else { return };
                let files: HashSet<Ino> =
                    patch.inodes.iter().filter(|it| !it.attributes.is_dir()).map(|it| it.ino).collect();
                for link in patch.link.iter().filter(|link| !files.contains(&link.ino)) {
                    visit(link.parent, &link.name);
                }
            }
            _ => {}
        }
    }
}

/// The registered sinks of each zone. Every change consults them, so those of other zones must cost it nothing.
#[derive(Default)]
pub(super) struct InvalidationSinks(RwLock<BTreeMap<ZoneIndex, Vec<Registered>>>);

/// A sink, and the id of its mount.
type Registered = (u64, Weak<dyn InvalidationSink>);

fn alive<'a>(sinks: impl IntoIterator<Item = &'a Registered>) -> impl Iterator<Item = Arc<dyn InvalidationSink>> {
    sinks.into_iter().filter_map(|(_, sink)| sink.upgrade())
}

impl InvalidationSinks {
    pub(super) fn of(&self, index: ZoneIndex) -> Vec<Arc<dyn InvalidationSink>> {
        alive(self.0.read().get(&index).into_iter().flatten()).collect()
    }

    /// Notifies a zone's sinks of the inode that a command unlinked.
    pub(super) fn removed(&self, index: ZoneIndex, outcome: &Outcome) {
        let Some(removed) = &outcome.removed else { return };
        let file = FileId::new(index, removed.ino);
        self.of(index).iter().for_each(|sink| sink.renamed(&[file]));
    }

    /// Returns whether any sink holds a reference to the file.
    pub(super) fn have(&self, file: FileId) -> bool {
        alive(self.0.read().get(&file.zone()).into_iter().flatten()).any(|sink| sink.has(file))
    }

    /// Invalidates a file's attributes in all sinks.
    pub(super) fn changed(&self, file: FileId) {
        self.of(file.zone()).iter().for_each(|sink| sink.invalidate_attributes(&[file]));
    }

    /// Invalidates a permanently hidden entry of an unused directory in all sinks.
    pub(super) fn unnamed(&self, dir: FileId, name: &[u8]) {
        self.of(dir.zone()).iter().for_each(|sink| sink.invalidate_entry(dir, name));
    }

    /// Invalidates everything in the sinks of one zone, or of all zones.
    pub(super) fn replaced(&self, index: Option<ZoneIndex>) {
        let all: Vec<_> = alive(self.0.read().values().flatten()).collect();
        let affected = all.iter().filter(|sink| index.is_none_or(|index| sink.zone() == index));
        affected.for_each(|sink| sink.invalidate_all());
    }
}

impl NexusFs {
    /// Registers a sink. It stays registered until it is dropped.
    pub fn add_invalidation_sink(&self, sink: Weak<dyn InvalidationSink>) {
        let Some(new) = sink.upgrade() else { return };
        let mut all = self.sinks.0.write();
        let of_zone = all.entry(new.zone()).or_default();
        of_zone.retain(|(_, other)| other.strong_count() > 0);
        for other in alive(&*of_zone) {
            other.end_exclusive_caching();
            new.end_exclusive_caching();
        }
        of_zone.push((self.mount.id, sink));
    }

    /// Unregisters the sinks of this mount.
    pub fn remove_invalidation_sinks(&self) {
        self.sinks.0.write().retain(|_, of_zone| {
            of_zone.retain(|(mount, _)| *mount != self.mount.id);
            if let [only] = alive(&*of_zone).collect::<Vec<_>>().as_slice() {
                only.alone();
            }
            !of_zone.is_empty()
        });
    }

    /// Returns the sinks of other mounts that this mount must notify when it changes `file`. Replicated zones notify
    /// all sinks as they apply a command, unless they are offline.
    pub(super) fn other_mounts(&self, file: FileId) -> Vec<Arc<dyn InvalidationSink>> {
        let mut others: Vec<_> = {
            let all = self.sinks.0.read();
            alive(all.get(&file.zone()).into_iter().flatten().filter(|(mount, _)| *mount != self.mount.id)).collect()
        };
        others
            .retain(|_| !self.is_replicated(file) || self.router.zone(file.zone()).is_ok_and(|zone| zone.is_offline()));
        others
    }

    /// Returns those of the orphaned `inodes` that processes on this node still use, or `None` if that cannot be
    /// determined within the timeout.
    pub fn in_use(&self, index: ZoneIndex, inodes: &[Ino], timeout: Duration) -> Option<Vec<Ino>> {
        let (sinks, until) = (self.sinks.of(index), Instant::now() + timeout);
        if !sinks.iter().all(|sink| sink.drain(until)) {
            return None;
        }
        let is_used = |ino: &&Ino| {
            let file = FileId::new(index, **ino);
            let has = sinks.iter().filter(|sink| sink.has(file));
            // The file was in use when the sink learned of the unlink, but may not be any more. Prompt the sink to drop
            // it, so that the next check finds it unused.
            let kept = has.inspect(|sink| sink.renamed(&[file])).count();
            kept > 0 || self.is_open(file)
        };
        Some(inodes.iter().filter(is_used).copied().collect())
    }

    /// Notifies the zone's sinks of an applied command. A sole sink is not notified of this node's own commands,
    /// because it issued them.
    pub fn notify_change(&self, index: ZoneIndex, event: &ChangeEvent<'_>) {
        let sinks = self.sinks.of(index);
        // Mount changes and patches never come from a sink, so they are always reported.
        let is_from_sink = !event.command.moves_mounts() && !matches!(event.command, Command::History(_));
        if sinks.is_empty() || event.ours && sinks.len() == 1 && is_from_sink {
            return;
        }
        let files = |inodes: &mut dyn Iterator<Item = Ino>| -> SmallVec<FileId, 4> {
            inodes.map(|ino| FileId::new(index, ino)).collect()
        };
        if let Some(patch) = if let Command::History(op) = event.command { op.patch() } else { None } {
            let unlinked = files(&mut patch.unlink.iter().map(|name| name.ino));
            sinks.iter().for_each(|sink| sink.renamed(&unlinked));
        } else if event.command.takes_names() {
            // The directories that the command names explicitly keep their own names.
            let named = event.command.inodes();
            let removed = event.outcome.removed.iter().map(|removed| removed.ino);
            let others = event.inodes.iter().copied().chain(removed).filter(|ino| !named.contains(ino));
            let others = files(&mut others.into_iter());
            sinks.iter().for_each(|sink| sink.renamed(&others));
        }
        let changed = files(&mut event.inodes.iter().copied());
        sinks.iter().for_each(|sink| sink.invalidate_attributes(&changed));
        if event.command.is_edit() {
            for sink in &sinks {
                event.directory_names(&|dir, name| sink.named_directory(FileId::new(index, dir), name, event));
            }
            sinks.iter().for_each(|sink| sink.edited(&changed));
        }
        if matches!(event.command, Command::History(op) if op.changes_files()) {
            sinks.iter().for_each(|sink| sink.rewritten(&changed));
        }
    }

    /// Invalidates a file's attributes after its buffered writes were lost.
    pub fn writes_lost(&self, index: ZoneIndex, ino: Ino) {
        self.sinks.changed(FileId::new(index, ino));
    }

    /// Invalidates all cached state of a zone after that state was replaced.
    pub fn invalidate_zone(&self, index: ZoneIndex) {
        self.sinks.replaced(Some(index));
    }
}
