//! Programs that keep running while the network between members fails and recovers.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::fixture::{Member, converge, members_of};
use crate::zones::TIMEOUT;
use nexus_harness::close::close;
use nexus_harness::cluster::Cluster;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

/// A quorum timeout so long that a call which waits for it cannot be mistaken for a slow one.
const LONG_TIMEOUT: &str = "zone_timeout=300";
/// How long a call may take during a switch on a busy machine.
const SWITCH: Duration = Duration::from_secs(45);

/// Cuts a member off from the other two, and waits until it is offline.
fn isolate(cluster: &Cluster, number: usize, member: &Member) -> Check {
    cluster.isolate(number)?;
    member.await_offline()
}

/// A program that appends to a file that it keeps open, and creates a file for every other line.
struct Writer<'a> {
    member: &'a Member,
    name: String,
    lines: AtomicU64,
}

impl Writer<'_> {
    /// Writes until `stop` is set. Returns the names that it created, with their inode numbers.
    fn run(&self, stop: &AtomicBool) -> Check<Vec<(String, u64)>> {
        let mut log = File::options().read(true).append(true).create_new(true).open(self.member.path(&self.name))?;
        let mut inodes = vec![(self.name.clone(), log.metadata()?.ino())];
        let mut slowest = Duration::ZERO;
        while !stop.load(Ordering::Relaxed) {
            let (number, start) = (self.lines.load(Ordering::Relaxed), Instant::now());
            log.write_all(line(number).as_bytes()).during(format!("appending line {number}"))?;
            if number % 2 == 0 {
                let name = format!("{} {number}", self.name);
                let mut file = File::create_new(self.member.path(&name)).during(&name)?;
                file.write_all(name.as_bytes()).and_then(|()| log.sync_data()).during(&name)?;
                let ino = file.metadata()?.ino();
                close(file).during(format!("closing {name}"))?;
                inodes.push((name, ino));
            }
            slowest = slowest.max(start.elapsed());
            self.lines.fetch_add(1, Ordering::Relaxed);
            // Keeps the number of files small. Nothing depends on it.
            std::thread::sleep(Duration::from_millis(10));
        }
        println!("    {}: {} files, the slowest step took {slowest:?}", self.name, inodes.len());
        ensure!(slowest < SWITCH, "a step took {slowest:?}");
        rustix::fs::fadvise(&log, 0, None, rustix::fs::Advice::DontNeed)?;
        let mut read = vec![0; self.expected().len()];
        log.read_exact_at(&mut read, 0).during("reading through the open file")?;
        ensure!(read == self.expected().as_bytes(), "the open file does not hold each line once");
        Ok(inodes)
    }

    fn expected(&self) -> String {
        (0..self.lines.load(Ordering::Relaxed)).map(line).collect()
    }

    fn await_progress(&self) -> Check {
        let goal = self.lines.load(Ordering::Relaxed) + 25;
        wait_until(&format!("{} grows", self.name), TIMEOUT, || Ok(self.lines.load(Ordering::Relaxed) >= goal))
    }
}

fn line(number: u64) -> String {
    format!("line {number}\n")
}

/// Every member has a writer. In each round one member is cut off: first the leader, then a follower, and so on.
pub fn writers(lab: &Lab, rounds: usize) -> Check {
    let cluster = Cluster::on_hosts(lab, (3, 0), LONG_TIMEOUT)?;
    let members: [Member; 3] = members_of(lab, &cluster)?;
    let writer = |(number, member)| Writer { member, name: format!("log{number}"), lines: AtomicU64::new(0) };
    let writers: Vec<Writer> = members.iter().enumerate().map(writer).collect();
    let progress = || writers.iter().try_for_each(Writer::await_progress);
    let partition = |round: usize| -> Check {
        progress()?;
        let role = if round.is_multiple_of(2) { "leader" } else { "follower" };
        let has_role = |member: &Member| member.status("/role").is_ok_and(|actual| actual == role);
        let number = members.iter().position(has_role).unwrap_or_default();
        let Some(member) = members.get(number) else { fail!("no such member") };
        isolate(&cluster, number, member)?;
        progress()?;
        cluster.heal()?;
        members.iter().try_for_each(Member::sync)?;
        progress()
    };
    let stop = AtomicBool::new(false);
    let inodes = std::thread::scope(|scope| {
        let threads: Vec<_> = writers.iter().map(|writer| scope.spawn(|| writer.run(&stop))).collect();
        let partitioned = (0..rounds).try_for_each(|round| partition(round).during(format!("round {round}")));
        stop.store(true, Ordering::Relaxed);
        let healed = cluster.heal();
        let ended = threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| fail!("a writer panicked")));
        let inodes = ended.collect::<Check<Vec<_>>>()?;
        partitioned.and(healed).map(|()| inodes)
    })
    .map_err(|stop| stop.during(cluster.log_tail()))?;
    converge(&members.each_ref())?;
    let logs = cluster.log_tail();
    ensure!(!logs.contains("are lost"), "a member has lost changes:\n{logs}");
    for (number, (writer, inodes)) in writers.iter().zip(inodes).enumerate() {
        // After a restart, no answer comes from Linux's caches.
        cluster.restart(number, false)?;
        writer.member.sync()?;
        writer.member.has_no_conflicts()?;
        for (name, ino) in inodes {
            ensure!(fs::metadata(writer.member.path(&name))?.ino() == ino, "the inode number of {name} has changed");
            let expected = if name == writer.name { writer.expected() } else { name.clone() };
            writer.member.shows(&name, expected).during(&logs)?;
        }
    }
    cluster.finish()
}

/// Both sides change one repository, one text and two databases. Each side's version must stay whole.
pub fn programs(lab: &Lab) -> Check {
    let cluster = Cluster::on_hosts(lab, (3, 0), LONG_TIMEOUT)?;
    let [alice, bob, carol] = &members_of(lab, &cluster)?;
    let step = |member: &Member, words: &[&str]| {
        Tool::python(include_str!("programs.py")).args(words).within(&member.dir).ok().during(words.join(" "))
    };
    step(carol, &["create"])?;
    // Reading the files also gives every member their content.
    converge(&[alice, bob, carol])?;
    isolate(&cluster, 2, carol)?;
    step(carol, &["work", "carol"])?;
    alice.sync()?;
    step(alice, &["work", "alice"])?;
    alice.sync()?;
    cluster.heal()?;
    converge(&[alice, bob, carol])?;
    step(bob, &["verify", "alice", "carol"])?;
    converge(&[alice, bob, carol])?;
    cluster.finish()
}
