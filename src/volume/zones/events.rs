//! Delivers the events of replicated zones to the file system, the content store and a [`Watcher`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use nexus_kernel::fs::ChangeEvent;
use nexus_kernel::{Command, ContentStore, FileId, Ino, NexusFs, Result as KernelResult, ZoneIndex};
use nexus_zone::cluster::node::Listeners;
use nexus_zone::cluster::raft::{Change, Listener};
use nexus_zone::cluster::store::ObjectAccess;
use parking_lot::RwLock;

use crate::volume::data_dir::FormatGate;

/// Receives the changes that other nodes make, so that a front end can invalidate its caches and update its mounts.
pub trait Watcher: Send + Sync {
    /// Another node changed these inodes of a zone.
    fn changed(&self, index: ZoneIndex, inodes: &[Ino]);

    /// Another node may have mounted, unmounted, moved or destroyed a zone.
    fn mounts_changed(&self);
}

/// The receivers of zone events. They are set one by one, because zones open before the file system exists.
#[derive(Default)]
pub(crate) struct ZoneEvents {
    watcher: RwLock<Option<Arc<dyn Watcher>>>,
    fs: OnceLock<Weak<NexusFs>>,
    adopter: RwLock<Option<Adopter>>,
    content: OnceLock<Arc<dyn ContentStore>>,
    objects: OnceLock<Weak<dyn ObjectAccess>>,
    format: OnceLock<Arc<FormatGate>>,
    /// The volume takes over the open files of another process.
    pub(super) resumes: AtomicBool,
}

/// Rewrites the content that the given writer has in a zone into this node's blobs.
type Adopter = Arc<dyn Fn(ZoneIndex, u32) -> KernelResult<()> + Send + Sync>;

struct ZoneListener {
    events: Weak<ZoneEvents>,
    index: ZoneIndex,
}

impl Listener for ZoneListener {
    fn applied(&self, change: &Change<'_>) {
        let Some(events) = self.events.upgrade() else { return };
        let Change { command, outcome, inodes, ours } = *change;
        if matches!(command, Command::History(_) | Command::Journal(_)) {
            events.allow_history();
        }
        if let Some(fs) = events.fs() {
            fs.notify_change(self.index, &ChangeEvent { command, outcome, inodes, ours });
        }
        // The front end does not see this node's own merges and restores either.
        let is_patch = matches!(command, Command::History(op) if op.changes_files());
        let Some(watcher) = events.watcher.read().clone().filter(|_| !ours || is_patch) else { return };
        watcher.changed(self.index, inodes);
        // Renaming a directory moves the mount points below it.
        let moves_dir = matches!(command.without_author(), Command::Rename { .. })
            && outcome.inode.is_some_and(|(_, inode)| inode.is_dir());
        // A change of zone settings can announce that the zone is destroyed.
        if moves_dir
            || is_patch
            || matches!(
                command,
                Command::MountZone { .. }
                    | Command::UnmountZone { .. }
                    | Command::MountFilled { .. }
                    | Command::SetSys { value: Some(_), .. }
            )
        {
            watcher.mounts_changed();
        }
    }

    fn inherited(&self, command: &Command) {
        let Some(events) = self.events.upgrade() else { return };
        let Some(content) = events.content.get() else { return };
        for piece in command.pieces() {
            if let Err(error) = content.verify_recovered(piece) {
                tracing::warn!("cannot verify the recovered content of blob {:016x}: {error}", piece.blob.0);
            }
        }
    }

    fn publishes(&self, command: Option<&Command>) {
        let Some(events) = self.events.upgrade() else { return };
        let Some(content) = events.content.get() else { return };
        match command {
            None | Some(Command::Import { .. }) => content.invalidate(None),
            Some(command) => command.pieces().for_each(|piece| content.invalidate(Some(piece))),
        }
    }

    fn replaced(&self) {
        let Some(events) = self.events.upgrade() else { return };
        if let Some(fs) = events.fs() {
            fs.invalidate_zone(self.index);
        }
        let watcher = events.watcher.read().clone();
        if let Some(watcher) = watcher {
            watcher.mounts_changed();
        }
    }

