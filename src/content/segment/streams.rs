//! Write streams: chooses the segment that each write goes to.
//!
//! - Small writes from all files share one segment.
//! - A file that is written sequentially gets its own stream. Offsets in the segment mirror offsets in the file, so its
//!   extents merge.
//! - Data copied by GC has a separate stream, which keeps long-lived data apart from new data.
//!
//! Each security domain ([`SecurityDomain`]) has its own set of streams.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_kernel::ports::content::{SecurityDomain, WriteHint};
use nexus_kernel::{Error, Ino, Result};

use crate::segment::runs::Runs;
use crate::segment::{Reserved, Segment};

/// Writes of at least this size are block-aligned in the segment, if their length is a whole number of blocks.
const ALIGN_FROM: u64 = 16 << 10;
/// The alignment threshold for GC copies. Their padding must stay below the compaction threshold, or the copies would
/// be compacted again and again.
const ALIGN_COPIES_FROM: u64 = 256 << 10;
/// The alignment that direct reads need; it does not depend on the page size.
const BLOCK: u64 = 4096;
/// A sequential run starts on a checksum frame boundary, so that its writes fill whole frames.
const RUN_ALIGN: u64 = crate::checksum::format::MAX_FRAME_BYTES;
/// The preallocation step that a zone starts with.
const FIRST_ZONE_STEP: u64 = 64 << 10;
/// A file's stream may be reassigned once it has been idle for this many writes to any file.
const STREAM_IDLE_WRITES: u64 = 64;

/// Size limits for the write streams of one store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamSizes {
    /// Capacity of a shared segment.
    pub shared: u64,
    /// Capacity of a segment in a file's stream or the GC stream.
    pub stream: u64,
    /// Sequential bytes after which a file gets its own stream.
    pub stream_after: u64,
    /// Maximum number of per-file streams.
    pub streams: usize,
    /// Preallocation step.
    pub step: u64,
}

/// Creates an empty segment with the given capacity.
pub(crate) type MakeSegment<'a> = dyn FnMut(u64) -> Result<Arc<Segment>> + 'a;

/// The origin of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    /// A write to a file.
    File(WriteHint),
    /// A copy made by GC.
    Gc(SecurityDomain),
}

impl Origin {
    /// The nodes that may read the data.
    pub(crate) fn domain(self) -> SecurityDomain {
        match self {
            Origin::File(hint) => hint.audience,
            Origin::Gc(domain) => domain,
        }
    }
}

/// All write streams of one store.
pub(crate) struct WriteStreams {
    sizes: StreamSizes,
    domains: BTreeMap<SecurityDomain, DomainStreams>,
    shut_down: bool,
}

/// The write streams of one security domain.
struct DomainStreams {
    sizes: StreamSizes,
    shared: Option<Arc<Segment>>,
    copies: Option<Arc<Segment>>,
    streams: Vec<FileStream>,
    runs: Runs,
    writes: u64,
    /// The bytes written to a zone, which bound its preallocation.
    written_bytes: u64,
}

struct FileStream {
    segment: Option<Arc<Segment>>,
    owner: Option<Ino>,
    /// The file offset that maps to `segment_base`.
    file_base: u64,
    /// The segment offset that `file_base` maps to.
    segment_base: u64,
    last_used: u64,
}

impl WriteStreams {
    /// Creates an empty set. Segments are created on demand.
    pub(crate) fn new(sizes: StreamSizes) -> WriteStreams {
        WriteStreams { sizes, domains: BTreeMap::new(), shut_down: false }
    }

    /// The size limits in effect.
    pub(crate) fn sizes(&self) -> &StreamSizes {
        &self.sizes
    }

    /// Resumes writing to a private segment that a previous process left open. Returns false if no stream is free for
    /// it.
    pub(crate) fn adopt(&mut self, segment: &Arc<Segment>) -> bool {
        self.domain(SecurityDomain::Private).adopt(segment)
    }

