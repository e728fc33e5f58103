//! What changes in a zone, as people read it: paths instead of numbers, as far as they are known.

use std::time::Duration;

use nexus::zones::{JoinedZone, ZoneMemberId};

use super::ZoneMounts;
use crate::control::{Reply, ZoneChange};

/// Longest that one question waits.
const MOST: Duration = Duration::from_secs(60);

impl ZoneMounts {
    /// The next changes of a zone.
    pub(super) fn changes(
        &self,
        joined: &JoinedZone,
        from: Option<u64>,
        by: Option<ZoneMemberId>,
        wait: Duration,
    ) -> Result<Reply, String> {
        let events = joined.changes(from, by, wait.min(MOST)).map_err(|error| error.to_string())?;
        let Some(next) = events.last().map(|event| event.next) else {
            return Err("the zone has not said where it is; is it being closed?".to_owned());
        };
        let changes = joined.path_changes(&events).map_err(|error| error.to_string())?;
        let changes = changes.into_iter().map(|change| ZoneChange {
            next: change.next,
            change: change.kind.to_owned(),
            path: change.path.map(|path| String::from_utf8_lossy(&path).into_owned()),
            inode: change.inode.map(|ino| ino.0),
        });
        Ok(Reply::Changes { next, changes: changes.collect() })
    }
}
