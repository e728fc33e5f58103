//! Members with intercontinental latency between them.

use std::fs;
use std::time::Duration;

use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::proxy::Proxy;

const ROUND_TRIP: Duration = Duration::from_millis(250);

/// With a 250 ms round trip between any two members, joining, reading, writing and failover all work.
pub fn apart(lab: &Lab) -> Check {
    let mut proxies = Vec::new();
    let mut nodes = Vec::new();
    for name in ["alice", "bob", "carol"] {
        let address = ports::address()?;
        let proxy = Proxy::start(&address)?;
        proxy.delay(ROUND_TRIP);
        nodes.push(Node::at_address(lab, name, &address, |mount| {
            mount.with_arguments(&["--advertise", proxy.address()])
        })?);
        proxies.push(proxy);
    }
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
