//! A principal's own snapshots, which it may use below the operator level.
//!
//! They are those whose name starts with the principal and a colon. Other snapshots stay closed to it, because they may
//! hold files from before it had rights on their directory.

use nexus::Volume;
use nexus::snapshots::SnapshotKind;

use super::requests::text;
use crate::control::{NameRef, SnapshotRequest};

const MAX_OWN_SNAPSHOTS: usize = 64;
/// A user can have many agents, and together they must not use up the snapshots that a zone can have.
const MAX_OF_ALL_PRINCIPALS: usize = 4096;
/// Each restore leaves a snapshot that its sender cannot remove. They must not use up those that a zone can have.
const MAX_BEFORE_RESTORE: usize = 1024;

/// The start of the names of a principal's own snapshots. The name of a user or agent has no colon.
pub fn prefix(principal: &str) -> String {
    format!("{principal}:")
}

/// Whether a request names only snapshots of `principal`.
pub fn covers(principal: &str, request: &SnapshotRequest) -> bool {
    let is_own = |name: &NameRef| name.name.starts_with(&prefix(principal));
    match request {
        SnapshotRequest::Create { name: Some(name), .. } | SnapshotRequest::ListNamed { prefix: name } => {
            name.starts_with(&prefix(principal))
        }
        SnapshotRequest::Diff { from, to, .. } => is_own(from) && to.iter().all(is_own),
        SnapshotRequest::Restore { snapshot, .. } | SnapshotRequest::PreviewRestore { snapshot, .. } => {
            is_own(snapshot)
        }
        SnapshotRequest::Remove { snapshots, force: false } => snapshots.iter().all(is_own),
        _ => false,
    }
}

/// Fails if a request would add a snapshot beyond the limits.
pub fn check_limits(volume: &Volume, principal: &str, request: &SnapshotRequest) -> Result<(), String> {
    let all = || volume.snapshots().list(false).map(Vec::into_iter).map_err(text);
    match request {
        SnapshotRequest::Create { .. }
            if all()?.filter(|one| one.name.starts_with(&prefix(principal))).count() >= MAX_OWN_SNAPSHOTS =>
        {
            Err(format!("{principal} has {MAX_OWN_SNAPSHOTS} snapshots already: remove one"))
        }
        SnapshotRequest::Create { .. }
            if all()?.filter(|one| one.name.starts_with("agent:") || one.name.starts_with("user:")).count()
                >= MAX_OF_ALL_PRINCIPALS =>
        {
            Err(format!(
                "users and agents have {MAX_OF_ALL_PRINCIPALS} snapshots already: an operator must remove some"
            ))
        }
        SnapshotRequest::Restore { .. }
            if all()?.filter(|one| one.kind == SnapshotKind::BeforeRestore && one.expires.is_none()).count()
                >= MAX_BEFORE_RESTORE =>
        {
            Err(format!("the volume has {MAX_BEFORE_RESTORE} before-restore snapshots: an operator must remove some"))
        }
        _ => Ok(()),
    }
}

/// Fails if a new agent would inherit the snapshots of a removed one, and with them files that its owner may not read.
pub fn check_name_is_free(volume: &Volume, agent: &str) -> Result<(), String> {
    let prefix = prefix(&format!("agent:{agent}"));
    match volume.snapshots().list(false).map_err(text)?.iter().any(|one| one.name.starts_with(&prefix)) {
        true => Err(format!("an agent {agent:?} still has snapshots: choose another name")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{DiffDetail, PathSelection};

    #[test]
    fn a_request_that_names_any_other_snapshot_is_not_covered() {
        let name = |name: &str| NameRef { name: name.to_owned(), dir: None };
        let requests = |other: &str| {
            let (selection, detail) = (PathSelection::default(), DiffDetail::Patch);
            [
                SnapshotRequest::Diff { from: name("agent:a:x"), to: Some(name(other)), selection, detail },
                SnapshotRequest::ListNamed { prefix: other.to_owned() },
                SnapshotRequest::Restore { snapshot: name(other), path: None },
                SnapshotRequest::PreviewRestore { snapshot: name(other), path: None },
                SnapshotRequest::Remove { snapshots: vec![name("agent:a:x"), name(other)], force: false },
            ]
        };
        assert!(requests("agent:a:y").iter().all(|request| covers("agent:a", request)));
        for other in ["daily", "agent:ab:x", "user:a:x", "agent:a"] {
            assert!(!requests(other).iter().any(|request| covers("agent:a", request)), "{other}");
        }
    }
}
