//! Machines that differ: behind NAT, with many interfaces or only IPv6, or with a wrong clock.

mod addresses;
mod clocks;
pub(super) mod nat;

use super::Node;
use super::conditions::bandwidth::needs_tbf;
use nexus_harness::case::Case;
use nexus_harness::cluster::{Machine, PORT};
use nexus_harness::failure::Check;
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("networks: a server and two laptops behind NAT are a zone", nat::two_laptops),
        Case::new("networks: a leader moves behind NAT and back", nat::moves),
        Case::new("networks: a laptop works with a leader that only the server reaches", nat::hidden_leader).long(),
        Case::new("networks: sync fails while a member cannot connect to this node", nat::one_way_sync),
        Case::new("networks: a clone of a laptop behind NAT is found out", nat::cloned).long(),
        Case::new("networks: a witness forwards between laptops over a slow link", nat::slow_witness)
            .long()
            .requires(|_| needs_tbf()),
        Case::new("networks: an invitation works on a machine with many interfaces", addresses::many_interfaces),
        Case::new("networks: members have only IPv6, only IPv4 or both", addresses::families).long(),
        Case::new("networks: status and doctor name the member whose clock is off", clocks::named),
    ]
}

/// Starts a daemon on a host, without any flag for the network.
fn plain_node(lab: &Lab, hosts: &Hosts, host: usize) -> Check<Node> {
    Node::on(lab, &format!("n{host}"), Machine::roaming(hosts, host), |mut mount| {
        mount.remove_arguments(&["--listen", &format!("0.0.0.0:{PORT}")]);
        mount
    })
}

fn plain_nodes(lab: &Lab, hosts: &Hosts, count: usize) -> Check<Vec<Node>> {
    (0..count).map(|host| plain_node(lab, hosts, host)).collect()
}
