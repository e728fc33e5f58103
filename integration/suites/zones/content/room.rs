//! The disk space that replicas take: they leave room for new writes, and surplus ones can be freed.

use std::fs::{self, File};
use std::io::Write;

use nexus_harness::case::Case;
use nexus_harness::cluster::Machine;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

use super::replication::{bytes, mirrored};
use crate::zones::{Cluster, Node, TIMEOUT, expect};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("room: replicas never fill a small member", small_member),
        Case::new("room: a pin that does not fit is reported until it is filled", unfilled_pin),
        Case::new("room: surplus replicas are freed, and needed ones stay", surplus),
    ]
}

fn small_member(lab: &Lab) -> Check {
    let mut cluster = Cluster::customised(lab, 1, |mount| mount.with_options("zone_timeout=5"))?;
    let mebibyte = bytes(1, 1 << 20);
    fs::write(cluster.at(0)?.path("large"), mebibyte.repeat(160))?;
    cluster.nodes.push(Node::on(lab, "small", Machine { disk_mib: Some(160), ..Machine::default() }, |mount| mount)?);
    let [large, small] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let joined = small.join(&large.invite()?).run()?;
    ensure!(joined.code == 0 && joined.err.contains("replicas will not fit"), "{joined:?}");
    for number in 0..2 {
        cluster.await_status_text(number, "has no room for more replicas")?;
    }
    // A member that has refused a copy still has the eighth of its disk that copies must leave.
    let disk = rustix::fs::statvfs(small.mount.data())?;
    ensure!(disk.f_bavail >= disk.f_blocks / 8, "copies have left {} of {} blocks", disk.f_bavail, disk.f_blocks);
    fs::write(small.path("from small"), &mebibyte)?;
    fs::write(large.path("from large"), mebibyte.repeat(2))?;
    expect(&small.path("from large"), &mebibyte.repeat(2))?;

    let mut flood = File::create(large.path("flood"))?;
    let is_refused = (0..160).any(|_| flood.write_all(&mebibyte).and_then(|()| flood.sync_all()).is_err());
    ensure!(is_refused, "writes succeeded without their replicas");
    drop(flood);
    cluster.await_status_text(0, "is out of disk space")?;
    fs::write(small.mount.point().join("private"), &mebibyte).during("a write outside the zone")?;

    File::create(small.path("large")).during("truncating to free space")?;
    wait_until("the small member takes replicas again", TIMEOUT, || {
        let status = large.ok("zone status zone")?;
        Ok(!["out of disk space", "no room", "too few copies"].iter().any(|words| status.contains(words)))
    })?;
    fs::write(large.path("flood"), mebibyte.repeat(8))?;
    cluster.finish()
}

fn unfilled_pin(lab: &Lab) -> Check {
    const WARNING: &str = "pinned content is not on this node";
    let mut cluster = Cluster::new(lab, 1)?;
    cluster.make_eventual()?;
    cluster.nodes.push(Node::on(lab, "small", Machine { disk_mib: Some(160), ..Machine::default() }, |mount| mount)?);
    let [large, small] = cluster.nodes.as_slice() else { fail!("two nodes") };
    large.ok("zone replicas zone 1")?;
    fs::write(large.path("file"), bytes(1, 1 << 20))?;
    let joined = small.join(&large.invite()?).run()?;
    ensure!(joined.code == 0 && joined.err.contains("nexus-fuse zone pin"), "{joined:?}");

    let ballast = small.disk()?.join("ballast");
    let disk = rustix::fs::statvfs(small.mount.data())?;
    let len = (disk.f_bavail - disk.f_blocks / 8) * disk.f_frsize;
    rustix::fs::fallocate(File::create(&ballast)?, rustix::fs::FallocateFlags::empty(), 0, len)?;
    let pinned = small.command("zone pin zone").run()?;
    ensure!(pinned.code == 1 && pinned.err.contains("fetched later"), "{pinned:?}");
    cluster.await_status_text(1, WARNING)?;
    let synced = small.command("zone sync zone --wait").run()?;
    ensure!(synced.code == 0 && synced.err.contains(WARNING), "{synced:?}");

    fs::remove_file(ballast)?;
    wait_until("the pin is filled", TIMEOUT, || Ok(!small.ok("zone status zone")?.contains(WARNING)))?;
    ensure!(mirrored(small.mount.data()) >= 1 << 20, "the warning has gone without the content");
    cluster.finish()
}

fn surplus(lab: &Lab) -> Check {
    const SIZE: u32 = 3_000_000;
    let cluster = Cluster::new(lab, 3)?;
    let [writer, b, c] = cluster.nodes.as_slice() else { fail!("three nodes") };
    let has_copy = |node: &Node| mirrored(node.mount.data()) >= u64::from(SIZE);
    let content = bytes(2, SIZE);
    writer.ok("zone replicas zone 3")?;
    fs::write(writer.path("file"), &content)?;
    wait_until("both have a replica", TIMEOUT, || Ok(has_copy(b) && has_copy(c)))?;
    b.ok("zone trim zone")?;
    ensure!(has_copy(b), "a required replica was freed");

    writer.ok("zone replicas zone 2")?;
    let trims = [b, c].map(|node| node.command("zone trim zone")).map(|trim| std::thread::spawn(|| trim.ok()));
    for trim in trims {
        let Ok(result) = trim.join() else { fail!("a thread has panicked") };
        result?;
    }
    // A trim verifies chunk by chunk, so two that overlap can leave each member with a part of the replica.
    let kept = || [b, c].map(|node| mirrored(node.mount.data()));
    let one_replica = u64::from(SIZE)..u64::from(SIZE) * 11 / 10;
    ensure!(kept().iter().sum::<u64>() >= one_replica.start, "each has relied on the other's replica: {:?}", kept());
    b.ok("zone trim zone")?;
    ensure!(one_replica.contains(&kept().iter().sum()), "exactly one replica should be left: {:?}", kept());

    cluster.make_eventual()?;
    b.ok("zone pin zone/file")?;
    writer.ok("zone replicas zone 1")?;
    for node in [b, c] {
        node.ok("zone trim zone")?;
        expect(&node.path("file"), &content)?;
    }
    ensure!(has_copy(b) && !has_copy(c), "only the pinned replica should be left");
    cluster.finish()
}
