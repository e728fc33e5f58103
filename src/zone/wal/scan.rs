//! The recovery scan: finds the WAL's valid records, and tells a torn tail from corruption. Modifies no WAL file.

use std::collections::BTreeSet;
use std::path::Path;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::content::ContentSync;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{Command, Lsn, ZoneIndex};

use super::config::WalConfig;
use super::format::{
    HEADER_BYTES, HEADER_USED, NO_ZONE, ParsedHeader, RecordKind, SegmentHeader, mask_image, parse_image,
};
use super::segment::{FileRole, Records, evidence, evidence_in_rest, read_file, search, segment_path};

/// A segment and the extent of its valid records.
#[derive(Clone, Debug)]
pub(crate) struct Scanned {
    /// Its header.
    pub header: SegmentHeader,
    /// One past the LSN of its last record; the header's `first` if it is empty.
    pub end: Lsn,
}

/// The result of scanning a WAL directory.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// The segments that make up the WAL, in order and with consecutive LSNs.
    pub segments: Vec<Scanned>,
    /// Segments after the truncation point, which are not part of the WAL.
    pub unused: Vec<u64>,
    /// The serials and lengths of the spares.
    pub spares: Vec<(u64, u64)>,
    /// The serials of unfinished spares.
    pub unfinished: Vec<u64>,
    /// One past the LSN of the last record.
    pub end: Lsn,
    /// Highest LSN that is known to be durable.
    pub durable: Lsn,
    /// Highest epoch seen.
    pub epoch: u32,
    /// The zones that have records.
    pub zones: BTreeSet<ZoneIndex>,
    /// Whether images were restored that may not be durable in place yet.
    pub has_images: bool,
}

/// A segment file before its records are read.
struct Candidate {
    number: u64,
    len: u64,
    header: Option<SegmentHeader>,
}

/// What the segment files alone show.
struct Found {
    /// The scan before content is verified.
    scan: Scan,
    candidates: Vec<Candidate>,
    ends: Vec<Option<End>>,
}

/// A report of what a repair loses by truncating a corrupt WAL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Truncation {
    /// What is damaged or missing, and where.
    pub problem: String,
    /// An upper bound on the changes lost: 0 if the metastore has them all, and `None` if the number is unknown.
    pub changes: Option<u64>,
}

/// Handles corruption of durable records: either fails the scan, or truncates the WAL and keeps the first problem.
#[derive(Default)]
struct Damage {
    cuts: bool,
    first: Option<String>,
}

impl Damage {
    fn found(&mut self, problem: String) -> Result<()> {
        if !self.cuts {
            return Err(Error::Corrupt(format!("{problem}; {ADVICE}")));
        }
        self.first.get_or_insert(problem);
        Ok(())
    }
}

/// Scans a WAL directory. Fails on corruption.
pub(super) fn scan(disk: &dyn Disk, dir: &Path, content: &dyn ContentSync) -> Result<Scan> {
    scan_with(disk, dir, content, &mut Damage::default())
}

/// Scans a possibly corrupt WAL, truncating it at the first missing record. `checkpoint` is the last record that the
/// metastore includes. A WAL that does not continue from there restarts after it.
pub(super) fn scan_damaged(
    disk: &dyn Disk,
    dir: &Path,
    content: &dyn ContentSync,
    checkpoint: Lsn,
) -> Result<(Scan, Option<Truncation>)> {
    let mut damage = Damage { cuts: true, first: None };
    let mut scan = scan_with(disk, dir, content, &mut damage)?;
    let first = scan.segments.first().map_or(scan.end, |segment| segment.header.first);
    let continues = scan.end > checkpoint && first.0 <= checkpoint.0 + 1;
    if !continues {
        damage.found(format!(
            "the WAL in {} holds records {first} to {}, but the metastore ends at record {checkpoint}: WAL segments \
             are missing",
            dir.display(),
            scan.end.0 - 1
        ))?;
    }
    let Some(problem) = damage.first else { return Ok((scan, None)) };
    if !continues {
        scan.unused.extend(scan.segments.drain(..).map(|segment| segment.header.number));
        scan.end = Lsn(checkpoint.0 + 1);
    }
    let changes = if scan.durable < checkpoint { None } else { Some(count_lost(disk, dir, &scan)?) };
    scan.durable = scan.durable.min(Lsn(scan.end.0 - 1));
    Ok((scan, Some(Truncation { problem, changes })))
}

