//! [`NestedMounts`]: mounts the zones and buckets that the server shows inside the plain mount.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus::Volume;
use nexus_errors::{CodedResult, error};
use nexus_fuse_transport::{Choice, Transport};
use nexus_kernel::{FileId, Ino, NexusFs, ZoneIndex};
use nexus_server::attachments::Attachments;
use nexus_server::exports::{Exports, Location};
use nexus_server::front_end::{BucketMount, BucketOwner, LinuxMount, Mounts};
use nexus_server::zones::{ZoneAddress, Zones};
use parking_lot::Mutex;

use crate::adapter::{Coherence, FuseHandler};
use crate::mounting::{
    self, Connection, Entry, MountOptions, MountSet, MountSpec, Mounted, SavedConnection, Unmount, ZONE_TYPE,
};

/// A [`MountSet`] as the server sees it.
pub(crate) struct NestedMounts {
    set: Arc<MountSet>,
    source: String,
    /// The options of the first mount.
    first_options: MountOptions,
    /// What zones inherit from the plain mount.
    zone_options: Mutex<MountOptions>,
}

/// What nested mounts take from the first mount, besides its options.
#[derive(Clone, Copy)]
pub(crate) struct FirstMount<'a> {
    pub source: &'a str,
    pub transport: Transport,
}

impl FirstMount<'_> {
    pub(crate) fn of(mounted: &Mounted) -> FirstMount<'_> {
        FirstMount { source: mounted.source(), transport: mounted.transport() }
    }
}

impl NestedMounts {
    /// For `set`, whose first mount is `first` and has `options`. It need not be served yet.
    pub(crate) fn new(set: Arc<MountSet>, first: Option<FirstMount<'_>>, options: &MountOptions) -> NestedMounts {
        let zone_options = MountOptions {
            // Requests wait for other nodes, and must not block the requests behind them.
            transport: Some(Choice::Only(match first.map(|first| first.transport) {
                // fuser can't list the narrow inode numbers of `readdir32`.
                Some(Transport::Fuser) if !options.readdir32 => Transport::Fuser,
                _ => Transport::Device,
            })),
            nonempty: true,
            ..options.within()
        };
        NestedMounts {
            set,
            source: first.map(|first| first.source).unwrap_or_default().to_owned(),
            first_options: options.clone(),
            zone_options: Mutex::new(zone_options),
        }
    }

    /// Returns the zones of `volume`, with the settings of the first mount.
    pub(crate) fn zones(self: &Arc<Self>, volume: Arc<Volume>) -> Arc<Zones> {
        if let Some(timeout) = self.first_options.zone_timeout {
            volume.zone_manager().set_quorum_timeout(timeout);
        }
        volume.zone_manager().set_fails_in_outage(self.first_options.zone_outage_fails.unwrap_or_default());
        volume.zone_manager().set_write_delegation(self.first_options.zone_async.unwrap_or_default());
        volume.zone_manager().set_commit_on_close(self.first_options.zone_close.unwrap_or_default());
        Zones::new(volume, self.clone())
    }

    /// Applies a remount of the plain mount to the nested mounts of `zones`.
    pub(crate) fn remount(&self, zones: &Zones, change: &MountOptions) {
        if change.within() == MountOptions::default() {
            return;
        }
        {
            let mut options = self.zone_options.lock();
            *options = options.remounted(change);
        }
        for error in zones.of_nested(|_, mount| mounting::remount(mount.target(), change).err()) {
            tracing::warn!("{error}");
        }
    }

    /// Adds a nested mount of the previous daemon to `zones`. It stays paused.
    pub(crate) fn adopt(&self, zones: &Zones, zone: ZoneIndex, saved: SavedConnection) -> CodedResult<()> {
        let target = saved.target.0.clone();
        let Some(Location { fs, .. }) = zones.plain_for(zone) else {
            return Err(error!(Unavailable, "the zone at {} did not open", target.display()));
        };
        let root = FileId::new(zone, Ino::ROOT);
        let (mounted, _) = mounting::adopt(self.zone_spec(target), (fs.clone(), fs), (root, None), saved)?;
        zones.adopt(zone, Box::new(mounted));
        Ok(())
    }

    fn zone_spec(&self, target: PathBuf) -> MountSpec {
        let options = self.zone_options.lock().clone();
        MountSpec { source: self.source.clone(), target, options, coherence: Coherence::Shared, fs_type: ZONE_TYPE }
    }
}

