//! The content that an offline member has, lacks, has no room for, or has outlived.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::fixture::{Member, converge, members_of, refuses, start, write_synced};
use crate::zones::content::replication::mirrored;
use crate::zones::{Node, TIMEOUT};
use nexus_harness::cluster::{Cluster, Machine};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};

/// What all warnings of missing pinned content have in common.
const WARNING: &str = "pinned content is";
const FILE_BYTES: usize = 1_000_000;
/// Less than the timeouts for a quorum and for another member's content.
const PROMPT: Duration = Duration::from_secs(10);

fn patch(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.write_all_at(b"patch", 5000)?;
    file.sync_all()
}

/// Fails unless `call` promptly reports that content is absent. Linux's page cache may turn the error into EIO.
fn is_absent<T>(what: &str, call: impl FnOnce() -> io::Result<T>) -> Check {
    let start = Instant::now();
    let errno = call().err().and_then(|error| error.raw_os_error());
    ensure!(matches!(errno, Some(libc::EREMOTE | libc::EIO)), "{what} of absent content gave {errno:?}");
    ensure!(start.elapsed() < PROMPT, "{what} of absent content took {:?}", start.elapsed());
    Ok(())
}

pub fn pins(lab: &Lab) -> Check {
    let (mut cluster, [alice, bob]) = start(lab)?;
    alice.zone(&["replicas", "zone", "1"]).ok()?;
    let mut random = Random::new(lab.seed);
    let (absent, old, mut new) = (random.bytes(FILE_BYTES), random.bytes(FILE_BYTES), random.bytes(FILE_BYTES));
    fs::create_dir(alice.path("pinned"))?;
    for (name, content) in [("absent", &absent), ("replaced", &absent), ("pinned/old", &old)] {
        write_synced(&alice.path(name), content)?;
    }
    alice.sync()?;
    bob.sync()?;
    bob.on_path(&["pin"], "pinned").ok()?;
    ensure!(bob.zone(&["pin"]).ok()?.contains("pinned"), "the pin is not listed");
    write_synced(&alice.path("pinned/new"), &new)?;
    // Reading online would fetch the content whether it is pinned or not.
    let data = cluster.at(1)?.mount.data();
    wait_until("the pinned content has arrived", TIMEOUT, || Ok(mirrored(data) >= 2 * FILE_BYTES as u64))?;
    bob.disconnect()?;
    // The shortest visit brings what was written in the absence.
    let missed = random.bytes(FILE_BYTES);
    write_synced(&alice.path("pinned/missed"), &missed)?;
    alice.sync()?;
    bob.reconnect()?;
    bob.zone(&["offline"]).ok()?;
    // The restart empties the caches in memory.
    cluster.nodes.iter_mut().try_for_each(|node| node.stop())?;
    cluster.at_mut(1)?.mount.start()?;
    bob.shows("pinned/old", &old)?;
    bob.shows("pinned/new", &new)?;
    bob.shows("pinned/missed", &missed)?;
    is_absent("a read", || fs::read(bob.path("absent")))?;
    is_absent("a partial write", || patch(&bob.path("absent")))?;
    patch(&bob.path("pinned/new"))?;
    new.splice(5000..5005, *b"patch");
    bob.run("echo whole >replaced; mv absent pinned/moved")?;
    ensure!(bob.zone(&["offline"]).run()?.err.contains(WARNING), "no warning of absent content below a pin");
    bob.run("mv pinned/moved moved")?;
    let left = bob.zone(&["offline"]).run()?;
    ensure!(left.code == 0 && left.err.is_empty(), "{left:?}");

    cluster.at_mut(0)?.mount.start()?;
    bob.reconnect()?;
    converge(&[&alice, &bob])?;
    bob.shows("moved", &absent)?;
    alice.shows("pinned/new", &new)?;
    alice.shows("replaced", "whole\n")?;
    alice.has_no_conflicts()?;
    bob.on_path(&["unpin"], "pinned").ok()?;
    ensure!(!bob.zone(&["pin"]).ok()?.contains("/pinned"), "the pin is still listed");
    cluster.finish()
}

