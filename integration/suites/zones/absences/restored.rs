//! A data directory that is restored from a copy, and starts without a network.

use std::collections::BTreeSet;
use std::fs;

use super::await_error;
use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::cluster::Machine;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

/// Who leads the zone when the copy returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Leader {
    Known,
    JoinedSince,
}

/// The laptop learns from the first member that it meets that it is outdated. Its offline work stays readable.
pub fn laptop(lab: &Lab, leader: Leader) -> Check {
    let mut hosts = Hosts::new(4)?;
    let on_host = |(host, name)| Node::on(lab, name, Machine::host(&hosts, host), |mount| mount);
    let nodes = ["hub", "desk", "laptop"].into_iter().enumerate().map(on_host).collect::<Check<_>>()?;
    let mut cluster = Cluster::of(nodes, &["--mode", "eventual"])?;
    let Some(mut laptop) = cluster.nodes.pop() else { fail!("no laptop") };
    let sync = |node: &Node| node.zone(&["sync", "zone", "--wait", "--timeout", "60s"]);
    let data = laptop.mount.data().to_owned();
    let copy = data.with_file_name("copy");
    sync(&laptop).ok()?;
    laptop.zone(&["offline", "zone"]).ok()?;
    laptop.stop()?;
    Tool::new("cp").arg("-a").arg(&data).arg(&copy).ok()?;
    laptop.mount.start()?;
    laptop.zone(&["online", "zone"]).ok()?;
    fs::write(laptop.path("by the original"), "x")?;
    sync(&laptop).ok()?;
    laptop.stop()?;
    fs::remove_dir_all(&data)?;
    fs::rename(&copy, &data)?;
    if leader == Leader::JoinedSince {
        let newcomer = on_host((3, "newcomer"))?;
        let invitation = cluster.at(0)?.invite()?;
        newcomer.join(&invitation).ok()?;
        let member = newcomer.member()?;
        cluster.nodes.push(newcomer);
        wait_until("the newcomer leads", TIMEOUT, || {
            cluster.at(cluster.leader()?)?.zone(&["transfer-leader", "zone", &member]).run()?;
            cluster.at(2)?.leads()
        })?;
    }

    hosts.set(BTreeSet::new(), BTreeSet::from([2]))?;
    laptop.mount.start()?;
    fs::write(laptop.path("by the copy"), "offline work")?;
    hosts.set(BTreeSet::new(), BTreeSet::new())?;
    laptop.zone(&["online", "zone"]).ok()?;
    for is_restarted in [false, true] {
        if is_restarted {
            laptop.stop()?;
            laptop.mount.start()?;
        }
        let refusal = sync(&laptop).run()?;
        ensure!(refusal.code != 0 && refusal.err.contains("outdated"), "{refusal:?}");
        let advice = await_error(&laptop, "zone_outdated")?;
        ensure!(advice.contains("cp -a") && advice.contains(&laptop.member()?), "{advice}");
        expect(&laptop.path("by the copy"), b"offline work")?;
        ensure!(laptop.status()?.members.len() == 3, "the copy has accepted entries");
    }

    let hub = cluster.at(0)?;
    hub.zone(&["remove-member", "zone", &laptop.member()?]).ok()?;
    expect(&hub.path("by the original"), b"x")?;
    ensure!(!hub.path("by the copy").exists(), "the copy has changed the zone");
    laptop.stop()?;
    cluster.finish()
}
