//! Changes of an eventual zone's membership: removals, new addresses, and recovery.

use std::fs;

use super::content::bases;
use super::fixture::{Member, converge, refuses, start};
use crate::zones::{Cluster, Node, TIMEOUT};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

fn join(node: &Node, inviter: &Member) -> Check<Tool> {
    let invitation = inviter.zone(&["invite", "zone"]).ok()?;
    Ok(node.join(&invitation))
}

pub fn removed(lab: &Lab) -> Check {
    let (mut cluster, [alice, bob, carol]) = start(lab)?;
    let id = cluster.at(2)?.member()?;
    carol.disconnect()?;
    carol.run("mkdir work; echo unsent >work/file")?;
    refuses(carol.zone(&["leave", "zone"]), "changes")?;
    cluster.at_mut(2)?.stop()?;
    alice.sync()?;
    let held = bases(&alice)?;
    ensure!(!held.is_empty(), "the zone has no base");
    alice.zone(&["remove-member", "zone", &id]).ok()?;
    alice.run("echo later >later")?;
    wait_until("the removed member's base is gone", TIMEOUT, || Ok(bases(&alice)?.is_disjoint(&held)))?;
    cluster.at_mut(2)?.mount.start()?;
    carol.shows("work/file", "unsent\n")?;
    carol.zone(&["online"]).ok()?;
    carol.await_problem("cp -a")?;
    refuses(carol.zone(&["leave", "zone"]), "changes")?;
    cluster.at_mut(2)?.mount.kill()?;
    cluster.at_mut(2)?.mount.start()?;
    carol.shows("work/file", "unsent\n")?;
    carol.run("cp -a work ../saved")?;
    carol.zone(&["online", "--discard"]).ok()?;
    carol.zone(&["leave", "zone"]).ok()?;
    carol.shows("../saved/file", "unsent\n")?;
    converge(&[&alice, &bob])?;
    ensure!(!alice.path("work").exists(), "a removed member's change has reached the zone");
    cluster.finish()
}

/// Two of three members are lost for good. What the third did meanwhile becomes part of the recovered zone.
pub fn recovered(lab: &Lab) -> Check {
    let (mut cluster, [alice, bob, carol]) = start(lab)?;
    alice.run("echo online >log")?;
    converge(&[&alice, &bob, &carol])?;
    cluster.nodes.truncate(1);
    alice.run("echo offline >>log; mkdir dir; echo offline >dir/new")?;
    alice.await_offline()?;
    wait_until("the quorum is reported lost", TIMEOUT, || Ok(alice.status("/has_quorum")? == false))?;
    alice.zone(&["recover", "zone", "--yes"]).ok()?;
    alice.sync()?;
    let node = Node::new(lab, "dave")?;
    join(&node, &alice)?.ok()?;
    let dave = Member::new(lab, node.zone.clone());
    cluster.nodes.push(node);
    dave.shows("log", "online\noffline\n")?;
    dave.shows("dir/new", "offline\n")?;
    fs::write(dave.path("later"), "later")?;
    converge(&[&alice, &dave])?;
    alice.has_no_conflicts()?;
    cluster.finish()
}

/// A laptop works offline and gets another address, without a remount.
pub fn new_address(lab: &Lab) -> Check {
    let hosts = Hosts::new(3)?;
    let on_host =
        |(host, name)| Node::at_address(lab, name, "0.0.0.0:7420", |mount| mount.in_network(&hosts.namespace(host)));
    let nodes = ["alice", "bob", "carol"].into_iter().enumerate().map(on_host).collect::<Check<_>>()?;
    let cluster = Cluster::of(nodes, &["--mode", "eventual"])?;
    let [hub, laptop] = [cluster.at(0)?, cluster.at(2)?].map(|node| Member::new(lab, node.zone.clone()));
    laptop.disconnect()?;
    laptop.run("echo work >note")?;
    let (old, new) = (Hosts::address(2), Hosts::address(9));
    let change = format!("ip addr del {old}/24 dev eth0 && ip addr add {new}/24 dev eth0");
    Tool::new("nsenter").arg(format!("--net={}", hosts.namespace(2).display())).args(["sh", "-c", &change]).ok()?;
    laptop.reconnect()?;
    hub.shows("note", "work\n")?;
    wait_until("the zone lists the new address", TIMEOUT, || Ok(hub.status("/members")?.to_string().contains(&new)))?;
    cluster.finish()
}
