//! [`Served`]: a volume with everything that shows its files.

use std::sync::{Arc, Weak};

use nexus::Volume;
use nexus::snapshots::FrontEnd;
use nexus_kernel::{FileId, ZoneIndex};

use crate::attachments::Attachments;
use crate::front_end::{HistoryMounts, Mounts};
use crate::zones::Zones;

pub(crate) mod open_files;

/// A volume with its mounts, zones and attached buckets.
#[derive(Clone)]
pub struct Served {
    /// The volume.
    pub volume: Arc<Volume>,
    /// Its mounts and clients.
    pub mounts: Arc<dyn Mounts>,
    /// Its mounts and those of its branches, for snapshots and merges.
    pub history: Arc<dyn HistoryMounts>,
    /// Its zones.
    pub zones: Arc<Zones>,
    /// Its attached buckets.
    pub attachments: Arc<Attachments>,
    /// Whether requests and replies have paths from the volume's root, instead of paths in the daemon's mounts.
    pub(crate) paths_from_root: bool,
}

impl Served {
    /// Has the volume consult its mounts at each snapshot, comparison, merge and restore. No bucket is attached yet.
    pub fn new(
        volume: &Arc<Volume>,
        mounts: Arc<dyn Mounts>,
        history: Arc<dyn HistoryMounts>,
        zones: Arc<Zones>,
    ) -> Arc<Served> {
        let attachments = Arc::new(Attachments::new(volume, mounts.clone()));
        let served =
            Arc::new(Served { volume: volume.clone(), mounts, history, zones, attachments, paths_from_root: false });
        volume.snapshots().set_front_end(Arc::new(WeakServed(Arc::downgrade(&served))));
        served
    }

    /// The file with these numbers from stat(2), if the device is one of the daemon's mounts.
    pub(crate) fn file_on(&self, device: (u32, u32), inode: u64) -> Option<FileId> {
        self.history.file_on(device, inode).or_else(|| self.zones.node(device, inode))
    }
}

/// The reference is weak because the volume owns this.
struct WeakServed(Weak<Served>);

impl WeakServed {
    fn server(&self) -> Option<Arc<nexus_remote::Server>> {
        self.0.upgrade()?.mounts.exports().server()
    }
}

impl FrontEnd for WeakServed {
    fn covered(&self, zone: ZoneIndex) -> Vec<FileId> {
        let Some(served) = self.0.upgrade() else { return Vec::new() };
        let all = served.attachments.covered().into_iter().chain(served.history.covered_by_branches());
        all.filter(|dir| dir.zone() == zone).collect()
    }

    fn open_files(&self) -> Vec<FileId> {
        let Some(served) = self.0.upgrade() else { return Vec::new() };
        open_files::all().into_iter().filter_map(|file| served.file_on(file.device, file.inode)).collect()
    }

    fn written_files(&self, branch: ZoneIndex) -> Vec<FileId> {
        let Some(served) = self.0.upgrade() else { return Vec::new() };
        let mut files = served.history.written_files(branch);
        if served.history.has_unseen_opens(branch) {
            let all = open_files::for_writing().into_iter().filter_map(|file| served.file_on(file.device, file.inode));
            files.extend(all.filter(|file| file.zone() == branch));
        }
        files
    }

    fn has_runs(&self) -> bool {
        self.0.upgrade().is_some_and(|served| served.mounts.has_runs())
    }

    fn writable_buckets(&self) -> Vec<FileId> {
        self.0.upgrade().map(|served| served.attachments.covered_writable()).unwrap_or_default()
    }

    fn write_back(&self, zone: ZoneIndex) -> nexus_kernel::Result<()> {
        self.0.upgrade().map_or(Ok(()), |served| served.history.write_back(zone))
    }

    fn collect_changes(&self, branch: ZoneIndex) -> bool {
        self.server().is_none_or(|server| server.collect_changes(branch))
    }

    fn expects_changes(&self, branch: ZoneIndex) -> bool {
        self.server().is_some_and(|server| server.expects_changes(branch))
    }

    fn recall_delegation(&self, branch: ZoneIndex) {
        self.server().inspect(|server| server.recall(branch));
    }

    fn apply(&self, zone: ZoneIndex, commit: &mut dyn FnMut() -> nexus_kernel::Result<()>) -> nexus_kernel::Result<()> {
        match self.0.upgrade() {
            Some(served) => served.history.apply(zone, commit),
            None => commit(),
        }
    }
}
