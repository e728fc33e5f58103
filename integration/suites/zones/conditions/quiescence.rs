//! Idle zones become quiescent: they use almost no CPU, and wake at once on demand.

use std::fs;
use std::time::{Duration, Instant};

use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// How long CPU use is measured, and the most that each daemon may use in that time (3 %).
const WATCHED: Duration = Duration::from_secs(5);
const MAX_CPU_TIME: Duration = Duration::from_millis(150);
/// How long a change may take after the leader of a quiescent zone has died.
const REPLACED: Duration = Duration::from_secs(3);

fn is_quiescent(node: &Node) -> Check<bool> {
    Ok(node.status()?.resting)
}

fn await_quiescence<'a>(nodes: impl Iterator<Item = &'a Node>) -> Check {
    let nodes: Vec<&Node> = nodes.collect();
    wait_until("the zone is quiescent", TIMEOUT, || {
        Ok(nodes
            .iter()
            .map(|node| is_quiescent(node))
            .collect::<Check<Vec<_>>>()?
            .iter()
            .all(|is_quiescent| *is_quiescent))
    })
}

/// The CPU time that a daemon has used.
fn cpu_time(node: &Node) -> Check<Duration> {
    let pid = node.mount.pid()?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).during("the daemon's times")?;
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
    Ok(Duration::from_millis(10 * ticks))
}

/// A zone becomes quiescent, wakes for a change, and fails over if its leader dies while it is quiescent.
pub fn quiescent(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    await_quiescence(cluster.nodes.iter())?;
    let before: Vec<Duration> = cluster.nodes.iter().map(cpu_time).collect::<Check<_>>()?;
    std::thread::sleep(WATCHED);
    for (node, before) in cluster.nodes.iter().zip(before) {
        let spent = cpu_time(node)?.saturating_sub(before);
        println!("    a quiescent daemon uses {spent:?} in {WATCHED:?}");
        ensure!(spent <= MAX_CPU_TIME, "a quiescent daemon uses {spent:?} in {WATCHED:?}");
    }
    await_quiescence(cluster.nodes.iter())?;
    let leader = cluster.leader()?;
    for (index, node) in cluster.nodes.iter().enumerate() {
        let start_time = Instant::now();
        fs::write(node.path(&format!("of {index}")), "awake")?;
        println!("    a change took {:?} to wake it", start_time.elapsed());
        expect(&cluster.at((index + 1) % 3)?.path(&format!("of {index}")), b"awake")?;
        await_quiescence(cluster.nodes.iter())?;
    }
    cluster.at_mut(leader)?.mount.kill()?;
    let start_time = Instant::now();
    fs::create_dir(cluster.at((leader + 1) % 3)?.path("replaced"))?;
    let took = start_time.elapsed();
    println!("    the first change without the leader took {took:?}");
    ensure!(took < REPLACED, "it took {took:?}");
    cluster.at_mut(leader)?.mount.start()?;
    let back = cluster.at(leader)?;
    wait_until("the old leader has caught up", TIMEOUT, || Ok(back.path("replaced").exists()))?;
    if !back.path("of 0").exists() {
        fail!("a file is missing");
    }
    await_quiescence(cluster.nodes.iter())?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}
