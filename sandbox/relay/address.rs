//! Tells public addresses from those that an allowed name must not lead to.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(crate) const PRIVATE: &str = "a private address";

/// Describes an address that is not public, such as "a private address". `own` are the addresses of this machine.
pub(crate) fn internal_class(address: IpAddr, own: &[IpAddr]) -> Option<&'static str> {
    let class = match address {
        IpAddr::V4(address) => class_v4(address),
        IpAddr::V6(address) => match embedded_v4(address) {
            Some(embedded) => internal_class(embedded.into(), own),
            None => class_v6(address),
        },
    };
    class.or_else(|| own.contains(&address).then_some("an address of this machine"))
}

fn class_v4(address: Ipv4Addr) -> Option<&'static str> {
    Some(match address.octets() {
        [127, ..] => "a loopback address",
        [10, ..] | [172, 16..=31, ..] | [192, 168, ..] | [100, 64..=127, ..] => PRIVATE,
        [169, 254, ..] => "a link-local address",
        [224..=239, ..] => "a multicast address",
        [0 | 240..=255, ..] | [192, 0, 0, _] | [198, 18..=19, ..] => "a reserved address",
        // Azure serves its machines' configuration from a public address.
        [168, 63, 129, 16] => "a metadata address",
        _ => return None,
    })
}

fn class_v6(address: Ipv6Addr) -> Option<&'static str> {
    Some(match address.segments() {
        _ if address.is_loopback() => "a loopback address",
        [0xfc00..=0xfdff | 0xfec0..=0xfeff, ..] => PRIVATE,
        [0xfe80..=0xfebf, ..] => "a link-local address",
        [0xff00..=0xffff, ..] => "a multicast address",
        // Teredo, which tunnels to an IPv4 address.
        [0x2001, 0, ..] => "a reserved address",
        [0x2000..=0x3fff, ..] => return None,
        _ => "a reserved address",
    })
}

/// The IPv4 address in an IPv4-mapped, NAT64 or 6to4 address.
fn embedded_v4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] | [0x2002, high, low, ..] => {
            Some(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)))
        }
        _ => None,
    }
}

/// The addresses of this machine's interfaces.
pub(crate) fn own_addresses() -> io::Result<Vec<IpAddr>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
    });
    Ok(addresses.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_internal(text: &str) -> bool {
        let own = ["203.0.113.7".parse().unwrap(), "2001:db8::7".parse().unwrap()];
        internal_class(text.parse().unwrap(), &own).is_some()
    }

    #[test]
    fn internal_addresses_are_recognised_in_every_form() {
        let addresses = "127.0.1.1 10.0.0.1 172.31.0.1 192.168.1.1 100.64.0.1 169.254.1.1 224.0.0.1 0.0.0.0 \
            255.255.255.255 198.19.0.1 203.0.113.7 :: ::1 fd00::1 fe80::1 ff02::1 2001:db8::7 ::ffff:127.0.0.1 \
            ::10.0.0.1 64:ff9b::10.0.0.1 64:ff9b:1::1 2002:a00:1::1 64:ff9b::203.0.113.7";
        addresses.split_whitespace().for_each(|address| assert!(is_internal(address), "{address}"));
    }

    #[test]
    fn public_addresses_are_not_internal() {
        let addresses = "203.0.113.8 172.32.0.1 100.128.0.1 2001:db8::8 64:ff9b::203.0.113.8 2002:cb00:7108::1";
        addresses.split_whitespace().for_each(|address| assert!(!is_internal(address), "{address}"));
    }
}
