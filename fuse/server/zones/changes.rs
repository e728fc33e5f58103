//! Serves `zone watch`: a zone's change feed, with inode numbers resolved to paths where possible.

use std::time::Duration;

use nexus::zones::{JoinedZone, ZoneMemberId};

use super::Zones;
use nexus_control::{Reply, ZoneChange};

/// The longest that one request waits for a change.
const MAX_WAIT: Duration = Duration::from_secs(60);

impl Zones {
    /// Returns the next changes of a zone, from this node's feed or that of member `by`.
    pub(super) fn changes(
        &self,
        joined: &JoinedZone,
        from: Option<u64>,
        by: Option<ZoneMemberId>,
        wait: Duration,
    ) -> Result<Reply, String> {
        let events = joined.changes(from, by, wait.min(MAX_WAIT)).map_err(|error| error.to_string())?;
        let Some(next) = events.last().map(|event| event.next) else {
            return Err("the zone did not report its log position; it may be closing".to_owned());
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
