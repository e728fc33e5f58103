//! Large imports, and `zone repair` of zones whose import was incomplete or whose members' states differ.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::status;
use nexus_harness::tool::wait_until;
use redb::{ReadableTable, TableDefinition};
use serde_json::Value;

use crate::zones::{Cluster, Node, TIMEOUT, expect};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a share that spans checkpoints is whole on every member", large_import),
        Case::new("missing grants that no local record proves need the operator", unproven_grants),
        Case::new("a member whose state differs is found, and repaired with both sides kept", divergence),
    ]
}

fn text(number: usize) -> String {
    format!("this is file {number}\n")
}

/// With this memory limit, the import checkpoints after about a thousand files.
fn large_import(lab: &Lab) -> Check {
    const FILES: usize = 6000;
    let small = |name| Node::customised(lab, name, |mount| mount.with_arguments(&["--memory", "32M"]));
    let alice = small("alice")?;
    fs::create_dir(&alice.zone)?;
    for number in 0..FILES {
        fs::write(alice.path(&number.to_string()), text(number))?;
    }
    let mut cluster = Cluster::of(vec![alice, small("bob")?], &[])?;
    for is_remounted in [false, true] {
        for node in &cluster.nodes {
            for number in (0..FILES).step_by(37) {
                expect(&node.path(&number.to_string()), text(number).as_bytes())?;
            }
        }
        cluster.at(1)?.zone(&["repair", "zone"]).ok()?;
        if !is_remounted {
            cluster.nodes.iter_mut().try_for_each(Node::stop)?;
            cluster.nodes.iter_mut().try_for_each(|node| node.mount.start())?;
            fs::write(cluster.at(1)?.path("a quorum"), "")?;
        }
    }
    cluster.finish()
}

/// Takes back all grants of a zone but the first, as if a release had imported it.
fn forget_grants(node: &Node, zone_index: u32) -> Check {
    let dir = node.mount.data().join("zones").join(zone_index.to_string());
    OpenOptions::new().write(true).open(dir.join("disclosed"))?.set_len(32)?;
    Ok(fs::remove_file(dir.join("grants-checked"))?)
}

/// A directory that was shared from another zone could have had forged extents, so the log proves nothing.
fn unproven_grants(lab: &Lab) -> Check {
    const FILES: usize = 20;
    let (mut alice, bob) = (Node::new(lab, "alice")?, Node::new(lab, "bob")?);
    let outer = alice.mount.point().join("outer");
    alice.zone = outer.join("zone");
    fs::create_dir_all(&alice.zone)?;
    for number in 0..FILES {
        fs::write(alice.path(&number.to_string()), text(number))?;
        // So that each file needs a grant of its own.
        fs::write(alice.mount.point().join(format!("private {number}")), "private")?;
    }
    // It fills most of its blob, so compaction leaves it there. The copy shares the bytes, as a forged extent would.
    let private = alice.mount.point().join("private");
    fs::write(&private, super::replication::bytes(1, 7 << 20))?;
    fs::copy(&private, alice.path("clone"))?;
    alice.mount.share(&outer).ok()?;
    let mut cluster = Cluster::of(vec![alice, bob], &["--replicas", "1"])?;
    cluster.at_mut(0)?.stop()?;
    forget_grants(cluster.at(0)?, 2)?;
    cluster.at_mut(0)?.mount.start()?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    fs::write(bob.path("a quorum"), "")?;
    expect(&bob.path("0"), text(0).as_bytes())?;
    ensure!(fs::read(bob.path("9")).is_err(), "a file without a grant is readable");
    for node in [alice, bob] {
        ensure!(node.status()?.has_condition("zone_content_withheld"), "{:?}", node.status()?);
    }
    let lost = bob.zone(&["lost", "zone"]).run()?;
    ensure!(lost.code == 1 && lost.out.matches("withheld").count() == FILES, "{lost:?}");
    let plan = alice.zone(&["repair", "zone"]).run()?;
    ensure!(plan.code == 1 && plan.out.contains("19 files") && plan.out.contains("--yes"), "{plan:?}");
    ensure!(fs::read(bob.path("9")).is_err(), "a file was granted without --yes");
    let repaired = alice.zone(&["repair", "zone", "--yes"]).run()?;
    ensure!(repaired.code == 1 && repaired.out.contains("(clone)"), "{repaired:?}");
    for number in 0..FILES {
        expect(&bob.path(&number.to_string()), text(number).as_bytes())?;
    }
    ensure!(fs::read(bob.path("clone")).is_err(), "the bytes of a private file were granted");
    fs::write(alice.path("clone"), "shared on purpose")?;
    alice.zone(&["repair", "zone"]).ok()?;
    wait_until("the zone is healthy", TIMEOUT, || Ok(bob.status()?.conditions.is_empty()))?;
    cluster.finish()
}

