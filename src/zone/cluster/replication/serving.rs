//! What this node serves of a zone's content: its inventory, and the ranges that other members fetch.
//!
//! A reply never has other bytes than those that were written. Readers fetch whole chunks, in which a blob from before
//! `share` also has private files and a replica may have holes. Those parts are sent as zeros, but only to a reader that
//! has asked for the list of such gaps.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use nexus_kernel::model::BlobLocator;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::{BlobId, Error, Result};

use super::Ranges;
use crate::cluster::node::JoinedZone;
use crate::cluster::node::handlers::refused;
use crate::cluster::rpc::{BlobRange, BoxStream, Padded, RpcError};
use crate::cluster::store::records::MAX_OBJECT_BYTES;

/// Size of the messages in which a blob is streamed.
const STREAM_PIECE: usize = 128 << 10;

/// What to do with the parts of a range that this node cannot serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Gaps {
    /// Fail the request.
    Refuse,
    /// Send zeros, and say where.
    Pad,
}

/// Returns the ranges of a blob that this node can serve to the zone, as far as it knows.
pub fn inventory(joined: &JoinedZone, blob: BlobId) -> Result<Ranges> {
    if blob.origin().0 != joined.writer() {
        return joined.replica_store().ranges(joined.index(), blob);
    }
    let damaged = joined.content().damaged_ranges(blob).into_iter().map(|range| (range.start, range.end));
    Ok(joined.grants().granted(blob).without(&Ranges::from_bounds(damaged)))
}

/// Streams a range of one of the zone's blobs.
pub fn stream(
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
    if is_own && range.at_hand && !joined.content().is_at_hand(blob, range.offset..end) {
        return Err(RpcError::NotFound("the data is only in the object store".into()));
    }
    let chunks = stream::iter((range.offset..end).step_by(BlobLocator::CHUNK as usize)).map(move |start| {
        let chunk = start..end.min(start.saturating_add(BlobLocator::CHUNK));
        tokio::task::block_in_place(|| read(&joined, blob, chunk, gaps)).map_err(|error| refused(&error))
    });
    Ok(Box::pin(chunks.map_ok(|chunk| stream::iter(pieces(chunk)).map(Ok)).try_flatten()))
}

/// Reads and verifies a range of this node's blob or replica.
pub(crate) fn read(joined: &JoinedZone, blob: BlobId, range: Range<u64>, gaps: Gaps) -> Result<Padded> {
    if blob.origin().0 == joined.writer() {
        read_own(joined, blob, range, gaps)
    } else {
        read_replica(joined, blob, range, gaps)
    }
}

/// Reads a range of an object in the zone's store at once, since each part would cost a request.
fn read_object(joined: &Arc<JoinedZone>, range: BlobRange) -> Result<Padded> {
    let end = range.offset.saturating_add(range.len);
    if end > MAX_OBJECT_BYTES {
        return Err(Error::NotFound);
    }
    if joined.replica_store().knows(range.blob)
        && let Ok(pinned) = read_replica(joined, range.blob, range.offset..end, Gaps::Refuse)
    {
        return Ok(pinned);
    }
    joined.listeners().objects().ok_or(Error::NotFound)?.serve(joined, range).map(Padded::from)
}

fn read_own(joined: &JoinedZone, blob: BlobId, range: Range<u64>, gaps: Gaps) -> Result<Padded> {
    let hidden = Ranges::from_bounds(joined.grants().hidden(blob, &range).ok_or(Error::NotFound)?);
    check_gaps(&hidden, &range, gaps)?;
    let mut bytes = vec![0; (range.end - range.start) as usize];
    match joined.content().read_to_copy(blob, range.start, &mut bytes) {
        // As in the inventory, damaged bytes are absent. After any other error, the caller gives up on this node.
        Err(Error::Corrupt(_)) => return Err(Error::NotFound),
        read => read?,
    }
    for (start, end) in hidden.iter() {
        part_of(&mut bytes, &range, start..end)?.fill(0);
    }
    Ok(Padded { bytes: Bytes::from(bytes), gaps: hidden })
}

fn read_replica(joined: &JoinedZone, blob: BlobId, range: Range<u64>, gaps: Gaps) -> Result<Padded> {
    let replicas = joined.replica_store();
    let mut bytes = vec![0; (range.end - range.start) as usize];
    if replicas.read_for(joined.index(), blob, range.start, &mut bytes)? {
        return Ok(Bytes::from(bytes).into());
    }
    // The first attempt may have left damaged bytes behind.
    bytes.fill(0);
    // Inline content moves from memory into the replica, so this order cannot miss it.
    let in_memory = joined.inline.read(blob, range.start, &mut bytes);
    let wanted = Ranges::of(range.clone()).without(&in_memory);
    let missing = wanted.without(&replicas.ranges(joined.index(), blob)?);
    check_gaps(&missing, &range, gaps)?;
    for (start, end) in wanted.without(&missing).iter() {
        if !replicas.read_for(joined.index(), blob, start, part_of(&mut bytes, &range, start..end)?)? {
            return Err(Error::NotFound);
        }
    }
    Ok(Padded { bytes: Bytes::from(bytes), gaps: missing })
}

/// Fails if the caller accepts no gaps and there are some, or if there would be nothing else.
fn check_gaps(missing: &Ranges, range: &Range<u64>, gaps: Gaps) -> Result<()> {
    let is_refused = match gaps {
        Gaps::Refuse => !missing.is_empty(),
        Gaps::Pad => missing.bytes() == range.end - range.start,
    };
    if is_refused { Err(Error::NotFound) } else { Ok(()) }
}

/// Returns the bytes of `part` in a buffer that holds the range `whole`.
fn part_of<'a>(bytes: &'a mut [u8], whole: &Range<u64>, part: Range<u64>) -> Result<&'a mut [u8]> {
    bytes.get_mut((part.start - whole.start) as usize..(part.end - whole.start) as usize).ok_or(Error::Invalid)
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