/// Counts the durable records after the truncation point, except those known not to be changes.
fn count_lost(disk: &dyn Disk, dir: &Path, scan: &Scan) -> Result<u64> {
    let lost = scan.end..Lsn(scan.durable.0.saturating_add(1));
    let mut others = BTreeSet::new();
    let kept = scan.segments.last().map(|segment| segment.header.number);
    for number in scan.unused.iter().copied().chain(kept) {
        let path = segment_path(dir, number);
        let bytes = read_file(disk, &path, disk.open(&path)?.len()?)?;
        let found = search(&bytes, HEADER_BYTES, lost.clone(), 0);
        let no_changes = found.filter(|record| !matches!(record.kind, RecordKind::Command | RecordKind::Group));
        others.extend(no_changes.map(|record| record.lsn));
    }
    Ok((lost.end.0.saturating_sub(lost.start.0)).saturating_sub(others.len() as u64))
}

fn scan_with(disk: &dyn Disk, dir: &Path, content: &dyn ContentSync, damage: &mut Damage) -> Result<Scan> {
    let mut found = scan_files(disk, dir, damage)?;
    if reread_tail(&found, disk, dir)? {
        damage.first = None;
        found = scan_files(disk, dir, damage)?;
    }
    let Found { mut scan, candidates, ends } = found;
    restore_images(&mut scan, disk, dir, &ends, content)?;
    cut_unverified(&mut scan, disk, dir, content)?;
    let kept: BTreeSet<u64> = scan.segments.iter().map(|segment| segment.header.number).collect();
    scan.unused = candidates.iter().map(|c| c.number).filter(|number| !kept.contains(number)).collect();
    Ok(scan)
}

/// After an unclean shutdown, drops the cached pages of segments with records above the watermark, so that they are
/// read from the disk. A failed sync can leave pages in the cache that never reached it. Returns whether there were
/// any.
fn reread_tail(found: &Found, disk: &dyn Disk, dir: &Path) -> Result<bool> {
    let Found { scan, ends, .. } = found;
    // `scan.segments` is a prefix of the candidates.
    let last = scan.segments.len().checked_sub(1).and_then(|last| ends.get(last)?.as_ref());
    if last.is_none_or(|last| last.is_clean) {
        return Ok(false);
    }
    let mut any = false;
    for segment in scan.segments.iter().filter(|segment| segment.end.0 > scan.durable.0 + 1) {
        disk.open(&segment_path(dir, segment.header.number))?.invalidate();
        any = true;
    }
    Ok(any)
}

fn scan_files(disk: &dyn Disk, dir: &Path, damage: &mut Damage) -> Result<Found> {
    let mut scan = Scan { end: Lsn(1), ..Scan::default() };
    let mut candidates = Vec::new();
    let names = match disk.list(dir) {
        Ok(names) => names,
        Err(Error::NotFound) => return Ok(Found { scan, candidates, ends: Vec::new() }),
        Err(error) => return Err(error),
    };
    for (name, len) in names {
        match FileRole::of(&name) {
            FileRole::Segment(number) => candidates.push(candidate(disk, dir, number, len, damage)?),
            FileRole::Spare(serial) => scan.spares.push((serial, len)),
            FileRole::Unfinished(serial) => scan.unfinished.push(serial),
            FileRole::Foreign => {}
        }
    }
    scan.epoch = candidates.iter().filter_map(|c| c.header).map(|header| header.epoch).max().unwrap_or(0);
    let ends = find_ends(disk, dir, &candidates, damage)?;
    scan.durable = ends.durable;
    scan.epoch = scan.epoch.max(ends.epoch);
    chain(&mut scan, dir, &candidates, &ends.segments, damage)?;
    Ok(Found { scan, candidates, ends: ends.segments })
}

