//! Gets the vectors of indexed files from the endpoint, and deletes those that no file has any more.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::endpoint::{Cause, Failure, Model, Vector};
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
/// A rejected passage is not cut to less than this.
const MIN_PASSAGE_BYTES: usize = 100;
/// How often a pause checks whether to stop.
const PAUSE_STEP: Duration = Duration::from_millis(100);
/// Unused vectors are kept for a while, because a renamed or rewritten file needs them again.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// The background thread.
pub(super) fn run(search: &Search) {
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

/// Splits a batch that the endpoint rejects, or that may be more than its rate limit ever allows.
fn embed_batch(lease: &mut Lease<'_>, model: &Model, batch: &[(&[u8], &str)]) -> Result<()> {
    let vectors = match (request(lease, model, &batch.iter().map(|(_, text)| *text).collect::<Vec<_>>())?, batch) {
        (Ok(vectors), _) => vectors,
        (Err(failure), _) if failure.cause == Cause::Other => return Err(failure.into()),
        (Err(_), [(_, text)]) => embed_rejected(lease, model, text)?,
        (Err(_), _) => {
            return batch.chunks(batch.len().div_ceil(2)).try_for_each(|half| embed_batch(lease, model, half));
        }
    };
    lease.commit(|sql, _| {
        batch.iter().zip(&vectors).try_for_each(|((hash, _), vector)| store::add_vector(sql, hash, vector))
    })?;
    lease.search.counts.embedded.fetch_add(vectors.len() as u64, Ordering::Relaxed);
    Ok(())
}

/// Tries a passage again, and then ever shorter beginnings of it. Returns no vector if the endpoint rejects them all while
/// it accepts other text.
fn embed_rejected(lease: &mut Lease<'_>, model: &Model, mut text: &str) -> Result<Vec<Vector>> {
    loop {
        match request(lease, model, &[text])? {
            Err(failure) if failure.cause == Cause::Input => request(lease, model, &[Model::PROBE])??,
            vectors => return Ok(vectors?),
        };
        if text.len() < 2 * MIN_PASSAGE_BYTES {
            lease.search.counts.embedding_failures.fetch_add(1, Ordering::Relaxed);
            return Ok(Vec::new());
        }
        text = text.split_at(text.floor_char_boundary(text.len() / 2)).0;
    }
}

/// Sends one request, and keeps the pause that a rate limit asks for. The outer error ends the work.
fn request(lease: &mut Lease<'_>, model: &Model, texts: &[&str]) -> Result<Result<Vec<Vector>, Failure>> {
    let search = lease.search;
    let vectors = model.embed(texts, &|| !search.is_stopping());
    if let Err(Failure { cause: Cause::RateLimit(pause), .. }) = &vectors {
        let until = Instant::now() + *pause;
        while Instant::now() < until {
            lease.keep()?;
            std::thread::sleep(PAUSE_STEP);
        }
    }
    lease.keep().map(|()| vectors)
}
