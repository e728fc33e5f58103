//! The mounts of a running daemon: adds them, watches for their end, and takes them all away.

mod branches;
mod history;
pub(super) mod overlap;
pub(super) mod recover;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Sender;

use nexus::Volume;
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_server::Served;
use nexus_server::attachments::Attachments;
use nexus_server::runs::Runs;
use nexus_server::zones::Zones;
use nexus_services::View;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::branches::BranchMounts;
pub(super) use self::branches::SavedBranch;
pub(super) use self::history::HistoryCaches;
use self::overlap::check_mount_point;
use super::events::Event;
use crate::mounting::link;
use crate::mounting::{self, Connection, MountOptions, MountSet, MountSpec, Unmount, VolumeMount};
use crate::nested::{self, FirstMount, NestedMounts};

/// A volume's mounts, the zones and buckets inside them, and its mounted branches.
pub(super) struct Mounts {
    pub set: Arc<MountSet>,
    pub nested: Arc<NestedMounts>,
    pub history: Arc<HistoryCaches>,
    pub zones: Arc<Zones>,
    pub attachments: Arc<Attachments>,
    pub branches: Arc<BranchMounts>,
    pub served: Arc<Served>,
    pub runs: Arc<Runs>,
    pub volume: Arc<Volume>,
    /// The first mount's options, some of which apply to the whole volume.
    pub first_options: MountOptions,
    pub events: Sender<Event>,
    /// The distinct remounts so far, oldest first.
    pub remounts: Mutex<Vec<Remount>>,
    /// Orders updates of the data directory's list of mount points.
    recording: Mutex<()>,
}

/// A remount, which may have changed settings of the whole volume. It is part of a handover's state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Remount {
    pub options: String,
    /// Whether zones and branches inherit the options.
    pub is_plain: bool,
}

impl Mounts {
    /// Takes over a set whose first mount has `options`, or that is mountless. Zones and buckets are not mounted yet.
    pub(super) fn new(
        volume: &Arc<Volume>,
        set: Arc<MountSet>,
        first: Option<FirstMount<'_>>,
        options: &MountOptions,
        events: Sender<Event>,
    ) -> Arc<Mounts> {
        let source = first.map_or_else(|| volume.path().to_string_lossy(), |first| first.source.into());
        let nested = Arc::new(NestedMounts::new(set.clone(), first, options));
        let zones = nested.zones(volume.clone());
        let branches = BranchMounts::new(volume.clone(), set.clone(), &source, options);
        let history = Arc::new(HistoryCaches {
            volume: volume.clone(),
            set: set.clone(),
            zones: zones.clone(),
            branches: branches.clone(),
        });
        let served = Served::new(volume, nested.clone(), history.clone(), zones.clone());
        Arc::new(Mounts {
            attachments: served.attachments.clone(),
            nested,
            history,
            zones,
            branches,
            runs: Runs::new(volume.path()),
            served,
            set,
            volume: volume.clone(),
            first_options: options.clone(),
            events,
            remounts: Mutex::default(),
            recording: Mutex::default(),
        })
    }

    /// The connections of runs, branches, buckets, zones and mounts. The first mount comes last: requests of the others wait for it.
    pub(super) fn connections(&self) -> Vec<Connection> {
        let mut all = self.set.run_connections();
        all.extend(self.branches.connections());
        all.extend(nested::bucket_connections(&self.attachments).into_iter().map(|(_, connection)| connection));
        all.extend(nested::connections(&self.zones).into_iter().map(|(_, connection)| connection));
        all.extend(self.set.all().iter().rev().filter_map(|mount| mount.mounted.connection()));
        all
    }

    /// Remembers a remount for the daemon that follows a restart.
    pub(super) fn record_remount(&self, mount: &VolumeMount, options: &str) {
        let new = Remount { options: options.to_owned(), is_plain: !mount.has_mount_table };
        let mut all = self.remounts.lock();
        all.retain(|earlier| *earlier != new);
        all.push(new);
        link::remounted(&mount.mounted, options);
    }

    /// The mount at `target`, or the oldest one.
    pub(super) fn find(&self, target: Option<&Path>) -> CodedResult<Arc<VolumeMount>> {
        let found =
            self.set.all().into_iter().find(|mount| target.is_none_or(|target| mount.mounted.target() == target));
        found.ok_or_else(|| error!(NotMounted, "the volume is not mounted there"))
    }

