//! Write delegation: a node acknowledges changes before it replicates them. Only the speed reveals it, and killing the
//! daemon loses nothing.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use rustix::io::Errno;

use super::write_behind::entries;
use crate::zones::{Cluster, FAILOVER, TIMEOUT, errno, expect};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::{ASYNC, Lab};
use nexus_harness::tool::{Tool, wait_until};

const FILES: u64 = 1500;

fn cluster(lab: &Lab, count: usize) -> Check<Cluster> {
    Cluster::customised(lab, count, |mount| mount.with_options(ASYNC))
}

/// Creates files until the node holds a delegation, so that many changes share one log entry.
pub fn warm_up(cluster: &Cluster, index: usize) -> Check {
    let node = cluster.at(index)?;
    let mut round = 0;
    wait_until("the node holds a delegation", TIMEOUT, || {
        round += 1;
        let before = entries(node)?;
        for number in 0..100 {
            File::create(node.path(&format!("warm {index} {round} {number}")))?;
        }
        let is_delegated = node.status()?.members.iter().any(|member| member.alone.is_some());
        Ok(entries(node)?.saturating_sub(before) < 50 && is_delegated)
    })
}

/// Other nodes see the holder's acknowledged changes at once, and the holder sees theirs.
pub fn seen(lab: &Lab) -> Check {
    let cluster = cluster(lab, 3)?;
    for (index, other) in [(1, 2), (2, 0), (0, 1)] {
        warm_up(&cluster, index)?;
        let (node, other) = (cluster.at(index)?, cluster.at(other)?);
        let dir = format!("of {index}");
        fs::create_dir(node.path(&dir))?;
        let (start_time, before) = (Instant::now(), entries(node)?);
        for number in 0..FILES {
            fs::write(node.path(&dir).join(format!("{number}")), format!("file {number}"))?;
        }
        println!("    {FILES} files in {:.1?}, in {} entries", start_time.elapsed(), entries(node)? - before);
        let last = other.path(&dir).join(format!("{}", FILES - 1));
        expect(&last, format!("file {}", FILES - 1).as_bytes())?;
        let listed = fs::read_dir(other.path(&dir))?.count() as u64;
        ensure!(listed == FILES, "another node lists {listed} of {FILES} files");
        // A file created under the delegation cannot be created again elsewhere.
        let again = OpenOptions::new().write(true).create_new(true).open(&last);
        ensure!(again.is_err(), "O_EXCL succeeded on an existing file");
        fs::write(other.path(&dir).join("answer"), "seen")?;
        expect(&node.path(&dir).join("answer"), b"seen")?;
    }
    // Locks, links and renames work under a delegation, and so does sharing a directory.
    warm_up(&cluster, 1)?;
    let node = cluster.at(1)?;
    Tool::shell(
        "git init -q repo && cd repo && git config user.email a@b && git config user.name a && \
         seq 2000 > file && git add file && git commit -qm one && git gc -q && \
         flock file git log --oneline && mkdir inner && printf x > inner/x",
    )
    .within(&node.zone)
    .ok()?;
    node.mount.share(node.path("repo/inner")).ok()?;
    expect(&node.path("repo/inner/x"), b"x")?;
    Tool::shell("git -c safe.directory='*' -C repo fsck --strict").within(&cluster.at(0)?.zone).ok()?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// The holder's daemon is killed under load and restarted. Every acknowledged change survives.
pub fn killed(lab: &Lab) -> Check {
    let mut cluster = cluster(lab, 3)?;
    for round in 0..lab.shorten(2, 4u64) {
        let index = (1 + round % 2) as usize;
        warm_up(&cluster, index)?;
        let dir = cluster.at(index)?.path(&format!("round {round}"));
        fs::create_dir(&dir)?;
        let (done, stop) = (AtomicU64::new(0), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 0.. {
                    let written = fs::write(dir.join(format!("{number}")), content(number))
                        .and_then(|()| fs::rename(dir.join(format!("{number}")), dir.join(format!("done {number}"))));
                    if written.is_err() || stop.load(Ordering::Relaxed) {
                        return;
                    }
                    done.store(number + 1, Ordering::Relaxed);
                }
            });
            let killed = wait_until("the writer makes progress", TIMEOUT, || {
                Ok(done.load(Ordering::Relaxed) > 100 + 170 * round)
            })
            .and_then(|()| cluster.at_mut(index)?.mount.kill());
            stop.store(true, Ordering::Relaxed);
            killed
        })?;
        cluster.at_mut(index)?.mount.start()?;
        let done = done.into_inner();
        println!("    {done} files before its daemon was killed");
        for index in [index, 0] {
            let dir = cluster.at(index)?.path(&format!("round {round}"));
            wait_until("the zone is mounted again", TIMEOUT, || Ok(dir.exists()))?;
            let (start_time, last) = (Instant::now(), dir.join(format!("done {}", done - 1)));
            // Without a leader, reads fall back to local state after three seconds, and a busy machine may need longer
            // to elect one.
            wait_until("the acknowledged files are back", TIMEOUT, || Ok(last.exists()))?;
            println!("    back after {:.1?}", start_time.elapsed());
            for number in 0..done {
                expect(&dir.join(format!("done {number}")), &content(number)).during(format!("at node {index}"))?;
            }
        }
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn content(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(1 + number as usize % 300)
}