/// The download takes twelve seconds, which is longer than the commands wait.
pub fn pins_on_slow_link(lab: &Lab) -> Check {
    let hosts = Hosts::new(2)?;
    let on_host = |name, host| Node::on(lab, name, Machine::host(&hosts, host), |mount| mount);
    let cluster = Cluster::of(vec![on_host("alice", 0)?, on_host("bob", 1)?], &[])?;
    let [alice, bob] = members_of(lab, &cluster)?;
    alice.zone(&["replicas", "zone", "1"]).ok()?;
    bob.on_path(&["pin"], "").ok()?;
    let early = bob.zone(&["sync", "--wait"]).run()?;
    ensure!(early.code == 0 && early.err.is_empty(), "{early:?}");

    hosts.slow_down("4mbit")?;
    let content = Random::new(lab.seed).bytes(6 * FILE_BYTES);
    write_synced(&alice.path("large"), &content)?;
    for words in [&["sync", "--timeout", "3s"][..], &["offline"]] {
        let ended = bob.zone(words).run()?;
        ensure!(ended.code == 0 && ended.err.contains(WARNING), "{words:?}: {ended:?}");
    }
    bob.reconnect()?;
    wait_until("the warning has gone", TIMEOUT, || Ok(!bob.zone(&["status"]).ok()?.contains(WARNING)))?;
    let left = bob.zone(&["offline"]).run()?;
    ensure!(left.code == 0 && left.err.is_empty(), "{left:?}");
    bob.shows("large", &content)?;
    bob.reconnect()?;
    cluster.finish()
}

/// The whole download would take sixteen seconds.
pub fn unpinned_in_flight(lab: &Lab) -> Check {
    const FILES: usize = 32;
    let cluster = Cluster::on_hosts(lab, (2, 0), "")?;
    let [alice, bob] = members_of(lab, &cluster)?;
    alice.zone(&["replicas", "zone", "1"]).ok()?;
    alice.run("mkdir pinned large")?;
    bob.sync()?;
    bob.on_path(&["pin"], "pinned").ok()?;
    let mut random = Random::new(lab.seed);
    for number in 0..FILES {
        write_synced(&alice.path(&format!("large/{number}")), &random.bytes(FILE_BYTES))?;
    }
    cluster.network(|hosts| hosts.slow_down("16mbit"))?;
    alice.run("mv large pinned")?;
    let data = cluster.at(1)?.mount.data();
    wait_until("the download has begun", TIMEOUT, || Ok(mirrored(data) >= FILE_BYTES as u64))?;
    bob.on_path(&["unpin"], "pinned").ok()?;
    // A pin of an empty directory makes `sync` wait for the follower.
    bob.run("mkdir empty")?;
    bob.on_path(&["pin"], "empty").ok()?;
    let synced = bob.zone(&["sync", "--wait", "--timeout", "120s"]).run()?;
    ensure!(synced.code == 0 && synced.err.is_empty(), "{synced:?}");
    ensure!(mirrored(data) < (FILES * FILE_BYTES) as u64, "all of the files were fetched");
    cluster.finish()
}

/// A zone of two needs no pin. The missing replica takes eight seconds.
pub fn in_sync(lab: &Lab) -> Check {
    let cluster = Cluster::on_hosts(lab, (2, 0), "")?;
    let [alice, bob] = members_of(lab, &cluster)?;
    alice.zone(&["replicas", "zone", "1"]).ok()?;
    let content = Random::new(lab.seed).bytes(4 * FILE_BYTES);
    write_synced(&alice.path("large"), &content)?;
    cluster.network(|hosts| hosts.slow_down("4mbit"))?;
    alice.zone(&["replicas", "zone", "2"]).ok()?;
    let early = bob.zone(&["sync", "--timeout", "3s"]).run()?;
    ensure!(early.code == 0 && early.err.contains("not on this node") && !early.out.contains("in sync"), "{early:?}");
    let synced = bob.zone(&["sync", "--wait", "--timeout", "120s"]).run()?;
    ensure!(synced.out.contains("in sync") && synced.err.is_empty(), "{synced:?}");
    cluster.isolate(1)?;
    bob.zone(&["offline"]).ok()?;
    ensure!(fs::read(bob.path("large"))? == content, "the file has other bytes");
    cluster.heal()?;
    bob.reconnect()?;
    cluster.finish()
}

/// The witness keeps the quorum while Alice is off, so Bob has the only copy of what he writes.
pub fn last_copies(lab: &Lab) -> Check {
    let mut cluster = Cluster::on_hosts(lab, (2, 1), "")?;
    let [_, bob] = members_of(lab, &cluster)?;
    cluster.at_mut(0)?.stop()?;
    bob.sync()?;
    bob.run("echo two >log")?;
    let unmounted = bob.on_mount(&["umount"]).run()?;
    ensure!(unmounted.code == 0 && unmounted.err.contains("too few copies"), "{unmounted:?}");
    cluster.at_mut(1)?.mount.ended()?;
    cluster.at_mut(1)?.start_again()?;
    bob.sync()?;
    cluster.at_mut(2)?.finish()?;
    bob.await_offline()?;
    let destroyed = bob.zone(&["destroy", "zone", "--here", "--yes"]).ok()?;
    ensure!(destroyed.contains("the last copy of"), "{destroyed}");
    cluster.at_mut(1)?.finish()
}

