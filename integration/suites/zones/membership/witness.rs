//! Two members and a witness, which votes and keeps the log but stores no files.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::process::Signal;

use crate::zones::{Cluster, FAILOVER, Node, TIMEOUT, errno, expect, write_during};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::random::Random;
use nexus_harness::status::Member;
use nexus_harness::tool::{Tool, wait_until};

/// How much a witness's disk usage may grow under any workload, in KiB, excluding the WAL.
const SMALL: u64 = 1 << 10;

/// The disk usage of a data directory in KiB. The WAL is excluded, because it is preallocated for local files too.
fn kib(dir: &Path) -> Check<u64> {
    let mut blocks = 0;
    let mut ahead: Vec<PathBuf> = vec![dir.to_owned()];
    while let Some(dir) = ahead.pop() {
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            match metadata.is_dir() {
                true if entry.file_name() == "log" => {}
                true => ahead.push(entry.path()),
                false => blocks += metadata.blocks(),
            }
        }
    }
    Ok(blocks / 2)
}

fn refused(tool: Tool, words: &str) -> Check {
    let done = tool.run()?;
    ensure!(done.code != 0 && done.err.contains(words), "not refused with {words:?}: {done:?}");
    Ok(())
}

/// Starts two full members and a witness.
pub fn with_witness(lab: &Lab) -> Check<(Cluster, Node)> {
    let cluster = Cluster::new(lab, 2)?;
    let witness = Node::new(lab, "carol")?;
    let invite = cluster.at(0)?.zone(&["invite", "zone", "--witness"]).ok()?;
    let join = || witness.mount.program().arg("join").arg(invite.trim());
    let point = witness.mount.point();
    refused(join().arg(point.join("zone")), "for a witness")?;
    refused(join().arg("--witness").arg(point.join("zone")), "a witness is not mounted")?;
    ensure!(!point.join("zone").exists(), "a join that was refused left its directory behind");
    join().arg("--witness").arg("--mount").arg(point).ok()?;
    let is_voting_witness = |member: &Member| member.votes && member.witness && !member.leads;
    let zone = cluster.at(0)?.status()?;
    ensure!(zone.members.len() == 3 && zone.members.iter().any(is_voting_witness), "{zone:?}");
    let zone = witness.status()?;
    ensure!(zone.role == "follower" && zone.witness && is_voting_witness(zone.own_member()?), "{zone:?}");
    Ok((cluster, witness))
}

fn back(node: &mut Node, name: &str) -> Check {
    node.mount.start()?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path(name).exists()))
}

/// The zone survives the loss of any one of the three under load.
pub fn of_two(lab: &Lab) -> Check {
    let (mut cluster, mut witness) = with_witness(lab)?;
    let before = kib(witness.mount.data())?;
    let content = Random::new(3).bytes(20 << 20);
    for index in 0..2 {
        fs::write(cluster.at(index)?.path(&format!("of {index}")), &content)?;
    }
    let point = witness.mount.point().to_owned();
    ensure!(!point.join("zone").exists(), "a witness shows the zone");
    fs::create_dir(point.join("place"))?;
    refused(witness.mount.program().args(["zone", "mount", "zone"]).arg(point.join("place")), "only a witness")?;
    refused(witness.zone(&["digest", "zone"]), "none of its files")?;
    refused(cluster.at(0)?.zone(&["transfer-leader", "zone", &witness.member()?]), "none of the zone's files")?;
    for lost in 0..3 {
        let dirs: Vec<PathBuf> = cluster
            .nodes
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != lost)
            .map(|(_, node)| node.zone.clone())
            .collect();
        let killed = if lost == 2 { &mut witness } else { cluster.at_mut(lost)? };
        let (acknowledged, slowest) = write_during(&dirs, &format!("without {lost}"), || killed.mount.kill())?;
        println!("    {} files without {lost}, the slowest took {slowest:?}", acknowledged.len());
        ensure!(slowest < FAILOVER, "a file took {slowest:?} without {lost}");
        ensure!(acknowledged.len() > 20, "only {} files were created", acknowledged.len());
        if lost == 2 {
            witness.mount.start()?;
        } else {
            // The lost member's content is readable from its replica.
            expect(&cluster.at(1 - lost)?.path(&format!("of {lost}")), &content)?;
            back(cluster.at_mut(lost)?, "before")?;
        }
        cluster.agree(TIMEOUT)?;
        for node in &cluster.nodes {
            for name in &acknowledged {
                ensure!(node.path(name).exists(), "{name} was acknowledged, and is not on every node");
            }
        }
        if let Some(name) = acknowledged.last() {
            expect(&cluster.at(lost % 2)?.path(name), name.as_bytes())?;
        }
        wait_until("a witness does not lead for long", TIMEOUT, || Ok(!witness.leads()?))?;
    }
    wait_until("all content is replicated again", TIMEOUT, || {
        Ok(!cluster.at(0)?.status()?.is_under_replicated() && !cluster.at(1)?.status()?.is_under_replicated())
    })?;
    let kept = kib(witness.mount.data())?;
    println!("    the witness has {kept} KiB beside its log, after {before} KiB");
    ensure!(kept <= before + SMALL, "a witness has {kept} KiB, after {before}");
    // The last full member cannot leave the zone to a witness.
    cluster.at(1)?.zone(&["leave", "zone"]).ok()?;
    expect(&cluster.at(0)?.path("of 1"), &content)?;
    let last = cluster.at(0)?;
    refused(last.zone(&["leave", "zone"]), "only witnesses")?;
    let output = last.mount.program().args(["zone", "unmount"]).arg(&last.zone).ok()?;
    ensure!(output.contains("in the trash"), "{output}");
    last.mount.program().args(["zone", "restore", "zone"]).arg(&last.zone).ok()?;
    expect(&last.path("of 1"), &content)?;
    witness.zone(&["leave", "zone"]).ok()?;
    ensure!(witness.zones()?.is_empty(), "the witness still lists the zone after leaving");
    witness.stop()?;
    cluster.finish()
}

