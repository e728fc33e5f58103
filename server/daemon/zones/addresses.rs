//! Finds the machine's addresses, and orders them by how likely other machines can reach them.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};

use nexus_kernel::util::cold::ColdSort;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;

/// How the interfaces that lead only to this machine's containers and virtual machines are usually named.
const INTERNAL_PREFIXES: [&str; 10] =
    ["docker", "br-", "veth", "virbr", "vmnet", "vboxnet", "lx", "cni", "podman", "kube-"];
/// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED` and `IFA_F_DEPRECATED`: an IPv6 address that will not last.
const TRANSIENT_FLAGS: u32 = 0x01 | 0x08 | 0x20;

struct Address {
    interface: String,
    ip: IpAddr,
}

/// The least comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_internal: bool,
    /// Its position among its interface's addresses, so that one interface cannot crowd out the others.
    position: usize,
    lacks_default_route: bool,
    ip: IpAddr,
}

/// The addresses of the interfaces that are connected, best first.
pub(super) fn own() -> Vec<IpAddr> {
    let interfaces = getifaddrs().inspect_err(|error| tracing::warn!("cannot list this machine's addresses: {error}"));
    let transient = transient_addresses();
    let mut found = Vec::new();
    for interface in interfaces.into_iter().flatten() {
        let Some(address) = interface.address else { continue };
        let ip = match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
            (Some(v4), _) => IpAddr::V4(v4.ip()),
            (_, Some(v6)) if !v6.ip().is_unicast_link_local() && !transient.contains(&v6.ip()) => IpAddr::V6(v6.ip()),
            _ => continue,
        };
        // `IFF_RUNNING` follows the carrier up to a second late.
        if !ip.is_loopback() && interface.flags.contains(InterfaceFlags::IFF_LOWER_UP) {
            found.push(Address { interface: interface.interface_name, ip });
        }
    }
    order(&found, &default_interfaces())
}

fn order(addresses: &[Address], default_interfaces: &[String]) -> Vec<IpAddr> {
    let mut ranks = Vec::new();
    for (index, Address { interface, ip }) in addresses.iter().enumerate() {
        let is_sibling = |other: &&Address| other.interface == *interface && other.ip.is_ipv4() == ip.is_ipv4();
        let lacks_default_route = !default_interfaces.contains(interface);
        ranks.push(Rank {
            is_internal: lacks_default_route && INTERNAL_PREFIXES.iter().any(|prefix| interface.starts_with(prefix)),
            position: addresses.iter().take(index).filter(is_sibling).count(),
            lacks_default_route,
            ip: *ip,
        });
    }
    ranks.cold_sort_by_key(|rank| *rank);
    ranks.iter().map(|rank| rank.ip).collect()
}

/// The rows of a table in /proc/net. They only refine the choice, and a kernel without IPv6 lacks some.
fn table(name: &str) -> Vec<Vec<String>> {
    let Ok(text) = fs::read_to_string(format!("/proc/net/{name}")) else { return Vec::new() };
    text.lines().map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
}

fn default_interfaces() -> Vec<String> {
    let mut found = Vec::new();
    for row in table("route") {
        if let [interface, _, _, _, _, _, _, mask, ..] = row.as_slice()
            && mask == "00000000"
        {
            found.push(interface.clone());
        }
    }
    for row in table("ipv6_route") {
        // The route that rejects everything else is on `lo`.
        if let [_, prefix_length, .., interface] = row.as_slice()
            && prefix_length == "00"
            && interface != "lo"
        {
            found.push(interface.clone());
        }
    }
    found
}

fn transient_addresses() -> Vec<Ipv6Addr> {
    let mut found = Vec::new();
    for row in table("if_inet6") {
        if let [address, _, _, _, flags, ..] = row.as_slice()
            && u32::from_str_radix(flags, 16).is_ok_and(|flags| flags & TRANSIENT_FLAGS != 0)
            && let Ok(bits) = u128::from_str_radix(address, 16)
        {
            found.push(Ipv6Addr::from(bits));
        }
    }
    found
}
