//! Content that only snapshots and branches refer to stays readable on every member.

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

use super::Branch;
use crate::zones::content::replication::bytes;
use crate::zones::{Cluster, FAILOVER, Node, TIMEOUT, expect};

/// The ids of a node's large blobs, sealed or not.
fn large_blobs(node: &Node) -> Check<BTreeSet<String>> {
    let found =
        Tool::shell("find blobs segments -type f -size +1000k -printf '%f\\n'").within(node.mount.data()).ok()?;
    Ok(found.lines().map(|name| name.trim_end_matches(".seg").to_owned()).collect())
}

pub fn compacted(lab: &Lab) -> Check {
    let cluster = Cluster::of(vec![Node::new(lab, "alice")?, Node::new(lab, "bob")?], &["--replicas", "1"])?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let saved = bytes(1, 100_000);
    fs::create_dir(a.path("kept"))?;
    fs::write(a.path("kept/file"), &saved)?;
    // These share a blob with that file, and are outside the snapshot.
    (0..20).try_for_each(|number| fs::write(a.path(&format!("filler {number}")), bytes(number, 100_000)))?;
    b.ok("snapshot create zone/kept first")?;
    let branch = Branch::create(b, "zone/kept", "try")?;
    fs::write(a.path("kept/file"), "overwritten")?;
    let blobs = large_blobs(a)?;
    ensure!(!blobs.is_empty(), "the files share no blob");
    (0..20).try_for_each(|number| fs::remove_file(a.path(&format!("filler {number}"))))?;
    wait_until("the writer has compacted the blob", TIMEOUT, || {
        a.ok("gc .")?;
        Ok(large_blobs(a)?.is_disjoint(&blobs))
    })?;
    expect(&b.path("kept/.snapshots/first/file"), &saved)?;
    expect(&branch.path("file"), &saved)?;
    b.ok("snapshot restore first")?;
    expect(&a.path("kept/file"), &saved)?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// The only copy is the writer's, so the content survives only if the removal takes it over.
pub fn adopted(lab: &Lab) -> Check {
    let all = ["alice", "bob", "carol"].iter().map(|name| Node::new(lab, name));
    let mut cluster = Cluster::of(all.collect::<Check<_>>()?, &["--replicas", "1"])?;
    let Some(mut writer) = cluster.nodes.pop() else { fail!("no nodes") };
    let saved = bytes(2, 300_000);
    fs::write(writer.path("file"), &saved)?;
    writer.ok("snapshot create zone first")?;
    fs::write(writer.path("file"), "")?;
    writer.ok("branch create zone try --from first")?;
    writer.ok("gc .")?;
    cluster.at(0)?.zone(&["remove-member", "zone", &writer.member()?]).ok()?;
    writer.mount.kill()?;
    cluster.nodes.iter().try_for_each(|node| expect(&node.path(".snapshots/first/file"), &saved))?;
    cluster.at(0)?.refuses("snapshot rm first", "--force")?;
    cluster.at(0)?.ok("snapshot rm first --force")?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

pub fn without_quorum(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 2)?;
    let Some(mut lost) = cluster.nodes.pop() else { fail!("no nodes") };
    let node = cluster.at(0)?;
    fs::write(lost.path("file"), "saved")?;
    node.ok("snapshot create zone first")?;
    let branch = Branch::create(node, "zone", "try")?;
    fs::write(lost.path("file"), "overwritten")?;
    lost.mount.kill()?;
    wait_until("the quorum is lost", TIMEOUT, || Ok(!node.status()?.has_quorum))?;
    expect(&node.path(".snapshots/first/file"), b"saved")?;
    expect(&branch.path("file"), b"saved")?;
    fs::write(branch.path("new"), "offline")?;
    for command in ["snapshot create zone second", "merge try"] {
        let began = Instant::now();
        node.refuses(command, "no quorum")?;
        ensure!(began.elapsed() < FAILOVER, "the refusal of `{command}` took {:?}", began.elapsed());
    }
    node.refuses("zone recover zone --yes", "branch \"try\"")?;
    node.command("umount").arg(&branch.0).ok()?;
    node.ok("zone recover zone --yes")?;
    node.ok("merge try")?;
    expect(&node.path("new"), b"offline")?;
    expect(&node.path(".snapshots/first/file"), b"saved")?;
    cluster.finish()
}
