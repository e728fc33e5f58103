//! Finds what still uses a store, and moves zone content out of a store that is being removed.

use std::ops::ControlFlow;

use nexus_kernel::model::{Inode, Placement, decode};
use nexus_kernel::ports::metastore::Table;
use nexus_kernel::query::scan::zone_blobs;
use nexus_kernel::{BlobId, Result, StoreId, Zone, ZoneIndex};

use crate::volume::engine::Engine;

/// Blobs that are rewritten in one batch. The background GC can run between batches.
const REWRITE_BATCH: usize = 16;

/// What refers to a store.
#[derive(PartialEq, Eq, Default)]
pub(super) struct StoreUsage {
    /// Files and directories whose placement names the store.
    pub placed_inodes: u64,
    /// Bytes of this node's blobs in the store. An empty blob counts as one byte.
    pub blob_bytes: u64,
}

/// Scans all zones for references to a store.
pub(super) fn measure(engine: &Engine, store: StoreId) -> Result<StoreUsage> {
    let mut placed_inodes = 0u64;
    engine.root.read(&mut |state| {
        placed_inodes = 0;
        state.try_scan(Table::Inode, &[], &[0xff; 9], &mut |_, value| {
            let inode: Inode = decode("inode", value)?;
            placed_inodes += u64::from(inode.flags.placement().store == store);
            Ok(ControlFlow::Continue(()))
        })
    })?;
    let mut bytes = 0;
    for zone in engine.zones.all() {
        bytes += own_blobs(engine, store, &*zone)?.iter().map(|(_, len)| len.max(&1)).sum::<u64>();
    }
    Ok(StoreUsage { placed_inodes, blob_bytes: bytes.max(engine.content.unsealed_bytes_of(store)) })
}

/// Moves the content of replicated zones from `store` to the default store. A zone has such content if its directory
/// was placed there before it was shared, and users cannot move it: placement and migration cover only the root zone.
pub(super) fn evacuate_zones(engine: &Engine, store: StoreId) -> Result<()> {
    for mount in engine.fs.zone_mounts(ZoneIndex(0))? {
        let placement = engine.fs.placement(mount.node)?;
        if placement.store == store {
            engine.fs.place(mount.node, Placement { store: StoreId(0), ..placement })?;
        }
    }
    for zone in engine.zones.all().iter().filter(|zone| zone.is_replicated()) {
        let blobs: Vec<BlobId> = own_blobs(engine, store, &**zone)?.into_iter().map(|(blob, _)| blob).collect();
        for batch in blobs.chunks(REWRITE_BATCH) {
            engine.rewriter().take_over(zone, batch)?;
        }
    }
    Ok(())
}

/// The blobs of `zone` that this node wrote to `store`, with their lengths.
fn own_blobs(engine: &Engine, store: StoreId, zone: &dyn Zone) -> Result<Vec<(BlobId, u64)>> {
    let blobs = zone_blobs(zone)?.into_iter().filter(|(id, _)| id.store() == store && id.origin().0 == engine.writer());
    Ok(blobs.map(|(id, blob)| (id, blob.len)).collect())
}
