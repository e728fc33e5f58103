//! Settings of the content store and of GC. Sizes are in bytes and times in milliseconds. On a small disk, sizes are
//! scaled down when the store opens.

/// Settings of a [`crate::SegmentStore`].
#[derive(Clone, Debug)]
pub struct ContentConfig {
    /// The high 24 bits of the blob ids that this node allocates; random for each data directory.
    pub writer: u32,
    /// Blobs numbered below this were uploaded before the volume was restored from a backup. Backups do not include
    /// checksums, so these are rebuilt on first read.
    pub restored_below: u64,
    /// Read-only inspection: no content file may be removed.
    pub look_only: bool,
    /// Whether fsync waits for the upload to a remote store, unless the file's placement says otherwise.
    pub fsync_uploads: bool,
    /// Size at which a segment shared by many files is closed.
    pub segment_bytes: u64,
    /// Size at which a segment of sequentially written files is closed.
    pub stream_segment_bytes: u64,
    /// A file gets its own write stream after this many sequential bytes.
    pub stream_after_bytes: u64,
    /// Maximum number of files with their own write stream.
    pub stream_lanes: usize,
    /// How much disk space a segment preallocates at a time.
    pub allocate_step_bytes: u64,
    /// Writeback starts each time this much has been written to a segment.
    pub writeback_step_bytes: u64,
    /// Writes fail when less than this is free. `None` means 1% of the disk, clamped to between 64 and 512 MiB, and
    /// never more than 5%.
    pub reserve_bytes: Option<u64>,
    /// Maximum number of sealed blobs whose files are kept open.
    pub sealed_files: usize,
    /// Maximum number of closed, unsealed segments whose files are kept open.
    pub closed_files: usize,
    /// How long a write on a full disk waits for a busy GC thread when there is no garbage. If there is garbage, the
    /// write waits for as long as collection takes.
    pub full_wait_ms: u64,
}

impl Default for ContentConfig {
    fn default() -> ContentConfig {
        ContentConfig {
            writer: 1,
            restored_below: 0,
            look_only: false,
            fsync_uploads: true,
            segment_bytes: 64 << 20,
            stream_segment_bytes: 256 << 20,
            stream_after_bytes: 1 << 20,
            stream_lanes: 8,
            allocate_step_bytes: 8 << 20,
            writeback_step_bytes: 8 << 20,
            reserve_bytes: None,
            sealed_files: 256,
            closed_files: 64,
            full_wait_ms: 3_000,
        }
    }
}

/// Settings of a [`crate::Reclaimer`].
#[derive(Clone, Debug)]
pub struct ReclaimConfig {
    /// Time between passes when nothing wakes the GC thread.
    pub interval_ms: u64,
    /// An open segment is sealed after this long without a write, if it holds at least `idle_seal_bytes`.
    pub idle_seal_ms: u64,
    /// Minimum size of a segment that is sealed for being idle.
    pub idle_seal_bytes: u64,
    /// A segment for a remote store is uploaded after this long without a write, however small it is, subject to
    /// `early_seals`.
    pub early_seal_ms: u64,
    /// Burst size of the rate limit on early uploads of small segments.
    pub early_seals: u64,
    /// Refill interval of that rate limit: one more upload is allowed each time this has passed.
    pub early_seal_every_ms: u64,
    /// Maximum time that a segment for a remote store stays open, even under constant writes.
    pub longest_open_ms: u64,
    /// Grace period between finding a blob dead and dropping it. It is skipped when disk space is short.
    pub drop_grace_ms: u64,
    /// A sealed blob with less than this percentage of live bytes is compacted.
    pub compact_below_percent: u64,
    /// A sealed remote blob with fewer live bytes than this is a candidate for merging.
    pub merge_below_bytes: u64,
    /// Candidates of similar size are merged once a store has this many.
    pub merge_blobs: usize,
    /// Maximum average rate at which GC copies data out of remote blobs.
    pub far_copy_bytes_per_s: u64,
    /// Maximum bytes that one pass copies, or reads for sealing.
    pub pass_bytes: u64,
    /// Maximum number of extents in one `Relocate` command.
    pub moves_per_command: usize,
    /// How long the GC thread sleeps after a pass that copied data, as a percentage of the pass's duration.
    pub rest_percent: u64,
}

impl Default for ReclaimConfig {
    fn default() -> ReclaimConfig {
        ReclaimConfig {
            interval_ms: 2_000,
            idle_seal_ms: 300_000,
            idle_seal_bytes: 8 << 20,
            early_seal_ms: 1_000,
            early_seals: 6,
            early_seal_every_ms: 10_000,
            longest_open_ms: 30_000,
            drop_grace_ms: 2_000,
            compact_below_percent: 50,
            merge_below_bytes: 4 << 20,
            merge_blobs: 16,
            far_copy_bytes_per_s: 8 << 20,
            pass_bytes: 32 << 20,
            moves_per_command: 256,
            rest_percent: 300,
        }
    }
}
