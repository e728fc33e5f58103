//! A zone's lifecycle: create, mount in several places, unmount, trash, restore, destroy, and discard locally.

use std::fs;
use std::io::Write;
use std::path::Path;

use crate::zones::{Cluster, Node, TIMEOUT, errno, expect};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::status::{self, Zone};
use nexus_harness::tool::{Tool, wait_until};

fn refused(tool: Tool, words: &str) -> Check {
    let done = tool.run()?;
    ensure!(done.code != 0 && done.err.contains(words), "not refused with {words:?}: {done:?}");
    Ok(())
}

fn unmount(node: &Node, name: &str) -> Check<String> {
    node.mount.program().args(["zone", "unmount"]).arg(node.mount.point().join(name)).ok()
}

fn mount(node: &Node, verb: &str, zone: &str, name: &str) -> Tool {
    node.mount.program().args(["zone", verb, zone]).arg(node.mount.point().join(name))
}

/// A change through one mount point is visible through the other at once, whatever Linux has cached.
fn same_in_both(here: &Path, there: &Path) -> Check {
    let mut file = fs::File::create(here.join("log"))?;
    for round in 1..=50 {
        let name = format!("name {round}");
        fs::write(here.join(&name), "")?;
        ensure!(there.join(&name).exists(), "{name} is not there");
        file.write_all(b"line\n")?;
        let size = there.join("log").metadata()?.len();
        ensure!(size == 5 * round, "{size} bytes after {round} writes");
        fs::remove_file(here.join(&name))?;
        ensure!(!there.join(&name).exists(), "{name} is still there");
    }
    drop(file);
    Ok(fs::remove_file(here.join("log"))?)
}

/// On one node: create, mount twice, unmount, keep in the trash across a restart, restore, destroy.
pub fn alone(lab: &Lab) -> Check {
    let mut node = Node::new(lab, "alone")?;
    let at = |node: &Node, name: &str| node.mount.point().join(name);
    node.zone(&["create", "notes"]).ok()?;
    let listed = node.zones()?;
    let is_new =
        |zone: &Zone| zone.members.len() == 1 && zone.role == "leader" && zone.has_quorum && zone.mounts.is_empty();
    ensure!(listed.get("notes").is_some_and(is_new), "{listed:?}");
    mount(&node, "mount", "notes", "one").ok()?;
    fs::write(at(&node, "one").join("file"), "text")?;
    // Both mount points show the same zone. It cannot be mounted inside itself.
    mount(&node, "mount", "notes", "two").ok()?;
    expect(&at(&node, "two").join("file"), b"text")?;
    same_in_both(&at(&node, "one"), &at(&node, "two"))?;
    same_in_both(&at(&node, "two"), &at(&node, "one"))?;
    fs::create_dir(at(&node, "one").join("in"))?;
    refused(mount(&node, "mount", "notes", "one/in"), "within itself")?;
    // Nor can it be mounted inside a zone that it contains.
    node.zone(&["create", "inner"]).ok()?;
    mount(&node, "mount", "inner", "one/in").ok()?;
    fs::create_dir(at(&node, "two").join("in/deeper"))?;
    refused(mount(&node, "mount", "notes", "two/in/deeper"), "within itself")?;
    ensure!(unmount(&node, "one/in")?.contains("in the trash"), "inner is not in the trash");
    let output = unmount(&node, "two")?;
    ensure!(output.contains("elsewhere"), "{output}");
    refused(mount(&node, "mount", "nosuch", "three"), "zone ls")?;
    refused(node.mount.program().args(["zone", "unmount"]).arg(at(&node, "two")), "no zone is mounted at")?;
    fs::remove_dir(at(&node, "two")).during("removing the former mount point")?;
    // An open file prevents the unmount.
    let inside = fs::File::open(at(&node, "one").join("file"))?;
    ensure!(unmount(&node, "one").is_err(), "it was unmounted while a file of it is open");
    drop(inside);
    expect(&at(&node, "one").join("file"), b"text")?;
    wait_until("it can be unmounted", TIMEOUT, || Ok(unmount(&node, "one").is_ok()))?;
    ensure!(fs::read_dir(at(&node, "one"))?.next().is_none(), "its files are still seen");
    let listed = node.zone(&["ls"]).ok()?;
    ensure!(!listed.contains("notes"), "{listed}");
    // The trash survives a restart, and restores the zone unchanged.
    node.stop()?;
    node.mount.start()?;
    let trash = status::trash(&node.mount)?;
    let has_date = |name| trash.get(name).is_some_and(|zone| zone.trashed_since > Some(1_000_000_000));
    ensure!(has_date("notes") && has_date("inner"), "{trash:?}");
    ensure!(node.zone(&["status", "notes"]).ok()?.contains("trash"), "its status does not mention the trash");
    mount(&node, "restore", "notes", "back").ok()?;
    expect(&at(&node, "back").join("file"), b"text")?;
    let trash = node.zone(&["ls", "--trash"]).ok()?;
    ensure!(!trash.contains("notes") && trash.contains("inner"), "{trash}");
    // Destroying needs --yes, is permanent, and is recorded in the audit log.
    refused(node.zone(&["destroy", "inner"]), "--yes")?;
    node.zone(&["destroy", "inner", "--yes"]).ok()?;
    node.zone(&["destroy", "notes", "--yes"]).ok()?;
    ensure!(fs::read_dir(at(&node, "back"))?.next().is_none(), "files of a zone remain after it was destroyed");
    ensure!(node.zones()?.is_empty(), "it is still listed");
    ensure!(status::trash(&node.mount)?.is_empty(), "it is still in the trash");
    let audit = node.zone(&["audit"]).ok()?;
    ensure!(
        audit.lines().skip(1).count() == 2 && audit.contains("zone notes (") && audit.contains("user 0"),
        "{audit}"
    );
    node.mount.program().arg("gc").arg(node.mount.point()).ok()?;
    Cluster::from(vec![node]).finish()
}

