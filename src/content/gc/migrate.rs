//! Moving files' content from the stores where it is to another.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, Zone};

use super::batch::Batch;
use super::{Memory, Progress, Reclaimer};
use crate::metadata::{BlobExtent, file_extents};

/// Extents that are moved together, at the most.
const EXTENTS: usize = 1 << 16;
/// How often files are looked at again because something had another place by the time that it was copied: the
/// collector moves content, too. A file that is written to all the time may have something elsewhere after that.
const ROUNDS: usize = 4;

/// How far a migration came.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Migrated {
    /// Bytes of files that lie in the target now and did not before.
    pub bytes: u64,
    /// Whether there is more: to be called again with the same files.
    pub more: bool,
}

impl Reclaimer {
    /// Moves content of `inos` that is not in `target`, at most about `budget` bytes, through
    /// this disk: what is for a store that is far away is there when its bytes count. What the
    /// files share with each other stays shared. Files may change meanwhile; what was written
    /// since is where its file is placed. Nothing is lost if it is cut short, and a call with
    /// the same files goes on where it stopped. Where this disk is full, as much is moved as it takes;
    /// [`Error::NoSpace`] if that is nothing: what was moved before has to be let go of first.
    pub fn migrate(&self, zone: &Arc<dyn Zone>, inos: &[Ino], target: StoreId, budget: u64) -> Result<Migrated> {
        let mut all = Migrated::default();
        for _ in 0..ROUNDS {
            let (migrated, is_certain) = self.migrate_once(zone, inos, target, budget)?;
            all = Migrated { bytes: all.bytes + migrated.bytes, more: migrated.more };
            if is_certain || all.more {
                break;
            }
        }
        Ok(all)
    }

    /// Answers, too, whether all that was copied was still where it had been.
    fn migrate_once(
        &self,
        zone: &Arc<dyn Zone>,
        inos: &[Ino],
        target: StoreId,
        budget: u64,
    ) -> Result<(Migrated, bool)> {
        let (mut by_blob, mut listed, mut more) = (BTreeMap::<BlobId, Vec<BlobExtent>>::new(), 0, false);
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
        let (mut left, mut memory, mut progress) = (budget, Memory::default(), Progress::default());
        let mut batch = Batch::new(target, &**zone);
        let mut is_full = false;
        for (blob, extents) in by_blob {
            if left == 0 || is_full {
                more = true;
                break;
            }
            match self.copy_out(zone, blob, extents, &mut batch, &mut left, &mut memory, &mut progress) {
                Err(Error::NoSpace) => is_full = true,
                other => other?,
            }
        }
        self.finish(&mut batch, &mut progress)?;
        match memory.failed.take() {
            Some(error) => Err(error),
            None if is_full && progress.moved_bytes == 0 => Err(Error::NoSpace),
            None => {
                let migrated = Migrated { bytes: progress.moved_bytes, more: more || is_full || left == 0 };
                Ok((migrated, progress.missed_bytes == 0))
            }
        }
    }
}