/// Nobody asks this member to go offline, and it is restarted before the content can arrive.
pub fn pins_after_link_loss(lab: &Lab) -> Check {
    const MISSING: &str = "could not be fetched while this node was offline";
    let mut cluster = Cluster::on_hosts(lab, (2, 0), "")?;
    let [alice, bob] = members_of(lab, &cluster)?;
    alice.zone(&["replicas", "zone", "1"]).ok()?;
    bob.on_path(&["pin"], "").ok()?;
    cluster.network(|hosts| hosts.slow_down("4mbit"))?;
    let content = Random::new(lab.seed).bytes(4 * FILE_BYTES);
    write_synced(&alice.path("large"), &content)?;
    let has_file = || Ok(bob.path("large").metadata().is_ok_and(|file| file.len() == content.len() as u64));
    wait_until("the file shows", TIMEOUT, has_file)?;
    cluster.isolate(1)?;
    bob.run("touch note")?;
    bob.await_offline()?;
    let left = bob.zone(&["offline"]).run()?;
    ensure!(left.code == 0 && left.err.contains(WARNING), "{left:?}");

    cluster.at_mut(1)?.stop()?;
    cluster.at_mut(1)?.mount.start()?;
    cluster.await_status_text(1, MISSING)?;
    refuses(bob.on_path(&["pin"], ""), MISSING)?;
    is_absent("a read", || fs::read(bob.path("large")))?;

    cluster.heal()?;
    bob.reconnect()?;
    wait_until("the warning has gone", TIMEOUT, || Ok(!bob.zone(&["status"]).ok()?.contains(WARNING)))?;
    bob.disconnect()?;
    bob.shows("large", &content)?;
    bob.reconnect()?;
    cluster.finish()
}

pub fn pins_beyond_cache(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "store")?;
    let store = format!("file://{}/store", scratch.path().display());
    let bob = Node::customised(lab, "bob", |mount| mount.with_arguments(&["--store", &store, "--store-cache", "16M"]))?;
    let cluster = Cluster::of(vec![Node::new(lab, "alice")?, bob], &[])?;
    let [_, bob] = members_of(lab, &cluster)?;
    let mut random = Random::new(lab.seed);
    for name in ["a", "b", "c", "d"] {
        write_synced(&bob.path(name), &random.bytes(8 * FILE_BYTES))?;
    }
    bob.on_mount(&["flush"]).ok()?;
    refuses(bob.on_path(&["pin"], ""), "--store-cache")?;
    let synced = bob.zone(&["sync", "--wait"]).run()?;
    ensure!(synced.code == 0 && synced.err.contains("--store-cache"), "{synced:?}");

    cluster.await_quiescence()?;
    bob.on_path(&["unpin"], "").ok()?;
    ensure!(!bob.zone(&["status"]).ok()?.contains(WARNING), "the warning has outlived the pin");
    bob.on_path(&["pin"], "a").ok()?;
    let synced = bob.zone(&["sync", "--wait"]).run()?;
    ensure!(synced.code == 0 && synced.err.is_empty(), "{synced:?}");
    cluster.finish()
}

/// Offline, the zone cannot agree to drop a dead segment, nor tell whether it needs one that a crash has left.
pub fn flush_beside_garbage(lab: &Lab) -> Check {
    let (mut cluster, [alice, bob]) = start(lab)?;
    let flush = || bob.on_mount(&["flush"]).timeout_s(PROMPT.as_secs()).ok();
    let scratch = Scratch::new(&lab.scratch, "saved")?;
    let (segments, saved) = (cluster.at(1)?.mount.data().join("segments"), scratch.path().join("segments"));
    let content = Random::new(lab.seed).bytes(FILE_BYTES);
    write_synced(&bob.path("../dropped"), &content)?;
    Tool::new("cp").arg("-a").arg(&segments).arg(&saved).ok()?;
    fs::remove_file(bob.path("../dropped"))?;
    flush()?;

    write_synced(&bob.path("dead"), &content)?;
    fs::remove_file(bob.path("dead"))?;
    cluster.await_quiescence()?;
    bob.disconnect()?;
    cluster.at_mut(0)?.stop()?;
    flush().during("with a dead segment")?;

    cluster.at_mut(1)?.stop()?;
    Tool::shell(&format!("cp -n *.seg {}", segments.display())).within(&saved).ok()?;
    cluster.at_mut(1)?.mount.start()?;
    flush().during("with a segment that no zone knows")?;
    cluster.at_mut(0)?.mount.start()?;
    bob.reconnect()?;
    converge(&[&alice, &bob])?;
    cluster.finish()
}

