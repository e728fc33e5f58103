//! [`LiveBlobs`]: the blobs that the volume's own zone has content in, as of the last backup.
//!
//! The first backup of a process reads all blob records. Each later one reads only those that have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use nexus_kernel::model::{Blob, BlobState, decode, keys};
use nexus_kernel::{BlobId, MetaRead, Result, Table};
use nexus_zone::backup::Changes;

#[derive(Default)]
pub(super) struct LiveBlobs {
    /// `None` before the first backup.
    all: Option<BTreeSet<BlobId>>,
    /// Those that a backup has to attend to, with their records.
    unfinished: BTreeMap<BlobId, Blob>,
}

/// How the live blobs of a state differ from those of the last backup.
#[derive(Default)]
pub(super) struct BlobChanges {
    /// The live blobs whose records have changed.
    pub live: BTreeSet<BlobId>,
    /// The blobs that the last backup has, and this state does not.
    pub died: BTreeSet<BlobId>,
    /// All live blobs that are open or local, with their records.
    pub unfinished: BTreeMap<BlobId, Blob>,
}

impl LiveBlobs {
    /// Compares `state` with the last backup, since which `changes` have happened. `is_local` tells the blobs that are not
    /// in a store.
    pub(super) fn changes(
        &self,
        state: &dyn MetaRead,
        changes: &Changes,
        is_local: &dyn Fn(BlobId) -> bool,
    ) -> Result<BlobChanges> {
        let everything = Changes::all();
        let changes = if self.all.is_some() { changes } else { &everything };
        let mut found = BlobChanges { unfinished: self.unfinished.clone(), ..BlobChanges::default() };
        for (_, start, end) in changes.ranges().filter(|(table, ..)| *table == Table::Blob) {
            // Each known blob in a changed range counts as dead, until the scan below finds it alive.
            let first = keys::parse_one(start).map_or(BlobId::NONE, BlobId);
            let before = self.all.iter().flat_map(|all| all.range(first..));
            for id in before.take_while(|id| keys::blob(**id).as_slice() < end) {
                found.died.insert(*id);
                found.unfinished.remove(id);
            }
            state.try_scan(Table::Blob, start, end, &mut |key, value| {
                let id = BlobId(keys::parse_one(key)?);
                let blob: Blob = decode("blob", value)?;
                if blob.live > 0 {
                    found.died.remove(&id);
                    found.live.insert(id);
                    if blob.state == BlobState::Open || is_local(id) {
                        found.unfinished.insert(id, blob);
                    }
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(found)
    }

    /// Whether the state with these `changes` has content in a blob.
    pub(super) fn has(&self, changes: &BlobChanges, id: BlobId) -> bool {
        changes.live.contains(&id)
            || self.all.as_ref().is_some_and(|all| all.contains(&id)) && !changes.died.contains(&id)
    }

    /// Records that the state with these `changes` is the last backup's.
    pub(super) fn apply(&mut self, changes: BlobChanges) {
        let all = self.all.get_or_insert_default();
        for id in &changes.died {
            all.remove(id);
        }
        all.extend(changes.live);
        self.unfinished = changes.unfinished;
    }
}