    fn receives_history(&self) {
        self.events.upgrade().into_iter().for_each(|events| events.allow_history());
    }

    fn lost(&self, ino: Ino) {
        if let Some(fs) = self.events.upgrade().and_then(|events| events.fs()) {
            fs.writes_lost(self.index, ino);
        }
    }

    fn undone(&self, inodes: &[Ino]) {
        if let Some(fs) = self.events.upgrade().and_then(|events| events.fs()) {
            fs.record_writeback_errors(self.index, inodes);
        }
    }
}

/// Adapts [`ZoneEvents`] to the node's [`Listeners`] trait.
pub(crate) struct ZoneListeners(pub Arc<ZoneEvents>);

impl Listeners for ZoneListeners {
    fn release_free_memory(&self) {
        nexus_history::release_free_memory();
    }

    fn listener(&self, index: ZoneIndex) -> Arc<dyn Listener> {
        Arc::new(ZoneListener { events: Arc::downgrade(&self.0), index })
    }

    fn adopt(&self, index: ZoneIndex, writer: u32) -> KernelResult<()> {
        let Some(adopter) = self.0.adopter.read().clone() else {
            return Err(nexus_kernel::Error::Unavailable("the volume is still being opened".to_owned()));
        };
        adopter(index, writer)
    }

    fn held(&self, index: ZoneIndex, inodes: &[Ino]) -> Vec<Ino> {
        if self.is_resuming() {
            return inodes.to_vec();
        }
        let fs = self.0.fs();
        let is_open = |ino: &&Ino| fs.as_ref().is_some_and(|fs| fs.is_open(FileId::new(index, **ino)));
        inodes.iter().filter(is_open).copied().collect()
    }

    fn in_use(&self, index: ZoneIndex, inodes: &[Ino], at_most: Duration) -> Option<Vec<Ino>> {
        if self.is_resuming() {
            return None;
        }
        self.0.fs().map_or_else(|| Some(Vec::new()), |fs| fs.in_use(index, inodes, at_most))
    }

    fn objects(&self) -> Option<Arc<dyn ObjectAccess>> {
        self.0.objects.get()?.upgrade()
    }

    fn content(&self) -> Option<Arc<dyn ContentStore>> {
        self.0.content.get().cloned()
    }

    fn is_resuming(&self) -> bool {
        self.0.resumes.load(Ordering::Acquire) && self.0.fs().is_none_or(|fs| fs.handover().is_resuming())
    }
}

impl ZoneEvents {
    fn fs(&self) -> Option<Arc<NexusFs>> {
        self.fs.get().and_then(Weak::upgrade)
    }

    /// Raises the volume's format. After a failure, the next command or start tries again.
    fn allow_history(&self) {
        if let Some(Err(error)) = self.format.get().map(|format| format.allow_history()) {
            tracing::warn!(
                "cannot record that the volume has snapshots, so do not mount it with 0.1.0 (de83ad5): {error}"
            );
        }
    }

    /// Sets what raises the volume's format. Must be called before any zone opens.
    pub(super) fn set_format(&self, format: Arc<FormatGate>) {
        let _ = self.format.set(format);
    }

    /// Sets the receiver of other nodes' changes.
    pub(super) fn set_watcher(&self, watcher: Arc<dyn Watcher>) {
        *self.watcher.write() = Some(watcher);
    }

    /// Sets the function that takes over another writer's content.
    pub(super) fn set_adopter(&self, adopter: Adopter) {
        *self.adopter.write() = Some(adopter);
    }

    /// Sets this node's content store. Must be called before any zone opens.
    pub(super) fn set_content(&self, content: Arc<dyn ContentStore>) {
        let _ = self.content.set(content);
    }

    /// Sets this node's access to the stores of its zones.
    pub(super) fn set_objects(&self, objects: Weak<dyn ObjectAccess>) {
        let _ = self.objects.set(objects);
    }

    /// Sets the file system that receives events and is asked for open files.
    pub(super) fn set_fs(&self, fs: &Arc<NexusFs>) {
        let _ = self.fs.set(Arc::downgrade(fs));
    }
}
