//! Delivers the events of replicated zones to the file system, the content store and a [`Watcher`].

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use nexus_kernel::fs::ChangeEvent;
use nexus_kernel::ports::content::ContentSync;
use nexus_kernel::{Command, FileId, Ino, NexusFs, Result as KernelResult, ZoneIndex};
use nexus_zone::cluster::node::Listeners;
use nexus_zone::cluster::raft::{Change, Listener};
use parking_lot::RwLock;

/// What other nodes change, for whoever shows files to programs.
pub trait Watcher: Send + Sync {
    /// These inodes of a zone were changed by another node.
    fn changed(&self, index: ZoneIndex, inodes: &[Ino]);

    /// Zones were mounted or unmounted by another node.
    fn mounts_changed(&self);
}

/// Brings changes to the watcher that there is.
#[derive(Default)]
pub struct ZoneEvents {
    watcher: RwLock<Option<Arc<dyn Watcher>>>,
    fs: OnceLock<Weak<NexusFs>>,
    adopter: RwLock<Option<Adopter>>,
    content: OnceLock<Arc<dyn ContentSync>>,
}

/// Takes over a zone's content from the writer that is named.
type Adopter = Arc<dyn Fn(ZoneIndex, u32) -> KernelResult<()> + Send + Sync>;

struct ZoneListener {
    events: Weak<ZoneEvents>,
    index: ZoneIndex,
}

impl Listener for ZoneListener {
    fn applied(&self, change: &Change<'_>) {
        let Some(events) = self.events.upgrade() else { return };
        let Change { command, outcome, inodes, ours } = *change;
        if let Some(fs) = events.fs() {
            fs.notify_change(self.index, &ChangeEvent { command, outcome, inodes, ours });
        }
        let Some(watcher) = events.watcher.read().clone().filter(|_| !ours) else { return };
        watcher.changed(self.index, inodes);
        // A directory takes the zones below it along.
        let moves_dir =
            matches!(command, Command::Rename { .. }) && outcome.inode.is_some_and(|(_, inode)| inode.is_dir());
        // Settings tell of zones that are to be deleted, too.
        if moves_dir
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
            if let Err(error) = content.doubt(piece) {
                tracing::warn!("what was written to blob {:016x} can't be looked at: {error}", piece.blob.0);
            }
        }
    }

    fn publishes(&self, command: Option<&Command>) {
        let Some(events) = self.events.upgrade() else { return };
        let Some(content) = events.content.get() else { return };
        match command {
            None | Some(Command::Import { .. }) => content.published(None),
            Some(command) => command.pieces().for_each(|piece| content.published(Some(piece))),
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

/// The watch as the zones see it.
pub struct ZoneListeners(pub Arc<ZoneEvents>);

impl Listeners for ZoneListeners {
    fn listener(&self, index: ZoneIndex) -> Arc<dyn Listener> {
        Arc::new(ZoneListener { events: Arc::downgrade(&self.0), index })
    }

    fn adopt(&self, index: ZoneIndex, writer: u32) -> KernelResult<()> {
        let adopter = self.0.adopter.read().clone();
        adopter.map_or(Ok(()), |adopter| adopter(index, writer))
    }

    fn held(&self, index: ZoneIndex, inodes: &[Ino]) -> Vec<Ino> {
        let fs = self.0.fs();
        let is_open = |ino: &&Ino| fs.as_ref().is_some_and(|fs| fs.is_open(FileId::new(index, **ino)));
        inodes.iter().filter(is_open).copied().collect()
    }

    fn in_use(&self, index: ZoneIndex, inodes: &[Ino], at_most: Duration) -> Option<Vec<Ino>> {
        self.0.fs().map_or_else(|| Some(Vec::new()), |fs| fs.in_use(index, inodes, at_most))
    }
}

impl ZoneEvents {
    fn fs(&self) -> Option<Arc<NexusFs>> {
        self.fs.get().and_then(Weak::upgrade)
    }

    /// Sets the receiver of other nodes' changes.
    pub(super) fn set_watcher(&self, watcher: Arc<dyn Watcher>) {
        *self.watcher.write() = Some(watcher);
    }

    /// Says who takes content over.
    pub(super) fn set_adopter(&self, adopter: Adopter) {
        *self.adopter.write() = Some(adopter);
    }

    /// Says where this node's content is. To be called before zones are opened.
    pub(super) fn set_content(&self, content: Arc<dyn ContentSync>) {
        let _ = self.content.set(content);
    }

    /// Says whose files are open.
    pub fn set_fs(&self, fs: &Arc<NexusFs>) {
        let _ = self.fs.set(Arc::downgrade(fs));
    }
}
