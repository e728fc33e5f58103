//! `zone remove-member` and the zones that are nested in the one that the member is removed from.

use std::fs;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use serde_json::Value;

use crate::zones::{Cluster, Node, TIMEOUT, expect};

/// Makes `path` an open zone of `creator`, and has `others` join it.
fn nest(path: &str, creator: &Node, others: &[&Node]) -> Check {
    fs::create_dir_all(creator.path(path))?;
    creator.mount.share(creator.path(path)).arg("--open").ok()?;
    for node in others {
        wait_until("the mount point has arrived", TIMEOUT, || Ok(!node.zones()?.elsewhere.is_empty()))?;
        node.mount.program().arg("join").arg(node.path(path)).ok()?;
    }
    Ok(())
}

fn member_id(node: &Node, zone: &str) -> Check<String> {
    Ok(status::zone(&node.mount, zone)?.own_member()?.id.clone())
}

fn member_ids(node: &Node, zone: &str) -> Check<Vec<String>> {
    Ok(status::zone(&node.mount, zone)?.members.into_iter().map(|member| member.id).collect())
}

/// Without the flag, it stays in them. The warnings name each, at any depth, and their commands work.
pub fn named(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    nest("our plans", alice, &[bob])?;
    nest("our plans/dir/deep", alice, &[bob])?;
    nest("private", alice, &[])?;
    nest("unseen", bob, &[])?;
    let zones = alice.zones()?.zones;
    let Some(plans) = zones.iter().find(|zone| zone.name.contains("plans")) else { fail!("no plans in {zones:?}") };

    let ended = alice.zone(&["remove-member", "zone", &bob.member()?]).run()?;
    ensure!(ended.code == 0 && ended.out.lines().count() == 1, "{ended:?}");
    ensure!(!ended.err.contains("private"), "it names a zone that the member is not in: {}", ended.err);
    ensure!(ended.err.contains("may still be a member of the nested zone unseen"), "{}", ended.err);
    fs::write(alice.path("our plans/later"), "still shared")?;
    expect(&bob.path("our plans/later"), b"still shared")?;

    let advice: Vec<&str> = ended.err.lines().filter_map(|line| line.split("remove it with `").nth(1)).collect();
    ensure!(advice.len() == 2, "expected a command for each of two zones: {}", ended.err);
    for command in advice {
        let command = command.trim_end_matches('`').replacen("nexus-fuse", "\"$PROGRAM\"", 1);
        Tool::shell(&command).env("PROGRAM", &lab.binary).ok()?;
    }
    for zone in [plans.name.as_str(), "deep"] {
        ensure!(member_ids(alice, zone)? == [member_id(alice, zone)?], "zone {zone} has another member");
    }
    cluster.finish()
}

/// With the flag, only that node is removed, although all have the same host name. A zone that is left makes it fail.
pub fn removed(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let [alice, bob, carol] = cluster.nodes.as_slice() else { fail!("three nodes") };
    nest("plans", alice, &[bob, carol])?;
    nest("plans/deep", bob, &[alice, carol])?;
    fs::write(bob.path("plans/deep/file"), "of bob")?;

    let ended = alice.zone(&["remove-member", "zone", &bob.member()?, "--nested"]).run()?;
    ensure!(ended.code == 0 && ended.err.is_empty(), "{ended:?}");
    for zone in ["zone", "plans", "deep"] {
        ensure!(ended.out.contains(&format!("from zone {zone};")), "{}", ended.out);
        let members = member_ids(alice, zone)?;
        ensure!(members.len() == 2 && members.contains(&member_id(carol, zone)?), "zone {zone} has {members:?}");
    }
    expect(&alice.path("plans/deep/file"), b"of bob")?;
    for path in ["plans/later", "plans/deep/later"] {
        fs::write(alice.path(path), "secret")?;
        expect(&carol.path(path), b"secret")?;
        ensure!(fs::read(bob.path(path)).is_err(), "the removed member has read {path}");
    }

    nest("unseen", carol, &[])?;
    let ended = alice.zone(&["remove-member", "zone", &carol.member()?, "--nested", "--json"]).run()?;
    ensure!(ended.code == 1 && ended.err.contains("these zones: unseen"), "{ended:?}");
    let result: Value = serde_json::from_str(&ended.out).during(&ended.out)?;
    let Some(nested) = result.get("nested").and_then(Value::as_array) else { fail!("no nested zones in {result}") };
    ensure!(nested.len() == 3, "{result}");
    for zone in nested {
        let is_unseen = zone.get("zone").is_some_and(|name| name == "unseen");
        ensure!(zone.get("unchecked").is_some_and(Value::is_string) == is_unseen, "{zone}");
        ensure!(zone.get("removed").is_some_and(Value::is_object) != is_unseen, "{zone}");
    }
    for zone in ["zone", "plans", "deep"] {
        ensure!(member_ids(alice, zone)? == [member_id(alice, zone)?], "zone {zone} has another member");
    }
    cluster.finish()
}
