//! Postpones the expiry of a run's snapshots.
//!
//! A snapshot's own expiry cannot change. A *renewal* is a `sys` record with a later one, so it needs no new command, and
//! reaches whichever member leads the zone. It also covers the versions that were kept since, because undo reads those.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use nexus_kernel::model::{self, Snapshot, SnapshotKind};
use nexus_kernel::query::history::{all_snapshots, read, snapshot};
use nexus_kernel::{Command, MetaRead, Result, SnapshotId, Table, Timestamp, Zone};

const PREFIX: &str = "renewal/";
const PREFIX_END: &str = "renewal0";

/// Replaces or removes the renewal of a snapshot.
pub(super) fn set(zone: &dyn Zone, id: SnapshotId, expires: Option<Timestamp>) -> Result<()> {
    let value = expires.map(|expires| model::encode(&(id, expires))).transpose()?;
    zone.propose(&Command::SetSys { key: format!("{PREFIX}{}", id.0), value: value.map(Vec::from) }).map(drop)
}

fn all(state: &dyn MetaRead) -> Result<BTreeMap<SnapshotId, Timestamp>> {
    let mut found = BTreeMap::new();
    state.try_scan(Table::Sys, PREFIX.as_bytes(), PREFIX_END.as_bytes(), &mut |_, value| {
        let (id, expires) = model::decode("renewal", value)?;
        found.insert(id, expires);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Returns all snapshots, oldest first, each with the expiry that is in effect.
pub(super) fn renewed_snapshots(state: &dyn MetaRead) -> Result<Vec<Snapshot>> {
    let renewals = all(state)?;
    let mut snapshots = all_snapshots(state)?;
    let mut of_earlier_runs = None;
    for snapshot in snapshots.iter_mut().filter(|snapshot| snapshot.expires.is_some()) {
        let renewal = match snapshot.kind {
            SnapshotKind::Run => renewals.get(&snapshot.point.id).copied(),
            SnapshotKind::Versions => of_earlier_runs,
            _ => None,
        };
        of_earlier_runs = of_earlier_runs.max(renewal);
        snapshot.expires = snapshot.expires.max(renewal);
    }
    Ok(snapshots)
}

/// Removes the renewals of snapshots that are gone.
pub(super) fn remove_stale(zone: &dyn Zone) -> Result<()> {
    for id in read(zone, all)?.into_keys() {
        if read(zone, |state| snapshot(state, id))?.is_none() {
            set(zone, id, None)?;
        }
    }
    Ok(())
}
