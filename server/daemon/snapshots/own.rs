//! Which snapshots and branches principals below admin own, and how many they may have.

use nexus::Volume;
use nexus::snapshots::SnapshotKind;
use nexus_control::own_snapshots::prefix;
use nexus_control::{SnapshotRequest, denial};
use nexus_errors::{CodedResult, error};
use nexus_kernel::Timestamp;
use nexus_services::Caller;
use nexus_services::api::Level;

const MAX_OWN_SNAPSHOTS: usize = 64;
/// A user can have many agents, and together they must not use up the snapshots that a zone can have.
const MAX_OF_ALL_PRINCIPALS: usize = 4096;
/// Each restore leaves a snapshot that its sender cannot remove. They must not use up those that a zone can have.
const MAX_BEFORE_RESTORE: usize = 1024;
/// The branches of a user below the operator level and its agents, unless the server has another limit.
const DEFAULT_MAX_BRANCHES: usize = 64;

/// Tells what a caller's user has made from what an earlier user of that name has left.
#[derive(Clone, Copy)]
pub(crate) struct Tenure {
    since_ns: i64,
}

impl Tenure {
    pub(crate) fn of(volume: &Volume, caller: &Caller) -> CodedResult<Tenure> {
        Ok(Tenure { since_ns: volume.service_manager().user_since_ns(caller)? })
    }

    pub(crate) fn includes(self, created: Timestamp) -> bool {
        created.sec.saturating_mul(1_000_000_000).saturating_add(created.nsec.into()) >= self.since_ns
    }
}

/// Fails if a request about the caller's own snapshots names one of an earlier user of that name.
pub(crate) fn check_not_inherited(volume: &Volume, caller: &Caller, request: &SnapshotRequest) -> CodedResult<()> {
    let names = match request {
        SnapshotRequest::Diff { from, to, .. } => Vec::from_iter([from].into_iter().chain(to)),
        SnapshotRequest::Restore { snapshot, .. } | SnapshotRequest::PreviewRestore { snapshot, .. } => vec![snapshot],
        SnapshotRequest::Remove { snapshots, .. } => Vec::from_iter(snapshots),
        _ => return Ok(()),
    };
    let tenure = Tenure::of(volume, caller)?;
    for snapshot in volume.snapshots().list(false)? {
        if names.iter().any(|name| name.name == snapshot.name) && !tenure.includes(snapshot.created) {
            return Err(denial(format!("snapshot {:?} is of an earlier user with your name", snapshot.name)));
        }
    }
    Ok(())
}

/// Fails if a request would add a snapshot beyond the limits.
pub(crate) fn check_limits(
    volume: &Volume,
    caller: &Caller,
    principal: &str,
    request: &SnapshotRequest,
) -> CodedResult<()> {
    let all = || volume.snapshots().list(false).map(Vec::into_iter);
    let own_count = || -> CodedResult<usize> {
        let tenure = Tenure::of(volume, caller)?;
        Ok(all()?.filter(|one| one.name.starts_with(&prefix(principal)) && tenure.includes(one.created)).count())
    };
    match request {
        SnapshotRequest::Create { .. } if own_count()? >= MAX_OWN_SNAPSHOTS => {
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
        SnapshotRequest::Merge { .. } | SnapshotRequest::MergeWithMarkers { .. } => {
            check_count(volume, SnapshotKind::BeforeRestore, "merges and restores")
        }
        _ => Ok(()),
    }
}

/// Fails if the volume has so many snapshots of a kind that only operators may cause more. `causes` leave such snapshots.
pub(crate) fn check_count(volume: &Volume, kind: SnapshotKind, causes: &str) -> CodedResult<()> {
    match volume.snapshots().list(false)?.iter().filter(|one| one.kind == kind).count() < MAX_OF_ALL_PRINCIPALS {
        true => Ok(()),
        false => Err(error!(LimitExceeded, "the volume has {MAX_OF_ALL_PRINCIPALS} snapshots of {causes}")
            .hint("an operator must remove some")),
    }
}

/// Records the caller as the creator of a new branch. Fails if its user and that user's agents then have too many.
pub(super) fn claim_branch(volume: &Volume, caller: &Caller, name: &str, limit: Option<usize>) -> CodedResult<()> {
    let manager = volume.snapshots();
    if caller.principal.is_none() {
        return Ok(());
    }
    let lineage = volume.service_manager().lineage(caller)?;
    manager.notes().set_branch_creator(name, &lineage)?;
    check_branch_count(volume, caller, &lineage, limit, 0)
}

/// Fails if the user at the end of `lineage` would have too many branches with `further` ones. Expired ones do not count.
pub(super) fn check_branch_count(
    volume: &Volume,
    caller: &Caller,
    lineage: &[String],
    limit: Option<usize>,
    further: usize,
) -> CodedResult<()> {
    let default = (caller.level < Level::Operator).then_some(DEFAULT_MAX_BRANCHES);
    let (Some(limit), false) = (limit.or(default), caller.is_admin() || lineage.is_empty()) else { return Ok(()) };
    let manager = volume.snapshots();
    let mut own = manager.branch_ids()?;
    own.retain(|(_, id)| {
        let notes = manager.notes().branch_notes(*id);
        notes.kept_until.is_none() && notes.lineage.last() == lineage.last()
    });
    if own.len() + further > limit {
        let (tenure, all) = (Tenure::of(volume, caller)?, manager.branches()?);
        own.retain(|(name, _)| all.iter().any(|branch| branch.name == *name && tenure.includes(branch.created)));
    }
    if own.len() + further > limit {
        return Err(error!(LimitExceeded, "a user and its agents may have {limit} branches")
            .hint("remove one, or have an admin raise --max-branches"));
    }
    Ok(())
}

/// Fails if a new agent would inherit the snapshots of a removed one, and with them files that its owner may not read.
pub(crate) fn check_name_is_free(volume: &Volume, agent: &str) -> CodedResult<()> {
    match has_snapshots(volume, agent)? {
        true => Err(error!(AlreadyExists, "an agent {agent:?} still has snapshots").hint("choose another name")),
        false => Ok(()),
    }
}

/// Whether any snapshot belongs to the agent of this name, which may have been removed.
pub(crate) fn has_snapshots(volume: &Volume, agent: &str) -> CodedResult<bool> {
    let prefix = prefix(&format!("agent:{agent}"));
    Ok(volume.snapshots().list(false)?.iter().any(|one| one.name.starts_with(&prefix)))
}
