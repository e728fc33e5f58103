//! Checks that a copy of the store restores, on another machine, to a state that the files had.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use nexus_control::calls;
use nexus_errors::CodedResult;
use nexus_sim_os::{self as os, Host, HostSettings, Link};

use crate::cluster::daemon::Daemon;
use crate::cluster::files::read_tree;
use crate::cluster::{Cluster, TOP, Topology, top_inode};
use crate::run::{Required, require, violation};
use crate::workload::World;
use crate::workload::owner::read_snapshot;

/// Each restore costs as much as a short run. The one after the faults comes on top.
const MAX_RESTORES: usize = 3;

/// What a copy of the store must give.
struct Expectation {
    bucket: String,
    /// The state is from this period. It begins with the run, unless `flush` has succeeded.
    period: RangeInclusive<Duration>,
    /// Whether the store lacks an object that no check has had to notice yet, if it is content.
    may_lack_content: bool,
}

/// Copies the store now, and checks the copy in the background. `flushed` is when a `flush` began that has succeeded.
pub(crate) fn restore_newest(world: &Arc<World>, flushed: Option<Duration>) {
    if world.restores.lock().len() < MAX_RESTORES {
        start_restore(world, flushed);
    }
}

pub(super) fn start_restore(world: &Arc<World>, flushed: Option<Duration>) {
    if !world.plan.setup.topology.has_store() {
        return;
    }
    let (missing_since, last_clean_scrub) = {
        let oracle = world.oracle.lock();
        (oracle.timeline.object_missing_since(), oracle.last_clean_scrub)
    };
    // A `flush` has to notice the loss of a backup, if it begins afterwards.
    if missing_since.is_some_and(|lost| flushed.is_none_or(|flushed| flushed < lost)) {
        return;
    }
    let expectation = Expectation {
        bucket: world.cluster.store().copy(),
        period: flushed.unwrap_or_default()..=os::now(),
        may_lack_content: missing_since.is_some_and(|lost| last_clean_scrub.is_none_or(|scrubbed| scrubbed < lost)),
    };
    let shared = world.clone();
    let task = Host::DIRECTOR.spawn(move || {
        let host = spare_host(&expectation.bucket);
        host.spawn(move || expectation.check(&shared)).join();
        host.kill();
    });
    world.restores.lock().push(task);
}

/// A new machine, on which to restore.
pub(crate) fn spare_host(name: &str) -> Host {
    Host::new(HostSettings { name: name.to_owned(), disk_bytes: 1 << 30, link: Link::default() })
}

/// Restores the newest backup in a bucket on the calling thread's host. Returns `None` if the bucket has none.
pub(crate) fn restore(cluster: &Cluster, bucket: &str) -> CodedResult<Option<Daemon>> {
    // Encrypted names do not show what an object is.
    if !cluster.setup.is_encrypted && !cluster.store().has_backup(bucket) {
        return Ok(None);
    }
    let host = Host::current().expect("the caller is simulated");
    if cluster.setup.topology == Topology::Lone {
        let config = cluster.config(host, Some(bucket));
        nexus::backup::restore(&config, Default::default(), &mut |_| {})?;
        return Daemon::open(&config).map(Some);
    }
    let daemon = Daemon::open(&cluster.config(host, None))?;
    daemon.start_zones();
    daemon.fs.create_dir(TOP).required("mkdir");
    daemon.call(calls::restore_from_store(cluster.store_place(bucket), None, top_inode(&daemon)))?;
    Ok(Some(daemon))
}

impl Expectation {
    fn check(&self, world: &World) {
        let bucket = &self.bucket;
        tracing::info!("restoring {bucket}, which must have a state from {:?}", self.period);
        let daemon = match restore(&world.cluster, bucket) {
            Ok(Some(daemon)) => std::mem::ManuallyDrop::new(daemon),
            Ok(None) if self.period.start().is_zero() => return,
            Ok(None) => violation!(BackedUp, "{bucket} has no backup, although flush has succeeded"),
            Err(error) => violation!(BackedUp, "{bucket} cannot be restored: {error}"),
        };
        if self.may_lack_content {
            return;
        }
        let tree = read_tree(&daemon.fs, TOP);
        let tree = tree.unwrap_or_else(|error| violation!(BackedUp, "the restored {bucket} cannot be read: {error}"));
        for member in world.cluster.full_members() {
            let oracle = world.oracle.lock();
            if let Err(mismatch) =
                oracle.versions.check_state(member.name, &tree, self.period.clone(), &oracle.timeline)
            {
                violation!(BackedUp, "in the restored {bucket}, {mismatch}");
            }
        }
        // The backups of a zone have no snapshots.
        if world.plan.setup.topology != Topology::Lone {
            return;
        }
        let snapshots = world.oracle.lock().snapshots.clone();
        for (name, snapshot) in snapshots {
            if !snapshot.is_removed && snapshot.taken < *self.period.start() {
                let files = read_snapshot(&daemon.fs, world.cluster.members[snapshot.member].name, &name);
                let problem = files.as_ref().err();
                require!(BackedUp, problem.is_none(), "the restored {bucket} lacks {name}: {problem:?}");
                require!(BackedUp, files.is_ok_and(|files| files == snapshot.files), "{name} differs in {bucket}");
            }
        }
    }
}
