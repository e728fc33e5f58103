//! Gathering: what a file was written at random lies in many small pieces, in the order in which it was written, and
//! who reads the file in order reads each of them alone. Where that was seen to happen, the pieces are copied into one
//! place in the file's order. What files share with each other stays where it is, or it would take up its room twice.

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use nexus_kernel::command::Relocation;
use nexus_kernel::model::{self, Extent, Piece, keys};
use nexus_kernel::scan::pages_between;
use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, Table, Zone};

use super::batch::Batch;
use super::{Memory, Progress, Reclaimer};
use crate::metadata::BlobExtent;

/// Most bytes gathered into one place, and so held in memory.
const PLACE_BYTES: u64 = 1 << 20;
/// Pieces that are this long on average are long enough.
const LONG: u64 = 32 << 10;
/// Pieces of a file that are looked at together.
const PIECES: usize = 1 << 16;
/// Pieces of other files that are looked at to find out what they share with it.
const OTHERS: usize = 1 << 20;

/// What other files have of the blobs that a file's pieces lie in.
struct Others<'a> {
    zones: Vec<Arc<dyn Zone>>,
    zone: &'a Arc<dyn Zone>,
    ino: Ino,
    /// Ranges of each blob, in order and apart from each other; `None` if it would take too long to tell.
    used: HashMap<BlobId, Option<Vec<Range<u64>>>>,
    left: usize,
}

impl Reclaimer {
    /// Gathers files of the volume that readers found in pieces. Zones that several nodes have stay as they are, as each
    /// move is a message to all of them.
    pub(super) fn gather(&self, budget: &mut u64, memory: &mut Memory, progress: &mut Progress) -> Result<()> {
        let zones = self.zones.all();
        let Some(zone) = zones.iter().find(|zone| !zone.is_replicated()) else { return Ok(()) };
        let mut left = Vec::new();
        while *budget > 0
            && !self.store.wake().is_stopped()
            && !self.zones.holds_everything()
            && let Some((ino, range)) = self.store.scattered_files().take()
        {
            let (end, mut batch) = (range.end, None);
            let done = self.gather_file(zone, ino, range, &mut batch, budget, memory, progress);
            let told = done.and_then(|done| {
                batch.iter_mut().try_for_each(|batch| self.finish(batch, progress))?;
                Ok(done)
            });
            match (told, batch) {
                (Ok(done), _) if done < end => left.push((ino, done..end)),
                (Ok(_), _) => {}
                (Err(error @ Error::Unavailable(_)), Some(batch)) => {
                    // Whoever reads it again tells again.
                    memory.failed_store(batch.target(), &error, self.now_ms());
                    memory.pass_over_store(batch.target(), error)?;
                }
                (Err(error), _) => return Err(error),
            }
        }
        // What waits for an allowance is for a later pass, not for one that follows at once.
        progress.more |= *budget == 0 && !left.is_empty();
        left.into_iter().for_each(|(ino, range)| self.store.scattered_files().note(ino, range));
        Ok(())
    }

    /// Gathers what is worth it of a range of a file, as far as it is of one store; answers up to where it came.
    #[allow(clippy::too_many_arguments, reason = "what a pass remembers, may do and did are three things")]
    fn gather_file(
        &self,
        zone: &Arc<dyn Zone>,
        ino: Ino,
        range: Range<u64>,
        batch: &mut Option<Batch>,
        budget: &mut u64,
        memory: &mut Memory,
        progress: &mut Progress,
    ) -> Result<u64> {
        let pieces = pieces(&**zone, ino, &range)?;
        let until = match pieces.last() {
            Some((_, last)) if pieces.len() >= PIECES => last.offset + last.len,
            _ => range.end,
        };
        let (now, most) = (self.now_ms(), PLACE_BYTES.min(self.store.piece_bytes()));
        let mut others = Others { zones: self.zones.all(), zone, ino, used: HashMap::new(), left: OTHERS };
        let mut may = |blob, piece: &BlobExtent| self.may_gather(blob, memory) && !others.have(blob, piece);
        for place in places(&pieces, most, &mut may) {
            let (Some((first, start)), len) = (place.first(), total(place)) else { continue };
            let batch = batch.get_or_insert_with(|| Batch::new(first.store(), &**zone));
            let is_far = self.store.is_far_store(batch.target());
            let mut allowed = || memory.allowance.left(now, self.config.far_copy_bytes_per_s, self.config.pass_bytes);
            if batch.target() != first.store()
                || *budget == 0
                || self.store.wake().is_stopped()
                || is_far && allowed() < len
            {
                return Ok(start.offset);
            }
            // The room that collectors may use beyond others is for giving some back.
            if self.store.check_free(len).is_err() {
                return Ok(until);
            }
            match self.gather_place(zone, ino, place, batch, progress) {
                // Whoever reads it is told.
                Err(Error::NotFound | Error::Corrupt(_) | Error::Io(_)) => {}
                Err(Error::NoSpace | Error::QuotaExceeded) => return Ok(until),
                other => other?,
            }
            *budget = budget.saturating_sub(len);
            if is_far {
                memory.allowance.take(len);
            }
        }
        Ok(until)
    }

