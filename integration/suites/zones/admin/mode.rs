//! A zone's mode, and what `share` and `join` tell their users.

use std::fs::{self, File};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::zones::consistency::delegation::warm_up;
use crate::zones::consistency::write_behind::entries;
use crate::zones::networks::nat::block_tunnels;
use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::case::Case;
use nexus_harness::cluster::Machine;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("the mode applies to all members, and survives a restart", followed),
        Case::new("the mode changes under load without a loss", switched),
        Case::new("share states the mode and the expiry, and a failed join suggests a remote mount", messages),
        Case::new("a joiner that no member can reach is told of remote mounts", unreachable_joiner).long(),
    ]
}

fn refuses(tool: Tool, message: &str) -> Check {
    let ended = tool.run()?;
    ensure!(ended.code != 0 && ended.err.contains(message), "expected {message:?}, got {ended:?}");
    Ok(())
}

fn join(node: &Node, invitation: &str) -> Tool {
    node.join(invitation)
}

fn await_mode(cluster: &Cluster, mode: &str) -> Check {
    cluster.nodes.iter().try_for_each(|node| {
        wait_until("a member has the mode", TIMEOUT, || Ok(node.status()?.mode.as_deref() == Some(mode)))
    })
}

fn has_delegations(node: &Node) -> Check<bool> {
    Ok(node.status()?.members.iter().any(|member| member.alone.is_some()))
}

fn followed(lab: &Lab) -> Check {
    let mut cluster = Cluster::of(vec![Node::new(lab, "alice")?, Node::new(lab, "bob")?], &["--mode", "fast"])?;
    let bob = cluster.at_mut(1)?;
    bob.stop()?;
    bob.mount.start()?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(!bob.status()?.mounts.is_empty()))?;
    await_mode(&cluster, "fast")?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    for words in [&["mode"][..], &["mode", "zone"], &["ls"], &["status"]] {
        let output = bob.zone(words).ok()?;
        ensure!(output.contains("fast"), "{words:?} printed {output}");
    }
    refuses(bob.zone(&["mode", "zone", "quick"]), "expected strong, fast or eventual")?;
    warm_up(&cluster, 1)?;

    alice.zone(&["mode", "strong"]).ok()?;
    await_mode(&cluster, "strong")?;
    let before = entries(bob)?;
    for number in 0..40 {
        File::create(bob.path(&format!("strong {number}")))?;
    }
    let used = entries(bob)? - before;
    ensure!(used >= 40 && !has_delegations(bob)?, "40 changes in a strong zone took {used} log entries");
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn switched(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    await_mode(&cluster, "strong")?;
    let (written, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let name = |number: u64| format!("file {number}");
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| -> Check {
            while !stop.load(Ordering::Relaxed) {
                let name = name(written.load(Ordering::Relaxed));
                fs::write(bob.path(&name), &name).during(&name)?;
                written.fetch_add(1, Ordering::Relaxed);
                // Keeps the number of files small. Nothing depends on it.
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
            Ok(())
        });
        // By another member, and by the holder itself.
        let switched = [alice, bob].into_iter().try_for_each(|node| -> Check {
            node.zone(&["mode", "zone", "fast"]).ok()?;
            wait_until("the writer holds a delegation", TIMEOUT, || has_delegations(node))?;
            node.zone(&["mode", "zone", "strong"]).ok()?;
            let before = written.load(Ordering::Relaxed);
            wait_until("the writer continues", TIMEOUT, || Ok(written.load(Ordering::Relaxed) > before + 20))?;
            wait_until("the delegation has ended", TIMEOUT, || Ok(!has_delegations(node)?))
        });
        stop.store(true, Ordering::Relaxed);
        let Ok(wrote) = writer.join() else { fail!("the writer panicked") };
        wrote.and(switched)
    })?;
    for name in (0..written.into_inner()).map(name) {
        expect(&alice.path(&name), name.as_bytes())?;
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn messages(lab: &Lab) -> Check {
    let (mut alice, mut bob) = (Node::new(lab, "alice")?, Node::new(lab, "bob")?);
    let other = alice.mount.point().join("other");
    fs::create_dir(&other)?;
    fs::create_dir(&alice.zone)?;
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let before = now();
    let json: Value = status::parse(&alice.mount.program().args(["share", "--json", "--ttl", "2h"]).arg(&other).ok()?)?;
    let (text, expires) = (|key| json.get(key).and_then(Value::as_str), json.get("expires").and_then(Value::as_u64));
    ensure!(expires.is_some_and(|at| (before + 7200..=now() + 7200).contains(&at)), "it expires at {expires:?}");
    ensure!((text("mode"), text("ids")) == (Some("strong"), Some("numeric")), "root's zone has other defaults");

    let shared = alice.mount.program().args(["share", "--mode", "fast", "--ttl", "2h"]).arg(&alice.zone).run()?;
    for words in ["expires in 2 h", "mode is fast", "with two, both must be up"] {
        ensure!(shared.err.contains(words), "share did not say {words:?}: {}", shared.err);
    }
    alice.stop()?;
    refuses(join(&bob, &shared.out), "use a remote mount")?;
    bob.stop()
}

fn unreachable_joiner(lab: &Lab) -> Check {
    let hosts = Hosts::new(2)?;
    hosts.move_behind_nat(1)?;
    block_tunnels(&hosts, 1)?;
    let cluster = Cluster::of(vec![Node::on(lab, "alice", Machine::host(&hosts, 0), |mount| mount)?], &[])?;
    let mut bob = Node::on(lab, "bob", Machine::roaming(&hosts, 1), |mount| mount)?;
    refuses(join(&bob, &cluster.at(0)?.invite()?).timeout_s(180), "use a remote mount")?;
    bob.stop()?;
    cluster.finish()
}
