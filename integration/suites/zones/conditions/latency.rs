//! Members with high latency between them.

use std::fs;
use std::time::Duration;

use crate::zones::content::replication::{bytes, mirrored};
use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::proxy::Proxy;
use nexus_harness::tool::{Tool, wait_until};

const ROUND_TRIP: Duration = Duration::from_millis(250);

/// Starts three nodes, each behind a proxy that adds `round_trip` to the requests that it receives.
fn behind_proxies(lab: &Lab, round_trip: Duration) -> Check<(Vec<Node>, Vec<Proxy>)> {
    let mut proxies = Vec::new();
    let mut nodes = Vec::new();
    for name in ["alice", "bob", "carol"] {
        let address = ports::address()?;
        let proxy = Proxy::start(&address)?;
        proxy.delay(round_trip);
        nodes.push(Node::at_address(lab, name, &address, |mount| {
            mount.with_arguments(&["--advertise", proxy.address()])
        })?);
        proxies.push(proxy);
    }
    Ok((nodes, proxies))
}

/// With a 250 ms round trip between any two members, joining, reading, writing and failover all work.
pub fn apart(lab: &Lab) -> Check {
    let (nodes, _proxies) = behind_proxies(lab, ROUND_TRIP)?;
    let mut cluster = Cluster::of(nodes, &[])?;
    let bytes = vec![7; 100_000];
    fs::write(cluster.at(1)?.path("file"), &bytes)?;
    cluster.nodes.iter().try_for_each(|node| expect(&node.path("file"), &bytes))?;
    let leader = cluster.leader()?;
    cluster.nodes.remove(leader).mount.kill()?;
    fs::write(cluster.at(0)?.path("after"), "after")?;
    cluster.agree(TIMEOUT)?;
    expect(&cluster.at(1)?.path("after"), b"after")?;
    cluster.finish()
}

/// A follower in a fast zone batches its changes, although its read leases expire before they arrive.
pub fn delegated(lab: &Lab) -> Check {
    const FILES: u64 = 20;
    let (nodes, proxies) = behind_proxies(lab, Duration::ZERO)?;
    let cluster = Cluster::of(nodes, &["--mode", "fast"])?;
    let leader = cluster.leader()?;
    let writer = cluster.at((leader + 1) % 3)?;
    proxies.iter().for_each(|proxy| proxy.delay(Duration::from_millis(160)));
    let mut written = 0;
    // Without a delegation, each file takes two entries.
    wait_until("files share log entries", 2 * TIMEOUT, || {
        let before = writer.status()?.last.unwrap_or(0);
        for _ in 0..FILES {
            written += 1;
            fs::write(writer.path(&format!("file {written}")), "text")?;
        }
        fs::File::open(&writer.zone)?.sync_all()?;
        Ok(writer.status()?.last.unwrap_or(0) < before + FILES)
    })?;
    expect(&cluster.at(leader)?.path(&format!("file {written}")), b"text")?;
    proxies.iter().for_each(|proxy| proxy.delay(Duration::ZERO));
    cluster.finish()
}

/// Commits stop waiting for a distant reader, which still sees current names, attributes and content.
pub fn denied_lease(lab: &Lab) -> Check {
    // Below the delay at which any holder loses its lease.
    let round_trip = Duration::from_millis(80);
    let (nodes, proxies) = behind_proxies(lab, Duration::ZERO)?;
    let cluster = Cluster::of(nodes, &[])?;
    let leader = cluster.leader()?;
    let reader = (leader + 1) % 3;
    let Some(proxy) = proxies.get(reader) else { fail!("node {reader} has no proxy") };
    proxy.delay(round_trip);
    Tool::python(include_str!("denied_lease.py"))
        .args([&cluster.at(leader)?.zone, &cluster.at(reader)?.zone])
        .arg(round_trip.as_secs_f64().to_string())
        .ok()?;
    proxy.delay(Duration::ZERO);
    cluster.finish()
}

/// Replicas go to the nearer member, whichever that is. A streamed file survives its writer.
pub fn nearest(lab: &Lab) -> Check {
    let (nodes, proxies) = behind_proxies(lab, Duration::ZERO)?;
    let mut cluster = Cluster::of(nodes, &[])?;
    let small = bytes(1, 100_000);
    let mut written = 0;
    for near in [2, 1] {
        for (number, proxy) in proxies.iter().enumerate().skip(1) {
            proxy.delay(Duration::from_millis(if number == near { 0 } else { 60 }));
        }
        let data = cluster.at(near)?.mount.data();
        wait_until("the nearer member gets the replica", TIMEOUT, || {
            let before = mirrored(data);
            written += 1;
            fs::write(cluster.at(0)?.path(&format!("file {written}")), &small)?;
            Ok(mirrored(data) > before)
        })?;
    }
    proxies.iter().for_each(|proxy| proxy.delay(Duration::ZERO));
    let large = bytes(2, 1_000_003).repeat(40);
    fs::write(cluster.at(0)?.path("large"), &large)?;
    cluster.nodes.remove(0).mount.kill()?;
    cluster.agree(TIMEOUT)?;
    ensure!(fs::read(cluster.at(0)?.path("large"))? == large, "the replica differs");
    cluster.finish()
}
