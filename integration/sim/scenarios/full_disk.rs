//! A disk that another program has filled.

use std::time::Duration;

use super::{Scenario, save, start};
use crate::cluster::faults::Fault;
use crate::cluster::{Setup, Topology};
use crate::run::violation;

pub(super) fn all() -> Vec<Scenario> {
    vec![Scenario::new("zone-opens-on-a-full-disk", zone_opens)]
}

/// A member's daemon is killed, and starts again after another program has filled its disk.
fn zone_opens(_: u64) {
    let cluster = start(Setup::of(Topology::Strong));
    save(&cluster.members[0], "notes", "text");
    cluster.sync_all();
    cluster.during(Fault::Killed { host: 0 }, || cluster.begin(Fault::FullDisk { host: 0, free_bytes: 0 }));
    cluster.end(Fault::FullDisk { host: 0, free_bytes: 0 });
    if let Err(error) = cluster.members[0].run(|daemon| daemon.sync(Duration::from_secs(60))) {
        violation!(Available, "the disk has room again, but {error}");
    }
}
