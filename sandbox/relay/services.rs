//! Finds the listening TCP sockets of this machine and of the sandbox.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long a reading is used. Listing the sockets of a busy machine is slow.
const LIFETIME: Duration = Duration::from_secs(5);
/// The state of a listening socket in /proc/net/tcp.
const LISTEN: &str = "0A";

#[derive(Default)]
pub(crate) struct Services(Mutex<Option<Reading>>);

struct Reading {
    at: Instant,
    ports: HashSet<u16>,
}

impl Services {
    pub(crate) fn has(&self, port: u16) -> bool {
        let mut reading = self.0.lock();
        reading.take_if(|reading| reading.at.elapsed() > LIFETIME);
        let read = || {
            let tables = ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/self/net/{name}")));
            let ports = tables
                .iter()
                .flatten()
                .flat_map(|table| table.lines())
                .filter_map(listening_address)
                .map(|address| address.port())
                .collect();
            Reading { at: Instant::now(), ports }
        };
        reading.get_or_insert_with(read).ports.contains(&port)
    }
}

/// Parses a line of /proc/net/tcp or tcp6, which gives an address as words in the machine's byte order.
pub(crate) fn listening_address(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace();
    let (words, port) = fields.nth(1)?.split_once(':')?;
    if fields.nth(1)? != LISTEN {
        return None;
    }
    let mut octets = Vec::new();
    for start in (0..words.len()).step_by(8) {
        octets.extend(u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(octets) {
        Ok(octets) => IpAddr::from(octets),
        Err(octets) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_found() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(Services::default().has(listener.local_addr().unwrap().port()));
        assert_eq!(listening_address("1: 0100007F:1538 0100007F:9C40 01 0"), None);
    }
}
