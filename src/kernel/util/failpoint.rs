//! Failpoints: named steps at which a test can crash the process, to check what the crash leaves behind.
//!
//! With `NEXUS_FAILPOINT=NAME`, the process aborts the first time that it reaches step `NAME`, without flushing or
//! closing anything. With `NAME:3` it aborts the third time. Failpoints work only in builds with debug assertions.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The names of the failpoints of content and zones. Those for blobs come first, in the order of a blob's life cycle.
const STEPS: [&str; 13] = [
    // A segment's checksums have been written.
    "seal.summed",
    // The segment's object has been stored.
    "seal.stored",
    // The segment's local file has left its original location, but the metadata has not been updated.
    "seal.moved",
    // The metadata records the blob as sealed.
    "seal.told",
    // The live data of a sparse, small or migrating blob has been copied to a segment for a remote store. That segment
    // has not been uploaded.
    "relocate.loaded",
    // The copy is in its final location, but the metadata has not been updated.
    "relocate.copied",
    // The metadata refers to the copy.
    "relocate.told",
    // A dead blob has been dropped from the metadata.
    "drop.told",
    // A dead blob's local file has been deleted, but its object has not.
    "delete.began",
    // A dead blob's object has been deleted, but its checksums have not.
    "delete.stored",
    // A blob has been evicted from the cache.
    "cache.evicted",
    // A directory that is being shared has been copied into its new zone, but the zone is not mounted.
    "share.filled",
    // The new zone has been mounted.
    "share.mounted",
];

/// The names of the failpoints of a patch that is applied in batches.
const PATCH_STEPS: [&str; 2] = [
    // A batch has been stored, but the patch has not committed.
    "patch.stored",
    // The patch has committed, and a batch has been applied.
    "patch.applied",
];

/// The names of the failpoints of an undo or merge in a tracked directory.
const TRACKED_STEPS: [&str; 3] = [
    // The intent is durable, and its removals are done.
    "tracked.removed",
    // One of its paths has been written.
    "tracked.written",
    // A file has been rewritten in place, but its attributes have not been set.
    "tracked.rewritten",
];

/// The names of the failpoints of a zone's store.
const ZONE_STORE_STEPS: [&str; 8] = [
    // An object has been stored, but the zone has no record of it.
    "zone-store.uploaded",
    // The zone has its record, but no extent refers to it.
    "zone-store.recorded",
    // An object that no file needs has been retired.
    "zone-store.retired",
    // A backup has been stored, but the zone does not count it as complete.
    "zone-store.backed-up",
    // Expired objects are about to be deleted.
    "zone-store.deleting",
    // They have been deleted, but their records have not.
    "zone-store.deleted",
    // An object has been copied to the new store, but its record names the old one.
    "zone-store.copied",
    // A restore has taken the store over, but the new zone is not mounted.
    "zone-store.fenced",
];

struct Armed {
    name: String,
    left: AtomicU64,
}

static ARMED: OnceLock<Option<Armed>> = OnceLock::new();

/// Marks a step. Aborts the process if this failpoint is armed and due.
pub fn reach(name: &str) {
    if !cfg!(debug_assertions) {
        return;
    }
    debug_assert!(
        [&STEPS[..], &PATCH_STEPS, &TRACKED_STEPS, &ZONE_STORE_STEPS].concat().contains(&name),
        "unknown failpoint {name}"
    );
    let armed = ARMED.get_or_init(|| parse(&std::env::var("NEXUS_FAILPOINT").ok()?));
    if let Some(armed) = armed
        && armed.name == name
        && armed.left.fetch_sub(1, Ordering::Relaxed) == 1
    {
        tracing::error!("failpoint {name}: aborting the process");
        std::process::abort();
    }
}

fn parse(text: &str) -> Option<Armed> {
    let (name, times) = text.split_once(':').unwrap_or((text, "1"));
    let times: u64 = times.parse().ok().filter(|times| *times > 0)?;
    (!name.is_empty()).then(|| Armed { name: name.to_owned(), left: AtomicU64::new(times) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_name_and_an_optional_count() {
        let armed = |text: &str| parse(text).map(|armed| (armed.name, armed.left.into_inner()));
        assert_eq!(armed("seal.stored"), Some(("seal.stored".to_owned(), 1)));
        assert_eq!(armed("seal.stored:3"), Some(("seal.stored".to_owned(), 3)));
        for bad in ["", "a:0", "a:x", ":1"] {
            assert_eq!(armed(bad), None, "{bad}");
        }
    }
}
