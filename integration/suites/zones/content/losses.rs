//! The zone answers for its content: it replaces lost copies, keeps last ones, frees dead ones, and says what it lacks.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::wait_until;

use super::replication::{bytes, mirrored};
use crate::mounts::scrub::{StoredByte, expect_eio};
use crate::zones::membership::witness::with_witness;
use crate::zones::{Cluster, Node, TIMEOUT, expect};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("removing the member with the last copy names the files, and it keeps them", last_copy_is_kept),
        Case::new("a removed member deletes a last copy only by force", last_copy_is_deleted_by_force),
        Case::new("leaving by force costs only the files that are listed as lost", forced_leave_loses_what_is_listed),
        Case::new("a member does not leave with the last good copy of a damaged file", |lab| unnoticed_loss(lab, flip)),
        Case::new("a member does not leave with the last copy of a deleted segment", |lab| {
            unnoticed_loss(lab, delete_segments)
        }),
        Case::new("a removed member keeps the last good copy of a damaged file", unnoticed_damage_after_removal),
        Case::new("survivors replace the copies of a member that is gone", survivors_copy).idle().long(),
        Case::new("rewrites do not fill another member's disk", rewrites_are_freed),
    ]
}

/// The zone of two members and a witness, after the first wrote `only` alone, was switched off, and was removed.
fn without_the_last_copy(lab: &Lab) -> Check<(Cluster, Node)> {
    let (mut cluster, witness) = with_witness(lab)?;
    wait_until("the first file has two copies", TIMEOUT, || Ok(mirrored(cluster.at(1)?.mount.data()) > 0))?;
    let gone = cluster.at(0)?.member()?;
    cluster.at_mut(1)?.stop()?;
    fs::write(cluster.at(0)?.path("only"), "contract")?;
    cluster.at_mut(0)?.stop()?;
    cluster.at_mut(1)?.mount.start()?;
    let survivor = cluster.at(1)?;
    wait_until("the survivor has a quorum", TIMEOUT, || Ok(fs::write(survivor.path("back"), "").is_ok()))?;
    let lost = survivor.zone(&["lost", "zone"]).run()?;
    ensure!(lost.code == 1 && lost.out.contains("zone/only") && lost.out.contains("unreachable"), "{lost:?}");
    let removed = survivor.zone(&["remove-member", "zone", &gone]).run()?;
    ensure!(
        removed.code == 1 && removed.out.contains("zone/only") && !removed.out.contains("zone/before"),
        "{removed:?}"
    );
    ensure!(removed.out.contains("copy them"), "it does not say how to save the files: {removed:?}");
    ensure!(survivor.status()?.members.len() == 2, "the member is not removed");
    ensure!(survivor.status()?.has_condition("zone_content_lost"), "{:?}", survivor.status()?);
    ensure!(witness.status()?.has_condition("zone_content_lost"), "{:?}", witness.status()?);
    ensure!(fs::read(survivor.path("only")).is_err(), "a file without a copy is readable");
    cluster.at_mut(0)?.mount.start()?;
    let removed = cluster.at(0)?;
    wait_until("it knows that it was removed", TIMEOUT, || {
        Ok(removed.zone(&["status", "zone"]).ok()?.contains("REMOVED"))
    })?;
    let refused = removed.zone(&["leave", "zone"]).run()?;
    ensure!(refused.code != 0 && refused.err.contains("last copy"), "{refused:?}");
    Ok((cluster, witness))
}

fn last_copy_is_kept(lab: &Lab) -> Check {
    let (cluster, mut witness) = without_the_last_copy(lab)?;
    let [removed, survivor] = cluster.nodes.as_slice() else { fail!("two nodes") };
    fs::copy(removed.path("only"), survivor.path("only")).during("following the advice")?;
    expect(&survivor.path("only"), b"contract")?;
    survivor.zone(&["lost", "zone"]).ok()?;
    ensure!(!survivor.status()?.has_condition("zone_content_lost"), "{:?}", survivor.status()?);
    removed.zone(&["leave", "zone"]).ok()?;
    witness.stop()?;
    cluster.finish()
}

fn last_copy_is_deleted_by_force(lab: &Lab) -> Check {
    let (cluster, _witness) = without_the_last_copy(lab)?;
    let removed = cluster.at(0)?;
    removed.zone(&["leave", "zone", "--force"]).ok()?;
    ensure!(removed.zones()?.is_empty(), "the zone is still listed");
    let audit = removed.zone(&["audit"]).ok()?;
    ensure!(audit.contains("left by force"), "{audit}");
    Ok(())
}

fn forced_leave_loses_what_is_listed(lab: &Lab) -> Check {
    let cluster = Cluster::of(vec![Node::new(lab, "alice")?, Node::new(lab, "bob")?], &["--replicas", "1"])?;
    let [survivor, leaver] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let content = |number| Random::new(number).bytes(256 << 10);
    for number in 0..8 {
        fs::write(leaver.path(&format!("file{number}")), content(number))?;
    }
    StoredByte::own(&leaver.mount, &content(1), 128 << 10)?.flip()?;
    expect_eio(&survivor.path("file1"))?;
    let lost = leaver.zone(&["lost", "zone"]).run()?;
    ensure!(lost.out.matches("zone/file").count() == 1 && lost.out.contains("zone/file1"), "{lost:?}");
    leaver.zone(&["leave", "zone", "--force"]).ok()?;
    for number in (0..8).filter(|number| *number != 1) {
        expect(&survivor.path(&format!("file{number}")), &content(number))?;
    }
    Ok(())
}

