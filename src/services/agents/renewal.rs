//! Keeps a run undoable while it is open, and for its keep time after its end.
//!
//! The expiry of an open run is a lease that its heartbeats renew, so the snapshots of a run that has crashed expire too.

use std::collections::BTreeMap;

use super::Agents;
use super::runs::Undoable;
use crate::error::Result;

/// The shortest lease, which lets an open run outlast a machine that sleeps.
const MIN_LEASE_SEC: u64 = 7 * 24 * 3600;
/// An expiry may be off by one part in this many of the time that is left. With the default keep time, a run of under ten
/// minutes is thus never renewed.
const TOLERANCE: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    Ended,
}

impl Agents {
    /// Moves the expiry of a run and of its checkpoints. After a failure, the previous one holds, and the next heartbeat tries again.
    pub(super) fn renew(&self, name: &str, generation: u64, phase: Phase) {
        if let Err(error) = self.try_renew(name, generation, phase) {
            tracing::warn!("cannot renew the snapshots of agent {name}'s run: {error}");
        }
    }

    fn try_renew(&self, name: &str, generation: u64, phase: Phase) -> Result<()> {
        let mut points = Undoable::all(&mut self.db.read()?, name)?;
        points.retain(|point| point.generation == generation);
        let Some(keep_sec) = points.last().map(Undoable::keep_sec) else { return Ok(()) };
        let left_sec = if phase == Phase::Open { keep_sec.max(MIN_LEASE_SEC) } else { keep_sec };
        let expires = self.db.clock().now_sec().saturating_add_unsigned(left_sec);
        points.retain(|point| point.expires.abs_diff(expires) > left_sec / TOLERANCE);
        if points.is_empty() {
            return Ok(());
        }
        // A zone without a quorum must not cost the others their snapshots.
        let mut failures = BTreeMap::new();
        for checkpoint in points.iter().rev().flat_map(|point| &point.checkpoints) {
            if let Some(zone) = self.tree.zone_index(&checkpoint.dir.zone)
                && !failures.contains_key(&zone)
                && let Err(error) = self.host.renew_snapshot(zone, &checkpoint.snapshot, expires)
            {
                failures.insert(zone, error);
            }
        }
        if let Some(error) = failures.into_values().next() {
            return Err(error);
        }
        self.db.transact(|sql| {
            // An undo may have changed the records meanwhile.
            for mut stored in Undoable::all(sql, name)? {
                if points.iter().any(|point| point.id == stored.id) {
                    stored.keep_sec = Some(keep_sec);
                    stored.expires = expires;
                    stored.save(sql, name)?;
                }
            }
            Ok(())
        })
    }
}
