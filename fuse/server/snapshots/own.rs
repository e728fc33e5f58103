//! The limits on the snapshots that principals below the operator level own.

use nexus::Volume;
use nexus::snapshots::SnapshotKind;
use nexus_control::SnapshotRequest;
use nexus_control::own_snapshots::prefix;
use nexus_errors::{CodedResult, error};

const MAX_OWN_SNAPSHOTS: usize = 64;
/// A user can have many agents, and together they must not use up the snapshots that a zone can have.
const MAX_OF_ALL_PRINCIPALS: usize = 4096;
/// Each restore leaves a snapshot that its sender cannot remove. They must not use up those that a zone can have.
const MAX_BEFORE_RESTORE: usize = 1024;

/// Fails if a request would add a snapshot beyond the limits.
pub fn check_limits(volume: &Volume, principal: &str, request: &SnapshotRequest) -> CodedResult<()> {
    let all = || volume.snapshots().list(false).map(Vec::into_iter);
    match request {
        SnapshotRequest::Create { .. }
            if all()?.filter(|one| one.name.starts_with(&prefix(principal))).count() >= MAX_OWN_SNAPSHOTS =>
        {
            Err(error!(LimitExceeded, "{principal} has {MAX_OWN_SNAPSHOTS} snapshots already").hint("remove one"))
        }
        SnapshotRequest::Create { .. }
            if all()?.filter(|one| one.name.starts_with("agent:") || one.name.starts_with("user:")).count()
                >= MAX_OF_ALL_PRINCIPALS =>
        {
            Err(error!(LimitExceeded, "users and agents have {MAX_OF_ALL_PRINCIPALS} snapshots already")
                .hint("an operator must remove some"))
        }
        SnapshotRequest::Restore { .. }
            if all()?.filter(|one| one.kind == SnapshotKind::BeforeRestore && one.expires.is_none()).count()
                >= MAX_BEFORE_RESTORE =>
        {
            Err(error!(LimitExceeded, "the volume has {MAX_BEFORE_RESTORE} before-restore snapshots")
                .hint("an operator must remove some"))
        }
        _ => Ok(()),
    }
}

/// Fails if a new agent would inherit the snapshots of a removed one, and with them files that its owner may not read.
pub fn check_name_is_free(volume: &Volume, agent: &str) -> CodedResult<()> {
    let prefix = prefix(&format!("agent:{agent}"));
    match volume.snapshots().list(false)?.iter().any(|one| one.name.starts_with(&prefix)) {
        true => Err(error!(AlreadyExists, "an agent {agent:?} still has snapshots").hint("choose another name")),
        false => Ok(()),
    }
}
