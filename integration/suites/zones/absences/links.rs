//! Links that are slow, come back, or work in one direction.

use std::collections::BTreeSet;
use std::fs;

use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::{await_error, conditions};
use crate::zones::networks::nat::block_tunnels;
use crate::zones::{Cluster, Node, TIMEOUT, errno, expect};
use nexus_harness::cluster::{Machine, PORT};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::{Tool, wait_until};

/// A strong zone with a member on each of three hosts. Its file `list` has one line.
pub fn start(lab: &Lab, hosts: &Hosts, options: &str) -> Check<Cluster> {
    let mut nodes = Vec::new();
    for (host, name) in ["alice", "bob", "carol"].into_iter().enumerate() {
        nodes.push(Node::on(lab, name, Machine::host(hosts, host), |mount| mount.with_options(options))?);
    }
    let cluster = Cluster::of(nodes, &[])?;
    fs::write(cluster.at(2)?.path("list"), "one\n")?;
    Ok(cluster)
}

fn iptables(hosts: &Hosts, host: usize, rule: &str) -> Check {
    let namespace = format!("--net={}", hosts.namespace(host).display());
    Tool::new("nsenter").arg(namespace).args(["iptables", "-w"]).args(rule.split(' ')).ok().map(drop)
}

/// Fails if a node advises `zone recover`, or would carry it out.
fn check_no_recovery(node: &Node) -> Check {
    let conditions = format!("{:?}", conditions(node)?);
    ensure!(!conditions.contains("zone recover"), "{conditions}");
    let refusal = node.zone(&["recover", "zone", "--yes"]).run()?;
    ensure!(refusal.code != 0 && refusal.err.contains("quorum"), "{refusal:?}");
    Ok(())
}

/// A member returns over a link that takes much longer for its backlog than a read waits for a quorum.
pub fn catching_up(lab: &Lab) -> Check {
    let hosts = Hosts::new(3)?;
    let mut cluster = start(lab, &hosts, "zone_timeout=60")?;
    cluster.at_mut(2)?.stop()?;
    let mut random = Random::new(lab.seed);
    for _ in 0..40 {
        rustix::fs::setxattr(&cluster.at(0)?.zone, "user.backlog", &random.bytes(50_000), XattrFlags::empty())?;
    }
    fs::write(cluster.at(0)?.path("list"), "one\ntwo\n")?;
    hosts.slow_down("2mbit")?;
    cluster.at_mut(2)?.mount.start()?;
    let carol = cluster.at(2)?;
    std::thread::scope(|scope| {
        let list = carol.path("list");
        let reader = scope.spawn(move || fs::read_to_string(list));
        let advice = check_no_recovery(carol);
        let text = reader.join().ok().transpose()?;
        ensure!(text.as_deref() == Some("one\ntwo\n"), "the returning member reads {text:?}");
        advice
    })?;
    cluster.finish()
}

/// Files stay readable in a partition, and the first open after it sees what has changed meanwhile.
pub fn healed(lab: &Lab) -> Check {
    let mut hosts = Hosts::new(3)?;
    let cluster = start(lab, &hosts, "zone_timeout=60")?;
    hosts.set(BTreeSet::from([(0, 2), (1, 2), (2, 0), (2, 1)]), BTreeSet::new())?;
    fs::write(cluster.at(0)?.path("list"), "one\ntwo\n")?;
    expect(&cluster.at(2)?.path("list"), b"one\n")?;
    await_error(cluster.at(2)?, "zone_no_quorum")?;
    hosts.set(BTreeSet::new(), BTreeSet::new())?;
    expect(&cluster.at(2)?.path("list"), b"one\ntwo\n")?;
    cluster.finish()
}

/// A firewall drops what arrives at the leader's port, while its heartbeats still get out.
pub fn incoming_blocked(lab: &Lab) -> Check {
    let hosts = Hosts::new(3)?;
    let cluster = start(lab, &hosts, "zone_timeout=30")?;
    let leader = cluster.leader()?;
    let (blocked, other) = (cluster.at(leader)?, cluster.at((leader + 1) % 3)?);
    blocked.mount.program().args(["mount", "-o", "remount,zone_timeout=1"]).arg(blocked.mount.point()).ok()?;
    block_tunnels(&hosts, leader)?;
    iptables(&hosts, leader, &format!("-A INPUT -p tcp --dport {PORT} -j DROP"))?;
    fs::write(other.path("list"), "one\ntwo\n")?;
    let read = fs::read(blocked.path("list"));
    ensure!(errno(read.map(drop)) == Some(Errno::IO.raw_os_error()), "a member that cannot catch up served the file");
    await_error(blocked, "member_one_way")?;
    let listed = blocked.zone(&["ls"]).ok()?;
    ensure!(listed.contains("1 of 3") && !listed.contains("leader"), "{listed}");
    check_no_recovery(blocked)?;
    iptables(&hosts, leader, "-F")?;
    cluster.agree(TIMEOUT)?;
    expect(&blocked.path("list"), b"one\ntwo\n")?;
    cluster.finish()
}

/// A firewall drops the leader's own connections. It goes on as a follower that hears the new leader.
pub fn outgoing_blocked(lab: &Lab) -> Check {
    let hosts = Hosts::new(3)?;
    let cluster = start(lab, &hosts, "zone_timeout=30")?;
    let leader = cluster.leader()?;
    let (blocked, other) = (cluster.at(leader)?, cluster.at((leader + 1) % 3)?);
    block_tunnels(&hosts, leader)?;
    iptables(&hosts, leader, &format!("-A OUTPUT -p tcp --dport {PORT} -j DROP"))?;
    fs::write(other.path("list"), "one\ntwo\n")?;
    wait_until("the old leader has the change", TIMEOUT, || Ok(blocked.digest()? == other.digest()?))?;
    let message = await_error(blocked, "zone_no_quorum")?;
    ensure!(message.contains("cannot connect to the leader"), "{message}");
    check_no_recovery(blocked)?;
    await_error(other, "member_one_way")?;
    iptables(&hosts, leader, "-F")?;
    expect(&blocked.path("list"), b"one\ntwo\n")?;
    cluster.finish()
}
