//! Publishes this node's command version and incarnation id after it opens a zone.

use std::sync::Weak;
use std::time::Duration;

use nexus_kernel::command::known_version;
use nexus_kernel::{Command, Error, ReadSet, Result, Zone, model};

use super::incarnation;
use crate::cluster::node::{JoinedZone, heartbeat, pacing};
use crate::cluster::raft::{announced, version_key};

/// Retry interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Retries until everything is committed.
pub async fn run(zone: Weak<JoinedZone>) {
    loop {
        pacing::wait_for_quorum(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        // Until a new member has caught up, the version recorded at its join applies.
        if joined.has_vote() {
            let done = tokio::task::spawn_blocking(move || announce(&joined)).await;
            match done.unwrap_or_else(|error| Err(Error::Io(error.to_string()))) {
                Ok(()) => return,
                Err(error) => tracing::debug!("cannot announce this node's version yet: {error}"),
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        heartbeat::wait_while_quiescent(&zone).await;
    }
}

fn announce(joined: &JoinedZone) -> Result<()> {
    joined.zone().be_current(ReadSet::Anything)?;
    let (key, mut current) = (version_key(joined.member()), None);
    joined.zone().read(&mut |state| {
        current = announced(state, joined.member())?;
        Ok(())
    })?;
    if current != Some(known_version()) {
        let value = Some(model::encode(&known_version())?.to_vec());
        joined.zone().propose(&Command::SetSys { key, value })?;
    }
    incarnation::record(joined)?;
    // A switch to the strong mode would wait for it in vain.
    joined.zone().release_inherited_delegation()
}
