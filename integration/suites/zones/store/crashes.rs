//! Crashes at each failpoint of a zone's store lose nothing, and leak no object.

use std::fs;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

use super::files::{TestFile, verify_all, write};
use super::fixture::{Bucket, await_health, await_store, flush, join};
use crate::zones::{Cluster, Node, TIMEOUT};

const VARIABLE: &str = "NEXUS_FAILPOINT";
/// The failpoints of uploads, backups and collection.
const STEPS: [&str; 6] = ["uploaded", "recorded", "retired", "backed-up", "deleting", "deleted"];

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("store: a member crashes at each step of uploads, backups and collection", every_step)
            .proves(Invariant(5)),
        Case::new("store: a move and a restore are completed after a crash", move_and_restore).long(),
    ];
    for step in STEPS {
        let name = format!("store: the bucket can be restored after a crash at {step}");
        cases.push(Case::new(name, move |lab| restored_after(lab, step)).long());
    }
    cases
}

/// Starts a stopped daemon, which aborts when it reaches `step`. That may be before it has mounted.
fn launch_armed(node: &mut Node, step: &str) -> Check {
    node.mount.set_variable(VARIABLE, &format!("zone-store.{step}"));
    let launched = node.mount.launch();
    node.mount.remove_variable(VARIABLE);
    launched
}

fn has_crashed(node: &mut Node, step: &str) -> Check<bool> {
    Ok(!node.mount.is_running()? && node.mount.log()?.contains(&format!("failpoint zone-store.{step}")))
}

/// Starts a zone in which only the first member has access, so that it takes every step. The others keep the quorum.
fn zone_with_one_maintainer(bucket: &Bucket) -> Check<Cluster> {
    let mut cluster = bucket.zone(1, "--keep-backups 0")?;
    for name in ["bob", "carol"] {
        let node = bucket.node(name)?;
        join(cluster.at(0)?, &node, "--no-store")?;
        cluster.nodes.push(node);
    }
    Ok(cluster)
}

/// Starts the first member, and lets the second write and overwrite until the first has crashed. Returns a new file.
fn crash_at(cluster: &mut Cluster, step: &str) -> Check<TestFile> {
    let kept = write(cluster.at(1)?, step)?;
    launch_armed(cluster.at_mut(0)?, step)?;
    wait_until(&format!("the member has crashed at {step}"), TIMEOUT, || {
        let writer = cluster.at(1)?;
        if writer.status()?.store.is_some_and(|store| store.pending_bytes == 0) {
            write(writer, "overwritten")?;
        }
        has_crashed(cluster.at_mut(0)?, step)
    })?;
    cluster.at_mut(0)?.mount.kill()?;
    Ok(kept)
}

/// Checks that the bucket has the files, and that it is empty once they are deleted.
fn verify_and_empty(bucket: &Bucket, node: &Node, files: &[TestFile]) -> Check {
    flush(node)?;
    for command in ["gc .", "evict zone", "fsck --deep ."] {
        node.ok(command)?;
    }
    verify_all(node, files)?;
    Tool::shell("rm ./*").within(&node.zone).ok()?;
    bucket.collect_down_to(node, 0)
}

/// Like [`verify_and_empty`], for a restored zone. That would otherwise keep the objects that it has found for a week.
fn verify_and_empty_restored(bucket: &Bucket, node: &Node, files: &[TestFile]) -> Check {
    node.ok("gc . --end-takeover")?;
    verify_and_empty(bucket, node, files)
}

fn every_step(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let mut cluster = zone_with_one_maintainer(&bucket)?;
    cluster.at_mut(0)?.stop()?;
    let mut files = Vec::new();
    for step in STEPS {
        files.push(crash_at(&mut cluster, step)?);
    }
    cluster.at_mut(0)?.start_again()?;
    verify_and_empty(&bucket, cluster.at(0)?, &files)?;
    await_health(&cluster)?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// All machines are lost at the moment of the crash.
fn restored_after(lab: &Lab, step: &str) -> Check {
    let bucket = Bucket::start(lab)?;
    let mut cluster = zone_with_one_maintainer(&bucket)?;
    let flushed = write(cluster.at(0)?, "flushed")?;
    write(cluster.at(0)?, "overwritten")?;
    flush(cluster.at(0)?)?;
    cluster.at_mut(0)?.stop()?;
    crash_at(&mut cluster, step)?;
    drop(cluster);
    let restored = bucket.restore("")?;
    Tool::shell("cat ./* >/dev/null").within(&restored.zone).ok()?;
    verify_and_empty_restored(&bucket, &restored, &[flushed])?;
    Cluster::from(vec![restored]).finish()
}

/// Lets a daemon crash at a step of `command`, and starts it again.
fn crash_during(node: &mut Node, command: &str, step: &str) -> Check {
    let ended = node.command(command).run()?;
    wait_until(&format!("the node has crashed at {step}"), TIMEOUT, || has_crashed(node, step)).during(ended.tail())?;
    node.mount.kill()?;
    node.mount.remove_variable(VARIABLE);
    node.mount.start()
}

fn move_and_restore(lab: &Lab) -> Check {
    let mut first = Bucket::start(lab)?;
    let second = Bucket::start(lab)?;
    let armed = |name, step| second.customised_node(name, |mount| mount.with_variable(VARIABLE, step));
    let mut cluster = first.share(vec![armed("alice", "zone-store.copied")?], "--keep-backups 0")?;
    let alice = cluster.at_mut(0)?;
    let files = [write(alice, "first")?, write(alice, "second")?];
    flush(alice)?;
    crash_during(alice, &format!("zone store zone {} --keep-backups 0", second.location()), "copied")?;
    await_store(alice, "the move has ended", |store| store.moving_from.is_empty() && store.last_backup.is_some())?;
    first.server.stop()?;
    cluster.finish()?;

    let mut restored = armed("restored", "zone-store.fenced")?;
    fs::create_dir(&restored.zone)?;
    crash_during(&mut restored, &second.restore_command(""), "fenced")?;
    restored.ok(&second.restore_command(""))?;
    verify_and_empty_restored(&second, &restored, &files)?;
    Cluster::from(vec![restored]).finish()
}
