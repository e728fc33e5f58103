//! The addresses that a machine puts into its invitations.

use super::nat::exchange;
use super::plain_nodes;
use crate::zones::Cluster;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;

/// Both machines have more container networks than an invitation has room for, with the same, lower addresses.
pub fn many_interfaces(lab: &Lab) -> Check {
    let hosts = Hosts::new(2)?;
    let script = "for n in $(seq 20); do
            ip link add br-$n up type veth peer name veth$n; ip link set veth$n up; ip addr add 10.1.$n.1/24 dev br-$n
        done
        ip link add eth1 up type veth peer name unplugged; ip addr add 10.0.0.1/24 dev eth1";
    hosts.run(0, script)?;
    hosts.run(1, script)?;
    let cluster = Cluster::of(plain_nodes(lab, &hosts, 2)?, &[])?;
    let invitation = cluster.at(0)?.invite()?;
    ensure!(invitation.starts_with(&format!("nexus://{}:", Hosts::address(0))), "{invitation}");
    ensure!(!invitation.contains("10.0.0.1:"), "{invitation}");
    exchange(&cluster, "first")?;
    cluster.finish()
}

/// A machine with only IPv6 shares. Then one with both families shares with one of each kind.
pub fn families(lab: &Lab) -> Check {
    let hosts = Hosts::new(3)?;
    hosts.run(0, "ip -4 addr flush dev eth0; ip addr add fd77::1/64 dev eth0 nodad")?;
    hosts.run(1, "ip addr add fd77::2/64 dev eth0 nodad")?;
    for order in [[0, 1], [1, 0], [1, 2]] {
        let nodes = order.into_iter().map(|host| super::plain_node(lab, &hosts, host)).collect::<Check<_>>()?;
        let cluster = Cluster::of(nodes, &[])?;
        exchange(&cluster, "first")?;
        cluster.finish()?;
    }
    Ok(())
}
