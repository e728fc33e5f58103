//! The operations that snapshots and branches rule out.

use std::fs;

use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

use super::Branch;
use crate::zones::{Cluster, Node, expect};

pub fn stranded(lab: &Lab) -> Check {
    let (a, b) = (Node::new(lab, "alice")?, Node::new(lab, "bob")?);
    fs::create_dir_all(a.path("sub/empty"))?;
    fs::write(a.path("sub/file"), "saved")?;
    a.ok("snapshot create zone/sub below")?;
    a.ok("snapshot create zone whole")?;
    a.ok("branch create zone try")?;
    a.refuses("share zone", "first remove branch \"try\"")?;
    a.ok("branch rm try")?;
    a.ok("snapshot create . above")?;
    let cluster = Cluster::of(vec![a, b], &[])?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    // A snapshot above keeps the old content, and restoring it leaves the zone alone.
    fs::write(b.path("sub/file"), "changed")?;
    fs::write(a.mount.point().join("added"), "x")?;
    a.ok("snapshot restore above")?;
    ensure!(!a.mount.point().join("added").exists(), "nothing was restored");
    expect(&a.mount.point().join(".snapshots/above/zone/sub/file"), b"saved")?;
    expect(&a.path("sub/file"), b"changed")?;
    // One from inside stays readable here, and reaches no other member.
    expect(&Branch::create(a, "--from below zone/sub", "old")?.path("file"), b"saved")?;
    a.ok("branch rm old")?;
    for line in ["diff below", "snapshot restore below", "snapshot restore whole", "diff whole"] {
        a.refuses(line, "has become a zone since the snapshot")?;
    }
    ensure!(!b.ok("snapshot ls")?.contains("below"), "a snapshot has reached another member");
    let old = Branch::create(a, "--from whole zone", "edited")?;
    fs::write(old.path("new"), "work")?;
    a.refuses("merge edited", "has become a zone")?;
    a.refuses("branch rm edited --if-merged", "new")?;
    a.ok("branch rm edited")?;

    let branch = Branch::create(b, "zone/sub", "private")?;
    a.refuses("share zone/sub", "another member's branch")?;
    b.refuses("zone leave zone", "branch \"private\"")?;
    b.refuses("zone destroy zone --yes", "branch \"private\"")?;
    a.refuses("share .snapshots/above/zone/sub", "branch or snapshot")?;
    b.refuses(&format!("share {}", branch.path("empty").display()), "branch")?;
    b.refuses(&format!("zone mount zone {}", branch.path("empty").display()), "branch")?;
    expect(&branch.path("file"), b"changed")?;
    b.ok("branch rm private")?;
    b.ok("zone leave zone")?;
    a.ok("share zone/sub")?;
    cluster.finish()
}

/// A directory is shared after a branch and a run of its parent have changed it.
pub fn covered_work(lab: &Lab) -> Check {
    let node = Node::new(lab, "alice")?;
    let top = node.mount.point().join("top");
    fs::create_dir_all(top.join("dir"))?;
    fs::write(top.join("dir/file"), "old")?;
    let branch = Branch::create(&node, "top", "work")?;
    fs::write(branch.path("dir/file"), "work")?;
    node.ok("run --agent wide --write top -- touch top/dir/by-agent top/outside")?;
    node.ok("run --agent narrow --write top/dir -- touch top/dir/narrow")?;
    let during_run = format!(
        "{nexus} run --agent busy --write top -- sh -c 'touch top/ready; until test -e top/go; do sleep 0.05; done' &
         until test -e top/ready; do sleep 0.05; done
         {nexus} share top/dir 2>&1 || true; touch top/go; wait $!",
        nexus = lab.binary.display()
    );
    let refusal = Tool::shell(&during_run).within(node.mount.point()).ok()?;
    ensure!(refusal.contains("a run that may change it is in progress"), "share said {refusal:?}");
    let shared = node.command("share top/dir").run()?;
    ensure!(shared.code == 0 && shared.err.contains("earlier snapshots stay"), "{shared:?}");

    let merged = node.command("merge work").run()?;
    ensure!(merged.err.contains("cannot be merged: copy them out"), "{merged:?}");
    node.refuses("branch rm work --if-merged", "dir/file")?;
    node.ok("branch rm work")?;
    for agent in ["wide", "narrow"] {
        let undone = node.command(&format!("undo --agent {agent}")).run()?;
        ensure!(format!("{}{}", undone.out, undone.err).contains("cannot be undone"), "{undone:?}");
    }
    ensure!(!top.join("outside").exists() && top.join("dir/by-agent").exists(), "undo has changed the wrong files");
    Cluster::from(vec![node]).finish()
}