    /// Allocates a range for a write of `len` bytes. With `preallocate`, it may take disk space for later writes too.
    pub(crate) fn reserve(
        &mut self,
        origin: Origin,
        (len, preallocate): (u64, bool),
        now_ms: u64,
        make: &mut MakeSegment<'_>,
    ) -> Result<Reserved> {
        if self.shut_down {
            return Err(Error::NoStore);
        }
        let mut step = if preallocate { self.sizes.step } else { 0 };
        let streams = self.domain(origin.domain());
        // Each zone has segments of its own, and most of a thousand zones get few writes.
        if origin.domain() != SecurityDomain::Private {
            streams.written_bytes = streams.written_bytes.saturating_add(len);
            step = step.min(streams.written_bytes.max(FIRST_ZONE_STEP));
        }
        streams.reserve(origin, (len, step), now_ms, make)
    }

    /// Closes all segments and rejects further writes.
    pub(crate) fn shut_down(&mut self) {
        self.shut_down = true;
        self.close_segments(|_| true);
    }

    /// Releases the stream of a file that has no writers left. The next file continues in the same segment.
    pub(crate) fn closed(&mut self, ino: Ino) {
        self.domains.values_mut().for_each(|streams| streams.closed(ino));
    }

    /// Closes the segments that `choose` selects. Their streams create new ones on demand.
    pub(crate) fn close_segments(&mut self, mut choose: impl FnMut(&Arc<Segment>) -> bool) {
        self.domains
            .retain(|domain, streams| streams.close_segments(&mut choose) || *domain == SecurityDomain::Private);
    }

    fn domain(&mut self, domain: SecurityDomain) -> &mut DomainStreams {
        let sizes = self.sizes;
        let new = || DomainStreams {
            sizes,
            shared: None,
            copies: None,
            streams: Vec::new(),
            runs: Runs::default(),
            writes: 0,
            written_bytes: 0,
        };
        self.domains.entry(domain).or_insert_with(new)
    }
}

impl DomainStreams {
    fn adopt(&mut self, segment: &Arc<Segment>) -> bool {
        if self.shared.is_none() {
            self.shared = Some(Arc::clone(segment));
            return true;
        }
        if self.streams.len() < self.sizes.streams {
            self.streams.push(FileStream::free(Some(Arc::clone(segment))));
            return true;
        }
        false
    }

    fn reserve(
        &mut self,
        origin: Origin,
        (len, step): (u64, u64),
        now_ms: u64,
        make: &mut MakeSegment<'_>,
    ) -> Result<Reserved> {
        self.writes += 1;
        let hint = match origin {
            Origin::Gc(_) => {
                return append(
                    &mut self.copies,
                    (len, alignment(len, ALIGN_COPIES_FROM)),
                    self.sizes.stream,
                    step,
                    now_ms,
                    make,
                );
            }
            Origin::File(hint) => hint,
        };
        let run = self.runs.note(hint.ino, hint.offset, len);
        if let Some(reserved) = self.stream(hint, (len, step), run, now_ms, make)? {
            return Ok(reserved);
        }
        append(&mut self.shared, (len, alignment(len, ALIGN_FROM)), self.sizes.shared, step, now_ms, make)
    }

    /// Allocates in the file's own stream, if it has one or its run is long enough to get one.
    fn stream(
        &mut self,
        hint: WriteHint,
        (len, step): (u64, u64),
        run: u64,
        now_ms: u64,
        make: &mut MakeSegment<'_>,
    ) -> Result<Option<Reserved>> {
        let (sizes, writes) = (self.sizes, self.writes);
        let is_long_run = run >= sizes.stream_after;
        let stream = match self.streams.iter_mut().find(|stream| stream.owner == Some(hint.ino)) {
            Some(stream) => stream,
            None if is_long_run => match self.claim_stream() {
                Some(stream) => {
                    stream.owner = Some(hint.ino);
                    stream.rebase(hint.offset);
                    stream
                }
                None => return Ok(None),
            },
            None => return Ok(None),
        };
        if let Some(reserved) = stream.place(hint.offset, len, step, now_ms)? {
            stream.last_used = writes;
            return Ok(Some(reserved));
        }
        if !is_long_run {
            return Ok(None);
        }
        // The run continues where the stream cannot follow: after a seek in the file, or past the end of the segment.
        stream.last_used = writes;
        stream.rebase(hint.offset);
        if let Some(reserved) = stream.place(hint.offset, len, step, now_ms)? {
            return Ok(Some(reserved));
        }
        let fresh = make(sizes.stream.max(len))?;
        if let Some(full) = stream.segment.replace(fresh) {
            full.close();
        }
        stream.rebase(hint.offset);
        stream.place(hint.offset, len, step, now_ms)
    }

