//! Converts the offline work and the conflicts of eventual zones for the control protocol.

use nexus::Volume;
use nexus::zones::{JoinedZone, ZoneConflict};
use nexus_control::{OfflineWork, RawPath, Reply, ZoneConflictStatus};
use nexus_kernel::{Clock, SystemClock};

/// This node's offline work in a zone. If that can't be read, a health condition says so.
pub(super) fn offline_work(volume: &Volume, joined: &JoinedZone) -> Option<OfflineWork> {
    let status = volume.zone_manager().offline().status(joined).ok()?;
    let seconds = u64::try_from(SystemClock.now().sec.saturating_sub(status.since?.sec)).unwrap_or(0);
    Some(OfflineWork { seconds, changes: status.changes, by_hand: status.by_hand, problem: status.problem })
}

pub(super) fn conflict_reply(conflicts: Vec<ZoneConflict>) -> Reply {
    let status = |conflict: ZoneConflict| ZoneConflictStatus {
        path: RawPath(conflict.path),
        copy: conflict.copy.map(RawPath),
        kind: conflict.kind.to_string(),
        member: conflict.member,
        here: conflict.is_own,
        time: conflict.time.sec,
    };
    Reply::ZoneConflicts { conflicts: conflicts.into_iter().map(status).collect() }
}