    /// Mounts the volume once more, or a view of it. Returns the resolved mount point.
    pub(super) fn add(
        self: &Arc<Self>,
        target: &Path,
        source: &str,
        text: &str,
        view: Option<&View>,
    ) -> CodedResult<PathBuf> {
        let mut options = MountOptions::parse(text)?;
        if let Some(name) = options.conflict_with(&self.first_options) {
            return Err(error!(
                InvalidInput,
                "{name} applies to the whole volume, and its first mount has set it otherwise"
            )
            .hint("leave it out"));
        }
        // Inode numbers are the same in all mounts.
        options.readdir32 = self.first_options.readdir32;
        prepare_supervision(&self.volume, &options)?;
        mounting::check_able(&options)?;
        let point = mounting::reserve(target, options.nonempty)?;
        let mounted = check_mount_point(&self.volume, &point.target).and_then(|()| {
            Ok(self.set.mount_view(MountSpec { options, ..MountSpec::new(source, &point.target) }, text, view)?)
        });
        let mounted = mounted.inspect_err(|_| {
            if point.created {
                let _ = std::fs::remove_dir(&point.target);
            }
        })?;
        if let Err(error) = self.watch(mounted.clone()) {
            self.set.remove(&mounted);
            return Err(error).context("cannot start a thread");
        }
        tracing::info!("{source} is also mounted at {}", point.target.display());
        self.zones.refresh();
        self.attachments.resume();
        Ok(point.target)
    }

    /// Records a mount in the data directory, and starts a thread that waits for its end. The end of the last mount
    /// is reported as [`Event::Ended`].
    pub(super) fn watch(self: &Arc<Self>, mount: Arc<VolumeMount>) -> std::io::Result<()> {
        self.record();
        let mounts = Arc::downgrade(self);
        let wait = move || {
            let ended = mount.mounted.wait().map_err(CodedError::from);
            let Some(mounts) = mounts.upgrade() else { return };
            if let Err(problem) = &ended {
                tracing::error!("{problem}");
                detach(&mount);
            }
            let remaining = mounts.set.remove(&mount);
            let events = mounts.events.clone();
            if remaining > 0 {
                tracing::info!("{} is unmounted", mount.mounted.target().display());
                if !mount.has_mount_table {
                    // The other mounts go on showing what was mounted inside this one.
                    mounts.unmount_nested();
                }
                // `umount` suspends them, which matters only while there is a plain mount.
                if mounts.set.all().iter().all(|mount| mount.has_mount_table) {
                    mounts.zones.resume();
                }
                return mounts.record();
            }
            // As after a lazy unmount, programs that are using a branch keep the volume open.
            mounts.branches.close();
            mounts.branches.wait_until_all_ended();
            // Before the volume closes: these keep its files open.
            drop((mount, mounts));
            let _ = events.send(Event::Ended(ended));
        };
        std::thread::Builder::new().name("mount-watch".to_owned()).spawn(wait).map(drop)
    }

    fn record(&self) {
        let _recording = self.recording.lock();
        let targets: Vec<_> = self.set.all().iter().map(|mount| mount.mounted.target().to_owned()).collect();
        // The last mount point stays on record, so that the next daemon knows that this one is closing.
        if !targets.is_empty()
            && let Err(error) = self.volume.record_mounts(&targets)
        {
            tracing::warn!("{error}");
        }
    }

    /// Detaches the zones and buckets that are mounted inside the plain mount, even if they are in use.
    pub(super) fn unmount_nested(&self) {
        for result in [self.attachments.suspend(Unmount::Lazy), self.zones.suspend(Unmount::Lazy)] {
            if let Err(problem) = result {
                tracing::warn!("{problem}");
            }
        }
    }

    /// Unmounts everything, newest first. A mount that is in use is synced and detached.
    pub(super) fn unmount_all(&self) {
        for entry in self.branches.entries().values() {
            flush(&entry.target);
        }
        self.branches.close();
        self.unmount_nested();
        for mount in self.set.all().iter().rev() {
            let target = mount.mounted.target();
            tracing::info!("asked to exit: unmounting {}", target.display());
            let Err(error) = mount.mounted.unmount(Unmount::WhenIdle) else { continue };
            tracing::warn!("{error}; detaching it");
            flush(target);
            self.write_back();
            detach(mount);
        }
    }

    /// Saves the writes that Linux has cached for open files, before the daemon exits.
    pub(super) fn write_back(&self) {
        if let Err(problem) = self.set.write_back() {
            tracing::warn!("{problem}");
        }
    }
}

/// Loads the audit log for a supervised mount. A node that has never loaded a service would not look for the hooks of
/// other nodes.
pub(super) fn prepare_supervision(volume: &Volume, options: &MountOptions) -> CodedResult<()> {
    if options.supervised {
        volume.service_manager().load("event-log")?;
    }
    Ok(())
}

fn detach(mount: &VolumeMount) {
    if let Err(error) = mount.mounted.unmount(Unmount::Lazy) {
        tracing::error!("{error}");
    }
}

/// Has Linux write back what programs wrote through mappings.
fn flush(target: &Path) {
    if let Err(error) = std::fs::File::open(target).and_then(|dir| Ok(rustix::fs::syncfs(&dir)?)) {
        tracing::warn!("cannot flush {}: {error}", target.display());
    }
}
