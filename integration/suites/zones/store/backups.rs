//! The backups in a zone's store, their restore, and the fencing of the zone that a restore or recovery replaces.

use std::fs;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::tree;

use super::files::{FILE_BYTES, TestFile, verify_all, while_writing, write};
use super::fixture::{Bucket, await_condition, await_health, await_store, flush, join, store_status};
use crate::zones::{Cluster, Node, TIMEOUT};

/// Backs the zone up, and returns the time of that backup.
fn back_up(node: &Node) -> Check<i64> {
    flush(node)?;
    let Some(time) = store_status(node)?.last_backup else { fail!("there is no backup after a flush") };
    Ok(time)
}

/// Deletes all files on a member of a fenced zone, which must then neither back up nor delete an object.
fn empty_fenced_zone(bucket: &Bucket, node: &Node) -> Check {
    Tool::shell("rm -r ./*").within(&node.zone).ok()?;
    node.command("gc .").run()?;
    await_condition(node, "store_fenced")?;
    ensure!(node.command("flush --mount .").run()?.code != 0, "a fenced zone reports a backup");
    ensure!(!bucket.objects()?.is_empty(), "a fenced zone has deleted the objects");
    Ok(())
}

/// The backup is made without a command, after the member that created the zone is gone.
pub fn newest(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let mut old = bucket.zone(3, "--keep-backups 0")?;
    let mut files = vec![write(old.at(0)?, "of-alice")?];
    flush(old.at(0)?)?;
    old.at_mut(0)?.mount.kill()?;
    let bob = old.at(1)?;
    files.push(write(bob, "of-bob")?);
    await_store(bob, "all is uploaded", |store| store.pending_bytes == 0)?;
    let script =
        "mkdir -m 750 dir; ln of-bob dir/link; ln -s of-bob symlink; truncate -s 1M hole; setfattr -n user.a -v b dir";
    Tool::shell(script).within(&bob.zone).ok()?;
    let expected = tree::read(&bob.zone)?;
    // The next backup may have begun before those changes, and only a change causes a further one.
    for _ in 0..2 {
        let last = store_status(bob)?.last_backup;
        Tool::shell("chmod 750 dir").within(&bob.zone).ok()?;
        await_store(bob, "the new leader has backed up", |store| store.last_backup > last)?;
    }

    let mut cluster = Cluster::from(vec![bucket.restore("")?]);
    empty_fenced_zone(&bucket, bob)?;
    let differences = tree::differences(&expected, &tree::read(&cluster.at(0)?.zone)?, |a, b| a.mtime == b.mtime);
    ensure!(differences.is_empty(), "the restored zone differs: {}", differences.join("; "));

    cluster.nodes.push(bucket.node("dave")?);
    join(cluster.at(0)?, cluster.at(1)?, &bucket.endpoint_flag())?;
    files.push(write(cluster.at(1)?, "of-dave")?);
    flush(cluster.at(1)?)?;
    cluster.at(0)?.ok("gc .")?;
    await_health(&cluster)?;
    cluster.finish()?;
    verify_all(&bucket.restore("")?, &files).during("after a second restore")
}

pub fn earlier(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(2, "")?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let deleted = write(alice, "deleted")?;
    let mut time = 0;
    let series = while_writing(&bob.zone, "series", || {
        time = back_up(alice)?;
        Ok(())
    })?;
    Tool::shell("rm ./*").within(&alice.zone).ok()?;
    let later = write(alice, "later")?;
    flush(alice)?;
    alice.ok("gc .")?;
    await_store(alice, "deleted content is kept for backups", |store| store.retained_bytes > 0)?;
    let times = bucket.backup_times(alice)?;
    ensure!(times.iter().any(|at| *at <= time) && times.iter().any(|at| *at > time), "{times:?} around {time}");

    let restored = bucket.node("restored")?;
    fs::create_dir(&restored.zone)?;
    restored.refuses(&bucket.restore_command("--at @1000"), "backup")?;
    write(bob, "not-fenced")?;
    flush(bob).during("after a refused restore")?;
    drop(cluster);
    restored.ok(&bucket.restore_command(&format!("--at @{time}")))?;
    restored.ok("gc .")?;
    deleted.verify(&restored.zone)?;
    ensure!(!restored.path(&later.name).exists(), "the earlier backup has a later file");
    // A backup is one moment of the zone: the series has no gap, and only its last file can be unfinished.
    let count = fs::read_dir(&restored.zone)?.count() - 1;
    ensure!(count >= 3, "the backup lacks files that were written before the flush");
    let Some((last, whole)) = series.get(..count).and_then(<[TestFile]>::split_last) else { fail!("{count} files") };
    verify_all(&restored, whole)?;
    ensure!(last.bytes().starts_with(&fs::read(restored.path(&last.name))?), "{} has wrong bytes", last.name);
    Cluster::from(vec![restored]).finish()?;

    // The choice of too early a time can be corrected.
    let newest = times.iter().max().copied().unwrap_or_default();
    later.verify(&bucket.restore(&format!("--at @{newest}"))?.zone)
}

