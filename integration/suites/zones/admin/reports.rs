//! What commands report about a zone: paths, listings, health, and advice once the quorum is lost.

use std::fs;
use std::time::{Duration, Instant};

use crate::zones::write_behind::entries;
use crate::zones::{Cluster, Node, TIMEOUT};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::status::{Zone, parse};
use nexus_harness::tool::{Tool, wait_until};
use serde_json::Value;

/// Zone commands take paths and print JSON, listings are current, and `watch` prints escaped paths.
pub fn paths(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    for number in 0..100 {
        let name = format!("n{number}");
        fs::create_dir(a.path(&name))?;
        ensure!(fs::read_dir(&b.zone)?.flatten().any(|entry| entry.file_name() == *name), "a listing lacks {name}");
    }
    let json = b.mount.program().args(["zone", "status", "--json"]).arg(b.path("n0")).ok()?;
    ensure!(parse::<Vec<Zone>>(&json)?.iter().any(|zone| zone.name == "zone"), "{json}");
    ensure!(
        a.zone(&["replicas", "2"]).ok()?.contains("zone zone now keeps its content on 2 nodes"),
        "the only zone is not the default"
    );
    let inside = a.mount.program().args(["zone", "destroy", "--yes"]).arg(a.path("n0"));
    for unsafe_form in [a.zone(&["destroy", "--yes"]), inside] {
        let output = unsafe_form.run()?;
        ensure!(output.code != 0 && output.err.contains("give the zone's name"), "{output:?}");
    }
    let from = entries(a)?.to_string();
    fs::set_permissions(a.path("before"), std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    fs::create_dir(a.path("n0/two\nlines\x1b"))?;
    fs::remove_dir_all(a.path("n0"))?;
    let seen = b.zone(&["watch", "--from", &from, "--count", "2"]).ok()?;
    let seen: Vec<_> = seen.lines().filter_map(|line| Some(line.split_once("  ")?.1)).collect();
    ensure!(seen == ["changed  before", r"made  n0/two\nlines\x1b"], "{seen:?}");
    cluster.finish()
}

/// Every report shows a lost quorum, errors point to `zone recover`, and local reads do not stall.
pub fn quorum_lost(lab: &Lab) -> Check {
    let mut cluster = Cluster::customised(lab, 2, |mount| mount.with_options("zone_timeout=2"))?;
    let status = |cluster: &Cluster, words: &[&str]| {
        let mount = &cluster.at(0)?.mount;
        mount.program().args(words).arg(mount.point()).run()
    };
    wait_until("the zone is healthy", TIMEOUT, || Ok(status(&cluster, &["status"])?.code == 0))?;
    cluster.at_mut(1)?.mount.kill()?;
    let text = status(&cluster, &["status"])?;
    ensure!(text.code == 1 && text.out.contains("has no quorum") && text.out.contains("is unreachable"), "{text:?}");
    let json: Value = parse(&status(&cluster, &["status", "--json"])?.out)?;
    let health = json.pointer("/0/running/health").unwrap_or(&Value::Null);
    let mut conditions = health["conditions"].as_array().into_iter().flatten();
    ensure!(health["ok"] == false && conditions.any(|condition| condition["kind"] == "zone_no_quorum"), "{json}");
    let metrics = status(&cluster, &["metrics"])?.out;
    for name in ["nexus_healthy{", "nexus_zone_has_quorum{", "nexus_zone_member_up{"] {
        ensure!(metrics.lines().any(|line| line.starts_with(name) && line.ends_with(" 0")), "{name}: {metrics}");
    }
    let alone = cluster.at(0)?;
    let output = alone.zone(&["invite"]).run()?;
    ensure!(output.err.contains("zone recover zone") && !output.err.contains('{'), "{output:?}");
    // Only the first read waits for the leader, for three seconds.
    fs::read(alone.path("before"))?;
    std::thread::sleep(Duration::from_millis(1500));
    let start_time = Instant::now();
    fs::read(alone.path("before"))?;
    ensure!(start_time.elapsed() < Duration::from_millis(2900), "a later read took {:?}", start_time.elapsed());
    cluster.at_mut(1)?.mount.start()?;
    wait_until("the zone is healthy again", TIMEOUT, || Ok(status(&cluster, &["status"])?.code == 0))?;
    cluster.finish()
}

/// `share` removes the old copy of a directory, in the volume or in a zone, which is no deletion of its files.
pub fn share_in_audit_log(lab: &Lab) -> Check {
    let node = Node::new(lab, "alice")?;
    node.ok("service load event-log")?;
    fs::create_dir_all(node.path("inner/dir"))?;
    fs::write(node.path("inner/dir/file"), "content")?;
    node.ok("share zone")?;
    wait_until("the zone's changes are logged", TIMEOUT, || {
        fs::write(node.path("deleted"), "content")?;
        Ok(node.ok("log")?.contains("zone/deleted"))
    })?;
    node.ok("share zone/inner")?;
    fs::remove_file(node.path("deleted"))?;
    let log = node.ok("log --op unlink,rmdir")?;
    ensure!(log.lines().count() == 1 && log.contains("zone/deleted"), "{log}");
    node.ok("fsck .").map(drop)
}

/// A shell in another mount namespace uses the directory only if its path leads to the same file system.
pub fn users_in_other_namespaces(lab: &Lab) -> Check {
    let node = Node::new(lab, "alice")?;
    fs::create_dir(&node.zone)?;
    let share_after = |prepare: &str| {
        let script = format!(r#"{prepare} && cd "$1" && nsenter --mount --target "$2" "$0" share "$1"; exit $?"#);
        let shell = Tool::new("unshare").args(["--mount", "sh", "-c", &script]);
        shell.arg(fs::canonicalize(&lab.binary)?).arg(&node.zone).arg(std::process::id().to_string()).run()
    };
    let refused = share_after("true")?;
    ensure!(refused.code == 1 && refused.err.contains("is in use by sh"), "{refused:?}");
    share_after(r#"mount -t tmpfs other "$1/.." && mkdir "$1""#)?.check()
}

/// What `zone leave` and `zone destroy` report while a member has work of its own.
pub fn unmerged_work(lab: &Lab) -> Check {
    let cluster = Cluster::of(vec![Node::new(lab, "alice")?, Node::new(lab, "bob")?], &["--mode", "eventual"])?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    bob.ok("zone offline zone")?;
    fs::write(bob.path("offline"), "work")?;
    bob.refuses("zone leave zone --force", "offline")?;
    ensure!(!bob.ok("zone audit")?.contains("left by force"), "a refused command is recorded as done");
    alice.refuses("zone destroy zone", "branches")?;
    let output = alice.ok("zone destroy zone --yes")?;
    ensure!(output.contains("offline changes"), "{output}");
    ensure!(fs::read(bob.path("offline"))? == b"work", "the offline work is gone");
    Ok(())
}
