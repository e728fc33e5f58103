//! Bytes that change on a member's disk are never served, and are repaired from a good copy.

use std::fs;

use crate::mounts::scrub::{StoredByte, expect_eio, problems};
use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Ended, wait_until};

const LEN: usize = 600_000;

fn in_replica(node: &Node, content: &[u8], offset: usize) -> Check<StoredByte> {
    StoredByte::find(node.mount.data(), &["mirror"], content, offset)
}

fn scrub(node: &Node) -> Check<Ended> {
    node.mount.program().arg("scrub").arg(node.mount.point()).run()
}

/// Seals a node's segments, as far as they have 8 MiB.
fn seal(node: &Node) -> Check {
    node.mount.program().arg("gc").arg(node.mount.point()).ok().map(drop)
}

fn sealed_byte(node: &Node, content: &[u8], offset: usize) -> Check<StoredByte> {
    StoredByte::find(node.mount.data(), &["blobs"], content, offset)
}

fn start(node: &mut Node, file: &str) -> Check {
    node.mount.start()?;
    wait_until("the zone is mounted", TIMEOUT, || Ok(node.path(file).exists()))
}

fn wait_for_repair(node: &Node) -> Check {
    wait_until("the damage is repaired", TIMEOUT, || Ok(scrub(node)?.code == 0 && problems(&node.mount)?.is_empty()))
}

fn wait_for_copy(node: &Node, content: &[u8], offset: usize) -> Check {
    wait_until("the member has a copy", TIMEOUT, || Ok(in_replica(node, content, offset).is_ok()))
}

/// Both copies are damaged, but in different places, while the content is in an open segment and after it is sealed.
pub fn both_copies(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 2)?;
    let content = Random::new(1).bytes(LEN);
    fs::write(cluster.at(0)?.path("file"), &content)?;
    cluster.at(0)?.mount.program().args(["snapshot", "create"]).arg(&cluster.at(0)?.zone).arg("old").ok()?;
    let damage = |cluster: &Cluster, offset: usize| {
        StoredByte::own(&cluster.at(0)?.mount, &content, offset)?.flip()?;
        in_replica(cluster.at(1)?, &content, offset + 70_000)?.flip()
    };

    damage(&cluster, 100_000)?;
    for node in &cluster.nodes {
        expect(&node.path(".snapshots/old/file"), &content)?;
    }
    cluster.nodes.iter().try_for_each(wait_for_repair)?;

    // The next start seals the segment, which must not give the damage a checksum.
    cluster.at_mut(0)?.mount.kill()?;
    damage(&cluster, 300_000)?;
    start(cluster.at_mut(0)?, "file")?;
    for node in &cluster.nodes {
        expect(&node.path("file"), &content)?;
    }
    cluster.nodes.iter().try_for_each(wait_for_repair)?;

    // Each member now has all of it by itself.
    cluster.at_mut(1)?.stop()?;
    cluster.at(1)?.mount.fsck()?;
    cluster.at_mut(0)?.stop()?;
    cluster.at(0)?.mount.fsck()?;
    in_replica(cluster.at(1)?, &content, 370_000)?;
    StoredByte::own(&cluster.at(0)?.mount, &content, 300_000).map(drop)
}

/// The damage is in a private file, which shares a frame with a file from before `share`. No copy can restore that frame.
pub fn from_before_share(lab: &Lab) -> Check {
    let writer = Node::new(lab, "alice")?;
    let shared = Random::new(1).bytes(5000);
    let private = Random::new(2).bytes(5000);
    fs::create_dir(&writer.zone)?;
    fs::write(writer.path("file"), &shared)?;
    fs::write(writer.mount.point().join("private"), &private)?;
    // These make the segment large enough to be sealed, and too full to be compacted.
    for number in 0..15 {
        fs::write(writer.mount.point().join(number.to_string()), vec![1; LEN])?;
    }
    seal(&writer)?;
    let cluster = Cluster::of(vec![writer, Node::new(lab, "bob")?], &[])?;
    wait_for_copy(cluster.at(1)?, &shared, 0)?;
    let writer = cluster.at(0)?;

    // Damage to the shared file is repaired in place, so its private neighbour stays readable.
    sealed_byte(writer, &shared, 100)?.flip()?;
    expect(&writer.path("file"), &shared)?;
    wait_for_repair(writer)?;
    expect(&writer.mount.point().join("private"), &private)?;

    sealed_byte(writer, &private, 100)?.flip()?;
    expect(&writer.path("file"), &shared)?;
    expect_eio(&writer.mount.point().join("private"))?;
    wait_until("only the private file is damaged", TIMEOUT, || {
        let problems = problems(&writer.mount)?;
        Ok(problems.contains("content is damaged") && !problems.contains("zones' content"))
    })?;
    // The first of the filling files begins in that frame too.
    for name in ["private", "0"] {
        fs::remove_file(writer.mount.point().join(name))?;
    }
    wait_for_repair(writer)?;
    expect(&writer.path("file"), &shared)?;
    cluster.finish()
}