/// Entries that only the witness and a failed member have reach the other member from the witness's log.
pub fn forwards_entries(lab: &Lab) -> Check {
    let (mut cluster, mut witness) = with_witness(lab)?;
    for (writer, sleeper) in [(0, 1), (1, 0)] {
        let sleeping = cluster.at(sleeper)?.mount.pid()?;
        signal(sleeping, Signal::STOP)?;
        let start_time = Instant::now();
        let name = |number: usize| format!("by {writer} number {number}");
        for number in 0..300 {
            let path = cluster.at(writer)?.path(&name(number));
            fs::create_dir(&path).during(path.display())?;
            if number == 0 {
                println!("    the first change with a suspended member took {:?}", start_time.elapsed());
                ensure!(start_time.elapsed() < FAILOVER, "it took {:?}", start_time.elapsed());
            }
        }
        fs::write(cluster.at(writer)?.path(&format!("text of {writer}")), "on one disk")
            .during("a write that no other member can replicate")?;
        cluster.at_mut(writer)?.mount.kill()?;
        signal(sleeping, Signal::CONT)?;
        let start_time = Instant::now();
        fs::create_dir(cluster.at(sleeper)?.path(&format!("after {writer}"))).during("the first change after that")?;
        println!("    the zone continued after {:?}", start_time.elapsed());
        ensure!(start_time.elapsed() < FAILOVER, "it took {:?}", start_time.elapsed());
        for number in 0..300 {
            ensure!(cluster.at(sleeper)?.path(&name(number)).exists(), "{} is lost", name(number));
        }
        wait_until("the witness leads no more", TIMEOUT, || cluster.at(sleeper)?.leads())?;
        back(cluster.at_mut(writer)?, "before")?;
        let text = cluster.at(sleeper)?.path(&format!("text of {writer}"));
        wait_until("the unreplicated content is readable again", TIMEOUT, || Ok(fs::read(&text).is_ok()))?;
        expect(&text, b"on one disk")?;
        cluster.agree(TIMEOUT)?;
    }
    witness.stop()?;
    cluster.finish()
}

/// A witness keeps a bounded amount of log for a lagging member. Beyond that, an up-to-date full member must return.
pub fn within_bounds(lab: &Lab) -> Check {
    let mut cluster = Cluster::customised(lab, 2, |mount| mount.with_options("zone_timeout=8"))?;
    let mut witness = Node::with_variable(lab, "carol", ("NEXUS_WITNESS_LOG_BYTES", "20000"))?;
    let invite = cluster.at(0)?.zone(&["invite", "zone", "--witness"]).ok()?;
    let join = witness.mount.program().arg("join").arg(invite.trim());
    join.arg("--witness").arg("--mount").arg(witness.mount.point()).ok()?;
    cluster.at_mut(1)?.mount.kill()?;
    for number in 0..1500 {
        fs::create_dir(cluster.at(0)?.path(&format!("number {number}")))?;
    }
    wait_until("the witness has truncated its log", TIMEOUT, || {
        let kept = witness.status()?.log_bytes;
        Ok(kept > 0 && kept < 22_000)
    })?;
    cluster.at_mut(0)?.mount.kill()?;
    back(cluster.at_mut(1)?, "before")?;
    let made = errno(fs::create_dir(cluster.at(1)?.path("too early")));
    ensure!(made.is_some(), "a member that lacks committed entries accepted a write");
    // Nothing is lost: the zone continues once the up-to-date member is back.
    back(cluster.at_mut(0)?, "before")?;
    wait_until("writes succeed again", TIMEOUT, || Ok(fs::write(cluster.at(1)?.path("after"), "x").is_ok()))?;
    for node in &cluster.nodes {
        for number in 0..1500 {
            let path = node.path(&format!("number {number}"));
            ensure!(path.exists(), "{} is lost", path.display());
        }
    }
    cluster.agree(TIMEOUT)?;
    witness.stop()?;
    cluster.finish()
}
