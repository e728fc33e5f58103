//! Members with intercontinental latency between them.

use std::fs;
use std::time::Duration;

use crate::zones::{Node, Nodes, expect};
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
    let mut nodes = Nodes::of(nodes, &[])?;
    let bytes = vec![7; 100_000];
    fs::write(nodes.at(1)?.path("file"), &bytes)?;
    nodes.0.iter().try_for_each(|node| expect(&node.path("file"), &bytes))?;
    let leader = nodes.leader()?;
    nodes.0.remove(leader).mount.kill()?;
    fs::write(nodes.at(0)?.path("after"), "after")?;
    nodes.agree()?;
    expect(&nodes.at(1)?.path("after"), b"after")?;
    nodes.finish()
}