    fn gather_place(
        &self,
        zone: &Arc<dyn Zone>,
        ino: Ino,
        place: &[(BlobId, BlobExtent)],
        batch: &mut Batch,
        progress: &mut Progress,
    ) -> Result<()> {
        let mut data = vec![0; usize::try_from(total(place)).map_err(|_| Error::Invalid)?];
        let mut rest = data.as_mut_slice();
        let mut sums = Vec::with_capacity(place.len());
        for (blob, piece) in place {
            let (part, after) = rest.split_at_mut_checked(piece.len as usize).ok_or(Error::Invalid)?;
            self.source.read_to_copy(*blob, piece.blob_offset, part)?;
            sums.push(crc32c::crc32c(part));
            rest = after;
        }
        let copy = self.store_copy(batch, &data, progress)?;
        progress.copied_bytes += copy.len;
        let mut at = copy.blob_offset;
        for ((blob, piece), crc) in place.iter().zip(sums) {
            let to = Piece { len: piece.len, blob: copy.blob, blob_offset: at, crc };
            at += piece.len;
            batch.add(zone, *blob, Relocation { ino, offset: piece.offset, from_offset: piece.blob_offset, to });
        }
        // In the file's order, in which the metadata joins what lies together.
        self.finish_large(batch, false, progress)
    }

    /// Whether what lies in a blob is this node's to move now.
    fn may_gather(&self, blob: BlobId, memory: &Memory) -> bool {
        let is_away = || memory.is_away(blob.store()) || memory.rests(blob.store(), self.now_ms());
        self.may_empty(blob, memory) && !(self.store.is_far(blob) && is_away())
    }
}

impl Others<'_> {
    /// Whether another file has some of a piece, or it can't be told.
    fn have(&mut self, blob: BlobId, piece: &BlobExtent) -> bool {
        if !self.used.contains_key(&blob) {
            let used = self.find(blob).unwrap_or_default();
            self.used.insert(blob, used);
        }
        let end = piece.blob_offset + piece.len;
        self.used.get(&blob).and_then(Option::as_ref).is_none_or(|used| {
            let next = used.partition_point(|range| range.end <= piece.blob_offset);
            used.get(next).is_some_and(|range| range.start < end)
        })
    }

    fn find(&mut self, blob: BlobId) -> Result<Option<Vec<Range<u64>>>> {
        let mut used = Vec::new();
        let (first, last) = (keys::blob_ref(blob, Ino(0)), keys::blob_ref(blob, Ino(u64::MAX)));
        for zone in &self.zones {
            let mut inos = Vec::new();
            pages_between(&**zone, Table::BlobRef, first.to_vec(), &last, &mut |key, _| {
                let ino = Ino(keys::parse_pair(key)?.1);
                if ino != self.ino || !Arc::ptr_eq(zone, self.zone) {
                    inos.push(ino);
                }
                Ok(look_on(&mut self.left))
            })?;
            for ino in inos {
                let (start, end) = (keys::extent(ino, 0), keys::extent(ino, u64::MAX));
                pages_between(&**zone, Table::Extent, start.to_vec(), &end, &mut |_, value| {
                    let extent: Extent = model::decode("extent", value)?;
                    if extent.blob == blob {
                        used.push(extent.blob_offset..extent.blob_offset + extent.len);
                    }
                    Ok(look_on(&mut self.left))
                })?;
            }
        }
        Ok((self.left > 0).then(|| joined(used)))
    }
}