fn candidate(disk: &dyn Disk, dir: &Path, number: u64, len: u64, damage: &mut Damage) -> Result<Candidate> {
    let path = segment_path(dir, number);
    // Even a repair reads each segment into memory.
    if len > WalConfig::MAX_SEGMENT_BYTES {
        return Err(Error::Corrupt(format!(
            "WAL segment {} is {len} bytes long, which no segment can be; check the disk, then truncate the file to \
             the length of the others in its directory",
            path.display()
        )));
    }
    let header = match read_file(disk, &path, len.min(HEADER_USED as u64)).map(|bytes| SegmentHeader::parse(&bytes))? {
        ParsedHeader::Good(header) if header.number != number => None,
        ParsedHeader::Good(header) if header.segment_bytes != len => {
            damage.found(format!(
                "WAL segment {} is {len} bytes long, expected {}",
                path.display(),
                header.segment_bytes
            ))?;
            None
        }
        ParsedHeader::Good(header) => Some(header),
        ParsedHeader::UnknownVersion(version) => {
            return Err(Error::UnknownVersion(format!(
                "WAL segment {} has format {version}, which this build does not support; use the build that wrote it",
                path.display()
            )));
        }
        ParsedHeader::Bad => None,
    };
    Ok(Candidate { number, len, header })
}

/// Where the records of one segment end.
struct End {
    lsn: Lsn,
    offset: u64,
    zones: BTreeSet<ZoneIndex>,
    has_images: bool,
    /// Whether the segment contains a clean shutdown record.
    is_clean: bool,
}

struct Ends {
    segments: Vec<Option<End>>,
    durable: Lsn,
    /// The highest epoch among records whose segment header is damaged.
    epoch: u32,
}

/// Finds the end of each segment's records, and the durable watermark.
fn find_ends(disk: &dyn Disk, dir: &Path, candidates: &[Candidate], damage: &mut Damage) -> Result<Ends> {
    let mut ends = Ends { segments: Vec::new(), durable: Lsn(0), epoch: 0 };
    for (i, candidate) in candidates.iter().enumerate() {
        let limit = limit_of(candidates, i);
        let path = segment_path(dir, candidate.number);
        let bytes = read_file(disk, &path, candidate.len)?;
        let end = candidate.header.map(|header| {
            let mut durable = header.durable;
            let mut zones = BTreeSet::new();
            let (mut has_images, mut is_clean) = (false, false);
            let mut records = Records::new(&bytes, &header, limit);
            for (record, _) in records.by_ref() {
                durable = durable.max(record.durable);
                if record.zone != NO_ZONE {
                    zones.insert(record.zone);
                }
                has_images |= record.kind == RecordKind::Image;
                is_clean |= record.kind == RecordKind::Clean;
            }
            let end = End { lsn: records.next_lsn(), offset: records.offset(), zones, has_images, is_clean };
            if end.lsn < limit {
                durable = durable.max(evidence_in_rest(&bytes, end.offset, end.lsn..limit, header.epoch).durable);
            }
            ends.durable = ends.durable.max(durable);
            end
        });
        if end.is_none() {
            let before = candidates.iter().take(i).rev().find_map(|c| c.header).map_or(0, |header| header.epoch);
            let found = evidence(&bytes, HEADER_BYTES, Lsn(0)..limit, before);
            if found.epoch > before {
                // The first header of an epoch is durable before any of its records is written.
                damage.found(damaged_header(&path, "it had been synced"))?;
            }
            ends.epoch = ends.epoch.max(found.epoch);
            ends.durable = ends.durable.max(found.durable);
        }
        ends.segments.push(end);
    }
    Ok(ends)
}

/// The first LSN of the next segment with an intact header. Records from there on in segment `i` were truncated.
fn limit_of(candidates: &[Candidate], i: usize) -> Lsn {
    candidates.iter().skip(i + 1).find_map(|c| c.header).map_or(Lsn(u64::MAX), |header| header.first)
}

/// Chains the segments together up to the first missing record. Reports corruption if that record was durable.
fn chain(
    scan: &mut Scan,
    dir: &Path,
    candidates: &[Candidate],
    ends: &[Option<End>],
    damage: &mut Damage,
) -> Result<()> {
    for (i, (candidate, end)) in candidates.iter().zip(ends).enumerate() {
        let last = scan.segments.last().map(|last| last.header);
        let missing = last.map(|last| last.number + 1).filter(|number| *number != candidate.number);
        let follows = |header: &SegmentHeader| {
            missing.is_none() && last.is_none_or(|last| header.first == scan.end && header.epoch >= last.epoch)
        };
        let (Some(header), Some(end)) = (candidate.header.filter(follows), end) else {
            if scan.durable >= scan.end {
                let path = segment_path(dir, missing.unwrap_or(candidate.number));
                damage.found(damaged_header(
                    &path,
                    &format!("everything up to record {} had been synced", scan.durable),
                ))?;
            }
            return Ok(());
        };
        scan.end = end.lsn;
        scan.zones.extend(&end.zones);
        scan.segments.push(Scanned { header, end: end.lsn });
        // If the next file is not the following segment, the next iteration reports that instead.
        let next = candidates.get(i + 1);
        let next_follows = next.is_none_or(|next| next.header.is_some() && next.number == header.number + 1);
        if end.lsn < limit_of(candidates, i) && next_follows {
            if scan.durable >= end.lsn {
                damage.found(damaged(&segment_path(dir, header.number), end.lsn, end.offset, scan.durable))?;
            }
            return Ok(());
        }
    }
    Ok(())
}

