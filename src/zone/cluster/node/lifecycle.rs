//! The end of a zone's life: moving it to the trash, deleting it locally, and destroying it on all members.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::{Command, Error, Result, Zone, ZoneIndex};

use super::ZoneNode;
use super::joined::JoinedZone;
use super::zone_dirs::ZoneFiles;
use crate::cluster::membership::records::ENDED_KEY;

/// How long to wait for all members to acknowledge that a zone is destroyed.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Polling interval of that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The volume's root zone, which shares the WAL.
const ROOT_ZONE: ZoneIndex = ZoneIndex(0);

impl ZoneNode {
    /// Deletes this node's copy of a zone, without informing the other members.
    pub fn forget(&self, joined: &Arc<JoinedZone>) -> Result<()> {
        self.close_one(joined)?;
        self.forget_files(joined.index())
    }

    /// Deletes this node's copy of a zone that failed to open.
    pub fn forget_failed(&self, index: ZoneIndex) -> Result<()> {
        let mut closed = self.failed.write();
        if !closed.iter().any(|zone| zone.index == Some(index)) {
            return Err(Error::NotFound);
        }
        self.parts.log.activate()?;
        self.forget_files(index)?;
        closed.retain(|zone| zone.index != Some(index));
        Ok(())
    }

    fn forget_files(&self, index: ZoneIndex) -> Result<()> {
        self.zone_dirs.mark_deleted(index)?;
        self.clear(index)
    }

    /// Deletes the data of a zone that was marked for deletion.
    fn clear(&self, index: ZoneIndex) -> Result<()> {
        self.parts.metastores.remove(index)?;
        self.replica_store.remove_zone(index)?;
        self.parts.log.forget(index)?;
        // The marked directory goes last, because it makes the next start resume an interrupted deletion.
        self.zone_dirs.clear(index)
    }

    /// Completes interrupted deletions, and releases the WAL records of deleted zones.
    ///
    /// A deleted zone's records stay in the WAL until their segments are reused, and the WAL retains all records of a
    /// zone that is never opened.
    pub(crate) fn clean_up_deleted(&self, listed: &[(ZoneIndex, Result<ZoneFiles>)]) -> Result<()> {
        for index in self.zone_dirs.list_deleted()? {
            self.clear(index)?;
        }
        let exists = |index: &ZoneIndex| *index == ROOT_ZONE || listed.iter().any(|(known, _)| known == index);
        for index in self.parts.log.zones().into_iter().filter(|index| !exists(index)) {
            // If only the zone's directory is missing, the user may still restore it.
            if !self.parts.metastores.exists(index)? {
                self.parts.log.forget(index)?;
            }
        }
        Ok(())
    }

    /// Moves a zone to the trash at the Unix time `since`, or restores it if that is `None`.
    pub fn set_trashed(&self, joined: &JoinedZone, since: Option<i64>) -> Result<()> {
        self.zone_dirs.set_trashed(joined.index(), since)
    }

    /// Returns the Unix time at which a zone was moved to the trash, if it is there.
    pub fn trashed(&self, joined: &JoinedZone) -> Option<i64> {
        self.zone_dirs.trashed(joined.index())
    }

    /// Irrevocably tells all members to delete the zone.
    pub fn announce_end(&self, joined: &JoinedZone) -> Result<()> {
        let value = Some(self.parts.name.clone().into_bytes());
        joined.zone().propose(&Command::SetSys { key: ENDED_KEY.to_owned(), value })?;
        joined.note_end()
    }

    /// Waits for all members to acknowledge the zone's destruction, and returns the names of those that have not.
    /// Deleting the zone earlier could leave the others without the quorum that they need to learn of it.
    pub fn wait_for_end(&self, joined: &JoinedZone) -> Vec<String> {
        let until = Instant::now() + ACK_TIMEOUT;
        loop {
            let left = joined.unaware_of_end();
            if left.is_empty() || Instant::now() >= until {
                return left;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