/// Changes a name in the directory entries of a stopped node's zone, as a bug in applying commands might.
fn corrupt_metastore(data: &Path, from: &[u8], to: &[u8]) -> Check {
    let mut replaced = 0;
    for entry in fs::read_dir(data.join("meta"))? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(|name| name.starts_with("zone-1-") && name.ends_with(".redb")) {
            replaced += replace_in_dentries(&entry.path(), from, to).map_err(std::io::Error::other)?;
        }
    }
    ensure!(replaced > 0, "the metastore does not have the name");
    Ok(())
}

fn replace_in_dentries(file: &Path, from: &[u8], to: &[u8]) -> Result<usize, redb::Error> {
    let database = redb::Database::open(file)?;
    let transaction = database.begin_write()?;
    let mut table = transaction.open_table(TableDefinition::<&[u8], &[u8]>::new("dentry"))?;
    let mut changed = Vec::new();
    for record in table.iter()? {
        let (key, value) = record?;
        let mut value = value.value().to_vec();
        if let Some(at) = memchr::memmem::find(&value, from) {
            value.splice(at..at + from.len(), to.iter().copied());
            changed.push((key.value().to_vec(), value));
        }
    }
    for (key, value) in &changed {
        table.insert(key.as_slice(), value.as_slice())?;
    }
    drop(table);
    transaction.commit()?;
    Ok(changed.len())
}

fn divergence(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    fs::create_dir(cluster.at(0)?.path("dir"))?;
    fs::write(cluster.at(0)?.path("dir/name of the majority"), "content")?;
    cluster.agree(TIMEOUT)?;
    cluster.at_mut(2)?.stop()?;
    corrupt_metastore(cluster.at(2)?.mount.data(), b"of the majority", b"of the minority")?;
    cluster.at_mut(2)?.mount.start()?;
    let [a, b, odd] = cluster.nodes.as_slice() else { fail!("three nodes") };
    for node in [odd, a, b] {
        wait_until("status reports the divergence", TIMEOUT, || Ok(node.status()?.has_condition("zone_diverged")))?;
    }
    let left = odd.zone(&["leave", "zone"]).run()?;
    ensure!(left.code != 0 && left.err.contains("zone repair"), "{left:?}");
    let elsewhere = a.zone(&["repair", "zone", "--yes"]).run()?;
    ensure!(elsewhere.code == 1 && elsewhere.out.contains(&odd.member()?), "{elsewhere:?}");
    let plan = odd.zone(&["repair", "zone"]).run()?;
    ensure!(plan.code == 1 && plan.out.contains("--yes"), "{plan:?}");
    let is_done = std::sync::atomic::AtomicBool::new(false);
    let repaired = std::thread::scope(|scope| {
        // The other members go on working meanwhile.
        scope.spawn(|| crate::zones::create_files(&a.zone, "meanwhile", &is_done, &Default::default()));
        let repaired = odd.zone(&["repair", "zone", "--yes", "--json"]).ok();
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        repaired
    });
    let repaired: Value = status::parse(&repaired?)?;
    let Some(saved) = repaired.get("saved").and_then(Value::as_str).map(PathBuf::from) else { fail!("{repaired}") };
    ensure!(fs::read(saved.join("dir/name of the minority")).during("the saved side")? == b"content", "{repaired}");
    expect(&odd.path("dir/name of the majority"), b"content")?;
    cluster.agree(TIMEOUT)?;
    for node in &cluster.nodes {
        wait_until("the divergence is over", TIMEOUT, || Ok(!node.status()?.has_condition("zone_diverged")))?;
    }
    cluster.finish()
}