/// The same byte is damaged in both copies.
pub fn no_good_copy(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 2)?;
    let content = Random::new(1).bytes(LEN);
    fs::write(cluster.at(0)?.path("file"), &content)?;
    cluster.at_mut(1)?.stop()?;
    let replica = in_replica(cluster.at(1)?, &content, 100_000)?;
    replica.flip()?;
    let stopped = &cluster.at(1)?.mount;
    let checked = stopped.program().args(["fsck", "--deep"]).arg(stopped.data()).run()?;
    ensure!(checked.code == 1 && checked.out.contains("copy of blob") && checked.out.contains("inodes"), "{checked:?}");
    let original = StoredByte::own(&cluster.at(0)?.mount, &content, 100_000)?;
    original.flip()?;
    start(cluster.at_mut(1)?, "file")?;

    for node in &cluster.nodes {
        let scrubbed = scrub(node)?;
        ensure!(scrubbed.code == 1 && scrubbed.out.contains("is damaged between"), "{scrubbed:?}");
        expect_eio(&node.path("file"))?;
        ensure!(problems(&node.mount)?.contains("is damaged"), "status does not report the damage");
    }
    original.flip()?;
    cluster.nodes.iter().try_for_each(wait_for_repair)?;
    expect(&cluster.at(1)?.path("file"), &content)?;
    cluster.finish()
}

/// A writer's files are deleted while it runs: a segment, and the checksums of a blob that is damaged too.
pub fn deleted_files(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let writer = cluster.at(0)?;
    let large = Random::new(1).bytes(10 << 20);
    fs::write(writer.path("large"), &large)?;
    seal(writer)?;

    let byte = sealed_byte(writer, &large, 2 << 20)?;
    byte.flip()?;
    let name = byte.file.file_name().unwrap_or_default();
    fs::remove_file(writer.mount.data().join("sums").join(name).with_extension("sum"))?;
    expect(&writer.path("large"), &large)?;
    wait_for_repair(writer)?;

    let small = Random::new(2).bytes(5000);
    fs::write(writer.path("small"), &small)?;
    fs::remove_file(StoredByte::own(&writer.mount, &small, 0)?.file)?;
    let scrubbed = scrub(writer)?;
    ensure!(scrubbed.code == 1 && scrubbed.out.contains("is missing"), "{scrubbed:?}");
    wait_for_repair(writer)?;
    expect(&writer.path("large"), &large)?;
    expect(&writer.path("small"), &small)?;
    cluster.finish()
}

/// An object is damaged in the writer's bucket.
pub fn in_a_bucket(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "s3")?;
    let server = Server::start(lab, &scratch)?;
    let writer = super::buckets::in_bucket(lab, &server, "alice", &[])?;
    let cluster = Cluster::of(vec![writer, Node::new(lab, "bob")?], &[])?;
    let writer = cluster.at(0)?;
    let content = Random::new(1).bytes(LEN);
    fs::write(writer.path("file"), &content)?;
    writer.mount.program().arg("flush").arg(writer.mount.point()).ok()?;
    let objects = server.claim("alice").with_file_name("blobs");
    StoredByte::find(&objects, &["."], &content, 100_000)?.flip()?;
    writer.mount.program().arg("evict").arg(writer.path("file")).ok()?;
    expect(&writer.path("file"), &content)?;
    wait_for_repair(writer)?;
    writer.mount.program().arg("flush").arg(writer.mount.point()).ok()?;
    StoredByte::find(&objects, &["."], &content, 100_000)?;
    cluster.finish()
}

/// A segment has no checksums, as those of 0.2.0 have none, and differs from its copy.
pub fn without_checksums(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 2)?;
    let content = Random::new(1).bytes(LEN);
    fs::write(cluster.at(0)?.path("file"), &content)?;
    cluster.at_mut(0)?.stop()?;
    let byte = StoredByte::own(&cluster.at(0)?.mount, &content, 100_000)?;
    byte.flip()?;
    let data = cluster.at(0)?.mount.data().to_owned();
    fs::remove_file(data.join("sums").join(byte.file.file_name().unwrap_or_default()).with_extension("log"))?;
    start(cluster.at_mut(0)?, "file")?;

    let writer = cluster.at(0)?;
    let saved = || StoredByte::find(&data, &["diverged"], &content, 100_001);
    wait_until("the writer's version is saved", TIMEOUT, || Ok(saved().is_ok()))?;
    wait_until("the copy has replaced it", TIMEOUT, || Ok(StoredByte::own(&writer.mount, &content, 100_000).is_ok()))?;
    wait_for_repair(writer)?;
    expect(&writer.path("file"), &content)?;
    let status = writer.mount.program().arg("status").arg(writer.mount.point()).ok()?;
    ensure!(status.contains("diverged"), "{status}");
    cluster.finish()
}
