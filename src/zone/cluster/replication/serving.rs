//! Streams the ranges of a zone's content that other members fetch.
//!
//! A reply never has other bytes than those that were written. Readers fetch whole chunks, in which a blob from before
//! `share` also has private files and a replica may have holes. Those parts are sent as zeros, but only to a reader that
//! has asked for the list of such gaps.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use nexus_kernel::model::BlobLocator;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::{Error, Result};

use crate::cluster::node::JoinedZone;
use crate::cluster::node::handlers::refused;
use crate::cluster::rpc::{BlobRange, BoxStream, Padded, RpcError};
use crate::cluster::store::records::MAX_OBJECT_BYTES;

/// Size of the messages in which a blob is streamed.
const STREAM_PIECE: usize = 128 << 10;

/// What to do with the parts of a range that this node cannot serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Gaps {
    /// Fail the request.
    Refuse,
    /// Send zeros, and say where.
    Pad,
}

/// Streams a range of one of the zone's blobs.
pub(crate) fn stream(
    joined: Arc<JoinedZone>,
    range: BlobRange,
    gaps: Gaps,
) -> std::result::Result<BoxStream<std::result::Result<Padded, RpcError>>, RpcError> {
    let blob = range.blob;
    let end = range.offset.saturating_add(range.len);
    if joined.has_object(blob) {
        let read = tokio::task::block_in_place(|| read_object(&joined, range)).map_err(|error| refused(&error))?;
        return Ok(Box::pin(stream::iter(pieces(read)).map(Ok)));
    }
    if blob.is_zone_object() || find_blob(&**joined.zone(), blob).map_err(|error| refused(&error))?.is_none() {
        return Err(RpcError::NotFound("the zone has no such blob".into()));
    }
    let is_own = blob.origin().0 == joined.writer();
    if is_own && range.at_hand && !joined.content().is_cached(blob, range.offset..end) {
        return Err(RpcError::NotFound("the data is only in the object store".into()));
    }
    let chunks = stream::iter((range.offset..end).step_by(BlobLocator::CHUNK as usize)).map(move |start| {
        let chunk = start..end.min(start.saturating_add(BlobLocator::CHUNK));
        tokio::task::block_in_place(|| joined.local_content().read(blob, chunk, gaps)).map_err(|error| refused(&error))
    });
    Ok(Box::pin(chunks.map_ok(|chunk| stream::iter(pieces(chunk)).map(Ok)).try_flatten()))
}

/// Reads a range of an object in the zone's store at once, since each part would cost a request.
fn read_object(joined: &Arc<JoinedZone>, range: BlobRange) -> Result<Padded> {
    let end = range.offset.saturating_add(range.len);
    if end > MAX_OBJECT_BYTES {
        return Err(Error::NotFound);
    }
    if joined.replica_store().knows(range.blob)
        && let Ok(pinned) = joined.local_content().read_replica(range.blob, range.offset..end, Gaps::Refuse)
    {
        return Ok(pinned);
    }
    joined.listeners().objects().ok_or(Error::NotFound)?.serve(joined, range).map(Padded::from)
}

/// Splits a chunk into messages. The first has all of its gaps.
fn pieces(chunk: Padded) -> Vec<Padded> {
    let Padded { mut bytes, mut gaps } = chunk;
    let mut pieces = Vec::new();
    while !bytes.is_empty() {
        pieces.push(Padded { bytes: bytes.split_to(bytes.len().min(STREAM_PIECE)), gaps: std::mem::take(&mut gaps) });
    }
    pieces
}
