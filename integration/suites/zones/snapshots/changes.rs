//! What one member snapshots, merges or restores, the others see.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::time::Instant;

use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::{ASYNC, Lab};
use nexus_harness::tool::wait_until;

use super::{Branch, names_in};
use crate::zones::consistency::delegation::warm_up;
use crate::zones::consistency::watch::Watcher;
use crate::zones::{Cluster, Node, PROMPT, TIMEOUT, expect};

pub fn everywhere(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    for (node, name) in [(a, "first"), (b, "second"), (a, "third")] {
        fs::write(node.path("file"), name)?;
        node.ok(&format!("snapshot create zone {name}"))?;
    }
    b.refuses("snapshot create zone third", "already exists")?;
    fs::remove_file(b.path("file"))?;
    a.ok("snapshot rm second")?;
    a.ok("gc .")?;
    let c = Node::new(lab, "carol")?;
    c.ok(&format!("join {} zone", a.invite()?.trim()))?;
    cluster.nodes.push(c);
    for node in &cluster.nodes {
        let names = names_in(node, ".snapshots")?;
        ensure!(names == ["first", "third"], "{names:?}");
        expect(&node.path(".snapshots/first/file"), b"first")?;
        expect(&node.path(".snapshots/third/file"), b"third")?;
        expect(&node.path(".snapshots/third/before"), b"from before")?;
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

pub fn delegated(lab: &Lab) -> Check {
    let cluster = Cluster::customised(lab, 2, |mount| mount.with_options(ASYNC))?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    warm_up(&cluster, 0)?;
    fs::write(a.path("file"), "saved")?;
    b.ok("snapshot create zone first")?;
    warm_up(&cluster, 1)?;
    fs::write(b.path("file"), "overwritten")?;
    expect(&b.path(".snapshots/first/file"), b"saved")?;
    b.ok("snapshot create zone second")?;
    a.ok("snapshot restore first")?;
    for node in [a, b] {
        expect(&node.path("file"), b"saved")?;
        expect(&node.path(".snapshots/second/file"), b"overwritten")?;
        ensure!(names_in(node, "")? == names_in(node, ".snapshots/first")?, "the restore left other files");
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

pub fn scheduled(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let (node, began) = (cluster.at(1)?, Instant::now());
    node.ok("snapshot auto zone --every 2s --keep 1h")?;
    wait_until("there are three snapshots", TIMEOUT, || Ok(names_in(node, ".snapshots")?.len() >= 3))?;
    cluster.at(2)?.ok("snapshot auto zone --off")?;
    let names = names_in(node, ".snapshots")?;
    // Intervals are counted in whole seconds of the clock.
    ensure!(names.len() as u64 <= 1 + began.elapsed().as_secs().div_ceil(2), "too many: {names:?}");
    ensure!(names.iter().all(|name| name.ends_with('Z')), "two in one second: {names:?}");
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

pub fn restored(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    // The targets make a patch that is too large for one log entry.
    let target = "t".repeat(4000);
    fs::create_dir(a.path("many"))?;
    (0..100).try_for_each(|number| symlink(&target, a.path(&format!("many/{number}"))))?;
    a.ok("snapshot create zone first")?;
    fs::remove_dir_all(a.path("many"))?;
    fs::remove_file(a.path("before"))?;
    fs::write(a.path("added"), "added")?;
    let added = File::open(a.path("added"))?;
    let watcher = Watcher::begin(lab, &[&a.zone.display().to_string()])?;
    b.ok("snapshot restore first zone/before")?;
    watcher.await_line("  made  before")?;
    expect(&a.path("before"), b"from before")?;
    b.ok("snapshot restore first")?;
    let line = watcher.next()?;
    ensure!(line.contains("missed"), "a staged restore was reported as {line}");
    drop(watcher);
    for node in [a, b] {
        ensure!(names_in(node, "")? == ["before", "many"] && names_in(node, "many")?.len() == 100, "not restored");
        ensure!(fs::read_link(node.path("many/99"))?.as_os_str() == target.as_str(), "another target");
    }
    ensure!(std::io::read_to_string(added)? == "added", "an open file that the restore removed is unreadable");
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

pub fn merged(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    fs::write(a.path("text"), "1\n2\n3\n4\n5\n")?;
    // This member now has inode numbers that are older than the branch.
    fs::write(b.path("doomed"), "x")?;
    let branch = Branch::create(b, "zone", "try")?;
    expect(&branch.path("before"), b"from before")?;
    fs::write(branch.path("text"), "1\n2\n3\n4\nB\n")?;
    fs::create_dir(branch.path("new"))?;
    fs::write(branch.path("new/file"), "of the branch")?;
    fs::remove_file(branch.path("doomed"))?;
    fs::write(a.path("text"), "A\n2\n3\n4\n5\n")?;
    ensure!(names_in(a, "")? == ["before", "doomed", "text"], "the branch is visible: {:?}", names_in(a, "")?);
    ensure!(!a.ok("branch ls")?.contains("try"), "another member lists the branch");
    let open = File::open(a.path("text"))?;
    let read = || -> Check<[u8; 10]> {
        let mut bytes = [0; 10];
        open.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    };
    ensure!(&read()? == b"A\n2\n3\n4\n5\n", "the branch's edit is visible");
    b.ok("merge try")?;
    wait_until("an open file shows the merge", PROMPT, || Ok(&read()? == b"A\n2\n3\n4\nB\n"))?;
    drop(open);
    for node in [a, b] {
        ensure!(names_in(node, "")? == ["before", "new", "text"], "not merged: {:?}", names_in(node, "")?);
        expect(&node.path("new/file"), b"of the branch")?;
    }
    // The zone's later changes to merged files do not reach the branch.
    fs::write(a.path("new/later"), "x")?;
    b.ok("gc .")?;
    ensure!(fs::read_dir(branch.path("new"))?.count() == 1, "the branch shows a file of the zone");
    b.ok("branch rm try")?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}
