//! The released API for the zones in a daemon's mounts. New code uses [`nexus_server::zones`].
#![allow(missing_docs, reason = "the methods are those of the server's type, with errors as text")]

use std::sync::Arc;

use nexus::Volume;
use nexus_control::{Reply, UnjoinedZone, ZoneRequest};
use nexus_kernel::FileId;
use nexus_mount::mounting::{MountOptions, MountSet, Mounted, Unmount};
use nexus_mount::nested::{NestedMounts, zone_address};
use nexus_server::zones::Zones;

pub struct ZoneMounts {
    zones: Arc<Zones>,
    nested: Arc<NestedMounts>,
}

impl ZoneMounts {
    pub fn new(volume: Arc<Volume>, mounted: &Mounted, options: &MountOptions) -> Arc<ZoneMounts> {
        let nested = NestedMounts::standalone(&volume, mounted.target(), Some(mounted), options);
        ZoneMounts::of(volume, Arc::new(nested))
    }

    pub fn for_set(
        volume: Arc<Volume>,
        set: Arc<MountSet>,
        first: &Mounted,
        options: &MountOptions,
    ) -> Arc<ZoneMounts> {
        ZoneMounts::of(volume, Arc::new(NestedMounts::new(set, Some(first), options)))
    }

    fn of(volume: Arc<Volume>, nested: Arc<NestedMounts>) -> Arc<ZoneMounts> {
        Arc::new(ZoneMounts { zones: nested.zones(volume), nested })
    }

    pub fn begin(self: &Arc<ZoneMounts>, options: &MountOptions) -> Result<(), String> {
        self.zones.begin(zone_address(options)).map_err(|error| error.to_string())
    }

    pub fn handle(&self, request: ZoneRequest, node: impl Fn(u64) -> FileId) -> Result<Reply, String> {
        self.zones.handle(request, node).map_err(|error| error.to_string())
    }

    pub fn elsewhere(&self) -> Vec<UnjoinedZone> {
        self.zones.elsewhere()
    }

    pub fn refresh(&self) {
        self.zones.refresh();
    }

    pub fn remount(&self, change: &MountOptions) {
        self.nested.remount(&self.zones, change);
    }

    pub fn suspend(&self, how: Unmount) -> Result<(), String> {
        self.zones.suspend(how).map_err(|error| error.to_string())
    }

    pub fn resume(&self) {
        self.zones.resume();
    }

    pub fn stop(&self) {
        self.zones.stop();
    }
}
