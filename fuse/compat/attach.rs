//! The released API for attached buckets. New code uses [`nexus_server::attachments`].
#![allow(missing_docs, reason = "the methods are those of the server's type, with errors as text")]

use std::path::Path;
use std::sync::Arc;

use nexus::Volume;
use nexus::config::LimitsChange;
pub use nexus_control::{Spec, SpecLimits};
use nexus_kernel::FileId;
use nexus_mount::mounting::{MountOptions, MountSet, Unmount};
use nexus_mount::nested::NestedMounts;
pub use nexus_server::attachments::Listed;

#[allow(deprecated, reason = "these are the deprecated names")]
pub use super::bucket::{Attached, View};

pub struct Attachments(nexus_server::attachments::Attachments);

impl Attachments {
    pub fn new(volume: &Volume, root: &Path, options: &MountOptions) -> Attachments {
        Attachments::of(volume, NestedMounts::standalone(volume, root, None, options))
    }

    pub fn for_set(volume: &Volume, set: Arc<MountSet>, options: &MountOptions) -> Attachments {
        Attachments::of(volume, NestedMounts::new(set, None, options))
    }

    fn of(volume: &Volume, mounts: NestedMounts) -> Attachments {
        Attachments(nexus_server::attachments::Attachments::new(volume, Arc::new(mounts)))
    }

    pub fn is_any_within(&self, dir: FileId) -> bool {
        self.0.is_any_within(dir)
    }

    pub fn restore(&self) {
        self.0.restore();
    }

    pub fn attach(&self, target: &Path, spec: Spec) -> Result<(), String> {
        self.attach_with(target, spec, false)
    }

    pub fn attach_with(&self, target: &Path, spec: Spec, keep_mtime: bool) -> Result<(), String> {
        self.0.attach_with(target, spec, keep_mtime).map_err(|error| error.to_string())
    }

    pub fn detach(&self, target: &Path, discard: bool) -> Result<(), String> {
        self.0.detach(target, discard).map_err(|error| error.to_string())
    }

    pub fn suspend(&self, how: Unmount) -> Result<(), String> {
        self.0.suspend(how).map_err(|error| error.to_string())
    }

    pub fn resume(&self) {
        self.0.resume();
    }

    pub fn set_limits(&self, target: &Path, change: LimitsChange) -> Result<SpecLimits, String> {
        self.0.set_limits(target, change).map_err(|error| error.to_string())
    }

    pub fn list(&self) -> Vec<Listed> {
        self.0.list()
    }
}
