//! Stores again what only the cache has intact, because its object is damaged or missing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::{BlobId, ContentStore, Result, Zone};

use crate::volume::engine::Engine;

/// Once a range has failed, copying from the cache stops after this long.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Repairs every object that is known to be damaged or missing, as far as the cache has it.
pub(crate) fn repair_all(engine: &Engine) {
    let mut blobs = engine.integrity().damaged_blobs();
    blobs.extend(engine.content.missing());
    for blob in blobs {
        repair(engine, blob);
    }
}

/// Repairs all of an object, or else the ranges that files need. If that fails, `status` goes on reporting the damage.
pub(super) fn repair(engine: &Engine, blob: BlobId) {
    if let Err(error) = store_again(engine, blob) {
        tracing::debug!("cannot repair blob {:016x} from the cache: {error}", blob.0);
    }
}

fn store_again(engine: &Engine, blob: BlobId) -> Result<()> {
    let integrity = engine.integrity();
    if engine.fs.is_read_only() || !integrity.is_remote(blob) {
        return Ok(());
    }
    if integrity.upload_from_cache(blob)? {
        tracing::warn!("blob {:016x} was missing from its store, and has been uploaded from the cache", blob.0);
    }
    let damage = engine.content.damaged_ranges(blob).into_iter().collect();
    let intact = integrity.intact_in_cache(blob, &integrity.live(blob, &damage)?.local)?;
    let root: Arc<dyn Zone> = engine.root.clone();
    let bytes = engine.rewriter().rewrite(&root, blob, &intact, Instant::now() + REWRITE_TIMEOUT)?;
    if bytes > 0 {
        tracing::warn!("{bytes} damaged or missing bytes of blob {:016x} are restored from the cache", blob.0);
    }
    Ok(())
}