    /// Finds an unassigned stream, or one whose file has been idle for long enough.
    fn claim_stream(&mut self) -> Option<&mut FileStream> {
        let free = self.streams.iter().position(|stream| stream.owner.is_none());
        let index = match free {
            Some(index) => index,
            None if self.streams.len() < self.sizes.streams => {
                self.streams.push(FileStream::free(None));
                self.streams.len() - 1
            }
            None => {
                let (index, stream) = self.streams.iter().enumerate().min_by_key(|(_, stream)| stream.last_used)?;
                if self.writes - stream.last_used < STREAM_IDLE_WRITES {
                    return None;
                }
                index
            }
        };
        self.streams.get_mut(index)
    }

    fn closed(&mut self, ino: Ino) {
        self.runs.forget(ino);
        for stream in self.streams.iter_mut().filter(|stream| stream.owner == Some(ino)) {
            stream.owner = None;
        }
    }

    /// Returns whether any segment stays open.
    fn close_segments(&mut self, mut choose: impl FnMut(&Arc<Segment>) -> bool) -> bool {
        let (streams, mut is_any_open) = (self.streams.iter_mut().map(|stream| &mut stream.segment), false);
        for slot in [&mut self.shared, &mut self.copies].into_iter().chain(streams) {
            if let Some(segment) = slot.take_if(|segment| choose(segment)) {
                segment.close();
            }
            is_any_open |= slot.is_some();
        }
        is_any_open
    }
}

impl FileStream {
    fn free(segment: Option<Arc<Segment>>) -> FileStream {
        FileStream { segment, owner: None, file_base: 0, segment_base: 0, last_used: 0 }
    }

    /// Maps file offset `offset` to the end of the segment.
    fn rebase(&mut self, offset: u64) {
        self.file_base = offset;
        self.segment_base = match &self.segment {
            Some(segment) => {
                segment.forget_gaps();
                segment.tail().next_multiple_of(RUN_ALIGN)
            }
            None => 0,
        };
    }

    fn place(&self, offset: u64, len: u64, step: u64, now_ms: u64) -> Result<Option<Reserved>> {
        let Some(segment) = &self.segment else { return Ok(None) };
        let at = match offset.checked_sub(self.file_base) {
            Some(skip) => self.segment_base.checked_add(skip),
            None => None,
        };
        match at {
            Some(at) => segment.place(at, len, step, now_ms),
            None => Ok(None),
        }
    }
}

fn alignment(len: u64, from: u64) -> u64 {
    if len >= from && len.is_multiple_of(BLOCK) { BLOCK } else { 1 }
}

/// Allocates at the end of the segment in `slot`, replacing the segment if it is full.
fn append(
    slot: &mut Option<Arc<Segment>>,
    (len, align): (u64, u64),
    limit: u64,
    step: u64,
    now_ms: u64,
    make: &mut MakeSegment<'_>,
) -> Result<Reserved> {
    if let Some(segment) = slot {
        if let Some(reserved) = segment.append(len, align, step, now_ms)? {
            return Ok(reserved);
        }
        segment.close();
        *slot = None;
    }
    let fresh = slot.insert(make(limit.max(len))?);
    match fresh.append(len, align, step, now_ms)? {
        Some(reserved) => Ok(reserved),
        None => Err(Error::Io("a new segment rejected its first write".into())),
    }
}
