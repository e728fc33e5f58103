//! Finds what still uses a store, and moves the content that users cannot move out of a store that is being removed.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use nexus_history::catalog::Catalog;
use nexus_kernel::model::history_keys::{self, SAVED};
use nexus_kernel::model::{Inode, Placement, decode, keys};
use nexus_kernel::ports::metastore::Table;
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::names_of;
use nexus_kernel::query::scan::{blob_extents, member_blobs, pages, pages_between};
use nexus_kernel::{BlobId, Ino, MetaRead, Result, StoreId, Zone, ZoneIndex};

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
    pages(&*engine.root, Table::Inode, 0, u64::MAX, &mut |_, value| {
        let inode: Inode = decode("inode", value)?;
        placed_inodes += u64::from(inode.flags.placement().store == store);
        Ok(ControlFlow::Continue(()))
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

/// Moves the content in `store` to the default store if only snapshots and branches have any. `migrate` cannot reach it.
/// Returns whether it moved some.
pub(super) fn evacuate_history(engine: &Engine, store: StoreId) -> Result<bool> {
    let root: Arc<dyn Zone> = engine.root.clone();
    let mut pinned = Vec::new();
    for (blob, _) in own_blobs(engine, store, &*root)? {
        // Files are listed before pins.
        match blob_extents(&*root, blob, 1)?.0.first() {
            Some(extent) if extent.ino != Ino(0) => return Ok(false),
            first => pinned.extend(first.map(|_| blob)),
        }
    }
    let moves = !pinned.is_empty();
    // A blob with very many pins takes several rounds.
    while !pinned.is_empty() {
        let copy = |batch| engine.rewriter().take_over(&root, batch);
        if pinned.chunks(REWRITE_BATCH).map(copy).sum::<Result<u64>>()? == 0 {
            break;
        }
        let before = std::mem::take(&mut pinned);
        for blob in before {
            pinned.extend(blob_extents(&*root, blob, 1)?.0.first().filter(|extent| extent.ino == Ino(0)).map(|_| blob));
        }
    }
    Ok(moves)
}

/// Returns the name of a branch that has a file or directory whose placement names `store`, and its path there.
pub(super) fn placed_in_branch(
    catalog: &Catalog,
    engine: &Engine,
    store: StoreId,
) -> crate::error::Result<Option<(String, String)>> {
    let failed = |error| engine.error("look for placements in", error);
    let timelines = catalog.timelines()?;
    // A branch shows an inode as a zone has it now, as a snapshot has saved it, or as a branch has changed it.
    let mut candidates = BTreeSet::new();
    let is_placed = |inode: &Inode| inode.flags.placement().store == store;
    let mut add = |key: &[u8], value: Option<&[u8]>| -> Result<ControlFlow<()>> {
        if value.map(|value| decode::<Inode>("inode", value)).transpose()?.is_some_and(|inode| is_placed(&inode)) {
            candidates.insert(Ino(keys::parse_one(key)?));
        }
        Ok(ControlFlow::Continue(()))
    };
    for timeline in &timelines {
        let (start, end) = (vec![SAVED, Table::Inode as u8], [SAVED, Table::Inode as u8 + 1]);
        let saved = &mut |key: &[u8], record: &[u8]| add(history_keys::parse_saved(key)?.1, record.get(1..));
        pages_between(&*timeline.zone, Table::Sys, start, &end, saved).map_err(failed)?;
        let Some((branch, _)) = &timeline.branch else { continue };
        let bound = |table| history_keys::overlay(branch.id, table, &[]);
        let own = &mut |key: &[u8], record: &[u8]| add(history_keys::parse_inner(key)?.1, record.get(1..));
        pages_between(&*engine.root, Table::Sys, bound(Table::Inode).to_vec(), &bound(Table::Dentry), own)
            .map_err(failed)?;
    }
    for timeline in &timelines {
        let Some((branch, _)) = &timeline.branch else { continue };
        for ino in &candidates {
            let path = read(&*timeline.zone, |state| match state.inode(*ino)?.filter(is_placed) {
                Some(_) => path_below(state, timeline.top, *ino),
                None => Ok(None),
            });
            if let Some(path) = path.map_err(failed)? {
                return Ok(Some((branch.name.clone(), path)));
            }
        }
    }
    Ok(None)
}

/// Returns a path from `top` to an inode, if there is one.
fn path_below(state: &dyn MetaRead, top: Ino, ino: Ino) -> Result<Option<String>> {
    let (mut seen, mut pending) = (BTreeSet::new(), vec![(ino, String::new())]);
    while let Some((at, path)) = pending.pop() {
        if at == top {
            return Ok(Some(format!(".{path}")));
        }
        let names = names_of(state, at)?.into_iter().filter(|name| seen.insert(name.parent));
        pending.extend(names.map(|name| (name.parent, format!("/{}{path}", String::from_utf8_lossy(&name.name)))));
    }
    Ok(None)
}

/// The blobs of `zone` that this node wrote to `store`, with their lengths.
fn own_blobs(engine: &Engine, store: StoreId, zone: &dyn Zone) -> Result<Vec<(BlobId, u64)>> {
    let blobs =
        member_blobs(zone)?.into_iter().filter(|(id, _)| id.store() == store && id.origin().0 == engine.writer());
    Ok(blobs.map(|(id, blob)| (id, blob.len)).collect())
}
