//! File locks across nodes: they apply on every node, are released with their holder, and survive a failover.

use std::fs;
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::mount::UnmountFlags;
use rustix::process::Signal;

use crate::zones::{Cluster, Node, TIMEOUT};
use nexus_harness::failure::{Check, Stop, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};

/// The lease of a lock whose holder's node does not respond.
const LEASE: Duration = Duration::from_secs(15);
/// How long such a lock may take to become free on a busy machine.
const FREED: Duration = Duration::from_secs(40);

fn program(what: &str) -> Tool {
    Tool::python(include_str!("locks.py")).arg(what)
}

/// A lock taken on one node applies on all, and changes made under it are visible on all.
pub fn everywhere(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let zones: Vec<&Path> = cluster.nodes.iter().map(|node| node.zone.as_path()).collect();
    // Within one node, locks behave as on any file system.
    fs::create_dir(cluster.at(1)?.path("one node"))?;
    Tool::python(include_str!("../../programs/locks.py")).arg(cluster.at(1)?.path("one node")).ok()?;
    program("everywhere").args(&zones).ok()?;
    program("count").arg(lab.scale("20", "200")).args(&zones).ok()?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Two nodes write one SQLite database.
pub fn sqlite(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let zones: Vec<&Path> = cluster.nodes.iter().map(|node| node.zone.as_path()).collect();
    program("sqlite").arg(lab.scale(lab.shorten("6", "15"), "200")).args(&zones).ok()?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// A program that holds a lock until it is told to continue.
struct Holder {
    signals: Scratch,
    ended: JoinHandle<Check<String>>,
}

impl Holder {
    fn start(lab: &Lab, what: &'static str, node: &Node) -> Check<Holder> {
        let signals = Scratch::new(&lab.scratch, what)?;
        let (path, dir) = (node.path("file"), signals.path().to_owned());
        let ended = thread::spawn(move || program(what).arg(path).arg(dir).ok());
        let held = signals.path().join("held");
        wait_until("the lock is held", TIMEOUT, || Ok(held.exists() || ended.is_finished()))?;
        Ok(Holder { signals, ended })
    }

    fn resume(self) -> Check {
        fs::write(self.signals.path().join("go"), "")?;
        match self.ended.join() {
            Ok(ended) => ended.map(drop),
            Err(_) => fail!("the thread panicked"),
        }
    }
}

/// A lock survives a failover while its holder's node is up, and is released soon after that node fails.
pub fn lost(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    let leader = cluster.leader()?;
    let (holder, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let path = cluster.at(other)?.path("file");
    fs::write(cluster.at(other)?.path("file source"), "0123456789")?;
    let refused = || program("refused").arg(&path).ok().map(drop);

    // After a failover the lock is still held, for longer than one lease.
    let held = Holder::start(lab, "hold", cluster.at(holder)?)?;
    cluster.at_mut(leader)?.mount.kill()?;
    let start_time = Instant::now();
    refused()?;
    while start_time.elapsed() < LEASE + Duration::from_secs(4) {
        thread::sleep(Duration::from_millis(500));
        refused()?;
    }
    held.resume()?;
    let start_time = Instant::now();
    program("take").arg(&path).ok()?;
    ensure!(start_time.elapsed() < LEASE, "a released lock was free only after {:?}", start_time.elapsed());
    let node = cluster.at_mut(leader)?;
    node.mount.start()?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))?;

    // The holder's node is suspended. Another process gets the lock, and the holder gets an error.
    let held = Holder::start(lab, "victim", cluster.at(holder)?)?;
    let daemon = cluster.at(holder)?.mount.pid()?;
    signal(daemon, Signal::STOP)?;
    let taken = timed_take(&path);
    signal(daemon, Signal::CONT)?;
    println!("    the lock of a frozen node was free after {:?}", taken?);
    held.resume()?;

    // The holder's node is killed.
    let held = Holder::start(lab, "hold", cluster.at(holder)?)?;
    refused()?;
    cluster.at_mut(holder)?.mount.kill()?;
    println!("    the lock of a killed node was free after {:?}", timed_take(&path)?);
    held.resume()?;
    let node = cluster.at_mut(holder)?;
    node.mount.start()?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// A killed daemon's locks are released although its successor takes locks before their lease has ended.
pub fn quick_remount(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    let holder = (cluster.leader()? + 1) % 3;
    let path = cluster.at((holder + 1) % 3)?.path("file");
    let node = cluster.at_mut(holder)?;
    let held = Holder::start(lab, "hold", node)?;
    node.mount.kill()?;
    held.resume()?;
    node.mount.start()?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))?;
    program("take").arg(node.path("other file")).ok()?;
    program("take").arg(&path).timeout_s(FREED.as_secs()).ok()?;
    cluster.finish()
}

/// A forced unmount releases the mount's locks, although its node stays up.
pub fn forced_unmount(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let path = cluster.at(1)?.path("file");
    let held = Holder::start(lab, "hold", cluster.at(0)?)?;
    program("refused").arg(&path).ok()?;
    // The mount is busy, so only its connection is aborted.
    let forced = rustix::mount::unmount(&cluster.at(0)?.zone, UnmountFlags::FORCE);
    ensure!(forced == Err(rustix::io::Errno::BUSY), "a busy mount was unmounted: {forced:?}");
    program("take").arg(&path).timeout_s(TIMEOUT.as_secs()).ok()?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(cluster.at(0)?.path("before").exists()))?;
    held.resume()?;
    cluster.finish()
}

fn timed_take(path: &Path) -> Check<Duration> {
    let start_time = Instant::now();
    program("take").arg(path).timeout_s(FREED.as_secs()).ok()?;
    let took = start_time.elapsed();
    // The lock must not be granted while its holder may still believe that it has it.
    if took < Duration::from_secs(7) {
        return Err(Stop::Failed(format!("an unresponsive node's lock was granted after only {took:?}")));
    }
    Ok(took)
}
