//! [`LostObjects`]: objects that only earlier backups need, and that the store has lost. No read would notice those.

use std::collections::BTreeMap;

use nexus_kernel::BlobId;
use parking_lot::Mutex;

use super::retention::Retention;

/// The retired objects that the last listing lacked, each with the last backup that may refer to it.
#[derive(Default)]
pub struct LostObjects(pub Mutex<BTreeMap<BlobId, u64>>);

impl LostObjects {
    /// Describes the loss, for as long as it affects a backup that is listed as complete.
    pub fn describe(&self, retention: &Retention) -> Option<String> {
        let lost = self.0.lock();
        // The previous owner may have deleted its objects rightly.
        let own = lost.iter().filter(|(id, _)| !retention.takeover.is_some_and(|last| last.next_ids.covers(**id)));
        let users = own.filter_map(|(id, last_backup)| Some((id, retention.last_to_need(*id, *last_backup)?)));
        let (id, backup) = users.filter(|(_, backup)| backup.is_complete).max_by_key(|(_, backup)| backup.number)?;
        Some(format!(
            "backup {0} and earlier ones may lack content, because object {1:016x} is missing from the store. Mount one \
             with `--from URL --at {0}`, and `nexus-fuse fsck` lists its affected files",
            backup.number, id.0
        ))
    }
}