fn flip(node: &Node, content: &[u8]) -> Check {
    StoredByte::own(&node.mount, content, 100_000)?.flip()
}

fn delete_segments(node: &Node, _: &[u8]) -> Check {
    for entry in fs::read_dir(node.mount.data().join("segments"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "seg") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// A zone of two in which the first member has written `file`. Only the command under test can find damage in it.
fn without_scrub(lab: &Lab, content: &[u8]) -> Check<Cluster> {
    let start = |name| Node::customised(lab, name, |mount| mount.with_arguments(&["-o", "scrub=off"]));
    let cluster = Cluster::of(vec![start("alice")?, start("bob")?], &[])?;
    fs::write(cluster.at(0)?.path("file"), content)?;
    wait_until("all content has two copies", TIMEOUT, || {
        Ok(StoredByte::find(cluster.at(1)?.mount.data(), &["mirror"], content, 100_000).is_ok())
    })?;
    Ok(cluster)
}

fn unnoticed_loss(lab: &Lab, damage: fn(&Node, &[u8]) -> Check) -> Check {
    let content = Random::new(1).bytes(300_000);
    let mut cluster = without_scrub(lab, &content)?;
    damage(cluster.at(0)?, &content)?;
    wait_until("the writer has repaired its copy, so that the other may leave", TIMEOUT, || {
        let left = cluster.at(1)?.zone(&["leave", "zone"]).run()?;
        ensure!(left.code == 0 || left.err.contains("whose own copy is damaged"), "{left:?}");
        Ok(left.code == 0)
    })?;
    let writer = cluster.at_mut(0)?;
    writer.stop()?;
    writer.mount.start()?;
    wait_until("the zone is mounted", TIMEOUT, || Ok(writer.path("file").exists()))?;
    expect(&writer.path("file"), &content)
}

fn unnoticed_damage_after_removal(lab: &Lab) -> Check {
    let content = Random::new(1).bytes(300_000);
    let cluster = without_scrub(lab, &content)?;
    let [writer, removed] = cluster.nodes.as_slice() else { fail!("two nodes") };
    writer.zone(&["remove-member", "zone", &removed.member()?]).ok()?;
    flip(writer, &content)?;
    wait_until("it knows that it was removed", TIMEOUT, || Ok(removed.status()?.has_condition("zone_removed")))?;
    let refused = removed.zone(&["leave", "zone"]).run()?;
    ensure!(refused.code != 0 && refused.err.contains("last copy"), "{refused:?}");
    let lost = writer.zone(&["lost", "zone"]).run()?;
    ensure!(lost.out.contains("zone/file"), "{lost:?}");
    expect(&removed.path("file"), &content)
}

/// Nobody removes the writer. Its content, part of which is mixed with private files, still gets a second copy.
fn survivors_copy(lab: &Lab) -> Check {
    let writer = Node::new(lab, "alice")?;
    fs::create_dir(&writer.zone)?;
    for number in 0..50 {
        fs::write(writer.path(&format!("small {number}")), bytes(number, 3000))?;
        fs::write(writer.mount.point().join(format!("private {number}")), "private")?;
    }
    let mut cluster = Cluster::of(vec![writer, Node::new(lab, "bob")?, Node::new(lab, "carol")?], &[])?;
    let large = bytes(7, 3_000_000);
    fs::write(cluster.at(0)?.path("large"), &large)?;
    wait_until("all content has two copies", TIMEOUT, || Ok(!cluster.at(0)?.status()?.is_under_replicated()))?;
    cluster.at_mut(0)?.mount.kill()?;
    let has_all = |node: &Node| mirrored(node.mount.data()) >= 3_150_000;
    wait_until("both survivors have all content", 2 * TIMEOUT, || {
        Ok(has_all(cluster.at(1)?) && has_all(cluster.at(2)?) && !cluster.at(1)?.status()?.is_under_replicated())
    })?;
    for (alone, other) in [(1, 2), (2, 1)] {
        cluster.at_mut(other)?.stop()?;
        let node = cluster.at(alone)?;
        expect(&node.path("large"), &large)?;
        for number in 0..50 {
            expect(&node.path(&format!("small {number}")), &bytes(number, 3000))?;
        }
        cluster.at_mut(other)?.mount.start()?;
    }
    drop(cluster.nodes.remove(0));
    cluster.finish()
}

/// The writer has a large disk, so it has no reason to hurry. It writes three times what the other member can hold.
fn rewrites_are_freed(lab: &Lab) -> Check {
    let cluster = Cluster::on_disks(lab, 2, "", |number| (number == 1).then_some(160))?;
    let path = cluster.zone(0).join("out");
    let content = bytes(1, 8 << 20);
    let rewrite = |path: &Path, truncates: bool| -> std::io::Result<()> {
        let mut file = OpenOptions::new().write(true).create(true).truncate(truncates).open(path)?;
        file.write_all(&content)?;
        file.sync_all()
    };
    for truncates in [true, false] {
        for round in 0..25 {
            rewrite(&path, truncates).during(format!("round {round}, truncating: {truncates}"))?;
        }
    }
    expect(&cluster.zone(1).join("out"), &content)?;
    // This fits only once most of the dead replicas have gone, so it has to wait for that.
    fs::write(cluster.zone(1).join("own"), content.repeat(4)).during("a write on the small member")?;
    fs::remove_file(&path)?;
    wait_until("the replicas of the deleted file are freed", TIMEOUT, || {
        cluster.command(0, &["gc"]).ok()?;
        cluster.command(1, &["gc"]).ok()?;
        Ok(mirrored(&cluster.disk(1).join("data")) < 1 << 20)
    })?;
    cluster.finish()
}
