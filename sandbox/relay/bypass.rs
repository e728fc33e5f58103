//! Recognises the services through which a command could reach any host, so that no advice names them.
//!
//! This decides only the reason of a denial. A rule can still allow such a service.

use std::net::{IpAddr, Ipv6Addr};

pub(crate) const PROXY: &str = "a proxy";
/// The ports of proxies that development servers do not use too, unlike 8080.
pub(crate) const PROXY_PORTS: [u16; 10] = [1080, 3128, 3129, 7890, 7897, 8118, 9050, 9150, 10808, 10809];
/// Resolvers that also answer over HTTPS.
const RESOLVERS: [&str; 7] =
    ["cloudflare-dns.com", "one.one.one.one", "1.1.1.1", "1.0.0.1", "8.8.8.8", "8.8.4.4", "9.9.9.9"];
const EC2_METADATA_V6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Describes such a service, by its name or its usual port. This machine is `localhost`.
pub(crate) fn kind_of(host: &str, port: Option<u16>) -> Option<&'static str> {
    let is_metadata = match host.parse() {
        Ok(IpAddr::V4(address)) => {
            matches!(address.octets(), [169, 254, ..] | [168, 63, 129, 16] | [100, 100, 100, 200])
        }
        Ok(IpAddr::V6(address)) => address == EC2_METADATA_V6,
        Err(_) => matches!(host, "metadata" | "metadata.google.internal"),
    };
    if is_metadata {
        return Some("a cloud's metadata service");
    }
    if RESOLVERS.contains(&host) {
        return Some("a DNS server");
    }
    match host.split(|letter: char| !letter.is_ascii_alphabetic()).next()? {
        // Go calls its registry a proxy.
        "proxy" | "webproxy" | "socks" | "squid" | "wpad" if host != "proxy.golang.org" => return Some(PROXY),
        "dns" | "doh" => return Some("a DNS server"),
        _ => {}
    }
    match port? {
        port if PROXY_PORTS.contains(&port) => Some(PROXY),
        53 | 853 | 5353 | 5355 => Some("a DNS server"),
        2375..=2377 | 6443 | 10250 | 16443 => Some("a container engine"),
        5037 | 9222 | 9229 => Some("a debugger"),
        22 | 23 | 3389 | 5900 | 6000 | 6010 if host == "localhost" => Some("a login or desktop on this machine"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_that_lead_elsewhere_are_told_from_ordinary_ones() {
        for (host, port) in [("localhost", 2375), ("localhost", 22), ("192.0.2.1", 53), ("proxy2.corp.test", 8080)] {
            assert!(kind_of(host, Some(port)).is_some(), "{host}:{port}");
        }
        for (host, port) in [("localhost", 5432), ("git.corp.test", 22), ("proxy.golang.org", 443), ("dnsx.test", 80)] {
            assert_eq!(kind_of(host, Some(port)), None, "{host}:{port}");
        }
    }
}
