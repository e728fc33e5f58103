//! Network addresses: `host:7420`, `host`, `:7420`, `7420`, `[::1]:7420`.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use super::clean;

/// The default port on which a node listens for its peers.
pub const DEFAULT_PORT: u16 = 7420;

const EXPECTED: &str = "expected HOST:PORT, such as 192.168.1.5:7420, nas.local:7420 or [::1]:7420";

/// A host and a port, either of which may be left out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostPort {
    /// A name, an IPv4 address, or an IPv6 address in brackets. Empty if only a port was given.
    pub host: String,
    /// The port, if one was given.
    pub port: Option<u16>,
}

impl HostPort {
    /// Parses the address of another node, or the one at which other nodes reach this one.
    pub fn of_peer(text: &str) -> Result<HostPort, String> {
        let parsed = HostPort::parse(without_scheme(text)).and_then(|address| match address {
            HostPort { port: Some(0), .. } => Err("nobody can connect to port 0"),
            HostPort { host, .. } if host.is_empty() => Err("it has no host; write it like 192.168.1.5:7420"),
            address => Ok(address),
        });
        parsed.map_err(|why| invalid(text, why))
    }

    /// This address, with `port` if it has none.
    pub fn or_port(self, port: u16) -> HostPort {
        HostPort { port: self.port.or(Some(port)), ..self }
    }

    pub(super) fn parse(text: &str) -> Result<HostPort, &'static str> {
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let (host, port) = match text.rsplit_once(':') {
            None if is_number(text) => (String::new(), Some(text)),
            Some((host, port)) if is_ipv6(host) && is_number(port) => {
                return Err("its last part may be a port or belong to the IPv6 address; use brackets: [::1]:7420");
            }
            _ if is_ipv6(text) => (format!("[{text}]"), None),
            Some((host, port)) if !text.ends_with(']') => (host.to_owned(), Some(port)),
            _ => (text.to_owned(), None),
        };
        let port = port.map(|port| port.parse().map_err(|_| "the port must be a number up to 65535")).transpose()?;
        let is_valid = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(inner) => is_ipv6(inner),
            None if host.is_empty() || host == "*" => port.is_some(),
            // The resolver would read 10.1 as 10.0.0.1, and 010.0.0.1 as octal.
            None if host.split('.').all(is_number) => host.parse::<Ipv4Addr>().is_ok(),
            None => {
                host.len() <= 254 && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
            }
        };
        if !is_valid {
            return Err(EXPECTED);
        }
        Ok(HostPort { host: if host == "*" { String::new() } else { host }, port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.host)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

/// Parses the address of another node into `HOST:PORT`. The host name is not resolved.
pub fn peer_address(text: &str) -> Result<String, String> {
    Ok(HostPort::of_peer(text)?.or_port(DEFAULT_PORT).to_string())
}

/// Parses an address to listen at. Without a host it is every IPv4 address; a host name is resolved, to
/// IPv4 if it has both kinds.
pub fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let mut address = HostPort::parse(without_scheme(text)).map_err(|why| invalid(text, why))?.or_port(DEFAULT_PORT);
    if address.host.is_empty() {
        address.host = Ipv4Addr::UNSPECIFIED.to_string();
    }
    // The resolver takes an IPv6 address with the name of an interface only without brackets.
    let host = address.host.trim_matches(['[', ']']);
    let found = (host, address.port.unwrap_or(DEFAULT_PORT)).to_socket_addrs();
    let found = found.map_err(|error| invalid(text, &format!("cannot resolve {host}: {error}")))?;
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| invalid(text, "the host has no address"))
}

/// The address in a pasted URL such as `nexus://host:7420/`.
fn without_scheme(text: &str) -> &str {
    let text = clean(text);
    let is_known = |scheme: &str| ["nexus", "tcp"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
    text.split_once("://").filter(|(scheme, _)| is_known(scheme)).map_or(text, |(_, rest)| rest).trim_end_matches('/')
}

/// Whether this is an IPv6 address, with or without a `%zone`.
fn is_ipv6(text: &str) -> bool {
    let (address, zone) = text.split_once('%').unwrap_or((text, ""));
    address.parse::<Ipv6Addr>().is_ok()
        && zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

fn invalid(text: &str, why: &str) -> String {
    format!("invalid address {text:?}: {why}")
}
