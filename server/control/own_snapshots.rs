//! A principal's own snapshots, which it may use below the operator level.
//!
//! They are those whose name starts with the principal and a colon. Other snapshots stay closed to it, because they may
//! hold files from before it had rights on their directory.

use crate::{NameRef, SnapshotRequest};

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DiffDetail, PathSelection};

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
