//! Publishes the bucket location of this node's uploaded blobs.
//!
//! Each blob gets a [`BlobLocator`] in the zone's `sys` table, so that members with access to the same bucket can read
//! it directly. The records of deleted blobs are removed.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, BlobLocator};
use nexus_kernel::query::scan::{blobs_with_locators, member_blobs};
use nexus_kernel::{Command, ContentStore, Result, Zone};

use crate::cluster::node::{JoinedZone, heartbeat, pacing};

/// Minimum interval between scans of a changing zone.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The interval is at least this multiple of the last scan's duration.
const INTERVAL_FACTOR: u32 = 100;
/// Maximum number of records that one pass writes or removes.
const MAX_COMMANDS: usize = 4096;

/// Maintains the records until the zone is closed.
pub(crate) async fn run(zone: Weak<JoinedZone>, content: Arc<dyn ContentStore>, writer: u32) {
    let (mut seen, mut pause) = (None, MIN_INTERVAL);
    loop {
        tokio::time::sleep(pause).await;
        pacing::wait_for_quorum(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        let applied = Some(joined.zone().replica().applied());
        if applied == seen {
            drop(joined);
            heartbeat::wait_while_quiescent(&zone).await;
            continue;
        }
        let content = content.clone();
        let pass = tokio::task::spawn_blocking(move || -> Result<Duration> {
            let began = Instant::now();
            let due = due(&joined, &*content, writer)?;
            let scan_time = began.elapsed();
            due.iter().try_for_each(|command| joined.zone().propose(command).map(drop))?;
            Ok(scan_time)
        });
        // No retry is needed on failure: the applied index moves when the zone accepts changes again.
        seen = applied;
        match pass.await {
            Ok(Ok(scan_time)) => pause = MIN_INTERVAL.max(scan_time * INTERVAL_FACTOR),
            Ok(Err(error)) => tracing::debug!("cannot publish blob locations yet: {error}"),
            Err(_) => return,
        }
    }
}

/// Returns the commands to propose. The leader removes stale records, because their writer may be gone.
fn due(joined: &JoinedZone, content: &dyn ContentStore, writer: u32) -> Result<Vec<Command>> {
    let zone: &dyn Zone = &**joined.zone();
    // Read in this order, because a blob is created before its record.
    let (published, blobs) = (blobs_with_locators(zone)?, member_blobs(zone)?);
    let leads = joined.zone().group().status().leader == Some(joined.member());
    let stale = published.iter().filter(|blob| leads && !blobs.contains_key(blob));
    let stale = stale.map(|blob| Ok(Command::SetSys { key: BlobLocator::key(*blob), value: None }));
    let unpublished = blobs.keys().filter(|blob| blob.origin().0 == writer && !published.contains(blob));
    let fresh = unpublished.filter_map(|blob| Some((*blob, content.locator(*blob)?))).map(|(blob, receipt)| {
        Ok(Command::SetSys { key: BlobLocator::key(blob), value: Some(model::encode(&receipt)?.to_vec()) })
    });
    fresh.chain(stale).take(MAX_COMMANDS).collect()
}
