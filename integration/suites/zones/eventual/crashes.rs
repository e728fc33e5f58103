//! Restarts, SIGKILL and power failures while a member is offline or merges.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use super::fixture::{converge, members_of, start, write_synced};
use nexus_harness::cluster::Cluster;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;

/// One of two members is left alone, and restarts twice without a quorum. Then it restarts while offline by hand.
pub fn restarts(lab: &Lab) -> Check {
    let (mut cluster, [alice, bob]) = start(lab)?;
    bob.run("echo online >log; echo x >deleted")?;
    converge(&[&alice, &bob])?;
    cluster.at_mut(0)?.stop()?;
    let (large, mut log) = (Random::new(lab.seed).bytes(2_000_000), "online\n".to_owned());
    write_synced(&bob.path("large"), &large)?;
    bob.run("rm deleted")?;
    let ino = fs::metadata(bob.path("large"))?.ino();
    for how in ["unmounted", "killed"] {
        bob.run(&format!("echo {how} >>log; sync log"))?;
        log += &format!("{how}\n");
        let node = cluster.at_mut(1)?;
        if how == "killed" { node.mount.kill() } else { node.stop() }?;
        node.mount.fsck()?;
        node.mount.start()?;
        bob.shows("log", &log)?;
        bob.shows("large", &large)?;
        bob.lacks("deleted")?;
        ensure!(bob.status("/offline/changes")?.as_u64() > Some(0), "{how}: no changes are reported");
    }
    bob.zone(&["offline"]).ok()?;
    cluster.at_mut(1)?.mount.kill()?;
    cluster.nodes.iter_mut().try_for_each(|node| node.mount.start())?;
    bob.shows("log", &log)?;
    ensure!(bob.status("/offline/by_hand")? == true, "a restart has undone `zone offline`");
    bob.reconnect()?;
    converge(&[&alice, &bob])?;
    alice.shows("log", &log)?;
    alice.shows("large", &large)?;
    alice.lacks("deleted")?;
    alice.has_no_conflicts()?;
    ensure!(fs::metadata(bob.path("large"))?.ino() == ino, "an inode number has changed");
    cluster.finish()
}

pub fn power_failure(lab: &Lab) -> Check {
    let cluster = Cluster::on_disks(lab, 3, "", |number| (number == 1).then_some(1024))?;
    let [alice, bob, carol] = &members_of(lab, &cluster)?;
    bob.disconnect()?;
    let (mut random, mut files) = (Random::new(lab.seed), Vec::new());
    for round in 0..3 {
        for size in [10, 5_000, 3_000_000] {
            let (name, content) = (format!("{round} {size}"), random.bytes(size));
            write_synced(&bob.path(&name), &content)?;
            files.push((name, content));
        }
        cluster.fail(1)?;
        cluster.recover(1..2)?;
        files.iter().try_for_each(|(name, content)| bob.shows(name, content))?;
    }
    bob.reconnect()?;
    converge(&[alice, bob, carol])?;
    files.iter().try_for_each(|(name, content)| alice.shows(name, content))?;
    cluster.finish()
}

/// The first round measures a merge. The others kill the member at points spread over that time.
pub fn during_merge(lab: &Lab) -> Check {
    const FILES: usize = 200;
    const KILLS: u32 = 8;
    let (mut cluster, [alice, bob, carol]) = start(lab)?;
    let (mut length, mut log) = (Duration::ZERO, String::new());
    for round in 0..=KILLS {
        bob.disconnect()?;
        bob.run(&format!(
            "mkdir {round}; for n in $(seq {FILES}); do echo $n >{round}/$n; done; echo {round} >>log; sync log"
        ))?;
        log += &format!("{round}\n");
        bob.zone(&["online"]).ok()?;
        if round == 0 {
            let start = Instant::now();
            alice.shows("log", &log)?;
            length = start.elapsed();
            continue;
        }
        std::thread::sleep(length * round / KILLS);
        cluster.at_mut(1)?.mount.kill()?;
        alice.sync()?;
        let merged = fs::read_dir(alice.path(&round.to_string())).map(Iterator::count).ok();
        println!("    round {round}: {merged:?} files were merged before the kill");
        if let Some(count) = merged {
            ensure!(count == FILES, "round {round}: {count} of {FILES} files were merged");
            alice.shows("log", &log)?;
        }
        cluster.at(1)?.mount.fsck()?;
        cluster.at_mut(1)?.mount.start()?;
        bob.shows("log", &log)?;
    }
    converge(&[&alice, &bob, &carol])?;
    alice.shows("log", &log)?;
    alice.has_no_conflicts()?;
    let count = alice.run("cat */* | wc -l")?;
    ensure!(count.trim().parse() == Ok(FILES * (KILLS as usize + 1)), "{count} files have arrived");
    cluster.finish()
}