pub fn expiry(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(2, "")?;
    let alice = cluster.at(0)?;
    ensure!(store_status(alice)?.keep_backups_seconds == 7 * 86_400, "backups are not kept for a week");
    let deleted = write(alice, "deleted")?;
    let time = back_up(alice)?;
    deleted.remove(&alice.zone)?;
    let kept = write(alice, "kept")?;
    flush(alice)?;
    alice.ok("gc .")?;
    let both = 2 * FILE_BYTES as u64;
    ensure!(bucket.content_bytes()? >= both, "objects of a kept backup are deleted");

    cluster.at(1)?.ok("zone store zone --keep-backups 3s")?;
    wait_until("the objects of the expired backups are deleted", TIMEOUT, || Ok(bucket.content_bytes()? < both))?;
    let times = bucket.backup_times(alice)?;
    ensure!(times.iter().all(|at| *at > time), "a backup without its objects is listed: {times:?}");
    // The newest backup outlasts that time, and the zone too.
    alice.ok("zone destroy zone --yes")?;
    cluster.finish()?;
    kept.verify(&bucket.restore("")?.zone)
}

/// The two members that were given up return, and have a quorum of the old zone.
pub fn recovered(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let mut old = bucket.zone(3, "--keep-backups 0")?;
    let mut files = vec![write(old.at(1)?, "of-bob")?];
    flush(old.at(1)?)?;
    old.agree(TIMEOUT)?;
    let mut alice = old.nodes.remove(0);
    old.nodes.iter_mut().try_for_each(|node| node.mount.kill())?;
    wait_until("the quorum is lost", TIMEOUT, || Ok(!alice.status()?.has_quorum))?;
    let output = alice.ok("zone recover zone --yes")?;
    ensure!(output.contains("have their content") && !output.contains("not fenced"), "{output}");
    // The command itself must have fenced them, and they must not learn of it from this member.
    alice.mount.kill()?;

    old.nodes.iter_mut().try_for_each(|node| node.mount.start())?;
    let bob = old.at(0)?;
    wait_until("the old zone has a quorum", TIMEOUT, || Ok(bob.path("of-bob").exists() && bob.status()?.has_quorum))?;
    empty_fenced_zone(&bucket, bob)?;
    drop(old);

    alice.start_again()?;
    files.push(write(&alice, "recovered")?);
    flush(&alice)?;
    Cluster::from(vec![alice]).finish()?;
    verify_all(&bucket.restore("")?, &files)
}

pub fn interrupted_recovery(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let nodes = ["alice", "bob", "carol", "dave"].iter().map(|name| bucket.node(name));
    let mut cluster = bucket.share(nodes.collect::<Check<_>>()?, "")?;
    let mut files = vec![write(cluster.at(0)?, "before")?];
    flush(cluster.at(0)?)?;
    cluster.agree(TIMEOUT)?;
    let old_claim = bucket.claim()?;
    let command = cluster.at(0)?.command(&format!("zone recover zone --yes --keep {}", cluster.at(1)?.member()?));
    cluster.nodes.iter_mut().skip(1).try_for_each(|node| node.mount.kill())?;
    cluster.nodes.truncate(2);
    let alice = cluster.at_mut(0)?;
    wait_until("the quorum is lost", TIMEOUT, || Ok(!alice.status()?.has_quorum))?;
    // The command waits for the member that it keeps.
    std::thread::scope(|scope| {
        scope.spawn(|| command.run());
        wait_until("the recovery has begun", TIMEOUT, || Ok(alice.status().is_ok_and(|zone| zone.members.len() == 2)))?;
        alice.mount.kill()
    })?;
    cluster.nodes.iter_mut().try_for_each(Node::start_again)?;
    wait_until("the store is fenced", TIMEOUT, || Ok(bucket.claim()? != old_claim))?;
    files.push(write(cluster.at(1)?, "after")?);
    flush(cluster.at(1)?)?;
    cluster.finish()?;
    verify_all(&bucket.restore("")?, &files)
}

pub fn recovered_without_access(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let mut old = bucket.zone(1, "")?;
    let bob = bucket.node("bob")?;
    join(old.at(0)?, &bob, "--no-store")?;
    let old_claim = bucket.claim()?;
    old.at_mut(0)?.mount.kill()?;
    wait_until("the quorum is lost", TIMEOUT, || Ok(!bob.status()?.has_quorum))?;
    let output = bob.ok("zone recover zone --yes")?;
    ensure!(output.contains("not fenced"), "{output}");
    bob.ok(&format!("zone store zone --approve {}", bucket.endpoint_flag()))?;
    ensure!(bucket.claim()? != old_claim, "the approval has not fenced the store");
    Ok(())
}

/// A restored volume or parent zone has such mount points too.
pub fn onto_mount_point(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = Cluster::from(vec![bucket.node("alice")?, bucket.node("bob")?]);
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    fs::create_dir_all(alice.path("inner"))?;
    alice.ok("share zone")?;
    alice.ok(&format!("share zone/inner --store {}", bucket.location()))?;
    join(alice, bob, "")?;
    let file = write(alice, "inner/file")?;
    flush(alice)?;
    let claim = bucket.claim()?;
    let restore = format!("zone restore {} zone/inner {}", bucket.url(), bucket.endpoint_flag());
    let refused = bob.command(&restore).run()?;
    ensure!(bucket.claim()? == claim, "a refused restore has fenced the zone: {refused:?}");
    ensure!(refused.code == 1 && refused.err.contains("zone unmount"), "{refused:?}");
    bob.ok("zone unmount zone/inner")?;
    bob.ok(&restore)?;
    file.verify(&bob.zone)
}
