//! Members on slow links, which a large transfer saturates for many seconds.

use std::fs;

use crate::zones::{Cluster, Node, expect};
use nexus_harness::cluster::Machine;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::needs_feature;

/// The number of files created before the share. Transferring their names takes several seconds.
const FILES: usize = 6000;

/// Skips the case if Linux cannot limit a link's bandwidth.
pub fn needs_tbf() -> Check {
    needs_feature("sch_tbf", "unshare --net tc qdisc add dev lo root tbf rate 1mbit burst 16k latency 100ms")
}

/// Joining, writing and reading all work at 2 Mbit/s.
pub fn lines(lab: &Lab) -> Check {
    let hosts = Hosts::new(2)?;
    let on_host = |name, host| Node::on(lab, name, Machine::host(&hosts, host), |mount| mount);
    let (alice, bob) = (on_host("alice", 0)?, on_host("bob", 1)?);
    hosts.slow_down("2mbit")?;
    fs::create_dir(&alice.zone)?;
    (0..FILES).try_for_each(|number| fs::write(alice.path(&format!("{number:0200}")), ""))?;
    let invite = alice.share().ok()?;
    bob.join(&invite).timeout_s(90).ok()?;
    ensure!(fs::read_dir(&bob.zone)?.count() == FILES, "files are missing");

    let bytes = Random::new(lab.seed).bytes(3 << 20);
    for (name, replicas) in [("copied", "2"), ("fetched", "1")] {
        alice.zone(&["replicas", "zone", replicas]).ok()?;
        fs::write(alice.path(name), &bytes)?;
        expect(&bob.path(name), &bytes)?;
    }
    Cluster::from(vec![alice, bob]).finish()
}
