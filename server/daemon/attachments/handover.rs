//! [`AttachmentHandover`]: passes the attached buckets to the daemon that follows a restart.

use std::path::Path;
use std::sync::Arc;

use nexus::bucketfs::SavedBucket;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::FileId;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::MountTable;
use serde::{Deserialize, Serialize};

use super::Attachments;
use crate::front_end::{BucketMount, LinuxMount};

/// The buckets of a daemon on which no call is in flight. The next release reads this, so new fields need defaults.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedAttachments {
    /// How many were ever attached. Linux may still hold files of the earlier ones.
    count: usize,
    buckets: Vec<SavedAttachment>,
}

#[derive(Serialize, Deserialize)]
struct SavedAttachment {
    /// The number of its entry in the list of attachments.
    number: u64,
    covered: FileId,
    root: FileId,
    fs: SavedBucket,
}

/// See [`Attachments::handover`].
pub struct AttachmentHandover<'a>(pub(super) &'a Attachments);

impl AttachmentHandover<'_> {
    /// Collects something of each nested mount, given the number of its attachment.
    pub fn of_nested<T>(&self, pick: impl Fn(u64, &dyn LinuxMount) -> Option<T>) -> Vec<T> {
        let active = self.0.active();
        active.iter().filter_map(|active| pick(active.spec.number, &*active.mounted.as_ref()?.0)).collect()
    }

    /// Returns the state of the buckets. No call may be in flight.
    pub fn save(&self) -> SavedAttachments {
        let active = self.0.active.lock();
        let buckets = active.iter().filter_map(|active| {
            let (covered, root) = active.in_table?;
            Some(SavedAttachment { number: active.spec.number, covered, root, fs: active.attached.as_ref()?.save() })
        });
        SavedAttachments { count: self.0.mounts.exports().attached().count(), buckets: buckets.collect() }
    }

    /// Enters the buckets into the mount table under their old ids. Returns a result for each.
    pub fn restore(&self, saved: &SavedAttachments) -> Vec<CodedResult<()>> {
        let table = self.0.mounts.exports().attached();
        table.continue_after(saved.count);
        if !saved.buckets.is_empty() {
            self.0.load();
        }
        let mut all = self.0.active.lock();
        let restore = |SavedAttachment { number, covered, root, fs }: &SavedAttachment| {
            let active = all.iter_mut().find(|active| active.spec.number == *number).ok_or_else(unlisted)?;
            let opened = self.0.open(active, false, Some(fs));
            let bucket = opened.with_context(|| format!("cannot take over {}", printable(&active.spec.url)))?;
            table.attach_again(*covered, *root, active.attached.insert(bucket).clone())?;
            active.in_table = Some((*covered, *root));
            Ok(())
        };
        saved.buckets.iter().map(restore).collect()
    }

    /// Gives an attachment the nested mount that the previous daemon has made on `target`, and that `adopt` serves.
    pub fn adopt_mount(
        &self,
        number: u64,
        target: &Path,
        adopt: impl FnOnce(BucketMount<'_>) -> CodedResult<Box<dyn LinuxMount>>,
    ) -> CodedResult<()> {
        let table = self.0.mounts.exports().attached();
        let plain = self.0.locations().find(|location| location.is_plain).ok_or_else(unlisted)?;
        let mut all = self.0.active.lock();
        let active = all.iter_mut().find(|active| active.spec.number == number).ok_or_else(unlisted)?;
        let (covered, root) = active.in_table.ok_or_else(unlisted)?;
        let tree = Arc::new(MountTable::new(plain.fs, table.clone()));
        let mounted =
            adopt(BucketMount { url: &active.spec.url, target, read_only: active.spec.read_only, tree, root })?;
        active.mounted = Some((mounted, table.pin(covered)));
        Ok(())
    }
}

fn unlisted() -> nexus_errors::CodedError {
    error!(NotFound, "an attached bucket of the previous daemon cannot be found")
}
