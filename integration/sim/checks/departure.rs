//! Checks that a member which `zone sync --wait` has called in sync can read its files without a network.

use std::time::Duration;

use nexus_sim_os as os;

use crate::cluster::daemon::{Daemon, Synced};
use crate::cluster::{Topology, files};
use crate::oracle::versions::Mismatch;
use crate::run::{require, violation};
use crate::workload::owner::LARGE;
use crate::workload::{World, absolute};

const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// That a member has all that the zone had at a time.
pub(crate) struct Promise {
    member: usize,
    since: Duration,
}

/// Runs the command. Returns what it has promised, if it has succeeded without a warning.
pub(crate) fn get_in_sync(world: &World, member: usize) -> Option<Promise> {
    let since = os::now();
    // With a store, a member is meant to have only what it has pinned.
    if world.plan.setup.topology == Topology::Witnessed && !world.plan.habits.pins {
        return None;
    }
    let sync = |daemon: &Daemon| daemon.sync(SYNC_TIMEOUT).is_ok_and(|synced| synced == Synced::InSync);
    let is_in_sync = world.cluster.members[member].try_run(sync)?;
    tracing::info!("{} is in sync: {is_in_sync}", world.cluster.members[member].name);
    is_in_sync.then_some(Promise { member, since })
}

impl Promise {
    /// Reads the large files that were committed before the promise, and that nobody has touched since.
    pub(crate) fn check_offline(&self, world: &World) {
        let member = &world.cluster.members[self.member];
        for owner in world.cluster.full_members() {
            let paths = world.oracle.lock().versions.paths(&format!("{}/{LARGE}", owner.name));
            for path in paths {
                let target = absolute(&path);
                let Some(seen) = member.try_run(move |daemon| files::read_if_exists(&daemon.fs, &target)) else {
                    return;
                };
                let oracle = world.oracle.lock();
                let [version] = oracle.versions.of(&path) else { continue };
                if version.settled(&oracle.timeline).is_none_or(|settled| settled >= self.since) {
                    continue;
                }
                let name = member.name;
                let seen =
                    seen.unwrap_or_else(|error| violation!(InSync, "{name} was in sync, but cannot read {error}"));
                require!(
                    InSync,
                    seen == version.content,
                    "{name} was in sync, but {}",
                    Mismatch::new(&path, seen.as_ref())
                );
            }
        }
    }
}