fn look_on(left: &mut usize) -> ControlFlow<()> {
    *left = left.saturating_sub(1);
    if *left > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

/// A file's pieces in a range, in order; about [`PIECES`] at most.
fn pieces(zone: &dyn Zone, ino: Ino, range: &Range<u64>) -> Result<Vec<(BlobId, BlobExtent)>> {
    let mut found = Vec::new();
    let (start, end) = (keys::extent(ino, range.start), keys::extent(ino, range.end));
    pages_between(zone, Table::Extent, start.to_vec(), &end, &mut |key, value| {
        let extent: Extent = model::decode("extent", value)?;
        let offset = keys::parse_pair(key)?.1;
        found.push((extent.blob, BlobExtent { ino, offset, blob_offset: extent.blob_offset, len: extent.len }));
        Ok(if found.len() < PIECES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

/// The runs of pieces that are worth to be gathered: they follow each other in the file, are of one store, fit into
/// `most` bytes, `may` be moved, and are short.
fn places<'a>(
    pieces: &'a [(BlobId, BlobExtent)],
    most: u64,
    may: &mut dyn FnMut(BlobId, &BlobExtent) -> bool,
) -> Vec<&'a [(BlobId, BlobExtent)]> {
    let mut places = Vec::new();
    let mut rest = pieces;
    while let Some(((blob, first), _)) = rest.split_first() {
        let store: StoreId = blob.store();
        let (mut count, mut end) = (0, first.offset);
        for (blob, piece) in rest {
            let fits = piece.offset == end && piece.offset + piece.len - first.offset <= most;
            if !fits || !blob.is_some() || blob.store() != store || !may(*blob, piece) {
                break;
            }
            (count, end) = (count + 1, piece.offset + piece.len);
        }
        let (place, after) = rest.split_at(count.max(1).min(rest.len()));
        if count > 1 && (end - first.offset) / (count as u64) < LONG {
            places.push(place);
        }
        rest = after;
    }
    places
}

fn total(place: &[(BlobId, BlobExtent)]) -> u64 {
    place.iter().map(|(_, piece)| piece.len).sum()
}

/// The same ranges in order and apart from each other.
fn joined(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut found: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match found.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => found.push(range),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;

    #[test]
    fn joined_ranges_cover_the_same_and_are_apart() {
        for seed in 0..300 {
            let mut random = Random::new(seed);
            let ranges: Vec<_> = (0..random.below(12))
                .map(|_| {
                    let start = random.below(60);
                    start..start + 1 + random.below(12)
                })
                .collect();
            let found = joined(ranges.clone());
            assert!(found.windows(2).all(|pair| pair[0].end < pair[1].start), "seed {seed}: {found:?}");
            for at in 0..80 {
                let covers = |ranges: &[Range<u64>]| ranges.iter().any(|range| range.contains(&at));
                assert_eq!(covers(&found), covers(&ranges), "seed {seed}: {at} in {ranges:?}");
            }
        }
    }

    #[test]
    fn places_are_runs_of_short_pieces_that_may_move() {
        let piece = |offset, len| (BlobId(7), BlobExtent { ino: Ino(1), offset, blob_offset: 0, len });
        let lens = |places: Vec<&[_]>| places.into_iter().map(<[_]>::len).collect::<Vec<_>>();
        let short: Vec<_> = (0..10).map(|at| piece(at * 4096, 4096)).collect();
        assert_eq!(lens(places(&short, 1 << 20, &mut |_, _| true)), [10]);
        assert_eq!(lens(places(&short, 4 * 4096, &mut |_, _| true)), [4, 4, 2], "no more than fits");
        assert_eq!(lens(places(&short, 1 << 20, &mut |_, piece| piece.offset != 5 * 4096)), [5, 4]);
        let long = [piece(0, LONG), piece(LONG, LONG)];
        assert!(places(&long, 1 << 20, &mut |_, _| true).is_empty());
        let holes = [piece(0, 4096), piece(8192, 4096), piece(12_288, 4096)];
        assert_eq!(lens(places(&holes, 1 << 20, &mut |_, _| true)), [2], "not across a hole");
    }
}