/// On three nodes: unmounting leaves the zone, destroying affects all members, and a member that was down discards its
/// replica.
pub fn destroyed(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    let output = unmount(cluster.at(2)?, "zone")?;
    ensure!(output.contains("has left it"), "{output}");
    let status = cluster.at(0)?.status()?;
    ensure!(status.members.len() == 2, "{status:?}");
    let invite = cluster.at(0)?.invite()?;
    let c = cluster.at(2)?;
    c.join(&invite).ok()?;
    expect(&c.path("before"), b"from before")?;
    refused(c.zone(&["destroy", "zone", "--here", "--yes"]), "zone leave")?;
    cluster.at_mut(2)?.mount.kill()?;
    // A follower can destroy the zone too.
    let output = cluster.at(1)?.zone(&["destroy", "zone", "--yes"]).ok()?;
    ensure!(output.contains("unreachable members"), "{output}");
    for index in [0, 1] {
        let node = cluster.at(index)?;
        wait_until("it is gone everywhere", TIMEOUT, || Ok(node.zones()?.is_empty()))?;
        ensure!(fs::read_dir(&node.zone)?.next().is_none(), "files of a destroyed zone remain");
        ensure!(!node.path("before").exists(), "a file from before the share reappeared");
        ensure!(node.zone(&["audit"]).ok()?.contains("destroyed"), "it is not in the audit log");
        fs::write(node.mount.point().join("outside"), "x")?;
    }
    cluster.at_mut(2)?.mount.start()?;
    let c = cluster.at(2)?;
    wait_until("the stale replica is mounted", TIMEOUT, || Ok(c.path("before").exists()))?;
    let refused_for = errno(fs::write(c.path("new"), "x"));
    ensure!(refused_for.is_some(), "a write succeeded without a quorum");
    refused(c.zone(&["destroy", "zone", "--yes"]), "majority")?;
    let mut output = String::new();
    wait_until("the node notices that it has no quorum", TIMEOUT, || {
        let done = c.zone(&["destroy", "zone", "--here", "--yes"]).run()?;
        output = done.err;
        Ok(done.code == 0)
    })
    .during(output)?;
    ensure!(c.zones()?.is_empty(), "it is still listed");
    cluster.finish()
}

/// A zone that fails to open can be discarded without affecting the rest of the volume.
pub fn discarded(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 1)?;
    let node = cluster.at_mut(0)?;
    fs::write(node.mount.point().join("outside"), "outside")?;
    node.stop()?;
    fs::write(node.mount.data().join("zones/1/node.key"), "no key")?;
    node.mount.start()?;
    refused(node.zone(&["destroy", "zone", "--yes"]), "--here")?;
    node.zone(&["destroy", "zone", "--here", "--yes"]).ok()?;
    ensure!(node.zones()?.is_empty(), "it is still listed");
    let status = node.mount.program().arg("status").arg(node.mount.point()).ok()?;
    ensure!(status.contains("healthy"), "{status}");
    ensure!(fs::read_dir(&node.zone)?.next().is_none(), "its directory is not empty");
    fs::remove_dir(&node.zone)?;
    expect(&node.mount.point().join("outside"), b"outside")?;
    node.stop()?;
    node.mount.start()?;
    expect(&node.mount.point().join("outside"), b"outside")?;
    ensure!(!node.mount.data().join("zones/1").exists(), "its files are still there");
    cluster.finish()
}

/// Each command makes the daemon compare its mounts with the mount points, and unmount those that it finds no point for.
pub fn concurrent_mounts(lab: &Lab) -> Check {
    let mut node = Node::new(lab, "alice")?;
    node.zone(&["create", "notes"]).ok()?;
    let add = |number: u32| -> Check {
        let name = format!("place-{number}");
        fs::create_dir(node.mount.point().join(&name))?;
        mount(&node, "mount", "notes", &name).ok().map(drop)
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..8).map(|first| scope.spawn(move || (first..64).step_by(8).try_for_each(add))));
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|_| fail!("a thread has panicked")))
    })?;
    let mounts = node.mount.log()?.matches(" is mounted at ").count();
    ensure!(mounts == 64 + 1, "the volume and 64 mount points were mounted {mounts} times");
    node.stop()
}

/// At shutdown the system unmounts a zone and then the volume, while the daemon may be about to mount the zone again.
pub fn outer_mount_gone(lab: &Lab) -> Check {
    let mut cluster = Cluster::customised(lab, 2, |mount| mount)?;
    let (mut name, mut other_name) = (cluster.at(1)?.path("a"), cluster.at(1)?.path("b"));
    fs::create_dir(&name)?;
    let mount = &mut cluster.at_mut(0)?.mount;
    // The open file keeps the daemon running.
    let open = fs::File::create(mount.point().join("open"))?;
    rustix::mount::unmount(mount.point(), rustix::mount::UnmountFlags::DETACH)?;
    wait_until("the daemon has tried to mount the zone", TIMEOUT, || {
        // Renaming a directory makes every member check its mounts.
        fs::rename(&name, &other_name)?;
        std::mem::swap(&mut name, &mut other_name);
        let has_tried = mount.log()?.contains("cannot mount zone");
        ensure!(fs::read_dir(mount.point())?.next().is_none(), "the daemon wrote into the bare mount point");
        Ok(has_tried)
    })?;
    drop(open);
    mount.ended()?;
    mount.start()?;
    cluster.finish()
}
