//! Nodes whose data directory was wiped, or cloned from another member.

use std::fs;

use crate::zones::{Cluster, TIMEOUT, expect};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};

/// A node with a wiped data directory is no longer a member and does not vote, even at its old address. A clone of a
/// member's data directory is rejected, and does not harm the original.
pub fn wiped_and_copied(lab: &Lab) -> Check {
    // Longer than an election takes.
    let mut cluster = Cluster::customised(lab, 3, |mount| mount.with_options("zone_timeout=8"))?;
    fs::write(cluster.at(0)?.path("kept"), "kept")?;
    cluster.agree(TIMEOUT)?;

    // Two of three members are down. One returns at its old address with an empty data directory.
    let lost = cluster.at(2)?.member()?;
    cluster.at_mut(1)?.mount.kill()?;
    cluster.at_mut(2)?.mount.kill()?;
    fs::remove_dir_all(cluster.at(2)?.mount.data())?;
    cluster.at_mut(2)?.mount.start()?;
    let made = fs::create_dir(cluster.at(0)?.path("by one of three"));
    ensure!(made.is_err(), "a wiped node counted towards the quorum");
    ensure!(cluster.at(2)?.zones()?.is_empty(), "a new data directory knows a zone");
    cluster.at_mut(1)?.mount.start()?;
    wait_until("two of three accept writes", TIMEOUT, || Ok(fs::write(cluster.at(0)?.path("with two"), "x").is_ok()))?;
    // Remove the old identity, and join again as a new member.
    cluster.at(0)?.zone(&["remove-member", "zone", &lost]).ok()?;
    let invite = cluster.at(0)?.invite()?;
    let wiped = cluster.at(2)?;
    wiped.join(&invite).ok()?;
    expect(&wiped.path("kept"), b"kept")?;
    cluster.agree(TIMEOUT)?;

    // Start a clone of a member's data directory while that member is up.
    cluster.at_mut(1)?.stop()?;
    let scratch = Scratch::new(&lab.scratch, "copy")?;
    Tool::new("cp").arg("-a").arg(cluster.at(1)?.mount.data()).arg(scratch.path().join("data")).ok()?;
    cluster.at_mut(1)?.mount.start()?;
    wait_until("the original takes part", TIMEOUT, || Ok(cluster.at(1)?.path("kept").exists()))?;
    fs::write(cluster.at(1)?.path("by the original"), "x")?;
    let address = nexus_harness::ports::address()?;
    let mut copy = lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(&["--listen", &address]);
    copy.start()?;
    let inside = copy.point().join("zone").join("by the copy");
    let made = fs::write(&inside, "x");
    println!("    a write through the clone: {made:?}");
    ensure!(made.is_err(), "a write through the clone succeeded");
    let output = copy.program().arg("status").arg(copy.point()).run()?;
    ensure!(output.out.contains("copied"), "status does not say what is wrong: {}", output.out);
    for (index, node) in cluster.nodes.iter().enumerate() {
        fs::write(node.path(&format!("beside the copy {index}")), "x")?;
    }
    ensure!(!cluster.at(0)?.path("by the copy").exists(), "the copy's file is in the zone");
    copy.program().arg("umount").arg(copy.point()).ok()?;
    copy.ended()?;
    cluster.agree(TIMEOUT)?;
    if cluster.at(1)?.status()?.members.len() != 3 {
        fail!("the clone changed the membership");
    }
    cluster.finish()
}
