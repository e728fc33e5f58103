//! A member stops between the two halves of a save: its truncation has committed, and its write has not.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use rustix::process::Signal;

use super::{await_rejected, error};
use crate::zones::consistency::delegation::warm_up;
use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::tool::{Tool, wait_until};

const TEXT: &[u8] = b"the saved text\n";

pub fn start(lab: &Lab, mode: &str) -> Check<Cluster> {
    let nodes = ["alice", "bob", "carol"].into_iter().map(|name| Node::new(lab, name));
    Cluster::of(nodes.collect::<Check<_>>()?, &["--mode", mode])
}

/// Alice saves `report` under a write delegation, and is suspended. Bob revokes the delegation, and finds the file empty.
fn save_and_sleep(cluster: &Cluster) -> Check {
    let pid = cluster.at(0)?.mount.pid()?;
    // On a busy machine the write may commit before the signal is sent.
    for _ in 0..10 {
        warm_up(cluster, 0)?;
        let mut file = File::create(cluster.at(0)?.path("report"))?;
        file.sync_all()?;
        file.write_all(TEXT)?;
        drop(file);
        signal(pid, Signal::STOP)?;
        // If Alice was the leader, a mere read could take Bob offline instead.
        let synced = cluster.at(1)?.zone(&["sync", "zone", "--wait", "--timeout", "60s"]).ok();
        let seen = synced.and_then(|_| Ok(fs::read(cluster.at(1)?.path("report"))?));
        if seen.as_ref().is_ok_and(Vec::is_empty) {
            return Ok(());
        }
        signal(pid, Signal::CONT)?;
        seen?;
    }
    fail!("the write always committed in time")
}

fn check_saved(cluster: Cluster) -> Check {
    let elsewhere = cluster.at(1)?.path("report");
    wait_until("the others have the text", TIMEOUT, || Ok(fs::read(&elsewhere)? == TEXT))?;
    expect(&cluster.at(0)?.path("report"), TEXT)?;
    let rejected = error(cluster.at(0)?, "zone_changes_rejected")?;
    ensure!(rejected.is_none(), "{rejected:?}");
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// The others only read the file, and change its directory.
pub fn save(lab: &Lab, mode: &str) -> Check {
    let cluster = start(lab, mode)?;
    save_and_sleep(&cluster)?;
    let unrelated = fs::write(cluster.at(1)?.path("unrelated"), "x");
    signal(cluster.at(0)?.mount.pid()?, Signal::CONT)?;
    unrelated?;
    check_saved(cluster)
}

/// The save is only in the intent journal.
pub fn killed(lab: &Lab) -> Check {
    let mut cluster = start(lab, "fast")?;
    save_and_sleep(&cluster)?;
    cluster.at_mut(0)?.mount.kill()?;
    cluster.at_mut(0)?.mount.start()?;
    check_saved(cluster)
}

/// A colleague writes to the file meanwhile. Neither version is lost.
pub fn conflict(lab: &Lab) -> Check {
    let mut cluster = start(lab, "fast")?;
    save_and_sleep(&cluster)?;
    let edited = fs::write(cluster.at(1)?.path("report"), "by bob\n");
    signal(cluster.at(0)?.mount.pid()?, Signal::CONT)?;
    edited?;
    let kept = await_rejected(cluster.at(0)?, "-report")?;
    cluster.at_mut(0)?.stop()?;
    cluster.at_mut(0)?.mount.start()?;
    ensure!(await_rejected(cluster.at(0)?, "-report")? == kept, "a restart has changed what is kept");
    expect(&kept, TEXT)?;
    let list = fs::read_to_string(kept.with_file_name("changes.txt"))?;
    ensure!(list.contains("write 15 bytes to report\n"), "{list}");
    for node in &cluster.nodes {
        expect(&node.path("report"), b"by bob\n")?;
    }
    kept.parent().map_or(Ok(()), fs::remove_dir_all)?;
    let rejected = error(cluster.at(0)?, "zone_changes_rejected")?;
    ensure!(rejected.is_none(), "{rejected:?}");
    cluster.finish()
}

/// A colleague writes to the file in an eventual zone. The member's text becomes a conflict copy.
pub fn eventual_conflict(lab: &Lab) -> Check {
    let cluster = start(lab, "eventual")?;
    save_and_sleep(&cluster)?;
    let (alice, bob) = (cluster.at(0)?, cluster.at(1)?);
    let edited = fs::write(bob.path("report"), "by bob\n");
    signal(alice.mount.pid()?, Signal::CONT)?;
    edited?;
    for node in [bob, alice] {
        node.zone(&["sync", "zone", "--wait", "--timeout", "60s"]).ok()?;
    }
    expect(&alice.path("report"), b"by bob\n")?;
    let mut paths = fs::read_dir(&alice.zone)?.flatten().map(|entry| entry.path());
    match paths.find(|path| path.to_string_lossy().contains("report.conflict-")) {
        Some(copy) => expect(&copy, TEXT)?,
        None => fail!("there is no conflict copy"),
    }
    drop(paths);
    cluster.finish()
}

/// A buffered write is in flight, and its member sleeps for longer than the quorum timeout.
pub fn buffered(lab: &Lab) -> Check {
    const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
    let hosts = Hosts::new(3)?;
    let cluster = super::links::start(lab, &hosts, "zone_timeout=30")?;
    let alice = cluster.at(0)?;
    let pid = alice.mount.pid()?;
    // Otherwise the write would wait for its replica, and not for the quorum.
    alice.zone(&["replicas", "zone", "1"]).ok()?;
    let options = format!("remount,zone_timeout={}", QUORUM_TIMEOUT.as_secs());
    alice.mount.program().args(["mount", "-o", &options]).arg(alice.mount.point()).ok()?;
    // The write stays in flight while the link is down. Another process makes it, since each child of this one would
    // inherit the file, and wait for the suspended daemon when it closes it.
    let script = format!(
        "import os, signal, subprocess, time\n\
         file = os.open('report', os.O_WRONLY | os.O_CREAT)\n\
         link = subprocess.Popen(['sh', '-c', 'while read state; do ip link set eth0 $state; echo; done'], cwd='/',\n\
             stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)\n\
         def set_link(state: bytes) -> None:\n    link.stdin.write(state + b'\\n')\n    link.stdout.readline()\n\
         set_link(b'down')\n\
         os.write(file, b'{}')\n\
         time.sleep(0.3)\n\
         os.kill({pid}, signal.SIGSTOP)\n\
         time.sleep({})\n\
         set_link(b'up')\n\
         os.kill({pid}, signal.SIGCONT)\n\
         os.fsync(file)\n",
        TEXT.escape_ascii(),
        QUORUM_TIMEOUT.as_secs() + 1
    );
    let namespace = format!("--net={}", hosts.namespace(0).display());
    Tool::new("nsenter").arg(namespace).args(["python3", "-c", &script]).within(&alice.zone).ok()?;
    check_saved(cluster)
}
