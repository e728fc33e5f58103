//! Gets the vectors of indexed files from the endpoint, and deletes those that no file has any more.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::endpoint::{Failure, Model, Vector};
use super::indexer::Area;
use super::reader::Reader;
use super::store::{self, Index};
use super::work::{self, Lease, Work};
use super::{Search, text};
use crate::error::Result;
use crate::host::join;

/// The most passages in one request.
const BATCH_PASSAGES: usize = 32;
/// A step takes no further file once it has this many passages.
const STEP_PASSAGES: usize = 256;
/// Unused vectors are kept for a while, because a renamed or rewritten file needs them again.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// The background thread.
pub fn run(search: &Search) {
    let mut cleanup_at = Instant::now();
    work::run(search, Work::Vectors, embed, || {
        if cleanup_at <= Instant::now() {
            cleanup_at = Instant::now() + CLEANUP_INTERVAL;
            if let Err(error) = clean_up(search) {
                tracing::debug!("cannot delete unused vectors: {error}");
            }
        }
    });
}

fn clean_up(search: &Search) -> Result<()> {
    let db = &search.parts.db;
    let mut sql = db.read()?;
    let unused = store::model(&mut sql)?.map(|_| store::unused_vectors(&mut sql)).transpose()?.unwrap_or_default();
    let mut batches = unused.chunks(STEP_PASSAGES).take_while(|_| !search.is_stopping());
    batches.try_for_each(|hashes| db.transact(|sql| store::delete_if_unused(sql, hashes)))
}

fn embed(search: &Search, index: &Index) -> Result<bool> {
    let (tree, mut sql) = (&search.parts.tree, search.parts.db.read()?);
    let Some(model) = store::model(&mut sql)?.filter(|_| !index.is_removed) else { return Ok(false) };
    let Some(area) = Area::of(tree, index)? else { return Ok(false) };
    if store::unembedded(&mut sql, index)?.is_empty() {
        return Ok(false);
    }
    Lease::hold(search, index, Work::Vectors, model.timeout(), |lease| {
        // A change of the model ends the lease, but may have come before it.
        let Some(model) = store::model(&mut sql)? else { return Ok(()) };
        let files = store::unembedded(&mut sql, &lease.index)?;
        lease.catch_up(&area.zones())?;
        let (mut texts, mut hashes) = (BTreeMap::new(), Vec::new());
        for file in &files {
            let content = Reader::Direct.indexed_text(tree, &join(&area.dir, &file.path), file)?.unwrap_or_default();
            let passages: Vec<_> =
                text::passages(&content).iter().map(|one| (one.hash(), one.text.to_owned())).collect();
            hashes.push((file.id, passages.iter().map(|(hash, _)| hash.clone()).collect::<HashSet<_>>()));
            texts.extend(passages);
            if texts.len() >= STEP_PASSAGES {
                break;
            }
        }
        // First, so that the clean-up spares their vectors.
        lease.commit(|sql, _| hashes.iter().try_for_each(|(file, hashes)| store::set_passages(sql, *file, hashes)))?;
        let mut missing = Vec::new();
        for (hash, text) in &texts {
            missing.extend((!store::has_vector(&mut sql, hash)?).then_some((&hash[..], &text[..])));
        }
        missing.chunks(BATCH_PASSAGES).try_for_each(|batch| embed_batch(lease, &model, batch))?;
        lease.commit(|_, index| {
            index.embedded_to = hashes.last().map_or(index.embedded_to, |(file, _)| *file);
            Ok(())
        })
    })?;
    Ok(true)
}

/// Splits a batch that the endpoint rejects. A single passage that it rejects, while it accepts other text, is left out.
fn embed_batch(lease: &mut Lease<'_>, model: &Model, batch: &[(&[u8], &str)]) -> Result<()> {
    let search = lease.search;
    let mut request = |texts: &[&str]| -> Result<Result<Vec<Vector>, Failure>> {
        let vectors = model.embed(texts, &|| !search.is_stopping());
        lease.keep().map(|()| vectors)
    };
    let vectors = match request(&batch.iter().map(|(_, text)| *text).collect::<Vec<_>>())? {
        Err(failure) if failure.is_about_input && batch.len() > 1 => {
            return batch.chunks(batch.len().div_ceil(2)).try_for_each(|half| embed_batch(lease, model, half));
        }
        Err(failure) if failure.is_about_input => {
            request(&[Model::PROBE])??;
            search.counts.embedding_failures.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        vectors => vectors?,
    };
    lease.commit(|sql, _| {
        batch.iter().zip(&vectors).try_for_each(|((hash, _), vector)| store::add_vector(sql, hash, vector))
    })?;
    search.counts.embedded.fetch_add(batch.len() as u64, Ordering::Relaxed);
    Ok(())
}
