//! [`RestoredZone`]: what stored rights must refer to once their zone has been restored from a backup.

use crate::grant_keeper::ZoneOrigin;
use crate::tree::FileKey;

/// A zone, and the one whose backup it was made from.
pub(crate) struct RestoredZone {
    pub id: [u8; 16],
    pub origin: ZoneOrigin,
}

impl RestoredZone {
    /// The key that a file of the original has in the restored zone. Higher numbers were given out after the backup, and
    /// stand for other files now.
    pub(crate) fn successor(&self, key: &FileKey) -> Option<FileKey> {
        (key.zone == self.origin.zone && key.ino < self.origin.next_ino).then_some(FileKey { zone: self.id, ..*key })
    }

    pub(crate) fn replace_zone(&self, zone: &mut [u8; 16]) {
        if *zone == self.origin.zone {
            *zone = self.id;
        }
    }
}
