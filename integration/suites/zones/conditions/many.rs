//! Many zones on the same members: what an idle one costs, and that it still works.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::zones::{Cluster, Node, expect};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

/// More than a node needs for its idle zones to become dormant.
const ZONES: u64 = 12;
const MODES: [&str; 3] = ["strong", "fast", "eventual"];
/// Enough files for a write delegation.
const FILES: u64 = 12;
/// The most that a further idle zone may cost.
const ZONE_DISK_KIB: u64 = 1024;
const ZONE_MEMORY_KIB: u64 = 2048;
const TIMEOUT: Duration = Duration::from_secs(120);

/// What a daemon uses.
#[derive(Debug, Default)]
struct Cost {
    threads: u64,
    sockets: u64,
    memory_kib: u64,
    disk_kib: u64,
}

impl Cost {
    fn of(node: &Node) -> Check<Cost> {
        let pid = node.mount.pid()?;
        let mut sockets = 0;
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
            let target = fs::read_link(entry?.path()).unwrap_or_default();
            sockets += u64::from(target.to_string_lossy().starts_with("socket:"));
        }
        // All zones share the WAL. `du` fails if a file vanishes, but still prints the total.
        let used = Tool::new("du").args(["-sk", "--exclude=log"]).arg(node.mount.data()).run()?.out;
        let Some(Ok(disk_kib)) = used.split_whitespace().next().map(str::parse) else { fail!("du printed {used}") };
        let threads = fs::read_dir(format!("/proc/{pid}/task"))?.count() as u64;
        Ok(Cost { threads, sockets, memory_kib: node.mount.memory_kib()?, disk_kib })
    }
}

fn await_cost(node: &Node, is_low: impl Fn(&Cost) -> bool) -> Check {
    let mut cost = Cost::default();
    let waited = wait_until("idle zones cost little", TIMEOUT, || {
        cost = Cost::of(node)?;
        Ok(is_low(&cost))
    });
    println!("    with {ZONES} more zones: {cost:?}");
    waited.during(format!("{cost:?}"))
}

fn directory(node: &Node, number: u64) -> PathBuf {
    node.mount.point().join(format!("z{number}"))
}

fn add_zone(cluster: &Cluster, number: u64, mode: &str) -> Check {
    let first = cluster.at(0)?;
    let shared = directory(first, number);
    fs::create_dir(&shared)?;
    first.mount.share(&shared).args(["--mode", mode]).ok()?;
    for node in cluster.nodes.iter().skip(1) {
        let invitation = first.zone(&["invite", &format!("z{number}")]).ok()?;
        node.mount.join(&invitation, directory(node, number)).ok()?;
    }
    for file in 0..FILES {
        fs::write(shared.join(file.to_string()), number.to_string())?;
    }
    Ok(())
}

/// Shares and joins zones of all modes at the same time.
fn add_zones(cluster: &Cluster) -> Check {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (number, mode) in (0..ZONES).zip(MODES.into_iter().cycle()) {
            threads.push(scope.spawn(move || add_zone(cluster, number, mode)));
        }
        for thread in threads {
            let Ok(added) = thread.join() else { fail!("a thread has panicked") };
            added?;
        }
        Ok(())
    })
}

/// Changes each zone on one member, and reads that and an old file on another.
fn use_all(writer: &Node, reader: &Node, name: &str) -> Check {
    for number in 0..ZONES {
        fs::write(directory(writer, number).join(name), name)?;
        expect(&directory(reader, number).join(name), name.as_bytes())?;
        expect(&directory(reader, number).join("0"), number.to_string().as_bytes())?;
    }
    Ok(())
}

pub fn idle_cost(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let with_one: Vec<Cost> = cluster.nodes.iter().map(Cost::of).collect::<Check<_>>()?;
    add_zones(&cluster)?;
    for (node, one) in cluster.nodes.iter().zip(with_one) {
        println!("    with one zone: {one:?}");
        await_cost(node, |cost| {
            // The runtime's spare threads vary, but one thread for each zone is too many.
            cost.threads < one.threads + ZONES / 2
                && cost.disk_kib <= one.disk_kib + ZONES * ZONE_DISK_KIB
                && cost.memory_kib <= one.memory_kib + ZONES * ZONE_MEMORY_KIB
        })?;
    }
    use_all(cluster.at(1)?, cluster.at(0)?, "awake")?;
    cluster.finish()
}

/// Waits until the zones have closed their connections.
fn await_dormancy(cluster: &Cluster) -> Check {
    // Each zone has four while it is awake, and some have just had their turn.
    cluster.nodes.iter().try_for_each(|node| await_cost(node, |cost| cost.sockets <= 2 * ZONES))
}

pub fn dormant(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    add_zones(&cluster)?;
    await_dormancy(&cluster)?;
    add_zone(&cluster, ZONES, "strong")?;
    let resting = resting_zones(cluster.at(0)?)?;
    ensure!(resting > ZONES / 2, "sharing and joining one zone has woken all but {resting}");
    use_all(cluster.at(2)?, cluster.at(1)?, "awake")?;
    await_dormancy(&cluster)?;
    cluster.at_mut(0)?.mount.kill()?;
    let survivor = cluster.at(1)?;
    for number in 0..ZONES {
        fs::write(directory(survivor, number).join("later"), "later")?;
    }
    cluster.at_mut(0)?.mount.start()?;
    for number in 0..ZONES {
        let path = directory(cluster.at(0)?, number).join("later");
        wait_until("the old leader has caught up", TIMEOUT, || Ok(fs::read(&path).is_ok_and(|read| read == b"later")))?;
    }
    cluster.finish()
}

fn resting_zones(node: &Node) -> Check<u64> {
    Ok(node.zones()?.zones.iter().filter(|zone| zone.resting).count() as u64)
}

fn await_settled(node: &Node) -> Check {
    wait_until("all zones have a quorum and are quiescent", TIMEOUT, || {
        Ok(node.zones()?.zones.iter().all(|zone| zone.resting && zone.has_quorum))
    })
}

/// More zones than a node keeps awake go through a start of all members, and the loss and return of one.
pub fn in_turns(lab: &Lab) -> Check {
    const MANY_ZONES: u64 = 36;
    let mut cluster = Cluster::new(lab, 3)?;
    for (number, mode) in (0..MANY_ZONES).zip(MODES.into_iter().cycle()) {
        add_zone(&cluster, number, mode)?;
    }
    await_settled(cluster.at(0)?)?;
    cluster.nodes.iter_mut().try_for_each(|node| node.mount.kill())?;
    cluster.at_mut(0)?.mount.start()?;
    wait_until("zones without a quorum are parked", TIMEOUT, || Ok(resting_zones(cluster.at(0)?)? >= MANY_ZONES / 6))?;
    cluster.nodes.iter_mut().skip(1).try_for_each(|node| node.mount.start())?;
    await_settled(cluster.at(2)?)?;

    cluster.at_mut(0)?.mount.kill()?;
    let files = |node: &Node| Vec::from_iter((0..MANY_ZONES).map(|number| directory(node, number).join("later")));
    files(cluster.at(1)?).iter().try_for_each(|path| fs::write(path, "later"))?;
    await_settled(cluster.at(1)?)?;
    cluster.at_mut(0)?.mount.start()?;
    await_settled(cluster.at(0)?)?;
    files(cluster.at(0)?).iter().try_for_each(|path| expect(path, b"later"))?;
    cluster.finish()
}
