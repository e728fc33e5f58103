//! [`Services`]: tells whether a port of the sandbox's loopback has a service on this machine's.

use std::collections::HashSet;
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
    pub fn has(&self, port: u16) -> bool {
        let mut reading = self.0.lock();
        reading.take_if(|reading| reading.at.elapsed() > LIFETIME);
        let read = || {
            let tables = ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/self/net/{name}")));
            let ports = tables.iter().flatten().flat_map(|table| table.lines()).filter_map(listening_port).collect();
            Reading { at: Instant::now(), ports }
        };
        reading.get_or_insert_with(read).ports.contains(&port)
    }
}

fn listening_port(line: &str) -> Option<u16> {
    let mut fields = line.split_whitespace();
    let port = fields.nth(1)?.rsplit_once(':')?.1;
    u16::from_str_radix(port, 16).ok().filter(|_| fields.nth(1) == Some(LISTEN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_found() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(Services::default().has(listener.local_addr().unwrap().port()));
        assert_eq!(listening_port("1: 0100007F:1538 0100007F:9C40 01 0"), None);
    }
}
