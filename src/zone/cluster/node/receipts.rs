//! Keeps a [`Receipt`] in a zone's state for each of this node's blobs that is in a bucket, so that members with the
//! same bucket can read it there; and takes those away whose blobs are gone.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, Receipt};
use nexus_kernel::scan::{receipts, zone_blobs};
use nexus_kernel::{Command, ContentStore, Result, Zone};

use super::joined::JoinedZone;
use super::pulse;

/// Least time between two looks at a zone that changes, and how many times as long as a look it is.
const PAUSE: Duration = Duration::from_secs(1);
const REST: u32 = 100;
/// Receipts that one pass writes or removes.
const AT_ONCE: usize = 4096;

/// Looks after a zone's receipts until it is gone.
pub async fn run(zone: Weak<JoinedZone>, content: Arc<dyn ContentStore>, writer: u32) {
    let (mut seen, mut pause) = (None, PAUSE);
    loop {
        tokio::time::sleep(pause).await;
        let Some(joined) = zone.upgrade() else { return };
        let applied = Some(joined.zone().replica().applied());
        if applied == seen {
            drop(joined);
            pulse::rested(&zone).await;
            continue;
        }
        let content = content.clone();
        let pass = tokio::task::spawn_blocking(move || -> Result<Duration> {
            let began = Instant::now();
            let due = due(&joined, &*content, writer)?;
            let looked = began.elapsed();
            due.iter().try_for_each(|command| joined.zone().propose(command).map(drop))?;
            Ok(looked)
        });
        // A zone that takes no changes now will have changed by the time that it does.
        seen = applied;
        match pass.await {
            Ok(Ok(looked)) => pause = PAUSE.max(looked * REST),
            Ok(Err(error)) => tracing::debug!("a zone is not told now what is in buckets: {error}"),
            Err(_) => return,
        }
    }
}

/// What is to be proposed. Who leads removes them, as their writer may be gone.
fn due(joined: &JoinedZone, content: &dyn ContentStore, writer: u32) -> Result<Vec<Command>> {
    let zone: &dyn Zone = &**joined.zone();
    // In this order: a blob is there before its receipt.
    let (told, blobs) = (receipts(zone)?, zone_blobs(zone)?);
    let leads = joined.zone().group().status().leader == Some(joined.member());
    let stale = told.iter().filter(|blob| leads && !blobs.contains_key(blob));
    let stale = stale.map(|blob| Ok(Command::SetSys { key: Receipt::key(*blob), value: None }));
    let untold = blobs.keys().filter(|blob| blob.origin().0 == writer && !told.contains(blob));
    let fresh = untold.filter_map(|blob| Some((*blob, content.receipt(*blob)?))).map(|(blob, receipt)| {
        Ok(Command::SetSys { key: Receipt::key(blob), value: Some(model::encode(&receipt)?.to_vec()) })
    });
    fresh.chain(stale).take(AT_ONCE).collect()
}