/// The holder stops responding. The others continue without its unsynced changes, and its next fsync reports the loss.
pub fn replaced(lab: &Lab) -> Check {
    let mut cluster = cluster(lab, 3)?;
    warm_up(&cluster, 1)?;
    let path = cluster.at(1)?.path("synced");
    let file = File::create(&path)?;
    file.write_all_at(b"synced", 0)?;
    file.sync_all()?;
    drop(file);
    let pid = cluster.at(1)?.mount.pid()?;
    // This file stays open while the daemon is suspended.
    let mut open = File::create(cluster.at(1)?.path("open"))?;
    warm_up(&cluster, 1)?;
    open.write_all(b"written")?;
    nexus_harness::mount::signal(pid, rustix::process::Signal::STOP)?;
    let start_time = Instant::now();
    let (first, third) = (cluster.at(0)?, cluster.at(2)?);
    expect(&first.path("synced"), b"synced")?;
    fs::write(first.path("after"), "after")?;
    let took = start_time.elapsed();
    println!("    the others continued after {took:.1?}");
    expect(&third.path("after"), b"after")?;
    nexus_harness::mount::signal(pid, rustix::process::Signal::CONT)?;
    ensure!(took < FAILOVER, "the others waited for {took:?}");
    let back = cluster.at(1)?.path("after");
    wait_until("the old holder has caught up", TIMEOUT, || Ok(back.exists()))?;
    // Either the write was replicated in time, or fsync reports an error.
    let reported = errno(open.sync_all());
    let seen = fs::read(cluster.at(0)?.path("open"));
    let is_there = seen.as_ref().is_ok_and(|bytes| bytes == b"written");
    ensure!(reported.is_some() != is_there, "fsync returned {reported:?}, and others read {seen:?}");
    drop(open);
    cluster.agree(TIMEOUT)?;
    // Now kill a holder instead of suspending it.
    warm_up(&cluster, 2)?;
    let synced = make_synced(&cluster.at(2)?.path("last"))?;
    cluster.at_mut(2)?.mount.kill()?;
    expect(&cluster.at(0)?.path("last"), &synced)?;
    fs::write(cluster.at(0)?.path("without it"), "x")?;
    cluster.at_mut(2)?.mount.start()?;
    let back = cluster.at(2)?.path("without it");
    wait_until("it is back", TIMEOUT, || Ok(back.exists()))?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// The node that makes all the changes becomes the leader within seconds, even without delegation.
pub fn leads(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    for index in [1, 2] {
        let (node, mut number) = (cluster.at(index)?, 0);
        wait_until("the writer is the leader", TIMEOUT, || {
            for _ in 0..20 {
                File::create(node.path(&format!("{index} {number}")))?;
                number += 1;
            }
            node.leads()
        })?;
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// A holder that loses its quorum soon gets errors, and what it acknowledged before then survives.
pub fn without_quorum(lab: &Lab) -> Check {
    let mut cluster = Cluster::customised(lab, 3, |mount| mount.with_options(&format!("{ASYNC},zone_timeout=3")))?;
    cluster.await_quiescence()?;
    warm_up(&cluster, 0)?;
    let (start_time, zone) = (Instant::now(), cluster.at(0)?.zone.clone());
    // The writer never pauses. How long it succeeds depends on the holder's last contact with the others.
    let work = || {
        let mut made = 0;
        while start_time.elapsed() < TIMEOUT {
            match fs::write(zone.join(format!("alone {made}")), content(made)) {
                Ok(()) => made += 1,
                Err(error) => return Some((made, error)),
            }
        }
        None
    };
    let refused = std::thread::scope(|scope| {
        let working = scope.spawn(work);
        let killed = [1, 2].into_iter().try_for_each(|index| cluster.at_mut(index)?.mount.kill());
        let refused = working.join();
        killed.map(|()| refused)
    })?;
    let Ok(Some((made, refused))) = refused else { fail!("writes never failed without a quorum") };
    println!("    {made} files, and after {:.1?}: {refused}", start_time.elapsed());
    ensure!(refused.raw_os_error() == Some(Errno::IO.raw_os_error()), "the write failed with {refused}");
    ensure!(made > 0, "no write succeeded under the delegation");
    cluster.at_mut(1)?.mount.start()?;
    cluster.at_mut(2)?.mount.start()?;
    wait_until("writes succeed again", TIMEOUT, || Ok(fs::write(cluster.at(0)?.path("with them"), "x").is_ok()))?;
    for node in &cluster.nodes {
        wait_until("the zone is mounted", TIMEOUT, || Ok(node.path("with them").exists()))?;
        // Skip the last file, because the result of its close was not checked.
        (0..made - 1).try_for_each(|number| expect(&node.path(&format!("alone {number}")), &content(number)))?;
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn make_synced(path: &Path) -> Check<Vec<u8>> {
    let mut file = File::create(path)?;
    let bytes = content(299);
    file.write_all(&bytes)?;
    file.sync_all()?;
    Ok(bytes)
}
