//! Rolling upgrades, with members simulated by capping their command version.

use std::fs::{self, File};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rustix::fs::FlockOperation;

use crate::zones::{Cluster, Node, TIMEOUT, create_files, expect};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

/// Caps a daemon at the last command version without locks.
const HELD: (&str, &str) = ("NEXUS_COMMAND_VERSION", "5");
/// The newest command version.
const NEWEST: u8 = 19;

fn lock(node: &Node) -> Result<(), rustix::io::Errno> {
    let file = File::open(node.path("before")).map_err(|_| rustix::io::Errno::NOENT)?;
    rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive)
}

fn says(node: &Node, version: u8) -> Check<bool> {
    Ok(node.status()?.commands == version)
}

/// A command that only some members support is rejected until the last member is upgraded. No change that is
/// acknowledged during the upgrade is lost.
pub fn rolling(lab: &Lab) -> Check {
    let mut cluster = Cluster::customised(lab, 3, |mount| mount.with_variable(HELD.0, HELD.1))?;
    for node in &cluster.nodes {
        wait_until("the members agree on the command version", TIMEOUT, || says(node, 5))?;
    }
    for index in 0..3 {
        for node in &cluster.nodes {
            let answer = lock(node);
            let refused = answer == Err(rustix::io::Errno::OPNOTSUPP);
            ensure!(refused, "with a member of a lower command version, a lock returned {answer:?}");
        }
        let (stop, mut made) = (AtomicBool::new(false), Vec::new());
        let (upgraded, others): (Vec<_>, Vec<_>) =
            cluster.nodes.iter_mut().enumerate().partition(|(other, _)| *other == index);
        let Some((_, upgraded)) = upgraded.into_iter().next() else { fail!("no such node") };
        std::thread::scope(|scope| -> Check {
            let makers: Vec<_> = others
                .iter()
                .map(|(other, node)| {
                    let (zone, name, stop) = (node.zone.clone(), format!("round {index} by {other}"), &stop);
                    scope.spawn(move || create_files(&zone, &name, stop, &AtomicUsize::new(0)))
                })
                .collect();
            std::thread::sleep(Duration::from_millis(500));
            let back = upgraded.stop().and_then(|()| {
                upgraded.mount.remove_variable(HELD.0);
                upgraded.mount.start()?;
                wait_until("the zone is mounted again", TIMEOUT, || Ok(upgraded.path("before").exists()))
            });
            std::thread::sleep(Duration::from_millis(500));
            stop.store(true, Ordering::Relaxed);
            for maker in makers {
                made.extend(maker.join().map(|(made, _)| made).unwrap_or_default());
            }
            back
        })?;
        println!("    {} files were created while member {index} was upgraded", made.len());
        ensure!(made.len() > 10, "only {} files were created", made.len());
        for node in &cluster.nodes {
            for name in &made {
                wait_until("every node has the new files", TIMEOUT, || Ok(node.path(name).exists()))?;
            }
        }
        if let Some(name) = made.last() {
            expect(&cluster.at(index)?.path(name), name.as_bytes())?;
        }
        cluster.agree(TIMEOUT)?;
    }
    for node in &cluster.nodes {
        wait_until("all members support the newest version", TIMEOUT, || says(node, NEWEST))?;
        ensure!(lock(node).is_ok(), "a lock was rejected although all members support locks");
    }
    // A build that is older than the commands in use cannot join.
    let old = Node::with_variable(lab, "dave", HELD)?;
    fs::create_dir_all(&old.zone)?;
    let invite = cluster.at(0)?.invite()?;
    let joined = old.join(&invite).run()?;
    ensure!(joined.code != 0 && joined.err.contains("must be upgraded"), "not refused: {joined:?}");
    drop(old);
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// A build at the command version of the first release can join a newer build's zone, until the zone uses `chattr`.
pub fn released_build_joins(lab: &Lab) -> Check {
    let released = |name| Node::with_variable(lab, name, (HELD.0, "10"));
    let chattr = |node: &Node| Tool::new("chattr").arg("+a").arg(&node.zone).run();
    let mut cluster = Cluster::of(vec![Node::new(lab, "alice")?, released("bob")?], &[])?;
    let refused = chattr(cluster.at(0)?)?;
    ensure!(refused.err.contains("not supported"), "chattr with a member that does not support it: {refused:?}");
    let bob = cluster.at_mut(1)?;
    bob.stop()?;
    bob.mount.remove_variable(HELD.0);
    bob.mount.start()?;
    wait_until("all members support the newest version", TIMEOUT, || says(cluster.at(0)?, NEWEST))?;
    chattr(cluster.at(0)?)?.check()?;
    let carol = released("carol")?;
    fs::create_dir_all(&carol.zone)?;
    let invite = cluster.at(0)?.invite()?;
    let joined = carol.join(&invite).run()?;
    ensure!(joined.code != 0 && joined.err.contains("must be upgraded"), "not refused: {joined:?}");
    drop(carol);
    cluster.finish()
}
