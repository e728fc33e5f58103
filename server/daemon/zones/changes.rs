//! Serves `zone watch`: a zone's change feed, with inode numbers resolved to paths where possible.

use std::time::Duration;

use nexus::zones::{JoinedZone, ZoneMemberId};
use nexus_control::{Reply, ZoneChange};
use nexus_errors::{CodedResult, error};

/// The longest that one request waits for a change.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// Returns the next changes of a zone, from this node's feed or that of member `by`.
pub(super) fn next_changes(
    joined: &JoinedZone,
    from: Option<u64>,
    by: Option<ZoneMemberId>,
    wait: Duration,
) -> CodedResult<Reply> {
    let events = joined.changes(from, by, wait.min(MAX_WAIT))?;
    let Some(next) = events.last().map(|event| event.next) else {
        return Err(error!(Unavailable, "the zone did not report its log position; it may be closing"));
    };
    let changes = joined.path_changes(&events)?;
    let changes = changes.into_iter().map(|change| ZoneChange {
        next: change.next,
        change: change.kind.to_owned(),
        path: change.path.map(|path| String::from_utf8_lossy(&path).into_owned()),
        inode: change.inode.map(|ino| ino.0),
    });
    Ok(Reply::Changes { next, changes: changes.collect() })
}