pub fn colleague_full(lab: &Lab) -> Check {
    let cluster = Cluster::on_disks(lab, 2, "", |number| (number == 1).then_some(256))?;
    let [alice, bob] = &members_of(lab, &cluster)?;
    alice.run("echo Monday >notes; echo 80 >config")?;
    converge(&[alice, bob])?;
    let downloads = cluster.at(1)?.disk()?.join("downloads");
    let filled = io::copy(&mut io::repeat(0), &mut File::create(&downloads)?);
    ensure!(filled.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull), "{filled:?}");
    let seen = alice.run("echo Friday >notes && sync notes && cat notes config")?;
    ensure!(seen == "Friday\n80\n", "{seen:?}");
    fs::remove_file(downloads)?;
    converge(&[alice, bob])?;
    bob.shows("notes", "Friday\n")?;
    cluster.finish()
}

pub fn disk_full(lab: &Lab) -> Check {
    const DISK_MIB: u64 = 384;
    let cluster = Cluster::on_disks(lab, 2, "", |number| (number == 1).then_some(DISK_MIB))?;
    let [alice, bob] = &members_of(lab, &cluster)?;
    bob.disconnect()?;
    let content = |number: u64| Random::new(number).bytes(FILE_BYTES);
    // Returns whether there was room.
    let add = |name: &str, content: &[u8]| match write_synced(&bob.path(name), content) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error).during(name),
        Err(_) => bob.run(&format!("rm -f {name}")).map(|_| false),
    };
    let mut count = 0;
    while add(&count.to_string(), &content(count))? {
        count += 1;
        if count > 2 * DISK_MIB {
            fail!("the disk does not fill up");
        }
    }
    ensure!(count > 40, "the disk was full after {count} files");
    cluster.restart(1, true)?;
    (0..count).try_for_each(|number| bob.shows(&number.to_string(), content(number)))?;
    (10..count).try_for_each(|number| fs::remove_file(bob.path(&number.to_string()))).during("deleting")?;
    let large = Random::new(lab.seed).bytes(20 * FILE_BYTES);
    wait_until("the space comes back", TIMEOUT, || add("large", &large))?;
    bob.reconnect()?;
    converge(&[alice, bob])?;
    (0..10).try_for_each(|number| alice.shows(&number.to_string(), content(number)))?;
    alice.shows("large", &large)?;
    alice.lacks("10")?;
    cluster.finish()
}

/// The names of the zone's internal snapshots, which offline changes are based on.
pub fn bases(member: &Member) -> Check<BTreeSet<String>> {
    let listed: Vec<Value> = status::parse(&member.on_zone(&["snapshot", "ls", "--all", "--json"]).ok()?)?;
    Ok(listed.iter().filter_map(|snapshot| snapshot.get("name")).map(Value::to_string).collect())
}

/// The zone drops an absent member's base, and collects the content that only the base needed.
pub fn expired(lab: &Lab) -> Check {
    let (mut cluster, [alice, bob, carol]) = start(lab)?;
    let mut large = Random::new(lab.seed).bytes(FILE_BYTES);
    write_synced(&alice.path("large"), &large)?;
    alice.run("seq 30 >text; echo base >untouched")?;
    converge(&[&alice, &bob, &carol])?;
    alice.zone(&["mode", "zone", "eventual", "--keep", "3s"]).ok()?;
    bob.disconnect()?;
    patch(&bob.path("large"))?;
    large.splice(5000..5005, *b"patch");
    bob.run("echo offline >>text; echo offline >new")?;
    let text = fs::read(bob.path("text"))?;
    cluster.at_mut(1)?.stop()?;
    alice.sync()?;
    alice.run("echo online >large; echo online >text; echo online >untouched")?;
    alice.sync()?;
    let held = bases(&alice)?;
    ensure!(!held.is_empty(), "the zone has no base");
    wait_until("the base has expired", 2 * TIMEOUT, || Ok(bases(&alice)?.is_disjoint(&held)))?;
    for member in [&alice, &carol] {
        member.on_mount(&["gc"]).ok()?;
    }
    cluster.at_mut(1)?.mount.start()?;
    bob.shows("large", &large)?;
    bob.reconnect()?;
    converge(&[&alice, &bob, &carol])?;
    ["large", "text", "untouched"].iter().try_for_each(|name| carol.shows(name, "online\n"))?;
    carol.shows(&carol.copy("large", "")?, &large)?;
    carol.shows(&carol.copy("text", "")?, &text)?;
    carol.shows("new", "offline\n")?;
    ensure!(carol.copies("untouched", "")?.is_empty(), "a file that the member did not change has a conflict copy");
    cluster.finish()
}