impl Mounts for NestedMounts {
    fn exports(&self) -> &Arc<Exports> {
        self.set.exports()
    }

    fn is_mountless(&self) -> bool {
        self.set.is_mountless()
    }

    fn locations(&self) -> Vec<Location> {
        self.set.locations()
    }

    fn has_runs(&self) -> bool {
        self.set.has_runs()
    }

    fn is_in_use(&self, zone: ZoneIndex) -> bool {
        self.set.is_in_use(zone)
    }

    fn invalidate_mount_point(&self, dir: FileId) {
        self.set.invalidate_mount_point(dir);
    }

    fn configure(&self, fs: &NexusFs) {
        mounting::apply_options(fs, &self.first_options);
    }

    fn add_session(&self, dir: &Path) -> CodedResult<Box<dyn Send + Sync>> {
        Ok(Box::new(self.set.add_session(dir)?))
    }

    fn bucket_owner(&self) -> BucketOwner {
        BucketOwner { uid: self.first_options.uid, gid: self.first_options.gid }
    }

    fn mount_zone(&self, target: &Path, fs: Arc<NexusFs>, zone: ZoneIndex) -> CodedResult<Box<dyn LinuxMount>> {
        Ok(Box::new(mounting::serve(self.zone_spec(target.to_owned()), fs, FileId::new(zone, Ino::ROOT))?))
    }

    fn mount_bucket(&self, bucket: BucketMount<'_>) -> CodedResult<Box<dyn LinuxMount>> {
        let MountOptions { allow_other, transport, uid, gid, .. } = self.first_options;
        let read_only = Some(bucket.read_only);
        let options = MountOptions { allow_other, transport, uid, gid, read_only, ..MountOptions::default() };
        Ok(Box::new(mounting::serve_bucket(bucket, &options, None)?))
    }
}

impl LinuxMount for Mounted {
    fn target(&self) -> &Path {
        self.target()
    }

    fn device(&self) -> (u32, u32) {
        self.device()
    }

    fn node(&self, inode: u64) -> FileId {
        self.node(inode)
    }

    fn is_served(&self) -> bool {
        self.is_served()
    }

    fn is_dead(&self) -> bool {
        self.is_dead()
    }

    fn follow(&mut self, table: &[Entry], root: &Path) -> bool {
        Mounted::follow(self, table, root)
    }

    fn unmount(&self, how: Unmount) -> CodedResult<()> {
        Ok(self.unmount(how)?)
    }
}

/// The location of a plain mount that is not part of a set.
pub(crate) fn plain_location(target: &Path, options: &MountOptions, fs: &Arc<NexusFs>) -> Location {
    Location { target: target.to_owned(), subdir: options.relative_subdir(), fs: fs.clone(), is_plain: true }
}

/// Where the options of a first mount say to listen for the members of zones.
pub(crate) fn zone_address(options: &MountOptions) -> Option<ZoneAddress> {
    options.listen.map(|listen| ZoneAddress { listen, advertised: options.advertise.clone() })
}

/// The connections of the nested mounts of zones.
pub(crate) fn connections(zones: &Zones) -> Vec<(ZoneIndex, Connection)> {
    zones.of_nested(|zone, mount| Some((zone, as_mounted(mount)?.connection()?)))
}

/// The connections of the nested mounts of buckets, with the numbers of their attachments.
pub(crate) fn bucket_connections(attachments: &Attachments) -> Vec<(u64, Connection)> {
    attachments.handover().of_nested(|number, mount| Some((number, as_mounted(mount)?.connection()?)))
}

/// Adds a bucket's nested mount of the previous daemon to `attachments`. It stays paused.
pub(crate) fn adopt_bucket(attachments: &Attachments, number: u64, saved: SavedConnection) -> CodedResult<()> {
    attachments.handover().adopt_mount(number, &saved.target.0.clone(), |bucket| {
        Ok(Box::new(mounting::serve_bucket(bucket, &MountOptions::default(), Some(saved))?))
    })
}

/// The handlers of a zone's nested mounts.
pub(crate) fn handlers(zones: &Zones, zone: ZoneIndex) -> Vec<Arc<FuseHandler>> {
    zones.of_mounts_of(zone, |mount| as_mounted(mount)?.handler())
}

fn as_mounted(mount: &dyn LinuxMount) -> Option<&Mounted> {
    (mount as &dyn Any).downcast_ref()
}
