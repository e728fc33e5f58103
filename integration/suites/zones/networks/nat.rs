//! Members behind NAT.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use rustix::process::Signal;

use super::{plain_node, plain_nodes};
use crate::zones::absences::conditions;
use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::cluster::{Machine, PORT};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::{Tool, wait_until};

/// Gives a host a firewall that lets no tunnel through, as one that passes only TLS.
pub fn block_tunnels(hosts: &Hosts, host: usize) -> Check {
    let rule = "-p tcp -m string --algo kmp --string NXTUNNEL -j DROP";
    hosts.run(host, &format!("iptables -w -A INPUT {rule}; iptables -w -A OUTPUT {rule}")).map(drop)
}

/// Each member writes a file, and all read it.
pub fn exchange(cluster: &Cluster, round: &str) -> Check {
    for (number, writer) in cluster.nodes.iter().enumerate() {
        let name = format!("{round}-{number}");
        let bytes = Random::new(number as u64).bytes(300_000);
        fs::write(writer.path(&name), &bytes).during(&name)?;
        for reader in &cluster.nodes {
            expect(&reader.path(&name), &bytes).during(&name)?;
        }
    }
    Ok(())
}

/// Waits until each member reports exactly these kinds of conditions.
fn await_conditions(cluster: &Cluster, kinds: &[&str]) -> Check {
    for node in &cluster.nodes {
        let mut found = Vec::new();
        let waited = wait_until(&format!("status reports {kinds:?}"), TIMEOUT, || {
            found = conditions(node)?;
            Ok(found.iter().filter_map(|condition| condition.get("kind")?.as_str()).eq(kinds.iter().copied()))
        });
        waited.during(format!("{found:?}"))?;
    }
    Ok(())
}

/// Hosts of which all but the first are behind NAT.
fn server_and_laptops(count: usize) -> Check<Hosts> {
    let hosts = Hosts::new(count)?;
    for host in 1..count {
        hosts.move_behind_nat(host)?;
    }
    Ok(hosts)
}

/// One laptop invites the other. Content has no replicas, so each read crosses a tunnel.
pub fn two_laptops(lab: &Lab) -> Check {
    let hosts = server_and_laptops(3)?;
    let mut cluster = Cluster::of(plain_nodes(lab, &hosts, 2)?, &["--replicas", "1"])?;
    fs::write(cluster.at(1)?.path("early"), "written before the join")?;
    let newcomer = plain_node(lab, &hosts, 2)?;
    newcomer.join(&cluster.at(1)?.invite()?).ok()?;
    expect(&newcomer.path("early"), b"written before the join").during("the first read after the join")?;
    cluster.nodes.push(newcomer);
    exchange(&cluster, "joined")?;
    await_conditions(&cluster, &["zone_quorum_forwarded"])?;
    cluster.restart(1, true)?;
    exchange(&cluster, "laptop-restarted")?;
    cluster.restart(0, true)?;
    await_conditions(&cluster, &["zone_quorum_forwarded"])?;
    exchange(&cluster, "server-restarted")?;
    // The server still accepts connections, which must not be taken for the laptop's.
    cluster.at(2)?.signal(Signal::STOP)?;
    let asleep = format!("{:?}", conditions(cluster.at(1)?));
    cluster.at(2)?.signal(Signal::CONT)?;
    ensure!(asleep.contains("member_unreachable"), "{asleep}");
    await_conditions(&cluster, &["zone_quorum_forwarded"])?;
    fs::write(cluster.at(2)?.path("farewell"), "bye")?;
    cluster.at(2)?.zone(&["leave", "zone"]).ok()?;
    cluster.nodes.remove(2).finish()?;
    expect(&cluster.at(1)?.path("farewell"), b"bye")?;
    await_conditions(&cluster, &[])?;
    cluster.finish()
}

/// Both members of an eventual zone write during each move.
pub fn moves(lab: &Lab) -> Check {
    let hosts = Hosts::new(2)?;
    let cluster = Cluster::of(plain_nodes(lab, &hosts, 2)?, &["--mode", "eventual"])?;
    let laptop = cluster.at(0)?;
    let server = cluster.at(1)?;
    let work = |place: &str| -> Check {
        fs::write(laptop.path("laptop"), place)?;
        fs::write(server.path("server"), place)?;
        cluster.sync()?;
        expect(&server.path("laptop"), place.as_bytes())?;
        expect(&laptop.path("server"), place.as_bytes())?;
        await_conditions(&cluster, &[])
    };
    cluster.sync()?;
    hosts.move_behind_nat(0)?;
    work("home")?;
    wait_until("the reachable member leads", TIMEOUT, || server.leads())?;
    hosts.move_out_of_nat(0)?;
    work("office")?;
    cluster.finish()
}