fn damaged(path: &Path, lsn: Lsn, offset: u64, durable: Lsn) -> String {
    format!(
        "WAL segment {}: record {lsn} at byte {offset} is damaged or missing, though everything up to record {durable} had been synced",
        path.display()
    )
}

fn damaged_header(path: &Path, why: &str) -> String {
    format!("WAL segment {} is missing, or its header is damaged, though {why}", path.display())
}

/// The advice appended to errors about a corrupt WAL.
pub(super) const ADVICE: &str = "nothing was changed; check the disk, then restore the data directory from a backup";

/// Restores journaled data to the content store.
///
/// Only the images of the last epoch count, and only after an unclean shutdown. All others are settled, and the space
/// that they cover may have been reused. An image that is about to be truncated is restored too, since it holds bytes
/// that really were written.
fn restore_images(
    scan: &mut Scan,
    disk: &dyn Disk,
    dir: &Path,
    ends: &[Option<End>],
    content: &dyn ContentSync,
) -> Result<()> {
    let Some(epoch) = scan.segments.last().map(|last| last.header.epoch) else { return Ok(()) };
    // `scan.segments` is a prefix of the candidates.
    let found = scan.segments.iter().zip(ends.iter().flatten()).filter(|(segment, _)| segment.header.epoch == epoch);
    let found: Vec<_> = found.collect();
    if found.iter().any(|(_, end)| end.is_clean) {
        return Ok(());
    }
    let mut plain = Vec::new();
    for (segment, _) in found.into_iter().filter(|(_, end)| end.has_images) {
        let path = segment_path(dir, segment.header.number);
        let bytes = read_file(disk, &path, segment.header.segment_bytes)?;
        for (record, payload) in Records::new(&bytes, &segment.header, segment.end) {
            if record.kind != RecordKind::Image {
                continue;
            }
            plain.clear();
            plain.extend_from_slice(payload);
            mask_image(record.epoch, record.lsn, &mut plain);
            let Some(image) = parse_image(&plain) else {
                return Err(Error::Corrupt(format!(
                    "WAL segment {}: record {} holds invalid journaled data; {ADVICE}",
                    path.display(),
                    record.lsn
                )));
            };
            content.replay(image)?;
            scan.has_images = true;
        }
    }
    Ok(())
}

/// Verifies the content checksums of the records above the watermark, and truncates the WAL at the first failure.
fn cut_unverified(scan: &mut Scan, disk: &dyn Disk, dir: &Path, content: &dyn ContentSync) -> Result<()> {
    let mut cut = None;
    for (i, segment) in scan.segments.iter().enumerate() {
        if segment.end.0 <= scan.durable.0 + 1 {
            continue;
        }
        let path = segment_path(dir, segment.header.number);
        let bytes = read_file(disk, &path, segment.header.segment_bytes)?;
        for (record, payload) in Records::new(&bytes, &segment.header, segment.end) {
            if record.lsn > scan.durable && record.kind == RecordKind::Command && !is_content_intact(payload, content)?
            {
                tracing::warn!(
                    "{}: the content that record {} refers to did not reach the disk before the crash; the last {} changes, which were never synced, are lost",
                    path.display(),
                    record.lsn,
                    scan.end.0 - record.lsn.0
                );
                cut = Some((i, record.lsn));
                break;
            }
        }
        if cut.is_some() {
            break;
        }
    }
    if let Some((i, lsn)) = cut {
        scan.segments.truncate(i + 1);
        if let Some(last) = scan.segments.last_mut() {
            last.end = lsn;
        }
        scan.end = lsn;
    }
    Ok(())
}

fn is_content_intact(payload: &[u8], content: &dyn ContentSync) -> Result<bool> {
    let command = Command::decode(payload)?;
    for piece in command.pieces() {
        if !content.verify(piece)? {
            return Ok(false);
        }
    }
    Ok(true)
}
