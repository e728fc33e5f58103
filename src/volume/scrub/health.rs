//! The conditions for content that is known to be damaged or missing on this node.

use std::time::{Duration, Instant};

use nexus_content::integrity::{Integrity, LiveRanges};
use nexus_kernel::BlobId;
use nexus_kernel::util::ranges::Ranges;

use crate::config::ByteSize;
use crate::volume::affected::{self, AffectedFiles};
use crate::volume::data_dir::Layout;
use crate::volume::engine::Engine;
use crate::volume::health::{Condition, ConditionKind};
use crate::volume::zones::ZoneManager;

/// How many files a condition names, and how long it may look for their paths.
const MAX_NAMED: usize = 3;
const NAMING_TIME: Duration = Duration::from_millis(300);

/// Some blobs, and how many of their bytes are affected.
#[derive(Default)]
struct Affected {
    blobs: Vec<BlobId>,
    bytes: u64,
}

/// The damage that concerns the volume's own zone, and that which concerns replicated zones.
#[derive(Default)]
struct Damage {
    local: Affected,
    replicated: Affected,
}

/// Reports the known damage that a file, snapshot or branch is affected by.
pub(crate) fn conditions(engine: &Engine, zones: &ZoneManager) -> Vec<Condition> {
    let integrity = engine.integrity();
    let mut missing = Damage::default();
    for blob in engine.content.missing() {
        missing.add(&integrity, blob, integrity.missing_ranges(blob));
    }
    let mut wrong = Damage::default();
    for blob in integrity.damaged_blobs() {
        wrong.add(&integrity, blob, integrity.wrong_ranges(blob));
    }

    let mut problems = Vec::new();
    if let Some(first) = missing.replicated.blobs.first() {
        problems.push(format!(
            "{} content files of zones are missing here, truncated or without their checksums, such as {:016x}: they \
             are read and restored from other members' copies; content without a copy can't be read",
            missing.replicated.blobs.len(),
            first.0
        ));
    }
    if let Some(first) = missing.local.blobs.first() {
        problems.push(format!(
            "{} content files are missing, truncated or without their checksums, such as {:016x}{}",
            missing.local.blobs.len(),
            first.0,
            local_advice(engine, &missing.local.blobs)
        ));
    }
    if let Some(first) = wrong.replicated.blobs.first() {
        problems.push(format!(
            "{} of the zones' content is damaged here, such as in blob {:016x}: it is read and repaired from other \
             members' copies; content without a good copy can't be read, and `nexus-fuse fsck --deep` names its files",
            ByteSize(wrong.replicated.bytes),
            first.0
        ));
    }
    if let Some(first) = wrong.local.blobs.first() {
        problems.push(format!(
            "{} of content is damaged, such as in blob {:016x}{}",
            ByteSize(wrong.local.bytes),
            first.0,
            local_advice(engine, &wrong.local.blobs)
        ));
    }
    problems.extend(zones.replica_integrity().problem());

    let condition = |message| Condition::new(ConditionKind::ContentMissing, message);
    let mut conditions: Vec<_> = problems.into_iter().map(condition).collect();
    if let Some(error) = integrity.list_error() {
        conditions
            .push(Condition::unreadable(&error, "it lists damaged content: delete it, and run `nexus-fuse scrub`"));
    }
    if let Some(dir) = integrity.diverged_dir() {
        let message = format!(
            "zone content without checksums differed from its copy on another member, which is now used: this node's \
             version is in {}; delete that directory once you have checked the zone's files",
            dir.display()
        );
        conditions.push(condition(message).warning());
    }
    conditions
}

/// Names some files with damage in these blobs, and says what to do.
fn local_advice(engine: &Engine, blobs: &[BlobId]) -> String {
    let first = blobs.get(..MAX_NAMED).unwrap_or(blobs);
    let files = AffectedFiles::find(&*engine.root, &engine.content, &Layout::of(engine.path()), first);
    let names = files.and_then(|files| affected::names(&*engine.root, &files.all, Some(Instant::now() + NAMING_TIME)));
    let mut names = names.unwrap_or_default();
    names.truncate(MAX_NAMED);
    let examples = if names.is_empty() { String::new() } else { format!(", affecting {}", names.join(", ")) };
    format!(
        "{examples}: `nexus-fuse fsck --deep` names the files. They recover if the cache has the content or the blob is \
         put back; otherwise restore them from a backup, or delete them"
    )
}

impl Damage {
    fn add(&mut self, integrity: &Integrity, blob: BlobId, ranges: Ranges) {
        // If the metadata cannot be read, the damage may matter.
        let live = integrity.live(blob, &ranges).unwrap_or(LiveRanges { local: ranges, ..LiveRanges::default() });
        for (affected, ranges) in [(&mut self.local, live.local), (&mut self.replicated, live.replicated)] {
            if !ranges.is_empty() {
                affected.blobs.push(blob);
                affected.bytes = affected.bytes.saturating_add(ranges.bytes());
            }
        }
    }
}