/// An office has forwarded a port to its server, but none to the desktop that leads.
pub fn hidden_leader(lab: &Lab) -> Check {
    let mut hosts = Hosts::new(3)?;
    hosts.move_behind_nat(2)?;
    hosts.set(BTreeSet::from([(2, 0)]), BTreeSet::new())?;
    let cluster = Cluster::of(plain_nodes(lab, &hosts, 3)?, &["--replicas", "1"])?;
    exchange(&cluster, "joined")?;
    await_conditions(&cluster, &["zone_quorum_forwarded"])?;
    cluster.finish()
}

/// The leader still commits its changes, but the other member cannot send its own.
pub fn one_way_sync(lab: &Lab) -> Check {
    let hosts = Hosts::new(2)?;
    let cluster = Cluster::of(plain_nodes(lab, &hosts, 2)?, &["--mode", "eventual"])?;
    cluster.sync()?;
    let leader = cluster.leader()?;
    block_tunnels(&hosts, leader)?;
    hosts.run(leader, &format!("iptables -w -A INPUT -p tcp --dport {PORT} -j DROP"))?;
    cluster.at(leader)?.refuses("zone sync zone --timeout 2s", "not in sync")?;
    hosts.run(leader, "iptables -w -F")?;
    cluster.sync()?;
    cluster.finish()
}

/// The copy is made while the original runs, so only the original can tell.
pub fn cloned(lab: &Lab) -> Check {
    let hosts = server_and_laptops(3)?;
    let cluster = Cluster::of(plain_nodes(lab, &hosts, 2)?, &[])?;
    // This checkpoints the membership.
    cluster.restart(1, false)?;
    exchange(&cluster, "before")?;
    cluster.await_quiescence()?;
    let original = cluster.at(1)?;
    let mut copy = Node::prepare(lab, "copy", Machine::roaming(&hosts, 2), |mount| mount)?;
    Tool::new("cp").arg("-aT").arg(original.mount.data()).arg(copy.mount.data()).ok()?;
    copy.mount.start()?;
    let reported = format!("{:?}", conditions(&copy)?);
    ensure!(reported.contains("copied"), "{reported}");
    exchange(&cluster, "after")?;
    copy.stop()?;
    cluster.finish()
}

/// Only the witness can be reached, so a laptop leads, and sends its replicas faster than the other receives them.
pub fn slow_witness(lab: &Lab) -> Check {
    let hosts = Hosts::new(3)?;
    let cluster = Cluster::of(plain_nodes(lab, &hosts, 2)?, &[])?;
    let mut witness = plain_node(lab, &hosts, 2)?;
    let invitation = cluster.at(0)?.zone(&["invite", "zone", "--witness"]).ok()?;
    witness.on_volume(&["join", invitation.trim(), "--witness"]).ok()?;
    hosts.move_behind_nat(0)?;
    hosts.move_behind_nat(1)?;
    await_conditions(&cluster, &["zone_quorum_forwarded"])?;
    hosts.limit_incoming(1, Some("2mbit"))?;
    let bytes = Random::new(lab.seed).bytes(3 << 20);
    fs::write(cluster.at(0)?.path("large"), &bytes)?;
    expect(&cluster.at(1)?.path("large"), &bytes)?;
    await_conditions(&cluster, &["zone_quorum_forwarded"])?;
    cluster.finish()?;
    witness.finish()
}

/// A member with the release's program `binary` works with a current one behind NAT.
pub fn with_release(lab: &Lab, binary: &Path) -> Check {
    let hosts = Hosts::new(3)?;
    hosts.move_behind_nat(2)?;
    let released = Node::on(lab, "released", Machine::host(&hosts, 1), |mut mount| {
        mount.set_binary(binary);
        mount
    })?;
    let cluster = Cluster::of(vec![plain_node(lab, &hosts, 0)?, released, plain_node(lab, &hosts, 2)?], &[])?;
    exchange(&cluster, "mixed")?;
    cluster.finish()
}
