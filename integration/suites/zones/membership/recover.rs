//! Recovery of a zone that has lost its quorum for good.

use std::fs;

use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// Two of three members are lost. The third recovers the zone and admits new members. Lost members that return with
/// their old data directories are rejected.
pub fn without_quorum(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    let large: Vec<u8> = (0..3_000_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    fs::write(cluster.at(0)?.path("of a"), "a")?;
    fs::write(cluster.at(1)?.path("of b"), &large)?;
    cluster.at(0)?.zone(&["replicas", "zone", "3"]).ok()?;
    let a = cluster.at(0)?.mount.data().join("mirror/1");
    wait_until("all content is on all nodes", TIMEOUT, || {
        let Ok(copies) = fs::read_dir(&a) else { return Ok(false) };
        let sizes = copies.map(|file| Ok(file?.metadata()?.len())).collect::<Check<Vec<u64>>>()?;
        Ok(sizes.iter().sum::<u64>() > large.len() as u64)
    })?;
    cluster.agree(TIMEOUT)?;
    let early = cluster.at(0)?.zone(&["recover", "zone", "--yes"]).run()?;
    ensure!(early.code != 0 && early.err.contains("quorum"), "{early:?}");
    for index in [1, 2] {
        cluster.at_mut(index)?.mount.kill()?;
    }
    let a = cluster.at(0)?;
    wait_until("the node notices that it has no quorum", TIMEOUT, || Ok(a.zone(&["ls"]).ok()?.contains("NO QUORUM")))?;
    let reported = a.zone(&["recover", "zone"]).run()?;
    ensure!(
        reported.code != 0 && reported.err.contains("removed permanently") && reported.err.contains("--yes"),
        "{reported:?}"
    );
    let output = a.zone(&["recover", "zone", "--yes"]).ok()?;
    ensure!(
        output.contains("(remaining members: 1); the files that this node knows of have their content"),
        "{output}"
    );
    ensure!(output.contains("may exist only on the removed members: keep their disks"), "{output}");
    let whole = |node: &Node| -> Check {
        expect(&node.path("before"), b"from before")?;
        expect(&node.path("of a"), b"a")?;
        expect(&node.path("of b"), &large)
    };
    whole(a)?;
    fs::write(a.path("alone"), "alone")?;
    let status = a.status()?;
    ensure!(status.members.len() == 1 && status.has_quorum, "{status:?}");
    let audit = a.zone(&["audit"]).ok()?;
    ensure!(audit.contains("is recovered at entry") && audit.contains("user 0"), "{audit}");
    // A new member joins and gets all the data.
    let invite = a.invite()?;
    let d = Node::new(lab, "dave")?;
    d.join(&invite).ok()?;
    whole(&d)?;
    fs::write(d.path("of d"), "d")?;
    expect(&a.path("of d"), b"d")?;
    // A lost member returns with its old state, and is not treated as a member.
    cluster.at_mut(1)?.mount.start()?;
    let (a, b) = (cluster.at(0)?, cluster.at(1)?);
    wait_until("the one that was lost is back", TIMEOUT, || Ok(b.path("of b").exists()))?;
    ensure!(fs::write(b.path("of the lost"), "x").is_err(), "a lost member can write");
    ensure!(!b.path("alone").exists(), "a lost member receives changes");
    let status = a.status()?;
    ensure!(status.members.len() == 2, "{status:?}");
    fs::write(a.path("meanwhile"), "x")?;
    expect(&d.path("meanwhile"), b"x")?;
    ensure!(!a.path("of the lost").exists(), "a lost member's change was committed");
    // It discards its replica and joins again.
    b.zone(&["destroy", "zone", "--here", "--yes"]).ok()?;
    let invite = d.invite()?;
    b.join(&invite).ok()?;
    whole(b)?;
    expect(&b.path("alone"), b"alone")?;
    let mut left = std::mem::take(&mut cluster.nodes);
    drop(left.pop());
    left.push(d);
    let mut cluster = Cluster::from(left);
    cluster.agree(TIMEOUT)?;
    // Everything survives a restart.
    for node in &mut cluster.nodes {
        node.stop()?;
    }
    for node in &mut cluster.nodes {
        node.mount.start()?;
    }
    for node in &cluster.nodes {
        wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))?;
        whole(node)?;
    }
    fs::write(cluster.at(0)?.path("in the morning"), "x")?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}
