//! Migration: moves the data of files to another store.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use nexus_kernel::query::history::{head, read};
use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, Zone};

use super::batch::Batch;
use super::{GcState, Progress, Reclaimer};
use crate::metadata::{BlobExtent, file_extents};

/// Maximum number of extents per round.
const EXTENTS: usize = 1 << 16;
/// Maximum number of rounds. Another round is needed when data moved while it was being copied, for example by GC. A
/// file under constant writes may still have data elsewhere afterwards.
const ROUNDS: usize = 4;

/// The result of one migration step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Migrated {
    /// Bytes moved to the target store.
    pub bytes: u64,
    /// Whether data remains, so that the caller should repeat the call.
    pub more: bool,
}

impl Reclaimer {
    /// Moves up to about `budget` bytes of `inos` to `target`, staging them on this disk. Bytes count as moved only
    /// once a remote target has them. Data shared among the files, or with snapshots and branches, stays shared.
    ///
    /// The files may change concurrently; new writes follow each file's placement. An interrupted migration loses
    /// nothing, and calling again resumes it. On a full disk it moves what fits, and fails with [`Error::NoSpace`] if
    /// nothing does: GC must first free the data moved earlier. Data that is missing or archived is reported with
    /// [`Error::Io`], after the rest has been moved.
    pub fn migrate(&self, zone: &Arc<dyn Zone>, inos: &[Ino], target: StoreId, budget: u64) -> Result<Migrated> {
        let mut all = Migrated::default();
        for _ in 0..ROUNDS {
            let (migrated, has_missed_nothing) = self.migrate_once(zone, inos, target, budget)?;
            all = Migrated { bytes: all.bytes + migrated.bytes, more: migrated.more };
            if has_missed_nothing || all.more {
                break;
            }
        }
        Ok(all)
    }

    /// Runs one round. Also returns whether everything that was copied could be relocated.
    fn migrate_once(
        &self,
        zone: &Arc<dyn Zone>,
        inos: &[Ino],
        target: StoreId,
        budget: u64,
    ) -> Result<(Migrated, bool)> {
        let mut by_blob = BTreeMap::<BlobId, Vec<BlobExtent>>::new();
        let mut listed = 0;
        let mut more = false;
        for ino in inos {
            let (extents, complete) =
                file_extents(&**zone, (*ino, 0), |blob| blob.store() != target, EXTENTS - listed)?;
            listed += extents.len();
            for (blob, extent) in extents {
                by_blob.entry(blob).or_default().push(extent);
            }
            if !complete {
                more = true;
                break;
            }
        }
        let mut left = budget;
        let mut state = GcState::default();
        let mut progress = Progress::default();
        let mut batch = Batch::new(target, &**zone);
        let mut is_full = false;
        for (blob, extents) in by_blob {
            if left == 0 || is_full {
                more = true;
                break;
            }
            match self.copy_out(zone, blob, extents, &mut batch, &mut left, &mut state, &mut progress) {
                Err(Error::NoSpace) => is_full = true,
                other => other?,
            }
        }
        self.commit(&mut batch, &mut progress)?;
        match state.failed.take() {
            Some(error) => Err(error),
            None if is_full && progress.moved_bytes == 0 => Err(Error::NoSpace),
            None => {
                let migrated = Migrated { bytes: progress.moved_bytes, more: more || is_full || left == 0 };
                // Unreadable data must not hold up the rest, so it is reported by the last step that can move anything.
                if !migrated.more || progress.copied_bytes == 0 {
                    check_none_left(&**zone, inos, &state.excluded)?;
                }
                // Pins that moved along can make up for missed extents in the count.
                let may_hide_misses = listed > 0 && read(&**zone, head)?.is_some();
                Ok((migrated, progress.missed_bytes == 0 && !may_hide_misses))
            }
        }
    }
}

/// Fails if one of the files still has data in an `unreadable` blob.
fn check_none_left(zone: &dyn Zone, inos: &[Ino], unreadable: &HashSet<BlobId>) -> Result<()> {
    if unreadable.is_empty() {
        return Ok(());
    }
    for ino in inos {
        let (extents, _) = file_extents(zone, (*ino, 0), |blob| unreadable.contains(&blob), 1)?;
        if let Some((blob, _)) = extents.first() {
            return Err(Error::Io(format!(
                "inode {} was not moved, because blob {:016x} is missing, archived or unreadable: run `nexus-fuse scrub`, \
                 and restore or delete what it reports",
                ino.0, blob.0
            )));
        }
    }
    Ok(())
}
