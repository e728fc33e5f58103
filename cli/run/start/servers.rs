//! [`Servers`]: finds the servers that a command has started for its user, and that are not published.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nexus_sandbox::Monitor;

/// Linux walks the connections of the whole machine to list a sandbox's sockets, which takes milliseconds. They are
/// therefore listed often only while their number changes.
const BUSY_INTERVAL: Duration = Duration::from_millis(450);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// A server that ends sooner, or on a port that Linux has chosen, is taken for that of a test.
const MIN_AGE: Duration = Duration::from_millis(950);
const EPHEMERAL_PORTS: std::ops::Range<u16> = 32768..61000;
const MAX_SERVERS: usize = 50;

#[derive(Default)]
pub(crate) struct Servers {
    table: String,
    listed_at: Option<Instant>,
    /// The numbers of TCP sockets at that time.
    counts: Vec<String>,
    first_seen: BTreeMap<u16, Instant>,
}

impl Servers {
    pub(super) fn ports(&mut self, monitor: &Monitor) -> Vec<u16> {
        let Some(relay) = monitor.relay() else { return Vec::new() };
        let read =
            |names: [&str; 2]| -> String { names.iter().filter_map(|name| monitor.network_table(name)).collect() };
        let mut counts = Vec::new();
        for line in read(["sockstat", "sockstat6"]).lines().filter(|line| line.starts_with("TCP")) {
            counts.extend(line.split_whitespace().nth(2).map(str::to_owned));
        }
        let interval = if counts == self.counts { IDLE_INTERVAL } else { BUSY_INTERVAL };
        if self.listed_at.is_none() {
            // The command is only starting.
            self.listed_at = Some(Instant::now());
        } else if self.listed_at.is_some_and(|time| time.elapsed() > interval) {
            self.table = read(["tcp", "tcp6"]);
            self.listed_at = Some(Instant::now());
            self.counts = counts;
        }
        let ports = relay.unpublished_ports(&self.table);
        self.first_seen.retain(|port, _| ports.contains(port));
        let mut lasting = Vec::new();
        for port in ports.into_iter().filter(|port| !EPHEMERAL_PORTS.contains(port)).take(MAX_SERVERS) {
            if self.first_seen.entry(port).or_insert_with(Instant::now).elapsed() > MIN_AGE {
                lasting.push(port);
            }
        }
        lasting
    }
}
