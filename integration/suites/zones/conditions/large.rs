//! Sharing and joining take a while for a large directory.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::zones::networks::nat::block_tunnels;
use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::cluster::Machine;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

fn fill(dir: &Path, files: usize) -> Check {
    fs::create_dir_all(dir.join("sub"))?;
    for number in 0..files {
        fs::write(dir.join(format!("sub/file-{number}")), number.to_string())?;
    }
    Ok(())
}

/// While one change in the directory waits for `share`, many outside it complete.
pub fn share_stalls_only_its_directory(lab: &Lab) -> Check {
    const FILES: usize = 5000;
    let node = Node::new(lab, "alice")?;
    fill(&node.zone, FILES)?;
    let outside = node.mount.point().join("outside");
    fs::create_dir(&outside)?;
    let is_over = AtomicBool::new(false);
    let changes_outside = AtomicU64::new(0);
    let change_outside = || -> Check {
        while !is_over.load(Ordering::Relaxed) {
            fs::create_dir(outside.join("dir"))?;
            fs::remove_dir(outside.join("dir"))?;
            changes_outside.fetch_add(2, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    };
    // Returns the number of its changes, and the number outside during the one that waited for the zone.
    let change_inside = || -> Check<(usize, u64)> {
        let mut made = 0;
        let mut meanwhile = 0;
        while !is_over.load(Ordering::Relaxed) {
            let before = changes_outside.load(Ordering::Relaxed);
            let device = fs::metadata(&node.zone)?.dev();
            fs::create_dir(node.path(&format!("sub/dir-{made}")))?;
            if fs::metadata(&node.zone)?.dev() != device {
                meanwhile = changes_outside.load(Ordering::Relaxed) - before;
            }
            made += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok((made, meanwhile))
    };
    let (shared, outer, inner) = std::thread::scope(|scope| {
        let outer = scope.spawn(change_outside);
        let inner = scope.spawn(change_inside);
        // In a namespace of its own, it does not see that this process uses the directory.
        let blind = Tool::new("unshare").args(["--pid", "--fork", "--mount-proc"]).arg(&lab.binary);
        let shared = blind.arg("share").arg(&node.zone).ok();
        is_over.store(true, Ordering::Relaxed);
        (shared, outer.join(), inner.join())
    });
    let (Ok(outer), Ok(inner)) = (outer, inner) else { fail!("a thread has panicked") };
    shared?;
    outer?;
    let (made, meanwhile) = inner?;
    ensure!(meanwhile >= 40, "only {meanwhile} changes outside the directory completed while one inside it waited");
    let names = fs::read_dir(node.path("sub"))?.count();
    ensure!(names == FILES + made, "the zone has {names} of {} names", FILES + made);
    expect(&node.path("sub/file-4999"), b"4999")?;
    Cluster::from(vec![node]).finish()
}

/// At first, no connection reaches the new member. The first command is killed, and the second waits for the same join.
pub fn join_is_repeated(lab: &Lab) -> Check {
    let hosts = Hosts::new(2)?;
    hosts.move_behind_nat(1)?;
    block_tunnels(&hosts, 1)?;
    let alice = Node::on(lab, "alice", Machine::host(&hosts, 0), |mount| mount)?;
    fill(&alice.zone, 1000)?;
    let invitation = alice.share().args(["--replicas", "1"]).ok()?;
    let bob = Node::on(lab, "bob", Machine::roaming(&hosts, 1), |mount| mount)?;
    let arguments = |tool: Tool| tool.args(["join", invitation.trim()]).arg(&bob.zone);
    let killed = arguments(Tool::new("timeout").arg("3").arg(&lab.binary)).run()?;
    ensure!(killed.code == 124, "the join has ended without a link: {killed:?}");
    wait_until("the join has begun", TIMEOUT, || Ok(!bob.zones()?.is_empty()))?;
    let repeated = std::thread::scope(|scope| {
        let repeated = scope.spawn(|| arguments(bob.mount.program()).run());
        // Longer than the command takes to print its progress, and than a read waits for the log.
        std::thread::sleep(Duration::from_secs(4));
        hosts.run(1, "iptables -w -F").map(|_| repeated.join())
    })?;
    let Ok(repeated) = repeated else { fail!("a thread has panicked") };
    let repeated = repeated?;
    ensure!(repeated.code == 0 && repeated.err.contains("log entries so far"), "{repeated:?}");
    expect(&bob.path("sub/file-999"), b"999")?;
    ensure!(bob.status()?.members.len() == 2, "the node has joined twice");
    let again = arguments(bob.mount.program()).ok()?;
    ensure!(again.contains("is mounted at"), "{again}");
    Cluster::from(vec![alice, bob]).finish()
}
